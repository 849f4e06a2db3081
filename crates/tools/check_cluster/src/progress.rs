//! The progress bar of `sinew check cluster`. It never writes to standard output, which is reserved for the verdict.

use std::io::Write;
use std::time::Duration;

use connect::{progress_bar, terminal};
use indicatif::ProgressBar;

use crate::recorder::Counts;

/// Shows how far the run is.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn new() -> Self {
        Self(progress_bar(1000, "[{bar:30}] {percent:>3}%  {msg}"))
    }

    pub(crate) fn show(&self, elapsed: Duration, of: Duration, counts: &Counts, leader: &str) {
        self.0.set_position((elapsed.as_secs_f64() / of.as_secs_f64().max(0.001) * 1000.0).min(1000.0) as u64);
        let Counts { done, failed, unknown, .. } = counts;
        let leader = terminal::printable(leader);
        self.0.set_message(format!("{done} done, {failed} failed, {unknown} unknown; leader {leader}"));
    }

    /// Prints a line to standard error, above the bar if there is one.
    pub(crate) fn println(&self, text: &str) {
        // If standard error is closed, the line cannot be reported anywhere.
        let _ = self.0.suspend(|| writeln!(terminal::stderr(), "{text}"));
    }
}

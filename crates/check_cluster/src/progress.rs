//! The progress bar of `sinew check cluster`. Nothing goes to standard output: that is the verdict's.

use std::io::Write;
use std::time::Duration;

use connect::progress_bar;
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
        self.0.set_message(format!("{done} done, {failed} failed, {unknown} unknown; leader {leader}"));
    }

    /// Writes a line above the moving one; where there is none, to standard error all the same.
    pub(crate) fn say(&self, text: &str) {
        // If standard error is closed there is nobody left to tell.
        let _ = self.0.suspend(|| writeln!(std::io::stderr(), "{text}"));
    }
}

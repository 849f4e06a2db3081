//! The progress bar of one benchmark phase. It never writes to standard output, which is reserved for the report.

use std::time::Duration;

use connect::{grouped, progress_bar};
use indicatif::ProgressBar;

use super::Drive;

/// Shows how far one phase is.
pub(crate) struct Progress {
    bar: ProgressBar,
}

impl Progress {
    /// A line that begins with `title`; nothing if standard error is not a terminal.
    pub(crate) fn new(title: &str) -> Self {
        Self { bar: progress_bar(1000, "{prefix:24} [{bar:40}] {percent:>3}%  {msg}").with_prefix(title.to_owned()) }
    }

    /// Shows nothing.
    #[cfg(test)]
    pub(crate) fn silent() -> Self {
        Self { bar: ProgressBar::hidden() }
    }

    /// Updates the bar.
    pub(crate) fn show(&self, elapsed: Duration, drive: &Drive, done: u64) {
        let of_time = elapsed.as_secs_f64() / drive.duration.as_secs_f64();
        let of_total = drive.total.map_or(0.0, |total| done as f64 / total as f64);
        self.bar.set_position((of_time.max(of_total).min(1.0) * 1000.0) as u64);
        self.bar.set_message(format!("{} ops/s", grouped((done as f64 / elapsed.as_secs_f64()) as u64)));
    }
}

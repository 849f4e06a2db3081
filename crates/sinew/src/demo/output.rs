//! The standard output of the demo, which several threads share.

use std::io::{self, Write as _};

use connect::{Failure, terminal};

/// Prints a line, or several without another thread's output between them.
pub(super) fn print_line(text: &str) -> Result<(), Failure> {
    let mut out = terminal::stdout();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        // The cluster keeps running even if the reader has closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

/// Like [`print_line`], for a thread that has no caller to return an error to.
pub(super) fn report(text: &str) {
    if let Err(error) = print_line(text) {
        tracing::error!(?error, "cannot write to standard output");
    }
}

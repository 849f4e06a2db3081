//! The error of every subcommand, which determines the exit code.

use std::io;

/// Why a verb failed.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The command makes no sense as it was typed. Exit code 2.
    Usage(String),
    /// The cluster refused, or could not be asked. Exit code 1.
    Request(String),
    /// As [`Failure::Request`], but everything has been said already.
    Silent,
    /// A command that was run ended with this code, and said why itself.
    Exit(u8),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Whoever reads our answers has enough, like `head`.
            io::ErrorKind::BrokenPipe => Self::Silent,
            _ => Self::Request(error.to_string()),
        }
    }
}

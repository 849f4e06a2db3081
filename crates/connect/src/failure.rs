//! The error of every subcommand, which determines the exit code.

use std::io;

use sinew_client::raw::{AttemptError, CallError};

use crate::server_error::ServerError;

/// Why a subcommand failed.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The command line or the input is invalid. Exit code 2.
    Usage(String),
    /// The cluster rejected the request or was unreachable. Exit code 1.
    Request(String),
    /// Like [`Failure::Request`], but the error has already been printed.
    Silent,
    /// Exit with this code, for example that of a child process. The error has already been printed.
    Exit(u8),
}

impl Failure {
    /// The error's text, for a caller that reports it and continues.
    pub fn reason(self) -> String {
        match self {
            Self::Request(reason) | Self::Usage(reason) => reason,
            Self::Silent | Self::Exit(_) => "unknown".to_owned(),
        }
    }

    /// The server error that caused this failure, if it is a known one.
    pub fn server_error(&self) -> Option<ServerError> {
        match self {
            Self::Request(message) => ServerError::parse(message),
            Self::Usage(_) | Self::Silent | Self::Exit(_) => None,
        }
    }
}

impl From<AttemptError> for Failure {
    fn from(error: AttemptError) -> Self {
        Self::Request(error.to_string())
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        error.cause.into()
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The reader of the output, such as `head`, has exited.
            io::ErrorKind::BrokenPipe => Self::Silent,
            _ => Self::Request(error.to_string()),
        }
    }
}

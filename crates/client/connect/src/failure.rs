//! The error of every subcommand, which determines the exit code.
//!
//! Invariant: a server's error is recognized from its status, so rewording a message cannot change what a command does.

use std::io;

use sinew_client::raw::{AttemptError, CallError};
use tonic::Status;

use crate::server_error::ServerError;

/// Why a subcommand failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The command line or the input is invalid. Exit code 2.
    Usage(String),
    /// The cluster rejected the request or was unreachable. Exit code 1.
    Request(String),
    /// Like [`Failure::Request`], for an error that commands distinguish. The text is only printed.
    Server(ServerError, String),
    /// Like [`Failure::Request`], but the error has already been printed.
    Silent,
    /// Exit with this code, for example that of a child process. The error has already been printed.
    Exit(u8),
}

impl Failure {
    /// The failure of a call, with another text than that of `cause`.
    pub fn reworded(cause: &AttemptError, text: String) -> Self {
        match cause.status().and_then(ServerError::of_final) {
            Some(error) => Self::Server(error, text),
            None => Self::Request(text),
        }
    }

    /// The error's text, unless it has already been printed.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Usage(text) | Self::Request(text) | Self::Server(_, text) => Some(text),
            Self::Silent | Self::Exit(_) => None,
        }
    }

    /// The error's text, for a caller that reports it and continues.
    pub fn reason(self) -> String {
        self.text().unwrap_or("unknown").to_owned()
    }

    /// Changes only the text.
    #[must_use]
    pub fn map_text(self, change: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Usage(text) => Self::Usage(change(text)),
            Self::Request(text) => Self::Request(change(text)),
            Self::Server(error, text) => Self::Server(error, change(text)),
            Self::Silent | Self::Exit(_) => self,
        }
    }

    /// The server error that caused this failure, if it is a known one.
    pub const fn server_error(&self) -> Option<ServerError> {
        match self {
            Self::Server(error, _) => Some(*error),
            Self::Usage(_) | Self::Request(_) | Self::Silent | Self::Exit(_) => None,
        }
    }
}

impl From<AttemptError> for Failure {
    fn from(error: AttemptError) -> Self {
        Self::reworded(&error, error.to_string())
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        AttemptError::Refused(status).into()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_error_does_not_depend_on_the_text() {
        const DENIED: &str = "etcdserver: permission denied";
        let denied = Failure::from(Status::permission_denied(DENIED));
        assert_eq!(denied.text(), Some(DENIED));
        let reworded = denied.map_text(|_| "you may not".to_owned());
        assert_eq!(reworded.server_error(), Some(ServerError::PermissionDenied));
        assert_eq!(Failure::Request(DENIED.to_owned()).server_error(), None);
    }
}

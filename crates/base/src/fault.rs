//! [`Fault`]: an error that stops a node, such as a failed fsync or a wrong checksum.

use thiserror::Error;

/// An error after which the node cannot continue. It is returned to the host, which stops, and is never retried: after
/// a failed fsync, for example, the page cache cannot be trusted. Only damaged files may be repaired.
/// Errors for clients are values, not faults.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Fault {
    /// A disk operation failed.
    #[error("{operation} failed on {path}: {cause}")]
    Io {
        /// What was attempted: `fdatasync`, `write`, `rename` ...
        operation: &'static str,
        /// The file or directory.
        path: String,
        /// The operating system's message.
        cause: String,
    },
    /// Stored data is corrupt.
    #[error("damaged data in {place}: {detail}")]
    Corrupt {
        /// File and offset, or the row.
        place: String,
        /// The check that failed.
        detail: String,
    },
    /// The node's own configuration or identity does not allow it to run.
    #[error("{0}")]
    Refused(String),
}

impl Fault {
    /// Whether stored data is corrupt or unreadable, as opposed to a failure of the machine.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }

    /// What is wrong, without the advice that follows a semicolon.
    #[must_use]
    pub fn finding(&self) -> String {
        match self {
            Self::Corrupt { place, detail } => {
                format!("{place}: {}", detail.split_once("; ").map_or(&**detail, |it| it.0))
            }
            Self::Io { .. } | Self::Refused(_) => self.to_string(),
        }
    }
}

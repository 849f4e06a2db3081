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
        /// Whether the disk has no space left, so that the operation may succeed later.
        is_disk_full: bool,
    },
    /// Stored data is corrupt. A member that can repair it reports only the [`Fault::finding`].
    #[error("damaged data in {place}: {detail}{}", .remedy.as_ref().map_or_default(|it| format!("; {it}")))]
    Corrupt {
        /// File and offset, or the row.
        place: String,
        /// The check that failed.
        detail: String,
        /// What the operator must do if the member stops.
        remedy: Option<String>,
    },
    /// The node's own configuration or identity does not allow it to run.
    #[error("{0}")]
    Refused(String),
}

impl Fault {
    /// An operation that has failed for a reason other than a full disk.
    pub fn io(operation: &'static str, path: impl Into<String>, cause: impl Into<String>) -> Self {
        Self::Io { operation, path: path.into(), cause: cause.into(), is_disk_full: false }
    }

    /// Corrupt data, for code that does not know the remedy.
    pub fn corrupt(place: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::Corrupt { place: place.into(), detail: detail.into(), remedy: None }
    }

    /// Corrupt data, with what the operator must do about it.
    pub fn corrupt_with_remedy(place: impl Into<String>, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Corrupt { place: place.into(), detail: detail.into(), remedy: Some(remedy.into()) }
    }

    /// Whether stored data is corrupt or unreadable, as opposed to a failure of the machine.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }

    /// What is wrong, without the remedy.
    #[must_use]
    pub fn finding(&self) -> String {
        match self {
            Self::Corrupt { place, detail, .. } => format!("{place}: {detail}"),
            Self::Io { .. } | Self::Refused(_) => self.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_omits_only_the_remedy() {
        let fault = Fault::corrupt_with_remedy("wal/1", "one; two", "replace it");
        assert_eq!(fault.to_string(), "damaged data in wal/1: one; two; replace it");
        assert_eq!(fault.finding(), "wal/1: one; two");
        assert_eq!(Fault::corrupt("wal/1", "one").to_string(), "damaged data in wal/1: one");
    }
}

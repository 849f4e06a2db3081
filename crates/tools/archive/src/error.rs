//! Why an operation on an archive failed.

/// An object that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object} {reason}")]
pub struct Damage {
    /// The sequence number in its name.
    pub sequence: u64,
    /// Its name within the archive.
    pub object: String,
    /// What is wrong, as the rest of a sentence.
    pub reason: String,
}

/// Why an operation on an archive failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store or a local file failed. Repeating the operation may succeed. The text contains no secret.
    #[error("{0}")]
    Unavailable(String),
    /// An object is missing, truncated or altered.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The archive cannot serve the request, and repeating it does not help.
    #[error("{0}")]
    Refused(String),
}

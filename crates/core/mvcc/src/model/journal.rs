//! The command that records what has happened to a cluster, for `sinew events`.
//!
//! Invariant: the state machine does not interpret an entry or an observation. `metadata::journal` stores them.

use base::codec;
use bytes::Bytes;

/// Something that has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    /// When, by the clock of the member that saw it.
    pub unix_ms: u64,
    /// Its category.
    pub kind: String,
    /// Whether it needed attention.
    pub is_warning: bool,
    /// What happened.
    pub text: String,
    /// Why.
    pub reason: String,
}

/// Appends entries to the journal. Its outcome says whether they were appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalAppend {
    /// The entries.
    pub entries: Vec<JournalEntry>,
    /// If they are the differences between two observations of the cluster: the number and the contents of the newer
    /// one. The stored one must have the number before it, so that no difference is recorded twice.
    pub observation: Option<(u64, Bytes)>,
}

codec!(struct JournalEntry { unix_ms, kind, is_warning, text, reason });
codec!(struct JournalAppend { entries, observation });

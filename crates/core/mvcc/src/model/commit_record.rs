//! Commit records, by which a client settles a transaction whose response was lost (decision 0064).
//!
//! Invariant: a commit and its settlement name the same record, and so reach the same partition.
//! `metadata::commit_records` stores the records, and `apply::machine::commits` has their rules.

use base::{Code, DecodeError, Reader, Revision, codec, put};
use bytes::Bytes;

/// A random number. A client uses it for one commit at a time, and never again after an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RecordId(pub u64, pub u64);

/// The record of one commit, as a command names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct CommitRecord {
    /// The key whose partition and write permission it shares. The key need not exist.
    pub key: Bytes,
    /// A store keeps one record for each ID.
    pub id: RecordId,
    /// Rises with each commit of the ID.
    pub sequence: u64,
    /// A revision that the cluster had reached before the commit was sent.
    pub since: Revision,
    /// The number of [partition rules](crate::AddedRules) that were decided by then.
    pub rules: u32,
    /// The Unix time of the proposer. It only paces the expiry, so no outcome is wrong if it is.
    pub time_s: u64,
}

/// The last known outcome of an ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredRecord {
    pub(crate) id: RecordId,
    pub(crate) sequence: u64,
    /// The highest [`CommitRecord::since`] of the ID.
    pub(crate) since: Revision,
    /// The revision of the commit, or of the settlement that has prevented it.
    pub(crate) revision: Revision,
    pub(crate) is_committed: bool,
    pub(crate) key: Bytes,
}

/// The commit records that the source of a split passes to a target.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InheritedRecords {
    /// Records whose [`CommitRecord::since`] is below this may be missing.
    pub(crate) floor: Revision,
    pub(crate) records: Vec<StoredRecord>,
}

impl Code for RecordId {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.0, self.1);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Ok(Self(reader.read(what)?, reader.read(what)?))
    }
}

codec!(struct CommitRecord { key, id, sequence, since, rules, time_s });
codec!(struct StoredRecord { id, sequence, since, revision, is_committed, key });
codec!(struct InheritedRecords { floor, records });

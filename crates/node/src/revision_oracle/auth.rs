//! Keeps partitions from acting on outdated permissions.
//!
//! Users and roles are rows of group 0, so a partition cannot authorize a write when it applies it. Instead the write
//! carries the index of group 0 at which it was authorized, and the oracle's response carries the *auth index*: a
//! committed index of group 0 at or above the last change to users.
//!
//! Invariant: a write that was authorized below the auth index that came with its revision is refused, and a read is
//! served only once group 0 is applied here up to that index.
//!
//! On a standby, every command in group 0 counts as a change of users. So a read also waits until this node has applied
//! the import cursor that the oracle reported, below which nothing is held back from watches.

use base::codec::put_varint;
use base::{Ballot, Index, Reader};
use bytes::Bytes;

use crate::group::Group;

/// No command and no part of a transaction begins with this byte.
const AUTHORIZED: u8 = 0;

/// Marks a command for a partition, or a part of a transaction, as authorized by the state of group 0 at `index`. The
/// leader of the partition strips the mark, so it never enters a log.
#[must_use]
pub fn authorized_at(index: Index, payload: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(payload.len() + 11);
    out.push(AUTHORIZED);
    put_varint(&mut out, index.0);
    out.extend_from_slice(payload);
    out.into()
}

/// The reverse of [`authorized_at`]. What a member writes by itself has no index.
#[must_use]
pub fn split_authorized(payload: &Bytes) -> (Option<Index>, Bytes) {
    let mut reader = Reader::new(payload.clone());
    match (reader.u8("mark"), reader.varint("index")) {
        (Ok(AUTHORIZED), Ok(index)) => (Some(Index(index)), payload.slice(reader.position()..)),
        _ => (None, payload.clone()),
    }
}

/// The auth index, as far as this node knows it.
#[derive(Debug, Default)]
pub(crate) struct AuthIndex {
    known: Index,
    /// While this node leads group 0 in the ballot, no entry above the index changes users.
    last_change: Option<(Ballot, Index)>,
}

impl AuthIndex {
    pub(crate) const fn get(&self) -> Index {
        self.known
    }

    /// Raises the index to one that this or another node has observed.
    pub(crate) fn observe(&mut self, index: Index) {
        self.known = self.known.max(index);
    }

    /// This node has appended a change of users to the log of group 0.
    pub(crate) fn changing(&mut self) {
        self.last_change = None;
    }

    /// Follows the log of group 0 if this node leads it. A new leader assumes that its last entry changed users.
    pub(crate) fn follow(&mut self, meta: &Group) {
        let Some(ballot) = meta.leading() else { return };
        self.last_change.take_if(|(since, _)| *since != ballot);
        let (_, last) = *self.last_change.get_or_insert((ballot, meta.replica.last_index()));
        self.observe(last.min(meta.replica.commit_index()));
    }

    /// The payload as it goes into the log, and whether users may have changed since it was authorized.
    pub(crate) fn check(&self, payload: &Bytes) -> (Bytes, bool) {
        let (authorized, payload) = split_authorized(payload);
        (payload, authorized.is_some_and(|index| index < self.known))
    }
}

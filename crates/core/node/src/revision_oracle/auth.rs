//! Keeps partitions from acting on outdated permissions.
//!
//! Users and roles are rows of group 0, so a partition cannot authorize a write when it applies it. Instead the write
//! carries the index of group 0 at which it was authorized, and the oracle's response carries the *auth index*: a
//! committed index of group 0 at or above the last change to users.
//!
//! Invariant: a write that was authorized below the auth index that came with its revision is refused, unless it
//! names its user and that user's roles, and the log of group 0 shows that none of them has changed in between. A read
//! is served only once group 0 is applied here up to that index.
//!
//! The fence of a switch counts as a change of every user, so no client's write gets a revision after it.
//!
//! On a standby, every command in group 0 counts as a change of users. So a read also waits until this node has applied
//! the import cursor that the oracle reported, below which nothing is held back from watches.

use base::codec::{put_bytes, put_list, put_varint};
use base::planted::{Defect, planted};
use base::{Ballot, Index, Reader};
use bytes::Bytes;
use mvcc::{Auth, Identity};

use crate::group::Group;

/// No command and no part of a transaction begins with this byte.
const AUTHORIZED: u8 = 0;
/// Nor with this one.
const UNCHECKED: u8 = 0xff;
/// A write does not name its user and roles if the names are longer than this.
const NAMES_BYTES_MAX: usize = 16 * 1024;

/// The state of users and roles that has allowed a write.
#[derive(Clone, Debug)]
pub struct Authorization {
    index: Index,
    /// The user and its roles. If they are not named, every change outdates the write.
    names: Option<Vec<String>>,
    /// See [`Self::with_unchecked_bytes`].
    unchecked_bytes: u64,
}

impl Authorization {
    /// By the state of group 0 at `index`, or a later one.
    #[must_use]
    pub const fn at(index: Index) -> Self {
        Self { index, names: None, unchecked_bytes: 0 }
    }

    /// Like [`Self::at`], but only changes of this user and its roles outdate it. `auth` must not be older than `index`
    /// nor newer than the state that allowed the write, or it could lack a role that was deleted in between.
    #[must_use]
    pub fn of_user(index: Index, auth: &Auth, identity: Option<&Identity>) -> Self {
        let user = identity.map(|identity| &identity.user);
        let roles = user.and_then(|name| auth.user(name)).into_iter().flat_map(|user| &user.roles);
        let names: Vec<String> = user.into_iter().chain(roles).cloned().collect();
        let fits = names.iter().map(String::len).sum::<usize>() <= NAMES_BYTES_MAX;
        Self { index, names: fits.then_some(names), unchecked_bytes: 0 }
    }

    /// Allows a part of a transaction only if its leader has this much space to spare.
    #[must_use]
    pub fn with_unchecked_bytes(self, unchecked_bytes: u64) -> Self {
        Self { unchecked_bytes, ..self }
    }

    /// Marks a payload as [`authorized_at`] does. The names and the unchecked bytes follow in further marks.
    #[must_use]
    pub fn mark(&self, payload: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(payload.len() + 22);
        out.push(AUTHORIZED);
        put_varint(&mut out, self.index.0);
        if let Some(names) = &self.names {
            out.push(AUTHORIZED);
            put_list(&mut out, names, |out, name| put_bytes(out, name.as_bytes()));
        }
        if self.unchecked_bytes > 0 {
            out.push(UNCHECKED);
            put_varint(&mut out, self.unchecked_bytes);
        }
        out.extend_from_slice(payload);
        out.into()
    }

    /// The reverse of [`Self::mark`].
    #[must_use]
    pub fn split(payload: &Bytes) -> (Option<Self>, Bytes) {
        let mut reader = Reader::new(payload.clone());
        let (Ok(AUTHORIZED), Ok(index)) = (reader.u8("mark"), reader.varint("index")) else {
            return (None, payload.clone());
        };
        let mut names = None;
        if payload.get(reader.position()) == Some(&AUTHORIZED) {
            match reader.u8("mark").and_then(|_| reader.list(|reader| reader.text("name"))) {
                Ok(found) => names = Some(found),
                Err(_) => return (None, payload.clone()),
            }
        }
        let mut unchecked_bytes = 0;
        if payload.get(reader.position()) == Some(&UNCHECKED) {
            match reader.u8("mark").and_then(|_| reader.varint("unchecked bytes")) {
                Ok(found) => unchecked_bytes = found,
                Err(_) => return (None, payload.clone()),
            }
        }
        (Some(Self { index: Index(index), names, unchecked_bytes }), payload.slice(reader.position()..))
    }

    /// The space that the leader of a part must have to spare.
    #[must_use]
    pub const fn unchecked_bytes(&self) -> u64 {
        self.unchecked_bytes
    }
}

/// Marks a command for a partition, or a part of a transaction, as authorized by the state of group 0 at `index`. The
/// leader of the partition strips the mark, so it never enters a log.
#[must_use]
pub fn authorized_at(index: Index, payload: &[u8]) -> Bytes {
    Authorization::at(index).mark(payload)
}

/// The reverse of [`authorized_at`]. What a member writes by itself has no index.
#[must_use]
pub fn split_authorized(payload: &Bytes) -> (Option<Index>, Bytes) {
    let (authorization, payload) = Authorization::split(payload);
    (authorization.map(|authorization| authorization.index), payload)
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
        if planted(Defect::OracleForgetsAuthIndex) && meta.leading().is_none() {
            self.last_change = Some((meta.replica.ballot(), Index(0)));
        }
        let Some(ballot) = meta.leading() else { return };
        self.last_change.take_if(|(since, _)| *since != ballot);
        let (_, last) = *self.last_change.get_or_insert((ballot, meta.replica.last_index()));
        self.observe(last.min(meta.replica.commit_index()));
    }

    /// The payload as it goes into the log, and whether its permissions may have changed since it was authorized.
    pub(crate) fn check(&self, payload: &Bytes, meta: Option<&Group>) -> (Bytes, bool) {
        let (authorization, payload) = Authorization::split(payload);
        let is_outdated = |Authorization { index, names, .. }| {
            let are_unchanged = |(names, meta): (Vec<String>, &Group)| {
                meta.auth_changes.are_unchanged(&names, index, self.known, &meta.replica)
            };
            index < self.known && !names.zip(meta).is_some_and(are_unchanged)
        };
        (payload, authorization.is_some_and(is_outdated))
    }
}

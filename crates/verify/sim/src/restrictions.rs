//! The ledger of restrictions: the periods in which a missing permission or the fence forbids changes of keys.
//!
//! Invariant: if a linearizable read begins after a restriction was applied, no forbidden change has a higher revision
//! than that read, until the restriction is lifted. A write that was in flight may still commit below it.
//!
//! The periods come from the log of group 0 and the changes from the state machines, so lost responses hide nothing.

use std::collections::{BTreeMap, BTreeSet};

use base::Revision;
use mvcc::{Auth, Change, Event, EventKind, Permission, Reject, Right};

use crate::history::{ClientReply, ClientRequest, Operation};
use crate::workload::{BANK, FENCES, FORKS, LEASED, LISTS_PREFIX, LOCKS, PAIRS, VALUES};

/// The user of all clients.
pub(crate) const USER: &str = "client";
/// The prefixes of the clients' keys. Each has a permission of its own.
pub(crate) const PREFIXES: [&str; 8] = [VALUES, LISTS_PREFIX, BANK, PAIRS, FORKS, LEASED, LOCKS, FENCES];

/// The permission to read and write the keys of the workload that have this prefix.
pub(crate) fn permission(prefix: &'static str) -> Permission {
    Permission { key: prefix.into(), range_end: format!("{prefix}~").into(), read: true, write: true }
}

/// Whether a write was rejected because of its sender's permissions or the fence.
pub(crate) const fn is_forbidden(reject: Reject) -> bool {
    matches!(reject, Reject::PermissionDenied | Reject::UserEmpty | Reject::OldAuthRevision | Reject::Fenced)
}

/// A set of changes that are forbidden together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Scope {
    /// The changes under a prefix that only a client can make.
    Prefix(&'static str),
    /// Deletions of leased keys. An expiry needs no permission, so only the fence forbids them.
    LeasedDeletions,
}

impl Scope {
    fn of(event: &Event) -> Option<Self> {
        let prefix = PREFIXES.into_iter().find(|prefix| event.kv.key.starts_with(prefix.as_bytes()))?;
        let may_be_expiry = event.kind == EventKind::Delete && [LEASED, LOCKS].contains(&prefix);
        Some(if may_be_expiry { Self::LeasedDeletions } else { Self::Prefix(prefix) })
    }
}

/// The state of group 0 that decides which changes are forbidden.
pub(crate) struct Access<'a> {
    pub(crate) auth: &'a Auth,
    pub(crate) is_fenced: bool,
    /// Whether a lease has ended and may still have keys. The server reports a fence as set only when none is left.
    pub(crate) has_closing_leases: bool,
}

/// The restrictions of a run, and the changes that they may forbid.
#[derive(Default)]
pub(crate) struct Restrictions {
    /// The world time since which each scope has been forbidden.
    current: BTreeMap<Scope, u64>,
    /// The lifted restrictions, each with the last revision that certainly precedes its lifting.
    lifted: Vec<(Scope, u64, Revision)>,
    changes: BTreeSet<(Scope, Revision)>,
    /// The highest revision in `changes`.
    newest: Revision,
    /// The operator's reads: the world time at which each began, and its revision.
    reads: Vec<(u64, Revision)>,
}

impl Restrictions {
    /// Whether any change is forbidden.
    pub(crate) fn are_in_effect(&self) -> bool {
        !self.current.is_empty()
    }

    /// Records the state after a command that no node has applied before. Every write that is authorized by this state
    /// gets a revision above `known`.
    pub(crate) fn on_applied(&mut self, now: u64, access: &Access<'_>, known: Revision) {
        let Access { auth, is_fenced, has_closing_leases } = *access;
        let may_write =
            |prefix| auth.user(USER).is_some_and(|user| auth.may(user, Right::Write, &permission(prefix).span()));
        for scope in PREFIXES.into_iter().map(Scope::Prefix).chain([Scope::LeasedDeletions]) {
            let is_forbidden = match scope {
                Scope::Prefix(prefix) => is_fenced || auth.is_enabled() && !may_write(prefix),
                Scope::LeasedDeletions => is_fenced && (!has_closing_leases || self.current.contains_key(&scope)),
            };
            if is_forbidden {
                self.current.entry(scope).or_insert(now);
            } else if let Some(since) = self.current.remove(&scope) {
                self.lifted.push((scope, since, known.max(self.newest)));
            }
        }
    }

    /// Records changes that a node has applied.
    pub(crate) fn on_changes(&mut self, changes: &[Change]) {
        for Change { revision, events } in changes {
            self.newest = self.newest.max(*revision);
            self.changes.extend(events.iter().filter_map(Scope::of).map(|scope| (scope, *revision)));
        }
    }

    /// Records a linearizable read that is not in the clients' history.
    pub(crate) fn on_read(&mut self, called_at: u64, revision: Revision) {
        self.reads.push((called_at, revision));
    }

    /// Checks every restriction against the lowest revision that was read after it.
    pub(crate) fn check(&self, history: &[Operation]) -> Result<(), String> {
        let reads: Vec<_> = history.iter().filter_map(linearizable_read).chain(self.reads.iter().copied()).collect();
        let current = self.current.iter().map(|(scope, since)| (*scope, *since, self.newest));
        for (scope, since, last) in self.lifted.iter().copied().chain(current) {
            let later = reads.iter().filter(|(called_at, _)| *called_at >= since);
            let Some(read) = later.map(|(_, revision)| *revision).min().filter(|read| *read < last) else { continue };
            if let Some((_, revision)) = self.changes.range((scope, Revision(read.0 + 1))..=(scope, last)).next() {
                return Err(format!(
                    "{scope:?} has a change at revision {revision}, although it was forbidden at time {since} and \
                     revision {read} was read afterwards"
                ));
            }
        }
        Ok(())
    }
}

/// The start time and the revision of a successful linearizable read of the current state.
fn linearizable_read(operation: &Operation) -> Option<(u64, Revision)> {
    let (ClientRequest::Read(request), ClientReply::Range(response)) = (&operation.request, &operation.reply) else {
        return None;
    };
    (!request.serializable && request.revision.0 <= 0).then_some((operation.called_at, response.revision))
}

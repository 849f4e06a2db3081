//! Ephemeral keys, which are created or deleted without an operation in the history: keys attached to leases, which
//! expire unobserved, and the keys of lock contenders, which a lock service manages itself.
//!
//! Invariant: all other keys change only by operations of the history.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Bytes, History, Lock, Request, Span};

/// The ephemeral keys of a history.
pub(crate) struct EphemeralKeys<'a> {
    /// Keys that were ever attached to a lease.
    leased: BTreeSet<&'a Bytes>,
    /// By lock name: the leases that requested it, and when.
    queues: BTreeMap<&'a [u8], Vec<(i64, u64)>>,
}

/// The lock a key belongs to, if it is a contender's: these are `NAME/…`.
pub(crate) fn name_of(key: &Bytes) -> Option<&[u8]> {
    key.iter().rposition(|byte| *byte == b'/').map(|at| &key[..at])
}

impl<'a> EphemeralKeys<'a> {
    pub(crate) fn of(history: &'a History) -> Self {
        let leased = history.operations.iter().flat_map(|operation| operation.request.attached()).collect();
        let mut queues: BTreeMap<&[u8], Vec<(i64, u64)>> = BTreeMap::new();
        for operation in &history.operations {
            if let Request::Lock(Lock::Acquire { name, lease }) = &operation.request {
                queues.entry(&name[..]).or_default().push((*lease, operation.invoked));
            }
        }
        Self { leased, queues }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leased.is_empty() && self.queues.is_empty()
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        self.leased.contains(key) || name_of(key).is_some_and(|name| self.queues.contains_key(name))
    }

    /// Whether any of them could be in `span`.
    pub(crate) fn meets(&self, span: &Span<'_>) -> bool {
        if let Span::Key(key) = span {
            return self.contains(key);
        }
        let is_in = |name: &[u8]| {
            let [prefix, end] = [b"/", b"0"].map(|last| Bytes::from([name, &last[..]].concat()));
            Span::new(&prefix, &end).overlaps(*span)
        };
        self.leased.iter().any(|key| span.contains(key)) || self.queues.keys().any(|name| is_in(name))
    }

    /// Whether a lock service may have attached this key to a lease by then, because the lock had been requested.
    pub(crate) fn may_join(&self, key: &Bytes, lease: i64, at: u64) -> bool {
        let requested = name_of(key).and_then(|name| self.queues.get(name));
        requested.is_some_and(|requested| requested.iter().any(|(by, invoked)| *by == lease && *invoked <= at))
    }
}

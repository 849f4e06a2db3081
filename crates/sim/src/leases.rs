//! The ledger of leases over several partitions: at which revisions their keys went, and when all of them had.
//!
//! Invariant: a key on a lease is deleted without a client only where the cluster has written down that the lease is
//! over. In the history these are transactions of the store's own.

use std::collections::{BTreeMap, BTreeSet};

use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::Part;
use mvcc::{Change, Command, EventKind, OutcomeResult};
use txn::Entry;

use crate::history::{Asked, Operation, Told};
use crate::settled::{LeaseEnd, Moment};

/// Keys that went with their leases, at one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Deletion {
    /// Which.
    pub(crate) keys: BTreeSet<Bytes>,
    /// World time at which the first node had applied that.
    pub(crate) at: u64,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Leases {
    /// Revisions that the clock gave to the cluster's own entries about leases. A transaction ends some at one of those
    /// that it prepared at.
    told: BTreeSet<Revision>,
    /// Keys on leases that were deleted, whoever did it.
    deletions: BTreeMap<Revision, Deletion>,
    /// The last revision at which a key was put on a lease, or taken off it.
    touched: BTreeMap<LeaseId, Revision>,
    /// World time at which a lease was over everywhere.
    over: BTreeMap<LeaseId, u64>,
}

impl Leases {
    /// The cluster has told a partition of leases at this revision. If keys go there, they go with their leases.
    pub(crate) fn told_at(&mut self, revision: Revision) {
        self.told.insert(revision);
    }

    /// A node has applied this.
    pub(crate) fn saw(&mut self, changes: &[Change], at: u64) {
        for Change { revision, events } in changes {
            for event in events {
                let before = event.prev_kv.as_ref().map_or(LeaseId(0), |pair| pair.lease);
                for lease in [before, event.kv.lease].into_iter().filter(|lease| lease.0 != 0) {
                    let touched = self.touched.entry(lease).or_default();
                    *touched = (*touched).max(*revision);
                }
                if event.kind == EventKind::Delete && before.0 != 0 {
                    let deletion = self.deletions.entry(*revision).or_insert(Deletion { at, ..Deletion::default() });
                    deletion.keys.insert(event.kv.key.clone());
                }
            }
        }
    }

    /// Nothing is left of a lease.
    pub(crate) fn is_over(&mut self, id: LeaseId, at: u64) {
        self.over.entry(id).or_insert(at);
    }

    /// The keys that went with their leases, in one partition or in several.
    pub(crate) fn deletions(&self) -> Vec<(Revision, &Deletion)> {
        self.told.iter().filter_map(|revision| Some((*revision, self.deletions.get(revision)?))).collect()
    }

    /// Group 0 ends a lease, at a revision that says nothing about keys: in the history it ends when its last key went.
    pub(crate) fn date_ends(&self, ends: &mut [LeaseEnd]) {
        for end in ends {
            end.revision = self.touched.get(&end.id).map_or(end.revision, |last| end.revision.max(*last));
        }
    }

    /// The same of leases that clients revoked.
    pub(crate) fn date_revocations(&self, history: &mut [(Operation, Option<Moment>)]) {
        for (operation, moment) in history {
            let Asked::Write(Command::LeaseRevoke(revoke)) = &operation.asked else { continue };
            let Told::Outcome(outcome) = &mut operation.told else { continue };
            if outcome.result != OutcomeResult::LeaseRevoke {
                continue;
            }
            outcome.revision =
                self.touched.get(&revoke.id).map_or(outcome.revision, |last| outcome.revision.max(*last));
            if let Some((_, until)) = moment {
                *until = self.over.get(&revoke.id).map_or(u64::MAX, |at| (*until).max(at * 1000));
            }
        }
    }
}

/// Whether the cluster itself tells a partition of leases with this entry. No client asks for that.
pub(crate) fn is_own(payload: &Bytes) -> bool {
    let Ok(Command::Stamped(stamped)) = Command::decode(payload.clone()) else { return false };
    match stamped.command {
        Command::LeaseStep(_) => true,
        Command::Transaction(entry) => matches!(*entry, Entry::Prepare(part) if is_end(&part.operations)),
        _ => false,
    }
}

/// Whether this part of a transaction ends leases.
pub(crate) fn is_end(operations: &Bytes) -> bool {
    Part::decode(operations.clone()).is_ok_and(|part| !part.ends().is_empty())
}

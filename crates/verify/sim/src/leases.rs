//! The ledger of leases in a partitioned cluster: the revisions at which their keys were deleted, and the time at which
//! each lease was fully removed.
//!
//! Invariant: the store deletes a leased key by itself only after the cluster has recorded the end of the lease. In the
//! history, these deletions are transactions without a client.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::Part;
use mvcc::{Change, Command, EventKind, OutcomeResult};
use txn::Entry;

use crate::history::{ClientReply, ClientRequest, Operation};
use crate::settled::{LeaseEnd, Moment};

/// Keys that were deleted with their leases at one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Deletion {
    /// The deleted keys.
    pub(crate) keys: BTreeSet<Bytes>,
    /// World time at which the first node had applied that.
    pub(crate) at: u64,
}

/// The changes to leased keys that nodes have applied.
#[derive(Default)]
pub(crate) struct Leases {
    /// The revisions of the cluster's internal entries about leases. A transaction that ends leases commits at one of
    /// the revisions at which it prepared.
    internal_revisions: BTreeSet<Revision>,
    /// All deletions of leased keys, whether by clients or by the store.
    deletions: BTreeMap<Revision, Deletion>,
    /// The same deletions, by lease.
    deleted: BTreeMap<LeaseId, BTreeSet<(Bytes, Revision)>>,
    /// The last revision at which a key was put on a lease, or taken off it.
    touched: BTreeMap<LeaseId, Revision>,
    /// The partitions in which each lease has had keys.
    partitions: BTreeMap<LeaseId, BTreeSet<GroupId>>,
    /// The world time at which each lease was removed from all groups.
    over: BTreeMap<LeaseId, u64>,
}

impl Leases {
    /// Records an internal entry about leases. Keys deleted at this revision are deleted with their leases.
    pub(crate) fn record_internal(&mut self, revision: Revision) {
        self.internal_revisions.insert(revision);
    }

    /// Records changes that a node has applied to a partition.
    pub(crate) fn saw(&mut self, partition: GroupId, changes: &[Change], at: u64) {
        for Change { revision, events } in changes {
            for event in events {
                let before = event.prev_kv.as_ref().map_or(LeaseId(0), |pair| pair.lease);
                for lease in [before, event.kv.lease].into_iter().filter(|lease| lease.0 != 0) {
                    let touched = self.touched.entry(lease).or_default();
                    *touched = (*touched).max(*revision);
                    self.partitions.entry(lease).or_default().insert(partition);
                }
                if event.kind == EventKind::Delete && before.0 != 0 {
                    let deletion = self.deletions.entry(*revision).or_insert(Deletion { at, ..Deletion::default() });
                    deletion.keys.insert(event.kv.key.clone());
                    self.deleted.entry(before).or_default().insert((event.kv.key.clone(), *revision));
                }
            }
        }
    }

    /// The partitions in which a lease has had keys.
    pub(crate) fn partitions_of(&self, id: LeaseId) -> Vec<GroupId> {
        self.partitions.get(&id).into_iter().flatten().copied().collect()
    }

    /// The keys that the end of a lease has deleted, each with its revision.
    pub(crate) fn deleted_with(&self, id: LeaseId) -> Vec<(Bytes, Revision)> {
        let deleted = self.deleted.get(&id).into_iter().flatten();
        deleted.filter(|(_, revision)| self.internal_revisions.contains(revision)).cloned().collect()
    }

    /// Records that a lease has been removed from all groups.
    pub(crate) fn is_over(&mut self, id: LeaseId, at: u64) {
        self.over.entry(id).or_insert(at);
    }

    /// The keys that were deleted with their leases, in one or several partitions.
    pub(crate) fn deletions(&self) -> Vec<(Revision, &Deletion)> {
        self.internal_revisions.iter().filter_map(|revision| Some((*revision, self.deletions.get(revision)?))).collect()
    }

    /// Moves each expiration to the revision at which the lease's last key was deleted. The revision at which group 0
    /// ends a lease is unrelated to the keys.
    pub(crate) fn date_ends(&self, ends: &mut [LeaseEnd]) {
        for end in ends {
            end.revision = self.touched.get(&end.id).map_or(end.revision, |last| end.revision.max(*last));
        }
    }

    /// Moves each revocation by a client to the revision at which the lease's last key was deleted.
    pub(crate) fn date_revocations(&self, history: &mut [(Operation, Option<Moment>)]) {
        for (operation, moment) in history {
            let ClientRequest::Write(Command::LeaseRevoke(revoke)) = &operation.request else { continue };
            let ClientReply::Outcome(outcome) = &mut operation.reply else { continue };
            if outcome.result != OutcomeResult::LeaseRevoke {
                continue;
            }
            let Some(at) = self.over.get(&revoke.id) else {
                // A lost partition has kept the lease from ending. Like an unfinished expiration, that is not in the
                // history; the keys that were deleted elsewhere are.
                (operation.reply, *moment) = (ClientReply::NotApplied, None);
                operation.returned_at.get_or_insert(operation.called_at);
                continue;
            };
            outcome.revision =
                self.touched.get(&revoke.id).map_or(outcome.revision, |last| outcome.revision.max(*last));
            if let Some((_, until)) = moment {
                *until = (*until).max(at * 1000);
            }
        }
    }
}

/// Whether this is an internal entry about leases, which no client has requested.
pub(crate) fn is_internal(payload: &Bytes) -> bool {
    let Ok(Command::Stamped(stamped)) = Command::decode(payload.clone()) else { return false };
    match stamped.command {
        Command::LeaseStep(_) => true,
        Command::Transaction(Entry::Prepare(part)) => is_end(&part.operations),
        _ => false,
    }
}

/// Whether this part of a transaction ends leases, or refuses to. The refused part of a client looks the same, which is
/// harmless, because its transaction never commits.
pub(crate) fn is_end(operations: &Bytes) -> bool {
    Part::decode(operations.clone()).is_ok_and(|part| !part.ends().is_empty() || part == Part::unauthorized())
}

//! Cross-partition reads, which read all their partitions at one revision.
//!
//! Invariant: the revision is obtained first. Then the end of each partition's log is requested from its leader, under
//! a number that belongs to this revision alone. Once the local replicas have applied that much, only their open
//! transactions can still write at or below the revision; see `partitioned::read_gate`.
//!
//! That request is omitted for a replica that has applied the last revision that the oracle has granted to its
//! partition. Grants describe only the current *epoch*, which starts with each leader of the oracle and each switch of
//! a split, so every replica needs the end of the log once per epoch.
//!
//! A holder that reads for another member gets the revision and the grants from that member, instead of the oracle.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Index, Revision};

use super::partition::Partition;
use super::{Action, End, Message, To};
use crate::protocol::Grants;

/// A read, and the partitions that it is about.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Read<R> {
    pub(super) reader: R,
    pub(super) groups: Vec<GroupId>,
    /// How many revisions must be left unused before its own.
    pub(super) skipped: u32,
}

/// Reads that share a revision.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Round<R> {
    /// The oracle's response.
    pub(super) revision: Option<Revision>,
    /// The epoch of that response, if it had grants.
    pub(super) epoch: Option<Index>,
    /// The grants of that response, if it went to another node.
    grants: Option<Grants>,
    /// Partitions that are not settled here, with the end of their logs if that is known.
    pub(super) unsettled: BTreeMap<GroupId, Option<End>>,
    pub(super) reads: Vec<Read<R>>,
}

impl<R> Round<R> {
    pub(super) fn new(reads: Vec<Read<R>>) -> Self {
        // Ranges over all partitions have equal lists.
        let distinct = reads.chunk_by(|read, next| read.groups == next.groups);
        let unsettled = distinct.flat_map(|equal| &equal[0].groups).map(|group| (*group, None)).collect();
        Self { revision: None, epoch: None, grants: None, unsettled, reads }
    }

    /// A read at a revision that the oracle has reported to another node.
    pub(super) fn at(read: Read<R>, revision: Revision, (epoch, grants): (Index, Grants)) -> Self {
        Self { revision: Some(revision), epoch: Some(epoch), grants: Some(grants), ..Self::new(vec![read]) }
    }

    /// Whether this round already waits for all that another one needs.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.revision == other.revision
            && self.epoch == other.epoch
            && !other.unsettled.is_empty()
            && other.unsettled.keys().all(|group| self.unsettled.contains_key(group))
    }

    /// Requests the end of the log from the leaders that have not reported it.
    pub(super) fn settle<W>(&self, number: u64, actions: &mut Vec<Action<W, R>>) {
        for (&group, end) in &self.unsettled {
            if end.is_none() {
                actions.push(Action::Send(To::Leader(group), Message::Settle { number, group }));
            }
        }
    }

    /// Takes a leader's response. Only the first one counts.
    pub(super) fn on_response(&mut self, group: GroupId, end: End) {
        if let Some(known) = self.unsettled.get_mut(&group) {
            known.get_or_insert(end);
        }
    }

    /// Stops waiting for the partitions whose replicas have applied every command up to the revision.
    pub(super) fn follow<W>(&mut self, partitions: &mut BTreeMap<GroupId, Partition<W>>, known: &Grants) {
        let Some(revision) = self.revision else { return };
        let grants = if planted(Defect::HolderUsesOwnGrants) { known } else { self.grants.as_ref().unwrap_or(known) };
        self.unsettled.retain(|group, end| {
            let Some(partition) = partitions.get_mut(group) else { return true };
            let has_reached = end.is_some_and(|end| partition.has_reached(end));
            let Some(epoch) = self.epoch else { return !has_reached };
            if has_reached {
                partition.record_settled(epoch, revision);
            }
            // The response to a later round may have added grants above the revision.
            !partition.has_grants(epoch, grants.last_of(*group).min(revision))
        });
    }

    /// Removes and returns the reads that can be served now.
    pub(super) fn take_ready(&mut self) -> Vec<(Read<R>, Revision)> {
        let Some(revision) = self.revision else { return Vec::new() };
        let unsettled = &self.unsettled;
        let is_ready = |read: &mut Read<R>| !read.groups.iter().any(|group| unsettled.contains_key(group));
        self.reads.extract_if(.., is_ready).map(|read| (read, revision)).collect()
    }
}

//! Group 0's record of the partitions noted for each lease, and the requests that wait on its leader.
//!
//! Invariant: the number of a copy is returned only after the entry that notes it is applied here. Every node keeps the
//! table, but requests wait only on the leader.

use std::collections::BTreeMap;

use base::{GroupId, Instant, LeaseId};
use mvcc::{Lease, LeaseChange};

use crate::lease::LeaseRequest;
use crate::protocol::LeaseRequestKind;

/// The noted leases, and the requests about them.
#[derive(Debug, Default)]
pub(super) struct Registry {
    /// Leases for which partitions are noted.
    noted: BTreeMap<LeaseId, Lease>,
    /// Requests to serve next.
    arrived: Vec<LeaseRequest>,
    /// Requests that wait for the end of a closing lease.
    waiting: Vec<LeaseRequest>,
}

impl Registry {
    /// Replaces the table with that of the state machine.
    pub(super) fn load(&mut self, leases: &[Lease]) {
        let noted = leases.iter().filter(|lease| !lease.noted.is_empty());
        self.noted = noted.map(|lease| (lease.id, lease.clone())).collect();
    }

    /// A change to a lease was applied.
    pub(super) fn change(&mut self, change: &LeaseChange) {
        match change {
            LeaseChange::Noted(lease) | LeaseChange::Closing(lease) => {
                self.noted.insert(lease.id, lease.clone());
            }
            LeaseChange::Gone(id) => {
                self.noted.remove(id);
                // The requests that wait for its end can be served.
                self.arrived.extend(self.waiting.extract_if(.., |request| request.lease == *id));
            }
            LeaseChange::Granted(_)
            | LeaseChange::Checkpointed { .. }
            | LeaseChange::Ended(_)
            | LeaseChange::Sealed(_) => {}
        }
    }

    /// All leases that are closing.
    pub(super) fn closing(&self) -> impl Iterator<Item = &Lease> {
        self.noted.values().filter(|lease| lease.is_closing)
    }

    pub(super) fn is_closing(&self, id: LeaseId) -> bool {
        self.noted.get(&id).is_some_and(|lease| lease.is_closing)
    }

    /// The number of a lease's copy in a partition, if that is noted.
    pub(super) fn number(&self, id: LeaseId, partition: GroupId) -> Option<u64> {
        let lease = self.noted.get(&id).filter(|lease| !lease.is_closing)?;
        let at = lease.noted.binary_search_by_key(&partition, |(noted, _)| *noted).ok()?;
        Some(lease.noted[at].1)
    }

    /// Whether no request waits.
    pub(super) fn is_idle(&self) -> bool {
        self.arrived.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn arrive(&mut self, request: LeaseRequest) {
        self.arrived.push(request);
    }

    /// Keeps a request until the lease is removed, or until [`Self::take_deleted`] returns it.
    pub(super) fn wait_for_end(&mut self, request: LeaseRequest) {
        self.waiting.push(request);
    }

    /// Removes and returns the requests that wait only for the deletion of keys that are deleted now.
    pub(super) fn take_deleted(&mut self, is_deleted: impl Fn(LeaseId) -> bool) -> Vec<LeaseRequest> {
        let is_done = |it: &mut LeaseRequest| it.kind == LeaseRequestKind::WaitUntilDeleted && is_deleted(it.lease);
        self.waiting.extract_if(.., is_done).collect()
    }

    /// The requests to serve now.
    pub(super) fn take_arrived(&mut self) -> Vec<LeaseRequest> {
        std::mem::take(&mut self.arrived)
    }

    /// Removes and returns all requests, for the next leader.
    pub(super) fn take_all(&mut self) -> Vec<LeaseRequest> {
        let mut requests = self.take_arrived();
        requests.append(&mut self.waiting);
        requests
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let all = [&mut self.arrived, &mut self.waiting].into_iter();
        all.flat_map(|requests| requests.extract_if(.., move |request| request.deadline <= now)).collect()
    }
}

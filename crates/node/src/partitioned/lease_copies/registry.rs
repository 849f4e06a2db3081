//! Group 0's record of the partitions noted for each lease, and the requests that wait on its leader.
//!
//! Invariant: the number of a copy is returned only after the entry that notes it is applied here. Every node keeps the
//! table, but requests wait only on a leader that was confirmed after they arrived.

use std::collections::{BTreeMap, BTreeSet};

use base::limits::LEASE_BATCH_MAX;
use base::{GroupId, Index, Instant, LeaseId};
use mvcc::{Lease, LeaseChange, LeaseInstance};

use crate::lease::LeaseRequest;
use crate::protocol::LeaseRequestKind;

/// The noted leases, and the requests about them.
#[derive(Debug, Default)]
pub(super) struct Registry {
    /// Leases for which partitions are noted.
    noted: BTreeMap<LeaseId, Lease>,
    /// Requests to serve next.
    arrived: Vec<LeaseRequest>,
    /// The entry that notes partitions, with the requests that wait for it.
    noting: Option<(Index, Vec<LeaseRequest>)>,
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
        self.arrived.is_empty() && self.noting.is_none() && self.waiting.is_empty()
    }

    pub(super) fn arrive(&mut self, request: LeaseRequest) {
        self.arrived.push(request);
    }

    /// Keeps a request until the lease is removed.
    pub(super) fn wait_for_end(&mut self, request: LeaseRequest) {
        self.waiting.push(request);
    }

    /// The requests to serve now; none while an entry with notes is unapplied.
    pub(super) fn take_arrived(&mut self, applied: Index) -> Vec<LeaseRequest> {
        if let Some((_, requests)) = self.noting.take_if(|(index, _)| *index <= applied) {
            // The number is new, so it is above every one that they can have meant.
            self.arrived.extend(requests.into_iter().map(|request| match request.kind {
                LeaseRequestKind::EnsureCopy { partition, .. } => {
                    LeaseRequest { kind: LeaseRequestKind::EnsureCopy { partition, newer_than: 0 }, ..request }
                }
                LeaseRequestKind::KeepAlive | LeaseRequestKind::TimeToLive | LeaseRequestKind::WaitUntilEnded => {
                    request
                }
            }));
        }
        if self.noting.is_some() { Vec::new() } else { std::mem::take(&mut self.arrived) }
    }

    /// The entry that notes partitions for these requests is in the log.
    pub(super) fn noting(&mut self, index: Index, requests: Vec<LeaseRequest>) {
        assert!(self.noting.is_none(), "two entries with notes are unapplied");
        self.noting = Some((index, requests));
    }

    /// Removes and returns all requests, for the next leader.
    pub(super) fn take_all(&mut self) -> Vec<LeaseRequest> {
        let noting = self.noting.take().into_iter().flat_map(|(_, requests)| requests);
        let mut requests: Vec<LeaseRequest> = noting.chain(std::mem::take(&mut self.arrived)).collect();
        requests.append(&mut self.waiting);
        requests
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let noting = self.noting.as_mut().map(|(_, requests)| requests);
        let all = [&mut self.arrived, &mut self.waiting].into_iter().chain(noting);
        all.flat_map(|requests| requests.extract_if(.., |request| request.deadline <= now).collect::<Vec<_>>())
            .collect()
    }
}

/// Requests that need notes, and those notes, each once.
#[derive(Debug, Default)]
pub(super) struct Notes {
    notes: BTreeSet<(LeaseInstance, GroupId)>,
    pub(super) requests: Vec<LeaseRequest>,
}

impl Notes {
    /// Adds a request, or returns it if the entry is full.
    pub(super) fn add(
        &mut self,
        lease: LeaseInstance,
        partition: GroupId,
        request: LeaseRequest,
    ) -> Option<LeaseRequest> {
        let note = (lease, partition);
        if self.notes.len() >= LEASE_BATCH_MAX && !self.notes.contains(&note) {
            return Some(request);
        }
        self.notes.insert(note);
        self.requests.push(request);
        None
    }

    pub(super) fn to_vec(&self) -> Vec<(LeaseInstance, GroupId)> {
        self.notes.iter().copied().collect()
    }
}

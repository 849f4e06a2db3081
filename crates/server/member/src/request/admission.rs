//! Admission control: limits the requests in flight on a node, weighted by their cost.
//!
//! Invariant: the total cost of requests in flight never exceeds the bound. Part of it is reserved for requests that
//! keep the cluster working, such as lease renewals, so a flood of writes neither expires leases nor blocks operators.

use std::sync::atomic::{AtomicUsize, Ordering};

use base::limits::{ADMISSION_UNIT_BYTES, REQUESTS_IN_FLIGHT_MAX, REQUESTS_IN_FLIGHT_RESERVED};
use node::Request;

/// The requests in flight on a node.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Writes in flight; they may still fail.
    proposals: AtomicUsize,
    cost: AtomicUsize,
}

/// Counts a request as in flight until this is dropped.
#[derive(Debug)]
pub(crate) struct Admitted<'a> {
    admission: &'a Admission,
    cost: usize,
    proposals: usize,
}

impl Admission {
    /// Admits a request, unless its cost would exceed the bound.
    pub(crate) fn admit(&self, request: &Request) -> Option<Admitted<'_>> {
        let (cost, bound) = weigh(request);
        let proposals = usize::from(matches!(request, Request::Propose { .. } | Request::Transact(_)));
        self.proposals.fetch_add(proposals, Ordering::Relaxed);
        let before = self.cost.fetch_add(cost, Ordering::Relaxed);
        // Dropping this releases the cost, also when the request is refused here.
        let admitted = Admitted { admission: self, cost, proposals };
        (before + cost <= bound).then_some(admitted)
    }

    /// How many writes are in flight.
    pub(crate) fn proposals(&self) -> usize {
        self.proposals.load(Ordering::Relaxed)
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.admission.cost.fetch_sub(self.cost, Ordering::Relaxed);
        self.admission.proposals.fetch_sub(self.proposals, Ordering::Relaxed);
    }
}

/// The cost of a request, and the bound for the cost of all requests in flight, this one included.
fn weigh(request: &Request) -> (usize, usize) {
    const ORDINARY: usize = REQUESTS_IN_FLIGHT_MAX - REQUESTS_IN_FLIGHT_RESERVED;
    match request {
        Request::Propose { payload, .. } => (1 + payload.len() / ADMISSION_UNIT_BYTES, ORDINARY),
        Request::Transact(transact) => {
            let bytes: usize = transact.parts.values().map(|part| part.operations.len()).sum();
            (transact.parts.len() + bytes / ADMISSION_UNIT_BYTES, ORDINARY)
        }
        Request::Read { .. }
        | Request::ReadPartitions { .. }
        | Request::ReadKeys { .. }
        | Request::ReadAt { .. }
        | Request::ReadGrants
        | Request::Transactions(_) => (1, ORDINARY),
        Request::EndTransaction(_)
        | Request::SkipRevisions
        | Request::Lease { .. }
        | Request::TransferLeadership { .. }
        | Request::Nominate(_)
        | Request::Reconfigure { .. } => (1, REQUESTS_IN_FLIGHT_MAX),
    }
}

#[cfg(test)]
mod tests {
    use base::{GroupId, LeaseId};
    use node::LeaseRequestKind;

    use super::*;

    fn write(bytes: usize) -> Request {
        Request::Propose { group: GroupId::META, payload: vec![0; bytes].into() }
    }

    #[test]
    fn large_requests_cost_more_and_all_cost_is_released() {
        let admission = Admission::default();
        let large = write(1_000_000);
        let mut in_flight = Vec::new();
        while let Some(admitted) = admission.admit(&large) {
            in_flight.push(admitted);
        }
        let bytes = in_flight.len() * 1_000_000;
        assert!((128 << 20..=256 << 20).contains(&bytes), "{bytes} bytes in flight");
        let read = admission.admit(&Request::Read { group: GroupId::META });
        assert_eq!(admission.proposals(), in_flight.len(), "reads are not proposals");
        drop(read);
        drop(in_flight);
        assert_eq!((admission.proposals(), admission.cost.load(Ordering::Relaxed)), (0, 0));
    }

    #[test]
    fn a_flood_of_writes_leaves_capacity_for_leases() {
        let admission = Admission::default();
        let small = write(10);
        let flood: Vec<_> = std::iter::from_fn(|| admission.admit(&small)).collect();
        assert!(admission.admit(&Request::Read { group: GroupId::META }).is_none());
        let renewal = Request::Lease { group: GroupId::META, lease: LeaseId(7), kind: LeaseRequestKind::KeepAlive };
        let renewals: Vec<_> = std::iter::from_fn(|| admission.admit(&renewal)).collect();
        assert_eq!(renewals.len(), REQUESTS_IN_FLIGHT_RESERVED);
        drop(flood);
        assert!(admission.admit(&small).is_some());
    }
}

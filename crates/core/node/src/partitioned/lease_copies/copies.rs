//! The lease copies in one partition, as applied on this node, and the requests that wait for one.
//!
//! Invariant: the table reflects a prefix of the partition's log. It alone shows that a copy exists or will never be
//! made.

use std::collections::BTreeMap;

use base::limits::LEASE_BATCH_MAX;
use base::{Instant, LeaseId};
use mvcc::{Lease, LeaseChange, LeaseInstance};

use super::ResendTimer;
use crate::lease::LeaseRequest;
use crate::protocol::LeaseRequestKind;

/// Clients that wait for the same copy.
#[derive(Debug, Default)]
struct Waiters {
    requests: Vec<LeaseRequest>,
    timer: ResendTimer,
}

impl Waiters {
    /// A copy in flight is remembered even without requests, so that further writes do not submit it again.
    fn is_needed(&self, now: Instant) -> bool {
        !self.requests.is_empty() || !self.timer.is_due(now)
    }
}

/// The copies in one partition.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// By lease, the number of its copy.
    numbers: BTreeMap<LeaseId, u64>,
    /// The partition has applied ends up to at least this number. The exact value is unknown after a restart.
    ended: u64,
    /// An end was applied since [`Copies::take_new_ends`].
    has_new_ends: bool,
    wanted: BTreeMap<LeaseInstance, Waiters>,
}

/// The requests that need not wait for their copies any longer.
#[derive(Debug, Default)]
pub(super) struct Settled {
    /// The copy is here.
    pub(super) ready: Vec<LeaseRequest>,
    /// It came too late for this number, and a new one is needed.
    pub(super) late: Vec<(LeaseRequest, u64)>,
}

impl Copies {
    /// Replaces the table with that of the state machine.
    pub(super) fn load(&mut self, copies: &[Lease]) {
        self.numbers = copies.iter().map(|copy| (copy.id, copy.instance)).collect();
        self.has_new_ends = true;
    }

    /// A change to a lease was applied.
    pub(super) fn change(&mut self, change: &LeaseChange) {
        match change {
            LeaseChange::Granted(copy) => {
                self.numbers.insert(copy.id, copy.instance);
            }
            LeaseChange::Gone(id) => {
                self.numbers.remove(id);
            }
            LeaseChange::Ended(number) => {
                self.ended = self.ended.max(*number);
                self.has_new_ends = true;
            }
            LeaseChange::Sealed(_) => {}
            // Of group 0 alone.
            LeaseChange::Checkpointed { .. } | LeaseChange::Noted(_) | LeaseChange::Closing(_) => {}
        }
    }

    /// Whether the end of the lease with this copy is applied here, so that no key of it is left and none will come.
    pub(super) fn has_applied_end(&self, copy: &LeaseInstance) -> bool {
        self.ended >= copy.instance && self.numbers.get(&copy.id).is_none_or(|number| *number > copy.instance)
    }

    /// Whether an end was applied since the last call.
    pub(super) fn take_new_ends(&mut self) -> bool {
        std::mem::take(&mut self.has_new_ends)
    }

    /// Takes a client that waits for a copy with this number.
    pub(super) fn wait_for(&mut self, request: LeaseRequest, number: u64) {
        let copy = LeaseInstance { id: request.lease, instance: number };
        self.wanted.entry(copy).or_default().requests.push(request);
    }

    /// Whether no request waits, and no copy is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Removes and returns those who need not wait any more.
    pub(super) fn settle(&mut self, now: Instant) -> Settled {
        let (numbers, ended) = (&self.numbers, self.ended);
        let mut settled = Settled::default();
        self.wanted.retain(|copy, wanted| {
            let is_here = numbers.get(&copy.id).is_some_and(|number| *number >= copy.instance);
            if is_here {
                settled.ready.append(&mut wanted.requests);
            } else if ended >= copy.instance {
                settled.late.extend(wanted.requests.drain(..).map(|request| (request, copy.instance)));
            } else {
                return wanted.is_needed(now);
            }
            false
        });
        settled
    }

    /// The copies to submit to the partition now.
    pub(super) fn due(&mut self, now: Instant) -> Vec<LeaseInstance> {
        let due = self.wanted.iter_mut().filter(|(_, wanted)| wanted.timer.is_due(now)).take(LEASE_BATCH_MAX);
        due.map(|(copy, wanted)| {
            wanted.timer.sent(now);
            *copy
        })
        .collect()
    }

    /// Removes and returns the requests that wait only until their copies are in flight.
    pub(super) fn take_submitted(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let in_flight = self.wanted.values_mut().filter(|wanted| !wanted.timer.is_due(now));
        let is_done = |request: &mut LeaseRequest| matches!(request.kind, LeaseRequestKind::SubmitCopy { .. });
        in_flight.flat_map(|wanted| wanted.requests.extract_if(.., is_done)).collect()
    }

    pub(super) fn resend(&mut self) {
        self.wanted.values_mut().for_each(|wanted| wanted.timer = ResendTimer::default());
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let requests = self.wanted.values_mut();
        let expired = requests
            .flat_map(|wanted| wanted.requests.extract_if(.., |request| request.deadline <= now).collect::<Vec<_>>());
        let expired = expired.collect();
        self.wanted.retain(|_, wanted| wanted.is_needed(now));
        expired
    }
}

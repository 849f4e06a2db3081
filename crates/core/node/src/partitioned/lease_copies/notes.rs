//! The notes that the leader of group 0 is about to propose or has in flight, with the requests that wait for them.
//!
//! Invariant: a request waits only for an entry that is proposed after it has arrived, so the commit of that entry also
//! confirms the leader for it. Entries are paced like the writes of clients, and overlap on a slow network.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::limits::{LEASE_BATCH_MAX, LEASE_REQUESTS_MAX};
use base::{GroupId, Index, Instant};
use mvcc::LeaseInstance;

use crate::group::Pace;
use crate::lease::LeaseRequest;
use crate::protocol::LeaseRequestKind;

/// The maximum number of unapplied entries with notes.
const IN_FLIGHT_MAX: usize = 128;

type Note = (LeaseInstance, GroupId);
type Batch = BTreeMap<Note, Vec<LeaseRequest>>;

#[derive(Debug)]
pub(super) struct Notes {
    waiting: Batch,
    in_flight: VecDeque<(Index, Batch)>,
    /// The number of requests in both.
    request_count: usize,
    pace: Pace,
}

impl Default for Notes {
    fn default() -> Self {
        Self { waiting: Batch::new(), in_flight: VecDeque::new(), request_count: 0, pace: Pace::of_writes() }
    }
}

impl Notes {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    pub(super) const fn is_full(&self) -> bool {
        self.request_count >= LEASE_REQUESTS_MAX
    }

    pub(super) fn is_in_flight(&self, note: &Note) -> bool {
        self.in_flight.iter().any(|(_, batch)| batch.contains_key(note))
    }

    pub(super) fn add(&mut self, now: Instant, note: Note, request: LeaseRequest) {
        self.waiting.entry(note).or_default().push(request);
        self.request_count += 1;
        self.pace.wait(now);
    }

    /// While an entry is in flight, the next one follows at least this much later.
    pub(super) const fn set_spacing(&mut self, spacing: Duration) {
        self.pace.spacing = spacing;
    }

    /// When the next entry is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if self.in_flight.len() < IN_FLIGHT_MAX { self.pace.due() } else { None }
    }

    /// The notes of the next entry, if it is due.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Batch> {
        if now < self.next_deadline()? {
            return None;
        }
        let batch: Batch = std::iter::from_fn(|| self.waiting.pop_first()).take(LEASE_BATCH_MAX).collect();
        self.request_count -= count_requests(&batch);
        self.pace.start(now, batch.len());
        if !self.waiting.is_empty() {
            self.pace.wait(now);
        }
        Some(batch)
    }

    pub(super) fn on_proposed(&mut self, index: Index, batch: Batch) {
        self.request_count += count_requests(&batch);
        self.in_flight.push_back((index, batch));
    }

    /// Removes and returns the requests whose notes are applied.
    pub(super) fn take_applied(&mut self, now: Instant, applied: Index) -> Vec<LeaseRequest> {
        let mut requests = Vec::new();
        while let Some((_, batch)) = self.in_flight.pop_front_if(|(index, _)| *index <= applied) {
            requests.extend(batch.into_values().flatten());
        }
        self.request_count -= requests.len();
        if self.in_flight.is_empty() {
            self.pace.finish(now);
        }
        for request in &mut requests {
            // The number is new, so it is above every one that the request can have meant.
            if let LeaseRequestKind::EnsureCopy { newer_than, .. } = &mut request.kind {
                *newer_than = 0;
            }
        }
        requests
    }

    /// Drops all notes, and returns their requests for the next leader.
    pub(super) fn take_all(&mut self) -> Vec<LeaseRequest> {
        std::mem::take(self).expire(Instant(u64::MAX))
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let batches = self.in_flight.iter_mut().map(|(_, batch)| batch).chain([&mut self.waiting]);
        let mut expired = Vec::new();
        for requests in batches.flat_map(Batch::values_mut) {
            expired.extend(requests.extract_if(.., |request| request.deadline <= now));
        }
        self.request_count -= expired.len();
        self.waiting.retain(|_, requests| !requests.is_empty());
        if self.waiting.is_empty() {
            self.pace.suspend();
        }
        expired
    }
}

fn count_requests(batch: &Batch) -> usize {
    batch.values().map(Vec::len).sum()
}

#[cfg(test)]
mod tests {
    use base::LeaseId;

    use super::*;
    use crate::protocol::{ReplyTo, Ticket};

    #[test]
    fn requests_count_against_the_limit_until_they_are_served_or_expire() {
        let kind = LeaseRequestKind::SubmitCopy { partition: GroupId(1) };
        let request = LeaseRequest { reply: ReplyTo::Local(Ticket(1)), lease: LeaseId(0), kind, deadline: Instant(9) };
        let note = (LeaseInstance::default(), GroupId(1));
        let mut notes = Notes::default();
        for _ in 0..LEASE_REQUESTS_MAX {
            notes.add(Instant(0), note, request);
        }
        let batch = notes.take_due(Instant(0)).unwrap();
        notes.on_proposed(Index(5), batch);
        assert!(notes.is_full());
        assert_eq!(notes.take_applied(Instant(1), Index(5)).len(), LEASE_REQUESTS_MAX);

        notes.add(Instant(2), note, request);
        assert_eq!(notes.expire(Instant(9)).len(), 1);
        assert_eq!((notes.is_empty(), notes.request_count, notes.next_deadline()), (true, 0, None));
    }
}

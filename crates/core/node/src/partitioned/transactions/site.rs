//! One partition on this node: its participant, and its transaction records as applied here.
//!
//! Invariant: the records equal those of the partition's state machine, as far as the host has reported them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use mvcc::{TxnRecords, TxnStep};
use txn::{Lookup, Participant, Record, Role, Status, TxnId};

use super::coordinators::COURSES_MAX;
use super::records::Records;
use super::unapplied::Unapplied;
use crate::partitioned::oracle_driver::Write;
use crate::protocol::TxnSteps;

/// The number of finished transactions whose steps a leader keeps for `sinew explain`.
const TIMED_MAX: usize = 256;

/// The transaction state of one partition.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) participant: Participant<Write>,
    pub(super) known: Records,
    pub(super) role: Role,
    pub(super) unapplied: Unapplied,
    /// The queue may be [paused](TxnStep::is_paused), and this leader has not appended a resumption since.
    pub(super) must_resume: bool,
    /// When the coordinator of each unfinished transaction last sent this leader a prepare.
    pub(super) requested: BTreeMap<TxnId, Instant>,
    /// The stalled transaction as of this leader's last check; see [`Site::is_stalled`].
    pub(super) last_stall: Option<TxnId>,
    /// When a transaction took its steps here, while this node led the partition.
    pub(super) steps: BTreeMap<TxnId, (Instant, TxnSteps)>,
    /// The finished transactions in `steps`, oldest first.
    timed: VecDeque<TxnId>,
}

impl Site {
    pub(super) fn new(group: GroupId, now: Instant) -> Self {
        Self::load(group, TxnRecords::default(), now)
    }

    pub(super) fn load(group: GroupId, kept: TxnRecords, now: Instant) -> Self {
        let known = Records::load(kept, now);
        Self {
            participant: Participant::new(group, known.open.values().map(|(_, record)| Arc::clone(record))),
            role: Role::Follower,
            unapplied: Unapplied::default(),
            must_resume: false,
            requested: BTreeMap::new(),
            last_stall: None,
            steps: BTreeMap::new(),
            timed: VecDeque::new(),
            known,
        }
    }

    /// Whether this node leads the partition, and knows all its open records.
    pub(super) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// This node is to prepare a transaction here.
    pub(super) fn begin(&mut self, now: Instant, id: TxnId) {
        self.requested.insert(id, now);
        self.steps.entry(id).or_insert_with(|| (now, TxnSteps::default()));
        // One that is never prepared here may never finish here either.
        if self.steps.len() > COURSES_MAX {
            self.steps.pop_first();
        }
    }

    /// A transaction has taken a step here.
    pub(super) fn step(&mut self, now: Instant, id: TxnId, step: impl FnOnce(&mut TxnSteps) -> &mut Option<Duration>) {
        if let Some((requested, steps)) = self.steps.get_mut(&id) {
            step(steps).get_or_insert(now.since(*requested));
        }
    }

    /// Whether the transaction has finished in this partition, or is forgotten.
    pub(super) fn is_finished(&self, id: TxnId, begin: Revision) -> bool {
        match self.known.status(id) {
            Status::Open(_) => false,
            Status::Closed { .. } => true,
            Status::Absent => begin <= self.known.floor,
        }
    }

    /// The state machine has taken a step.
    pub(super) fn applied(&mut self, step: &TxnStep, now: Instant) {
        self.known.follow(now, step);
        self.must_resume |= step.is_paused;
        for record in step.record.iter().chain(&step.advanced) {
            self.on_record(record, now);
        }
    }

    fn on_record(&mut self, record: &Record, now: Instant) {
        let id = record.txn.id;
        if record.vote.is_some() {
            self.step(now, id, |steps| &mut steps.prepared);
        }
        if record.outcome().is_none() {
            return;
        }
        self.requested.remove(&id);
        if let Some((requested, steps)) = self.steps.get_mut(&id).filter(|(_, steps)| steps.finished.is_none()) {
            steps.finished = Some(now.since(*requested));
            self.timed.push_back(id);
        }
        if self.timed.len() > TIMED_MAX
            && let Some(oldest) = self.timed.pop_front()
        {
            self.steps.remove(&oldest);
        }
    }
}

//! The real state machine in memory, with hooks to plant faults and to observe every change.

use std::collections::{BTreeMap, BTreeSet};

use base::Revision;
use bytes::Bytes;
use jobs::keys::{Entry, LaneKeys, State};
use jobs::record::{Holder, TaskHistory, decode};
use jobs::txn;
use mvcc::{
    Command, CompareTarget, Engine, Event, EventKind, KeyValue, Machine, MemEngine, Op, OpResult, OutcomeResult,
    RangeRequest, Reject, Txn, TxnResult,
};

use crate::meter::Meter;

/// A defect in what is sent to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
    Nothing,
    /// Results are written without comparing the token of the run.
    CommitWithoutToken,
    /// Not a defect: the reaper sees no sessions, as if all had just expired.
    SessionsUnseen,
    /// The reaper sees no sessions, and reclaims runs without comparing the session.
    TakeBackWithoutSession,
    /// Slots are not given back together with the task.
    SlotsStay,
    /// A queue's task is claimed without comparing its slots.
    SlotsUncompared,
    /// A queue's task is claimed without taking the slot of its key.
    KeySlotUnwritten,
    /// The replacement of a running task is not written.
    ReplacementDropped,
}

pub(crate) struct Store {
    engine: MemEngine,
    machine: Machine,
    applied: u64,
    planted: Planted,
    lanes: Vec<LaneKeys>,
    holders: BTreeMap<u32, Holder>,
    /// The invariant violations observed so far.
    pub(crate) violations: Vec<String>,
    /// The keys that have changed since this set was last emptied.
    pub(crate) changed: BTreeSet<Bytes>,
    pub(crate) key_changes: usize,
    pub(crate) meter: Option<Meter>,
}

impl Store {
    pub(crate) fn new(lanes: Vec<LaneKeys>, planted: Planted) -> Self {
        let engine = MemEngine::new();
        let machine = Machine::open(&engine).expect("an empty engine");
        Self {
            engine,
            machine,
            applied: 0,
            planted,
            lanes,
            holders: BTreeMap::new(),
            violations: Vec::new(),
            changed: BTreeSet::new(),
            key_changes: 0,
            meter: None,
        }
    }

    /// Applies a request. A request that etcd would reject is a bug.
    pub(crate) fn apply(&mut self, txn: Txn) -> (Revision, TxnResult) {
        self.try_apply(txn).expect("the request is not rejected")
    }

    /// Applies a request, which may have a step of a queue that rejects it.
    pub(crate) fn try_apply(&mut self, mut txn: Txn) -> Option<(Revision, TxnResult)> {
        self.spoil(&mut txn);
        let unseen = self.unseen(&txn);
        let command = Command::Txn(txn);
        command.validate(&mvcc::Limits::default()).unwrap_or_else(|reject| panic!("{reject}: {command:?}"));
        self.applied += 1;
        let view = match &self.meter {
            Some(meter) => meter.wrap(self.engine.view()),
            None => self.engine.view(),
        };
        let mut apply = self.machine.begin(view).expect("sound rows");
        apply.keep_changes();
        let outcome = apply.command(&command.encode(), true).expect("sound rows").expect("an outcome");
        let (batch, changes) = apply.finish(Bytes::copy_from_slice(&self.applied.to_be_bytes()));
        if let Some(meter) = &mut self.meter {
            meter.on_write(&batch);
        }
        self.engine.write(batch).expect("memory");
        for change in changes {
            self.watch(&change.events);
            self.key_changes += change.events.len();
            self.changed.extend(change.events.iter().map(|event| event.kv.key.clone()));
        }
        match outcome.result {
            OutcomeResult::Txn(mut result) => {
                for path in unseen {
                    hide(&mut result, &path);
                }
                Some((outcome.revision, result))
            }
            OutcomeResult::Rejected(Reject::KeyNotFound) => None,
            other => panic!("not a transaction's answer: {other:?}"),
        }
    }

    pub(crate) fn get(&self, key: Bytes) -> Option<KeyValue> {
        self.range(&RangeRequest { key, ..RangeRequest::default() }).pop()
    }

    pub(crate) fn range(&self, request: &RangeRequest) -> Vec<KeyValue> {
        mvcc::range(&*self.engine.view(), request).expect("a range").result.kvs
    }

    /// The paths of the reads whose results are to be hidden, starting at the outermost transaction.
    fn unseen(&self, txn: &Txn) -> Vec<Vec<usize>> {
        let mut found = Vec::new();
        for (at, op) in txn.success.iter().enumerate() {
            match op {
                Op::Range(range) if self.hides(&range.key) => found.push(vec![at]),
                Op::Txn(inner) => found.extend(self.unseen(inner).into_iter().map(|path| [&[at], &path[..]].concat())),
                _ => {}
            }
        }
        found
    }

    fn hides(&self, key: &Bytes) -> bool {
        let is_planted = matches!(self.planted, Planted::SessionsUnseen | Planted::TakeBackWithoutSession);
        is_planted && self.lanes.iter().any(|lane| key.starts_with(&lane.sessions()))
    }

    fn spoil(&self, txn: &mut Txn) {
        // Faults are planted in jobs with one lane.
        let lane = &self.lanes[0];
        let (session, running) = (lane.sessions(), lane.group(jobs::keys::Group::Running));
        let writes =
            |ops: &[Op], prefix: &Bytes| ops.iter().any(|op| matches!(op, Op::Put(put) if put.key.starts_with(prefix)));
        match self.planted {
            Planted::Nothing | Planted::SessionsUnseen => {}
            Planted::CommitWithoutToken if writes(&txn.success, &lane.group(jobs::keys::Group::Committed)) => {
                txn.compares.retain(|compare| !compare.key.starts_with(&running));
            }
            Planted::TakeBackWithoutSession => txn.compares.retain(|compare| {
                let is_absent = compare.target == CompareTarget::CreateRevision(Revision(0))
                    && compare.result == mvcc::CompareResult::Equal;
                !(is_absent && compare.key.starts_with(&session))
            }),
            Planted::SlotsStay if !writes(&txn.success, &running) => txn.success.retain(|op| {
                let Op::DeleteRange(delete) = op else { return true };
                !delete.key.starts_with(&lane.key_slots()) || delete.key.last() != Some(&b'1')
            }),
            Planted::SlotsUncompared => txn.compares.retain(|compare| {
                let is_slot = compare.key.starts_with(&lane.job_slots()) || lane.read_key_slot(&compare.key).is_some();
                !is_slot
            }),
            Planted::KeySlotUnwritten => {
                txn.success.retain(|op| !matches!(op, Op::Put(put) if lane.read_key_slot(&put.key).is_some()));
            }
            Planted::ReplacementDropped => {
                txn.success.retain(|op| !matches!(op, Op::Put(put) if put.key.starts_with(&lane.replacement(""))));
            }
            Planted::CommitWithoutToken | Planted::SlotsStay => {}
        }
        for op in &mut txn.success {
            if let Op::Txn(inner) = op {
                self.spoil(inner);
            }
        }
    }

    /// Checks that a new run of a queue has its key alone, and is within the limit.
    fn check_runs(&mut self, lane: &LaneKeys, run: &KeyValue) {
        let holder = |kv: &KeyValue| decode::<Holder>(kv).expect("a value of jobs");
        let running: Vec<_> =
            self.range(&txn::first_of(lane.group(jobs::keys::Group::Running), 0)).iter().map(holder).collect();
        let key = holder(run).past.key;
        if key.is_some() && running.iter().filter(|other| other.past.key == key).count() > 1 {
            self.violations.push(format!("two tasks with the key {key:?} run"));
        }
        let job = self.get(jobs::keys::job(lane.job())).expect("the queue stays");
        let limit = jobs::JobRecord::read(&job).expect("readable").job.rules.limit;
        if limit.is_some_and(|limit| running.len() > limit as usize) {
            self.violations.push(format!("{} tasks run, which is above the limit", running.len()));
        }
    }

    /// Tracks who holds each task, and checks that no run with a live session is declared lost.
    fn watch(&mut self, events: &[Event]) {
        for event in events.iter().filter(|event| event.kind == EventKind::Put) {
            let found = self.lanes.iter().find_map(|lane| Some((lane.clone(), lane.read(&event.kv.key)?)));
            let Some((lane, entry)) = found else { continue };
            match entry {
                Entry::State(State::Running, _) if lane.is_queue() => self.check_runs(&lane, &event.kv),
                Entry::State(State::Running, index) => {
                    self.holders.insert(index, decode(&event.kv).expect("a value of jobs"));
                }
                Entry::State(State::Delayed { .. } | State::Failed, index) => {
                    let (past, holder): (TaskHistory, _) =
                        (decode(&event.kv).expect("a value of jobs"), self.holders.get(&index).expect("it was held"));
                    let is_lost = past.losses > holder.past.losses && past.error.contains("was lost");
                    if is_lost && self.get(lane.session(&holder.session)).is_some() {
                        self.violations.push(format!("task {index} was taken from a worker that is there"));
                    }
                }
                _ => {}
            }
        }
    }
}

/// Empties the response to one read.
fn hide(result: &mut TxnResult, path: &[usize]) {
    let response = path.first().and_then(|&at| result.responses.get_mut(at));
    match response.map(|one| &mut one.result) {
        Some(OpResult::Range(range)) => range.kvs.clear(),
        Some(OpResult::Txn(inner)) => hide(inner, &path[1..]),
        _ => {}
    }
}

/// A key of the user that a task writes when it counts.
pub(crate) fn effect(index: u32) -> Bytes {
    Bytes::from(format!("effects/{index:08x}"))
}

/// All effects, with how often each was written.
pub(crate) fn effects(store: &Store) -> BTreeMap<Bytes, i64> {
    store.range(&txn::first_of("effects/".into(), 0)).into_iter().map(|kv| (kv.key, kv.version)).collect()
}

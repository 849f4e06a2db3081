//! The workload of a queue: orders that add tasks, which the pools of `workers` then run.
//!
//! Invariant: a transaction that adds a task also writes its order, and one that commits or cancels it also writes its
//! receipt. Once the queue is empty, each order must therefore have a receipt that was written once, and there must be
//! no other receipt. That holds whichever responses were lost, and whichever tasks have expired.

use std::collections::BTreeMap;

use base::{Prng, Revision};
use bytes::Bytes;
use jobs::Layout;
use jobs::queue::addition::Addition;
use jobs::queue::definition::{self, Settings};
use jobs::queue::expiry::Sweep;
use jobs::queue::{backlog, status};
use jobs::{Changes, End, JobRecord, Query, txn};
use mvcc::{KeyValue, Op, Txn, TxnResult};

use crate::random::stream;

const ORDERS: &str = "queue-orders/";
const RECEIPTS: &str = "queue-receipts/";
/// No order commits once this key exists, not even one whose outcome is unknown.
const CLOSED: &str = "queue-closed";
const DELAY_MS_MAX: u64 = 3000;

/// The purpose of a producer's request.
pub(super) enum Action {
    Place,
    /// Reads the status of a task in order to cancel it.
    Cancel(String, Box<status::Lookup>),
    /// Reads the next page of finished tasks.
    Expire(Sweep),
    Close,
    CountBacklog(backlog::Count),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Producing,
    Closed,
    Drained,
}

/// The producers of a queue.
pub(super) struct Orders {
    prng: Prng,
    phase: Phase,
    last_number: u64,
    /// How many more orders must be acknowledged.
    missing: u32,
    /// The revision of the last response. The next sweep deletes the tasks that had finished by then.
    horizon: Revision,
    sweep: Option<Sweep>,
    /// The action whose next read is due, with that read.
    unfinished: Option<(Action, Txn)>,
}

impl Orders {
    pub(super) fn new(seed: u64, orders_min: u32) -> Self {
        let prng = stream(seed, 160);
        Self {
            prng,
            phase: Phase::Producing,
            last_number: 0,
            missing: orders_min,
            horizon: Revision(1),
            sweep: None,
            unfinished: None,
        }
    }

    /// Whether all tasks have finished, and no more will be added.
    pub(super) fn is_drained(&self) -> bool {
        self.phase == Phase::Drained
    }

    /// The next request. Orders continue as long as the faults do.
    pub(super) fn request(&mut self, record: &JobRecord, healed: bool, now_ms: u64) -> (Action, Txn) {
        if let Some(request) = self.unfinished.take() {
            return request;
        }
        if self.phase != Phase::Producing {
            let count = backlog::Count::new(record, now_ms);
            let read = count.request();
            return (Action::CountBacklog(count), read);
        }
        if healed && self.missing == 0 {
            return (Action::Close, txn::always(vec![txn::put(CLOSED.into(), Bytes::new())]));
        }
        let recent = self.last_number.saturating_sub(self.prng.below(4)).to_string();
        match self.prng.below(20) {
            0..5 => {
                let sweep = self.sweep.take().unwrap_or_else(|| Sweep::new(record, self.horizon));
                let read = sweep.request().expect("a complete sweep is not kept");
                (Action::Expire(sweep), read)
            }
            5 | 6 => {
                let lookup = status::Lookup::new(record, &recent);
                let read = lookup.request();
                (Action::Cancel(recent, Box::new(lookup)), read)
            }
            7 | 8 => (Action::Place, self.place(record, &recent, now_ms)),
            _ => {
                self.last_number += 1;
                let id = self.last_number.to_string();
                (Action::Place, self.place(record, &id, now_ms))
            }
        }
    }

    /// Handles the response to a [`Self::request`], and returns the writes that follow from it.
    pub(super) fn on_response(
        &mut self,
        action: Action,
        (revision, result): (Revision, TxnResult),
    ) -> Result<Vec<Txn>, String> {
        self.horizon = revision;
        match action {
            Action::Place => self.missing = self.missing.saturating_sub(u32::from(result.succeeded)),
            Action::Cancel(id, mut lookup) => {
                let Some(task) = lookup.on_response(revision, result) else {
                    let read = lookup.request();
                    self.unfinished = Some((Action::Cancel(id, lookup), read));
                    return Ok(Vec::new());
                };
                if let Some(mut cancel) = task.map_err(|damaged| damaged.to_string())?.and_then(|task| task.cancel()) {
                    cancel.success.push(txn::put(key(RECEIPTS, &id), "cancelled".into()));
                    return Ok(vec![cancel]);
                }
            }
            Action::Expire(mut sweep) => {
                let step = sweep.step(result);
                self.sweep = sweep.request().is_some().then_some(sweep);
                return Ok(Vec::from_iter(step));
            }
            Action::Close if self.phase == Phase::Producing => self.phase = Phase::Closed,
            Action::Close => {}
            Action::CountBacklog(mut count) => match count.on_response(revision, result) {
                Some(left) if left.ready + left.delayed + left.running == 0 => self.phase = Phase::Drained,
                Some(_) => {}
                None => {
                    let read = count.request();
                    self.unfinished = Some((Action::CountBacklog(count), read));
                }
            },
        }
        Ok(Vec::new())
    }

    /// The result of a run. Some results place a further order.
    pub(super) fn success(&mut self, record: &JobRecord, id: &str, token: Revision, now_ms: u64) -> End {
        let mut ops = vec![txn::put(key(RECEIPTS, id), token.0.to_string().into())];
        if !id.contains('+') && self.prng.below(6) == 0 {
            ops.extend(self.order(record, &format!("{id}+{}", token.0), now_ms));
        }
        End::Done(Bytes::new(), Changes { conditions: Vec::new(), ops })
    }

    /// Places or repeats an order. A finished one is not repeated, because its ID may have expired.
    fn place(&mut self, record: &JobRecord, id: &str, now_ms: u64) -> Txn {
        let mut compares = vec![txn::is_absent(CLOSED.into()), txn::is_absent(key(RECEIPTS, id))];
        if self.prng.below(5) == 0 {
            compares.push(txn::exists(key("queue-out-of-stock/", id)));
        }
        Txn { compares, success: self.order(record, id, now_ms), failure: Vec::new() }
    }

    fn order(&mut self, record: &JobRecord, id: &str, now_ms: u64) -> Vec<Op> {
        let delay_ms = if self.prng.below(4) == 0 { self.prng.below(DELAY_MS_MAX) } else { 0 };
        let addition = Addition { id: id.to_owned(), payload: key(ORDERS, id), delay_ms, ..Addition::default() };
        // As during an upgrade, or for large payloads.
        let layout = if self.prng.below(4) == 0 { Layout::Version6 } else { Layout::Version7 };
        let step = addition.step(record, layout, now_ms).expect("the addition is valid");
        vec![txn::put(key(ORDERS, id), Bytes::new()), Op::Txn(step)]
    }
}

/// Creates the queue unless it exists.
pub(super) fn creation(name: &str) -> Txn {
    let settings = Settings { tries: 1000, pause_ms: 200, lanes: 2, ..Settings::default() };
    definition::open(name, None, &settings, Layout::Version7, 0)
        .expect("the settings are valid")
        .expect("a new queue is written")
}

/// Checks a drained queue. `list` returns the keys with a prefix.
pub(super) fn check(record: &JobRecord, list: &dyn Fn(Bytes) -> Vec<KeyValue>) -> Result<(), String> {
    let versions = |prefix: Bytes| -> BTreeMap<String, i64> {
        let entry = |kv: KeyValue| (String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned(), kv.version);
        list(prefix.clone()).into_iter().map(entry).collect()
    };
    let orders = versions(ORDERS.into());
    let receipts = versions(RECEIPTS.into());
    if let Some((id, count)) = receipts.iter().find(|(_, count)| **count != 1) {
        return Err(format!("the task of order {id} has finished more than once: {count} times"));
    }
    if let Some(id) = orders.keys().find(|id| !receipts.contains_key(*id)) {
        return Err(format!("the task of order {id} is lost"));
    }
    if let Some(id) = receipts.keys().find(|id| !orders.contains_key(*id)) {
        return Err(format!("order {id} was aborted, but its task has finished"));
    }
    for lane in record.lane_keys() {
        let mut states: Vec<_> = list(lane.all()).iter().filter_map(|kv| Some(lane.read_queued(&kv.key)?.2)).collect();
        states.sort();
        let statuses = versions(lane.status(""));
        if !statuses.keys().eq(&states) {
            return Err(format!("the tasks {states:?} have a state, but these have a status: {statuses:?}"));
        }
        // Any other compact task was committed in its first run.
        let mut payloads = versions(lane.payload(""));
        payloads.extend(versions(lane.compact("")).into_iter().filter(|(_, version)| *version == 1));
        if !payloads.keys().eq(&states) {
            return Err(format!("the tasks {states:?} have a state, but these have a payload: {payloads:?}"));
        }
    }
    Ok(())
}

fn key(prefix: &str, id: &str) -> Bytes {
    format!("{prefix}{id}").into()
}

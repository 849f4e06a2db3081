//! The steps of a queue, applied to the real state machine.

use std::assert_matches;

use base::{Prng, Revision};
use bytes::Bytes;
use mvcc::{Command, Engine, KeyValue, Machine, MemEngine, Op, OutcomeResult, Reject, Txn, TxnResult};

use super::addition::{Action, Addition, Known, PAYLOAD_BYTES_MAX, Step};
use super::backlog::{Backlog, Count};
use super::definition::{self, Refusal, Settings};
use super::expiry::{self, PAGE_TASKS, Sweep};
use super::listing::{Listing, Selection};
use super::status::{self, TaskStatus};
use super::window::{TASKS_MAX, Window};
use crate::keys::{self, Group, LaneKeys};
use crate::reaper::Space;
use crate::record::{Holder, JobRecord};
use crate::task::{self, IdleTask, Run};
use crate::{Changes, Effect, End, Layout, PoolSet, Query, StoreResponse, job, reaper, run_status, txn};

struct Queue {
    engine: MemEngine,
    machine: Machine,
    window: Window,
    layout: Layout,
}

fn lane() -> LaneKeys {
    LaneKeys::new("m", "m:0")
}

fn addition(id: &str, delay_ms: u64) -> Addition {
    Addition { id: id.to_owned(), payload: "p".into(), delay_ms, ..Addition::default() }
}

fn ids(tasks: &[IdleTask]) -> Vec<&str> {
    tasks.iter().filter_map(|idle| idle.past.id()).collect()
}

impl Queue {
    fn new() -> Self {
        Self::with(&Settings::default())
    }

    fn with(settings: &Settings) -> Self {
        let engine = MemEngine::new();
        let machine = Machine::open(&engine).unwrap();
        let mut queue = Self { engine, machine, window: Window::new(lane(), 0, u64::MAX), layout: Layout::Version7 };
        queue.apply(definition::open("m", None, settings, queue.layout, 0).unwrap().unwrap());
        queue
    }

    fn try_apply(&mut self, step: Txn) -> (Revision, OutcomeResult) {
        let mut apply = self.machine.begin(self.engine.view()).unwrap();
        apply.keep_changes();
        let outcome = apply.command(&Command::Txn(step).encode(), true).unwrap().unwrap();
        let (batch, changes) = apply.finish(Bytes::from_static(b"position"));
        self.engine.write(batch).unwrap();
        let events = changes.iter().flat_map(|change| &change.events);
        self.window.on_changes(&events.map(|event| event.kv.key.clone()).collect());
        (outcome.revision, outcome.result)
    }

    fn apply(&mut self, step: Txn) -> (Revision, TxnResult) {
        match self.try_apply(step) {
            (revision, OutcomeResult::Txn(result)) => (revision, result),
            other => panic!("{other:?}"),
        }
    }

    fn stored(&self, prefix: Bytes) -> Vec<KeyValue> {
        mvcc::range(&*self.engine.view(), &txn::first_of(prefix, 0)).unwrap().result.kvs
    }

    fn record(&self) -> JobRecord {
        JobRecord::read(&self.stored(keys::job("m"))[0]).unwrap()
    }

    fn add(&mut self, id: &str, now_ms: u64, delay_ms: u64) {
        self.apply(addition(id, delay_ms).step(&self.record(), self.layout, now_ms).unwrap());
    }

    /// Corrects a request with one step, which the store rejects, and applies it. Returns whether that step succeeds.
    fn correct(&mut self, mut request: Txn) -> Result<bool, Refusal> {
        assert_eq!(self.try_apply(request.clone()).1, OutcomeResult::Rejected(Reject::KeyNotFound));
        let step = Step::all(&mut request.success).remove(0);
        let task = status::Lookup::new(&self.record(), &step.id).run(|read| self.apply(read)).unwrap();
        assert!(step.correct(task.as_ref().map_or(Known::Nothing, Known::Task), &self.record(), self.layout)?);
        Ok(crate::batch::results(self.apply(request).1)[0].succeeded)
    }

    /// The IDs of all pages of a listing, and the number of pages.
    fn list(&mut self, selection: Selection, is_reverse: bool, now_ms: u64) -> (Vec<String>, usize) {
        let mut ids = Vec::new();
        let mut cursor = Bytes::new();
        for pages in 1.. {
            let listing = Listing::new(&self.record(), selection, &cursor, is_reverse, now_ms).unwrap();
            let (_, result) = self.apply(listing.request());
            let page = listing.read(result);
            ids.extend(page.tasks.into_iter().map(|listed| listed.id));
            cursor = page.next_cursor;
            if cursor.is_empty() {
                return (ids, pages);
            }
        }
        unreachable!("the loop has no end")
    }

    fn due(&mut self, now_ms: u64) -> Vec<IdleTask> {
        let scan = self.window.scan(&mut std::iter::empty(), false, 0, now_ms);
        let (_, result) = self.apply(scan.request(&lane()));
        self.window.read(&scan, result).unwrap().tasks
    }

    fn claim(&mut self) -> Option<Run> {
        let idle = self.due(1000).remove(0);
        let holder = Holder { session: "s".into(), past: idle.past.clone(), ..Holder::default() };
        let (revision, result) = self.apply(task::claim(&lane(), &idle, &holder));
        task::claimed(&idle, &holder, revision, &result).unwrap()
    }

    fn commit(&mut self, run: &Run, ops: Vec<Op>) -> bool {
        self.apply(task::commit(&lane(), run, b"r", &Changes { conditions: Vec::new(), ops })).1.succeeded
    }

    fn status(&mut self, id: &str) -> TaskStatus {
        status::Lookup::new(&self.record(), id).run(|read| self.apply(read)).unwrap().unwrap()
    }
}

#[test]
fn stored_keys_are_golden() {
    let mut queue = Queue::new();
    queue.add("c", 10, 0);
    queue.layout = Layout::Version6;
    queue.add("a/b", 10, 6);
    let text = |kv: &KeyValue| String::from_utf8([&kv.key[..], b" ", &kv.value[..]].concat()).unwrap();
    let stored: Vec<String> = queue.stored(keys::queue_prefix("m")).iter().map(text).collect();
    let expected = [
        "sinew-jobs/m:0/m/i/c {\"state\":\"ready\",\"position\":10}\np",
        "sinew-jobs/m:0/m/lanes 1",
        "sinew-jobs/m:0/m/open ",
        "sinew-jobs/m:0/m/q/000000000000000a/c ",
        "sinew-jobs/m:0/m/s/a/b {\"state\":\"delayed\",\"past\":{\"queued\":{\"id\":\"a/b\",\"position\":16}}}\n",
        "sinew-jobs/m:0/m/t/a/b p",
        "sinew-jobs/m:0/m/w/0000000000000010/a/b {}",
    ];
    assert_eq!(stored, expected);
    assert_eq!(keys::number_of("123456789"), 0xe306_9283);
    assert!(!text(&queue.stored(keys::job("m"))[0]).contains("\"tasks\""));
}

#[test]
fn opening_changes_only_the_given_settings() {
    let mut queue = Queue::new();
    let open = |queue: &Queue, settings: Settings| {
        definition::open("m", Some(&queue.record()), &settings, Layout::Version6, 0)
    };
    let before = Settings::of(&queue.record().job);
    let step = open(&queue, Settings { tries: 2, ..Settings::default() }).unwrap().unwrap();
    queue.apply(step);
    assert_eq!(Settings::of(&queue.record().job), Settings { tries: 2, ..before });
    assert_eq!(open(&queue, Settings::default()), Ok(None));
    assert_matches!(open(&queue, Settings { lanes: 2, ..before }), Err(Refusal::Precondition(_)));
    assert_matches!(open(&queue, Settings { timeout_ms: u64::MAX, ..before }), Err(Refusal::Invalid(_)));
}

#[test]
fn lanes_change_only_while_the_queue_keeps_no_task() {
    let mut queue = Queue::new();
    let set_lanes = |queue: &mut Queue, lanes| {
        let record = queue.record();
        let step =
            definition::open("m", Some(&record), &Settings { lanes, ..Settings::default() }, Layout::Version7, 0);
        definition::check_opened(&record, &queue.apply(step.unwrap().unwrap()).1)
    };
    let stale = addition("a", 5).step(&queue.record(), Layout::Version7, 10).unwrap();
    assert_eq!(set_lanes(&mut queue, 3), Ok(()));
    assert_eq!(set_lanes(&mut queue, 2), Ok(()));
    assert_eq!(queue.stored(keys::queue_prefix("m")).len(), 4);
    assert_eq!(queue.correct(txn::always(vec![Op::Txn(stale)])), Ok(true));
    assert_eq!([14, 15].map(|now_ms| queue.status("a").state(now_ms)), [Group::Delayed, Group::Ready]);
    assert_matches!(set_lanes(&mut queue, 1), Err(Refusal::Precondition(_)));
    assert_eq!(queue.record().lane_keys().len(), 2);
}

#[test]
fn invalid_tasks_are_refused() {
    let record = Queue::new().record();
    let large = Addition { payload: vec![0; PAYLOAD_BYTES_MAX + 1].into(), ..addition("a", 0) };
    for invalid in [addition("", 0), addition("\n", 0), addition(&"a".repeat(129), 0), addition("a", u64::MAX), large] {
        assert_matches!(invalid.step(&record, Layout::Version7, 0), Err(Refusal::Invalid(_)));
    }
}

#[test]
fn a_repeated_id_adds_nothing_and_must_have_the_same_payload() {
    let layouts = [Layout::Version6, Layout::Version7];
    for (first, second) in layouts.into_iter().flat_map(|first| layouts.map(|second| (first, second))) {
        let mut queue = Queue { layout: first, ..Queue::new() };
        let repeat = |queue: &mut Queue, payload: &'static str| {
            let step = Addition { payload: payload.into(), ..addition("a", 0) }.step(&queue.record(), second, 2);
            queue.correct(txn::always(vec![Op::Txn(step.unwrap())]))
        };
        queue.add("a", 1, 0);
        assert_eq!(repeat(&mut queue, "p"), Ok(false));
        let run = queue.claim().unwrap();
        let successor = addition("b", 0).step(&queue.record(), second, 3).unwrap();
        assert!(queue.commit(&run, vec![Op::Txn(successor)]));
        assert_eq!(repeat(&mut queue, "p"), Ok(false));
        assert_matches!(repeat(&mut queue, "other"), Err(Refusal::IdTaken(_)));
        assert_eq!(ids(&queue.due(1000)), ["b"]);
        assert_eq!(queue.status("a").result, "r");
        let named = (run.index, run.token);
        let found = run_status::Lookup::new(&queue.record(), [named].into_iter()).run(|read| queue.apply(read));
        assert_eq!(found[&named].counts(), Some(true));
    }
}

#[test]
fn an_addition_to_a_removed_queue_fails_the_whole_request() {
    let mut queue = Queue::new();
    let step = addition("a", 0).step(&queue.record(), queue.layout, 0).unwrap();
    queue.apply(job::remove(&queue.record(), 0));
    let (_, result) = queue.try_apply(txn::always(vec![txn::put("order".into(), Bytes::new()), Op::Txn(step)]));
    assert_eq!(result, OutcomeResult::Rejected(Reject::KeyNotFound));
    assert!(queue.stored("order".into()).is_empty());
}

#[test]
fn version_6_refuses_what_release_0_6_would_ignore_and_leaves_no_marker() {
    let record = Queue::new().record();
    let keyed = Addition { key: Some("k".into()), ..addition("a", 0) };
    let changes = [Action::Replace, Action::Cancel].map(|action| Addition { action, ..addition("a", 0) });
    for addition in changes.into_iter().chain([keyed]) {
        assert_matches!(addition.step(&record, Layout::Version6, 0), Err(Refusal::Precondition(_)));
    }
    let limit = Settings { limit: Some(1), ..Settings::default() };
    assert_matches!(definition::open("m", Some(&record), &limit, Layout::Version6, 0), Err(Refusal::Precondition(_)));
    let job = JobRecord { job: crate::Job { tasks: 1, ..record.job.clone() }, ..record };
    assert_eq!(job::removed(&job, Layout::Version6).success, [txn::delete(keys::job("m"))]);
    assert_eq!(job::removed(&job, Layout::Version7).success.len(), 2);
}

#[test]
fn a_cancellation_in_a_transaction_frees_the_id_and_any_other_keeps_it() {
    let mut queue = Queue::new();
    let again = |queue: &mut Queue, action| {
        let step =
            Addition { payload: "other".into(), action, ..addition("a", 0) }.step(&queue.record(), queue.layout, 2);
        queue.correct(txn::always(vec![Op::Txn(step.unwrap())]))
    };
    queue.add("a", 1, 0);
    let cancel = queue.status("a").cancel().unwrap();
    queue.apply(cancel);
    assert_matches!(again(&mut queue, Action::Add), Err(Refusal::IdTaken(_)));
    assert_eq!(again(&mut queue, Action::Cancel), Ok(true));
    assert_eq!(queue.status("a").state(2), Group::Cancelled);
    assert_eq!(again(&mut queue, Action::Add), Ok(true));
    assert_eq!(queue.claim().unwrap().task.payload, "other");
}

#[test]
fn a_listing_merges_all_lanes_and_states_in_both_directions() {
    let mut queue = Queue::with(&Settings { lanes: 3, ..Settings::default() });
    let mut all: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    for (due_ms, id) in (10..).zip(&all) {
        let delay_ms = if due_ms >= 210 { 1 } else { due_ms % 2 };
        queue.add(id, due_ms - delay_ms, delay_ms);
    }
    let (ready, pages) = queue.list(Selection::Ready, false, 209);
    assert_eq!(ready, all[..200]);
    assert!((4..8).contains(&pages), "{pages}");
    assert_eq!(queue.list(Selection::Delayed, false, 209).0, all[200..]);
    all.reverse();
    assert_eq!(queue.list(Selection::All, true, 209).0, all);
}

#[test]
fn a_scan_reads_one_task_of_each_key_however_many_wait() {
    let mut queue = Queue::new();
    let keyed = (0..1000).map(|number| (format!("{number:04}"), "long")).chain([("other".to_owned(), "short")]);
    for (id, key) in keyed {
        let step = Addition { key: Some(key.to_owned()), ..addition(&id, 0) }.step(&queue.record(), queue.layout, 1);
        queue.apply(step.unwrap());
    }
    queue.add("plain", 2, 0);
    // A new pool knows of no change.
    queue.window = Window::new(lane(), 0, u64::MAX);
    assert_eq!(ids(&queue.due(1000)), ["plain", "0000"]);
    assert_eq!(ids(&queue.due(1000)), ["plain", "0000", "other"]);
}

#[test]
fn tasks_are_found_in_due_order_also_behind_the_cursors() {
    let mut queue = Queue::new();
    assert!(queue.due(100).is_empty());
    for (id, now_ms, delay_ms) in [("c", 30, 0), ("b", 5, 15), ("a", 10, 0), ("later", 1, 100), ("ahead", 9000, 0)] {
        queue.add(id, now_ms, delay_ms);
    }
    assert_eq!(ids(&queue.due(100)), ["a", "b", "c", "ahead"]);
    assert_eq!(ids(&queue.due(101)), ["a", "b", "c", "later", "ahead"]);
    queue.claim().unwrap();
    let expected = Backlog { ready: 3, delayed: 1, running: 1, failed: 0, oldest_age_ms: 80, ..Backlog::default() };
    assert_eq!(Count::new(&queue.record(), 100).run(|read| queue.apply(read)), expected);
}

#[test]
fn malformed_keys_hide_no_task() {
    let mut queue = Queue::new();
    let junk = (0..=TASKS_MAX).map(|at| txn::put(format!("sinew-jobs/m:0/m/q/!{at}").into(), Bytes::new()));
    queue.apply(txn::always(junk.collect()));
    queue.add("a", 1, 0);
    assert!(queue.due(10).is_empty());
    assert_eq!(ids(&queue.due(10)), ["a"]);
}

#[test]
fn a_cancelled_run_is_noticed_and_cannot_commit_after_a_retry() {
    let mut queue = Queue::new();
    queue.add("a", 1, 0);
    let run = queue.claim().unwrap();
    let cancel = queue.status("a").cancel().unwrap();
    let (cancelled, _) = queue.apply(cancel);
    assert_eq!(queue.status("a").state(1), Group::Cancelled);
    let scan = queue.window.scan(&mut std::iter::once(&run), false, 0, 1);
    let (_, result) = queue.apply(scan.request(&lane()));
    assert_eq!(queue.window.read(&scan, result).unwrap().changed_runs, [(run.index, run.token, cancelled)]);
    let retry = queue.status("a").retry(2).unwrap();
    queue.apply(retry);
    let second = queue.claim().unwrap();
    assert!(!queue.commit(&run, Vec::new()));
    assert!(queue.commit(&second, Vec::new()));
    assert_eq!(queue.status("a").cancel(), None);
}

#[test]
fn tasks_with_one_number_run_in_turn() {
    let [first, second] = ["ccpurhcx", "auoabkoi"];
    assert_eq!(keys::number_of(first), keys::number_of(second));
    let mut queue = Queue::new();
    queue.add(first, 1, 0);
    queue.add(second, 2, 0);
    let run = queue.claim().unwrap();
    assert_eq!(queue.claim(), None);
    assert_eq!(queue.status(second).state(2), Group::Ready);
    assert!(queue.commit(&run, Vec::new()));
    assert_eq!(queue.claim().unwrap().holder.past.id(), Some(second));
}

#[test]
fn one_worker_serves_all_lanes_in_due_order() {
    let mut queue = Queue::with(&Settings { lanes: 4, ..Settings::default() });
    for due_ms in 0..20_u64 {
        queue.add(&due_ms.to_string(), due_ms, 0);
    }
    let mut pools = PoolSet::new(&[queue.record()], 1, 30_000);
    let mut started = Vec::new();
    for now_ms in 100..300 {
        if now_ms % 10 == 5 {
            pools.add_workers(1);
        }
        for (number, effect) in pools.poll(now_ms) {
            let pool = pools.at(number);
            let mut send = |request: Txn| {
                let (revision, result) = queue.apply(request);
                StoreResponse::Done(revision, result)
            };
            match effect {
                Effect::Scan(scan) => pool.on_scan(send(scan), now_ms),
                Effect::Write(batch, write) => pool.on_response(batch, send(write), now_ms),
                Effect::OpenSession => {
                    send(txn::always(vec![txn::put(pool.lane().session("s"), Bytes::new())]));
                    pool.session_opened("s");
                }
                Effect::Start(run) => {
                    started.push(run.holder.past.queued.as_ref().unwrap().position);
                    pool.finished(run.index, run.token, End::Done(Bytes::new(), Changes::default()));
                }
                Effect::Reported(..) | Effect::Counted(..) => {}
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(started, (0..20).collect::<Vec<u64>>());
}

/// The steps of a whole sweep, none of which is applied yet.
fn sweep(queue: &mut Queue, horizon: Revision) -> Vec<Txn> {
    let mut sweep = Sweep::new(&queue.record(), horizon);
    let mut steps = Vec::new();
    while let Some(read) = sweep.request() {
        steps.extend(sweep.step(queue.apply(read).1));
    }
    steps
}

#[test]
fn a_sweep_passes_long_runs_and_keeps_a_task_that_is_retried_meanwhile() {
    let mut queue = Queue::new();
    let mut runs = Vec::new();
    for number in 0..PAGE_TASKS + 100 {
        queue.add(&number.to_string(), 0, 0);
        runs.extend(queue.claim());
    }
    let (long, short) = runs.split_at(PAGE_TASKS + 10);
    assert!(short.iter().all(|run| queue.commit(run, Vec::new())));
    queue.add("again", 0, 0);
    let cancel = queue.status("again").cancel().unwrap();
    let (horizon, _) = queue.apply(cancel);
    assert!(long.iter().all(|run| queue.commit(run, Vec::new())));

    let steps = sweep(&mut queue, horizon);
    let retry = queue.status("again").retry(0).unwrap();
    queue.apply(retry);
    for step in steps.into_iter().flat_map(expiry::divided) {
        queue.apply(step);
    }
    assert_eq!(queue.stored(lane().all()).len(), 2 + 3 * (long.len() + 1));
    assert_eq!(queue.status("again").payload, "p");
    assert_eq!(queue.status("99").result, "r");
}

/// Applies the steps of one pass of the reaper, and returns their number; `None` if it reports damage.
fn reap(queue: &mut Queue) -> Option<usize> {
    let mut prng = Prng::new(1);
    let record = queue.record();
    let (_, result) = queue.apply(reaper::scan(&record, &mut prng));
    let steps = reaper::steps(&record, &reaper::Jobs::new(), result, Space::Ample, queue.layout, 0, &mut prng).ok()?;
    for step in &steps {
        queue.apply(step.clone());
    }
    Some(steps.len())
}

#[test]
fn the_reaper_leaves_an_empty_queue_open_and_reclaims_runs_beside_a_damaged_one() {
    let mut queue = Queue::new();
    assert_eq!(reap(&mut queue), Some(0));
    queue.add("lost", 0, 0);
    queue.claim().unwrap();
    for seed in 0..20 {
        let (_, result) = queue.apply(reaper::scan(&queue.record(), &mut Prng::new(seed)));
        assert!(reaper::has_runs(&queue.record(), &result), "seed {seed}");
    }
    queue.apply(txn::always(vec![txn::put(lane().state(&keys::State::Running, 7), "?".into())]));
    assert_eq!(reap(&mut queue), Some(1));
    assert_eq!(queue.status("lost").past.losses, 1);
    assert_eq!(reap(&mut queue), None);
}

#[test]
fn a_forged_run_blocks_no_other_and_is_deleted() {
    let mut queue = Queue::new();
    queue.add("lost", 0, 0);
    queue.claim().unwrap();
    let id = "a".repeat(100_000);
    let value = format!(r#"{{"session":"s","since_ms":0,"past":{{"queued":{{"id":"{id}","position":0}}}}}}"#);
    let key = lane().state(&keys::State::Running, keys::number_of(&id));
    queue.apply(txn::always(vec![txn::put(key, value.into()), txn::put("sinew-jobs/m:0/m/r/!".into(), Bytes::new())]));
    assert_eq!(reap(&mut queue), Some(1));
    assert_eq!(queue.status("lost").past.losses, 1);

    let record = queue.record();
    let (_, result) = queue.apply(reaper::scan(&record, &mut Prng::new(1)));
    let malformed = reaper::malformed_runs(&record, &result);
    assert_eq!(malformed.len(), 2);
    for (_, kv) in malformed {
        queue.apply(reaper::repair(&lane(), &kv, Some(&kv)));
    }
    assert_eq!(reap(&mut queue), Some(0));
}

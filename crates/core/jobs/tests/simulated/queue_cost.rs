//! The rows that a claim or a listing reads do not grow with the other tasks of its queue.
//!
//! The first claim of a pool is measured apart, because its scan begins at the start and passes all tombstones.

use jobs::Layout;
use jobs::queue::addition::Addition;
use jobs::queue::definition::{self, Settings};
use jobs::queue::listing::{Listing, Selection};
use jobs::queue::{backlog, expiry, status};
use jobs::{Changes, Effect, End, JobRecord, LaneKeys, Query, Run, StoreResponse, WorkerPool, keys, txn};
use mvcc::{Op, Txn};

use crate::meter::Meter;
use crate::store::{Planted, Store};

const NAME: &str = "mail";
/// More than one scan returns.
const CLAIMS: usize = 300;
const BATCH: usize = 100;
const DAY_MS: u64 = 24 * 3_600_000;
/// As on a member.
const POLL_INTERVAL_MS: u64 = 30_000;

/// The state of the tasks that fill the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filling {
    Waiting,
    Delayed,
    Finished,
    /// Cancelled long before they were due. An earlier task is still delayed.
    Cancelled,
}

/// Rows read.
#[derive(Debug)]
struct Cost {
    first_claim: usize,
    further_claims: usize,
    backlog: usize,
}

struct Queue {
    store: Store,
    record: JobRecord,
    now_ms: u64,
    added: u64,
}

impl Queue {
    fn new() -> Self {
        Self::with(&Settings::default())
    }

    fn with(settings: &Settings) -> Self {
        let mut store = Store::new(vec![LaneKeys::new("none", "0000")], Planted::Nothing);
        store.meter = Some(Meter::default());
        store.apply(definition::open(NAME, None, settings, Layout::Version7, 0).expect("valid").expect("a new queue"));
        let record = JobRecord::read(&store.get(keys::job(NAME)).expect("a queue")).expect("readable");
        Self { store, record, now_ms: 1000, added: 0 }
    }

    fn rows(&self) -> usize {
        self.store.meter.as_ref().expect("a meter").rows()
    }

    fn pool(&self) -> WorkerPool {
        let mut pool = WorkerPool::new(self.record.clone(), self.record.lane_of(0), self.now_ms, POLL_INTERVAL_MS);
        pool.share_claims();
        pool
    }

    fn add(&mut self, tasks: usize, delay_ms: u64) -> Vec<String> {
        self.add_with_key(tasks, delay_ms, None)
    }

    fn add_with_key(&mut self, tasks: usize, delay_ms: u64, key: Option<&str>) -> Vec<String> {
        let mut ids = Vec::new();
        let mut steps = Vec::new();
        for _ in 0..tasks {
            self.added += 1;
            let addition = Addition {
                id: format!("{:032x}", self.added),
                payload: "payload".into(),
                delay_ms,
                key: key.map(str::to_owned),
                ..Addition::default()
            };
            steps.push(Op::Txn(addition.step(&self.record, Layout::Version7, self.now_ms).expect("valid")));
            ids.push(addition.id);
        }
        self.store.apply(txn::always(steps));
        ids
    }

    fn cancel(&mut self, ids: &[String]) {
        let mut steps = Vec::new();
        for id in ids {
            let task = status::Lookup::new(&self.record, id).run(|read| self.store.apply(read));
            steps.extend(task.expect("readable").expect("a task").cancel().map(Op::Txn));
        }
        self.store.apply(txn::always(steps));
    }

    /// Runs this many tasks at once, and returns the rows that were read until they had started.
    fn work(&mut self, pool: &mut WorkerPool, tasks: usize) -> usize {
        let before = self.rows();
        let busy = pool.busy();
        pool.add_workers(tasks);
        let runs = self.run_until(pool, |pool| pool.idle_workers() == 0);
        let rows = self.rows() - before;
        for run in runs {
            pool.finished(run.index, run.token, End::Done("".into(), Changes::default()));
        }
        self.run_until(pool, |pool| pool.busy() == busy);
        rows
    }

    /// Returns the runs that have started.
    fn run_until(&mut self, pool: &mut WorkerPool, condition: impl Fn(&WorkerPool) -> bool) -> Vec<Run> {
        let mut runs = Vec::new();
        for _ in 0..1000 {
            self.now_ms += 1;
            let changed = std::mem::take(&mut self.store.changed);
            if !changed.is_empty() {
                pool.on_changes(&changed);
            }
            // The effects of the last response follow in this poll.
            let is_last = condition(pool);
            for effect in pool.poll(self.now_ms) {
                match effect {
                    Effect::Scan(scan) => pool.on_scan(self.response(scan), self.now_ms),
                    Effect::Write(number, write) => pool.on_response(number, self.response(write), self.now_ms),
                    Effect::OpenSession => {
                        self.store.apply(txn::always(vec![txn::put(pool.lane().session("1"), "".into())]));
                        pool.session_opened("1");
                    }
                    Effect::Start(run) => runs.push(*run),
                    Effect::Reported(..) | Effect::Counted(..) => {}
                    other => panic!("{other:?}"),
                }
            }
            if is_last {
                return runs;
            }
        }
        panic!("the pool is stuck: {pool:?}");
    }

    fn response(&mut self, request: Txn) -> StoreResponse {
        let (revision, result) = self.store.apply(request);
        StoreResponse::Done(revision, result)
    }
}

fn cost(filling: Filling, tasks: usize) -> Cost {
    let mut queue = Queue::new();
    let mut earlier_pool = queue.pool();
    if filling == Filling::Cancelled {
        queue.add(1, DAY_MS / 2);
    }
    for _ in 0..tasks / BATCH {
        let ids = queue.add(BATCH, if matches!(filling, Filling::Delayed | Filling::Cancelled) { DAY_MS } else { 0 });
        match filling {
            Filling::Waiting | Filling::Delayed => {}
            Filling::Finished => {
                queue.work(&mut earlier_pool, BATCH);
            }
            Filling::Cancelled => queue.cancel(&ids),
        }
        queue.store.changed.clear();
    }
    let mut pool = queue.pool();
    let mut claim = || {
        queue.add(1, 0);
        queue.work(&mut pool, 1)
    };
    let first_claim = claim();
    let further_claims = std::iter::repeat_with(claim).take(CLAIMS).sum();
    let before = queue.rows();
    backlog::Count::new(&queue.record, queue.now_ms).run(|read| queue.store.apply(read));
    Cost { first_claim, further_claims, backlog: queue.rows() - before }
}

/// Compares a queue of this many tasks with one of 1,000, and returns the figures.
fn check(tasks: usize) -> String {
    let fillings = [Filling::Waiting, Filling::Delayed, Filling::Finished, Filling::Cancelled];
    let costs = fillings.map(|it| (it, cost(it, 1000), cost(it, tasks)));
    let figures = format!("rows with 1000 and {tasks} tasks, for {CLAIMS} further claims: {costs:?}");
    for (filling, few, many) in costs {
        assert!(many.further_claims <= 2 * few.further_claims, "{figures}");
        if filling != Filling::Finished {
            assert!(many.first_claim <= 2 * few.first_claim, "{figures}");
        }
        if matches!(filling, Filling::Waiting | Filling::Delayed) {
            assert!(many.backlog < 20_000, "a count visits more than a few buckets: {figures}");
        }
    }
    figures
}

#[test]
fn a_claim_reads_no_more_rows_in_a_longer_queue() {
    check(5000);
}

#[test]
fn the_life_of_a_task_takes_fewer_than_six_key_changes() {
    const TASKS: usize = 640;
    let mut queue = Queue::new();
    let mut pool = queue.pool();
    let before = queue.store.key_changes;
    for _ in 0..TASKS / 64 {
        queue.add(64, 0);
        queue.work(&mut pool, 64);
    }
    queue.run_until(&mut pool, WorkerPool::is_done);
    let mut sweep = expiry::Sweep::new(&queue.record, base::Revision(i64::MAX));
    while let Some(read) = sweep.request() {
        let step = sweep.step(queue.store.apply(read).1);
        queue.store.apply(step.unwrap_or_default());
    }
    assert_eq!(queue.store.range(&txn::first_of(pool.lane().all(), 0)).len(), 2, "only the keys of the lane are left");
    let changes = queue.store.key_changes - before;
    assert!((5 * TASKS..11 * TASKS / 2).contains(&changes), "{changes} changes for {TASKS} tasks");
}

#[test]
fn an_idle_pool_starts_a_task_on_time_that_is_due_after_many_poll_intervals() {
    let mut queue = Queue::new();
    let mut pool = queue.pool();
    let due_ms = queue.now_ms + 7 * POLL_INTERVAL_MS / 2;
    queue.add(1, due_ms - queue.now_ms);
    pool.add_workers(1);
    let mut runs = Vec::new();
    while runs.is_empty() {
        assert!(queue.now_ms <= due_ms + 10, "the task is late: {pool:?}");
        runs = queue.run_until(&mut pool, |_| true);
        if runs.is_empty() && pool.busy() == 0 && pool.waiting() == 0 {
            queue.now_ms = queue.now_ms.max(pool.wake_ms().saturating_sub(1));
        }
    }
    assert!((due_ms..=due_ms + 10).contains(&queue.now_ms), "due at {due_ms}, started at {}", queue.now_ms);
}

#[test]
fn a_page_of_tasks_reads_no_more_rows_in_a_longer_queue() {
    let rows = |tasks: usize| {
        let mut queue = Queue::new();
        for _ in 0..tasks / BATCH {
            queue.add(BATCH, 0);
            queue.add(BATCH, DAY_MS);
        }
        [Selection::All, Selection::Ready, Selection::Delayed, Selection::Retrying, Selection::Failed].map(|state| {
            let before = queue.rows();
            let listing = Listing::new(&queue.record, state, &[], false, queue.now_ms).expect("valid");
            let (_, result) = queue.store.apply(listing.request());
            (listing.read(result).tasks.len(), queue.rows() - before)
        })
    };
    let short = rows(1000);
    assert!(short[0].0 > 0, "{short:?}");
    assert_eq!(rows(4000), short);
}

#[test]
fn a_long_line_for_one_key_adds_no_rows_to_the_claims_of_other_tasks() {
    let rows = |waiting: usize| {
        let mut queue = Queue::new();
        let mut pool = queue.pool();
        for _ in 0..waiting / BATCH {
            queue.add_with_key(BATCH, 0, Some("busy"));
        }
        pool.add_workers(1);
        queue.run_until(&mut pool, |pool| pool.idle_workers() == 0 && pool.busy() == 1);
        queue.add(BATCH, 0);
        queue.add_with_key(1, 0, Some("other"));
        queue.work(&mut pool, BATCH + 1)
    };
    let (short, long) = (rows(1000), rows(4000));
    assert!(long <= short + short / 10, "{short} and {long} rows");
}

#[test]
fn a_lost_task_gets_the_next_free_slot_of_a_limit() {
    let mut queue = Queue::with(&Settings { limit: Some(1), pause_ms: 1, ..Settings::default() });
    let mut pool = queue.pool();
    let lost = queue.add(1, 0).remove(0);
    pool.add_workers(1);
    let run = queue.run_until(&mut pool, |pool| pool.idle_workers() == 0 && pool.busy() == 1).remove(0);
    queue.add(BATCH, 0);
    pool.finished(run.index, run.token, End::Lost);
    pool.add_workers(2);
    for _ in 0..5 {
        let mut runs = Vec::new();
        for _ in 0..20 {
            queue.add(1, 0);
            queue.now_ms += 50;
            runs.extend(queue.run_until(&mut pool, |_| true));
        }
        let [run] = &runs[..] else { panic!("{runs:?}") };
        if run.holder.past.id() == Some(&lost) {
            return;
        }
        pool.finished(run.index, run.token, End::Done("".into(), Changes::default()));
        pool.add_workers(1);
    }
    panic!("the lost task is passed over: {pool:?}");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_claim_reads_no_more_rows_with_100_000_tasks() {
        eprintln!("{}", check(100_000));
    }
}

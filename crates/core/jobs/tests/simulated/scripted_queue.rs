//! A queue whose pools a test drives step by step, without faults. Each request is applied at once.

use jobs::Layout;
use jobs::queue::addition::Addition;
use jobs::queue::definition::{self, Settings};
use jobs::queue::status::{Lookup, TaskStatus};
use jobs::{Changes, Effect, End, JobRecord, LaneKeys, Query, Run, StoreResponse, WorkerPool, keys, txn};
use mvcc::{Op, Txn};

use crate::meter::Meter;
use crate::store::{Planted, Store};

/// As on a member.
pub(crate) const POLL_INTERVAL_MS: u64 = 30_000;
const NAME: &str = "mail";

pub(crate) struct Queue {
    pub(crate) store: Store,
    pub(crate) record: JobRecord,
    pub(crate) now_ms: u64,
    added: u64,
}

impl Queue {
    pub(crate) fn new() -> Self {
        Self::with(&Settings::default(), Planted::Nothing)
    }

    pub(crate) fn with(settings: &Settings, planted: Planted) -> Self {
        let mut store = Store::new(vec![LaneKeys::new(NAME, &format!("{NAME}:0"))], planted);
        store.meter = Some(Meter::default());
        store.apply(definition::open(NAME, None, settings, Layout::Version7, 0).expect("valid").expect("a new queue"));
        let record = JobRecord::read(&store.get(keys::job(NAME)).expect("a queue")).expect("readable");
        Self { store, record, now_ms: 1000, added: 0 }
    }

    pub(crate) fn rows(&self) -> usize {
        self.store.meter.as_ref().expect("a meter").rows()
    }

    pub(crate) fn pool(&self) -> WorkerPool {
        let mut pool = WorkerPool::new(self.record.clone(), self.record.lane_of(0), self.now_ms, POLL_INTERVAL_MS);
        pool.share_claims();
        pool
    }

    pub(crate) fn add(&mut self, tasks: usize, delay_ms: u64) -> Vec<String> {
        self.add_with_key(tasks, delay_ms, None)
    }

    pub(crate) fn add_with_key(&mut self, tasks: usize, delay_ms: u64, key: Option<&str>) -> Vec<String> {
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

    pub(crate) fn task(&mut self, id: &str) -> TaskStatus {
        let task = Lookup::new(&self.record, id).run(|read| self.store.apply(read));
        task.expect("readable").expect("a task")
    }

    pub(crate) fn cancel(&mut self, ids: &[String]) {
        let mut steps = Vec::new();
        for id in ids {
            steps.extend(self.task(id).cancel().map(Op::Txn));
        }
        self.store.apply(txn::always(steps));
    }

    /// Runs this many tasks at once, and returns the rows that were read until they had started.
    pub(crate) fn work(&mut self, pool: &mut WorkerPool, tasks: usize) -> usize {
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
    pub(crate) fn run_until(&mut self, pool: &mut WorkerPool, condition: impl Fn(&WorkerPool) -> bool) -> Vec<Run> {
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

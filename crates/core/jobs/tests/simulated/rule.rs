//! The rule of queues, with workers that crash, hang, fail every run, drain or lose their connection: a task fails only
//! through its own fault, no task or worker stops the others, and no timer deletes work that is not done.

use std::collections::BTreeMap;

use base::limits::RESERVED_WRITE_BYTES_MAX;
use base::planted::{Defect, plant};
use base::{Prng, Revision};
use jobs::Layout;
use jobs::keys::{self, Group};
use jobs::queue::addition::Addition;
use jobs::queue::definition::{self, Settings};
use jobs::queue::{backlog, expiry, status};
use jobs::reaper::{self, Space};
use jobs::run_status::{self, RunStatus};
use jobs::task::RunId;
use jobs::{Changes, Effect, End, JobRecord, LaneKeys, PoolSet, Query, Roster, Run, StoreResponse, txn};
use mvcc::{Command, Txn};

use crate::store::{Planted, Store};

const NAME: &str = "mail";
const SLOTS: usize = 4;
const TRIES: u32 = 6;
const TICK_MS: u64 = 50;
const END_MS: u64 = 3_600_000;

/// What a task does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// It succeeds after this time.
    Sound(u64),
    /// It updates a key that the others of its kind update too.
    Contended,
    Crashes,
    Hangs,
}

/// What goes wrong in a run of the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// One task crashes its worker, and one hangs.
    Tasks,
    /// One of two workers fails every run at once.
    BrokenWorker,
    /// The worker is drained and then killed, more often than a task has attempts.
    Deployments,
    /// The only worker loses its connection for 8 s, as often.
    Connections,
    /// The store has no space for the results, for several times the timeout.
    FullStore,
    /// The worker's member restarts, after a part of the tasks that were claimed together have ended.
    Restarts,
}

struct Worker {
    is_broken: bool,
    /// When each run ends, and how; `None` if it crashes the worker.
    runs: BTreeMap<RunId, (u64, Option<End>)>,
}

struct Simulation {
    store: Store,
    record: JobRecord,
    pools: PoolSet,
    roster: Roster,
    tasks: Vec<Kind>,
    workers: BTreeMap<u64, Worker>,
    /// A worker without a connection, and when it returns.
    absent: Option<(u64, Worker)>,
    /// The store refuses writes of more than about 1 KiB.
    is_full: bool,
    next_worker: u64,
    now_ms: u64,
}

fn pools(record: &JobRecord, seed: u64) -> PoolSet {
    let mut pools = PoolSet::new(std::slice::from_ref(record), seed, 30_000);
    if seed.is_multiple_of(2) {
        pools.share_claims();
    }
    pools
}

impl Simulation {
    fn new(tasks: Vec<Kind>, seed: u64) -> Self {
        let mut store = Store::new(vec![LaneKeys::new("none", "0000")], Planted::Nothing);
        let settings = Settings { tries: TRIES, timeout_ms: 120_000, ..Settings::default() };
        store.apply(definition::open(NAME, None, &settings, Layout::Version7, 0).expect("valid").expect("a new queue"));
        let record = JobRecord::read(&store.get(keys::job(NAME)).expect("a queue")).expect("readable");
        for number in 0..tasks.len() {
            let addition = Addition { id: number.to_string(), ..Addition::default() };
            store.apply(addition.step(&record, Layout::Version7, number as u64).expect("valid"));
        }
        let pools = pools(&record, seed);
        let roster = Roster::default();
        Self {
            store,
            record,
            pools,
            roster,
            tasks,
            workers: BTreeMap::new(),
            absent: None,
            is_full: false,
            next_worker: 0,
            now_ms: 1000,
        }
    }

    fn connect(&mut self, mut worker: Worker) {
        self.next_worker += 1;
        let id = self.next_worker;
        self.roster.join(id, self.now_ms);
        let found =
            run_status::Lookup::new(&self.record, worker.runs.keys().copied()).run(|read| self.store.apply(read));
        worker.runs.retain(|run, _| match found.get(run) {
            Some(RunStatus::Running(_, stored)) if self.pools.at(0).adopt(Run::clone(stored)) => {
                self.roster.resume(id, stored);
                true
            }
            _ => false,
        });
        self.roster.add_capacity(id, SLOTS - worker.runs.len());
        self.workers.insert(id, worker);
    }

    fn start_worker(&mut self, is_broken: bool) {
        self.connect(Worker { is_broken, runs: BTreeMap::new() });
    }

    fn disconnect(&mut self, id: u64) -> Option<Worker> {
        self.roster.leave(id, self.now_ms);
        self.workers.remove(&id)
    }

    /// Runs until the queue has drained, or for this long.
    fn advance(&mut self, period_ms: u64) {
        let end_ms = self.now_ms + period_ms;
        while self.now_ms < end_ms {
            self.now_ms += TICK_MS;
            if let Some((_, worker)) = self.absent.take_if(|(until_ms, _)| *until_ms <= self.now_ms) {
                self.connect(worker);
            }
            for id in self.workers.keys().copied().collect::<Vec<_>>() {
                self.report(id);
            }
            while self.poll() {}
            if self.now_ms.is_multiple_of(1000) {
                self.reap();
            }
            let left = backlog::Count::new(&self.record, self.now_ms).run(|read| self.store.apply(read));
            if left.ready + left.delayed + left.running == 0 {
                return;
            }
        }
    }

    fn reap(&mut self) {
        let mut prng = Prng::new(self.now_ms);
        let (_, scanned) = self.store.apply(reaper::scan(&self.record, &mut prng));
        let steps = reaper::steps(
            &self.record,
            &reaper::Jobs::new(),
            scanned,
            Space::Ample,
            Layout::Version7,
            self.now_ms,
            &mut prng,
        );
        for step in steps.expect("readable") {
            self.store.apply(step);
        }
    }

    fn report(&mut self, id: u64) {
        let worker = self.workers.get_mut(&id).expect("a connected worker");
        let ended: Vec<_> = worker.runs.extract_if(.., |_, (at_ms, _)| *at_ms <= self.now_ms).collect();
        for (run, (_, end)) in ended {
            let Some(end) = end else {
                self.disconnect(id);
                return self.start_worker(false);
            };
            let end = self.roster.on_report(run, end, self.now_ms);
            self.pools.finished(run.0, run.1, end);
            self.roster.add_capacity(id, 1);
        }
    }

    /// Returns whether there was anything to do.
    fn poll(&mut self) -> bool {
        let changed = std::mem::take(&mut self.store.changed);
        if !changed.is_empty() {
            self.pools.at(0).on_changes(&changed);
        }
        self.roster.update(&mut self.pools, self.now_ms);
        let effects = self.pools.poll(self.now_ms);
        let is_busy = !effects.is_empty();
        for (_, effect) in effects {
            let mut send = |request: Txn| {
                if self.is_full && Command::Txn(request.clone()).space_bytes() > RESERVED_WRITE_BYTES_MAX {
                    return StoreResponse::Full("no space".to_owned());
                }
                let (revision, result) = self.store.apply(request);
                StoreResponse::Done(revision, result)
            };
            let pool = self.pools.at(0);
            match effect {
                Effect::Scan(scan) => pool.on_scan(send(scan), self.now_ms),
                Effect::Write(number, write) => pool.on_response(number, send(write), self.now_ms),
                Effect::OpenSession => {
                    let id = self.now_ms.to_string();
                    send(txn::always(vec![txn::put(pool.lane().session(&id), "".into())]));
                    pool.session_opened(&id);
                }
                Effect::CloseSession(_) | Effect::Counted(..) => {}
                Effect::Stalled(index, token, _) => drop(self.roster.on_stalled((index, token))),
                Effect::Start(run) => self.start(&run),
                Effect::Stop(index, token, reason) => {
                    pool.finished(index, token, reason.end());
                    if let Some(id) = self.roster.remove((index, token)) {
                        self.workers.entry(id).and_modify(|worker| drop(worker.runs.remove(&(index, token))));
                        self.roster.add_capacity(id, 1);
                    }
                }
                Effect::Reported(index, token, _) => drop(self.roster.remove((index, token))),
                other => panic!("{other:?}"),
            }
        }
        is_busy
    }

    fn start(&mut self, run: &Run) {
        let Some(id) = self.roster.choose(run, self.now_ms) else {
            // A result may have stalled while the claim was on its way.
            assert!(self.is_full, "a pool claims only what a worker can take");
            return self.pools.finished(run.index, run.token, End::Released);
        };
        self.roster.assign(id, run, self.now_ms);
        let number: usize = run.holder.past.id().and_then(|id| id.parse().ok()).expect("a number");
        let worker = self.workers.get_mut(&id).expect("a connected worker");
        let (takes_ms, end) = match self.tasks[number] {
            _ if worker.is_broken => (0, Some(End::Failed("the disk is full".to_owned(), false))),
            Kind::Sound(takes_ms) => (takes_ms, Some(End::Done(vec![0; 2000].into(), Changes::default()))),
            Kind::Contended => {
                let read = self.store.get("stock".into()).map_or(Revision(0), |kv| kv.mod_revision);
                let conditions = vec![txn::is_changed_at("stock".into(), read)];
                (
                    100,
                    Some(End::Done("".into(), Changes { conditions, ops: vec![txn::put("stock".into(), "".into())] })),
                )
            }
            Kind::Crashes => (4000, None),
            Kind::Hangs => (END_MS, Some(End::Released)),
        };
        worker.runs.insert((run.index, run.token), (self.now_ms + takes_ms, end));
    }

    /// Checks the tasks after all have finished, and again after every timer has run out.
    fn check(&mut self, failures_max: u32) -> Result<(), String> {
        let mut failed = Vec::new();
        for (number, kind) in self.tasks.iter().enumerate() {
            let lookup = status::Lookup::new(&self.record, &number.to_string());
            let task = lookup.clone().run(|read| self.store.apply(read)).expect("readable").ok_or("a task is lost")?;
            let (state, failures) = (task.state(self.now_ms), task.past.tries());
            match kind {
                Kind::Crashes | Kind::Hangs if state == Group::Failed => failed.push(lookup),
                Kind::Sound(_) | Kind::Contended if state == Group::Committed && failures <= failures_max => {}
                _ => return Err(format!("a task that is {kind:?} is {state:?}, after {failures} failed attempts")),
            }
        }
        let mut sweep = expiry::Sweep::new(&self.record, Revision(i64::MAX));
        while let Some(read) = sweep.request() {
            let step = sweep.step(self.store.apply(read).1);
            self.store.apply(step.unwrap_or_default());
        }
        let is_kept = |lookup: status::Lookup| lookup.run(|read| self.store.apply(read)).is_ok_and(|it| it.is_some());
        failed.into_iter().all(is_kept).ok_or_else(|| "a failed task has expired".to_owned())
    }
}

fn run(trouble: Trouble, seed: u64) -> Result<(), String> {
    let mut prng = Prng::new(seed);
    let mut sound = |count: usize, takes_ms: u64| -> Vec<Kind> {
        (0..count).map(|_| Kind::Sound(takes_ms + prng.below(takes_ms / 10))).collect()
    };
    let tasks = match trouble {
        Trouble::Tasks => {
            [vec![Kind::Crashes], sound(3, 10_000), vec![Kind::Hangs], vec![Kind::Contended; 40]].concat()
        }
        Trouble::BrokenWorker => sound(200, 500),
        Trouble::Deployments => sound(SLOTS, 60_000),
        Trouble::Connections => sound(SLOTS, 100_000),
        Trouble::FullStore => sound(50, 100),
        Trouble::Restarts => [sound(1, 500), sound(SLOTS - 1, 100_000)].concat(),
    };
    let mut simulation = Simulation::new(tasks, seed);
    simulation.start_worker(false);
    if trouble == Trouble::BrokenWorker {
        simulation.start_worker(true);
    }
    if trouble == Trouble::FullStore {
        simulation.is_full = true;
        simulation.advance(400_000);
        simulation.is_full = false;
        assert!(simulation.pools.at(0).busy() <= 2 * SLOTS, "the worker has taken further tasks");
    }
    for _ in 0..=TRIES {
        simulation.advance(10_000);
        let id = simulation.next_worker;
        if trouble == Trouble::Deployments {
            simulation.roster.drain(id);
            simulation.advance(30_000);
            simulation.disconnect(id);
            simulation.start_worker(false);
        } else if trouble == Trouble::Connections {
            simulation.absent = simulation.disconnect(id).map(|worker| (simulation.now_ms + 8000, worker));
        } else if trouble == Trouble::Restarts {
            let worker = simulation.disconnect(id).expect("a connected worker");
            simulation.pools = pools(&simulation.record, seed);
            simulation.roster = Roster::default();
            simulation.connect(worker);
        }
    }
    simulation.advance(END_MS);
    simulation.check(match trouble {
        Trouble::Tasks => 1,
        Trouble::BrokenWorker => TRIES - 1,
        Trouble::Deployments | Trouble::Connections | Trouble::FullStore | Trouble::Restarts => 0,
    })
}

#[test]
fn only_tasks_at_fault_fail_and_those_are_kept() {
    for trouble in [
        Trouble::Tasks,
        Trouble::BrokenWorker,
        Trouble::Deployments,
        Trouble::Connections,
        Trouble::FullStore,
        Trouble::Restarts,
    ] {
        for seed in crate::seeds(4) {
            run(trouble, seed).unwrap_or_else(|error| panic!("{trouble:?}, seed {seed}: {error}"));
        }
    }
}

#[test]
fn a_defect_in_each_part_of_the_rule_is_found() {
    for (defect, trouble, expected) in [
        (Defect::InterruptionUsesAttempt, Trouble::Deployments, "failed attempts"),
        (Defect::LostTasksRunTogether, Trouble::Tasks, "failed attempts"),
        (Defect::FailingWorkerNotSlowed, Trouble::BrokenWorker, "is Failed"),
        (Defect::FailedTasksExpire, Trouble::Tasks, "has expired"),
        (Defect::SharedClaimClosedEarly, Trouble::Restarts, "Sound"),
    ] {
        plant(Some(defect));
        let error = crate::seeds(4).find_map(|seed| run(trouble, seed).err());
        assert!(error.as_ref().is_some_and(|error| error.contains(expected)), "{defect:?}: {error:?}");
    }
}

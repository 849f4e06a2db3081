//! Simulates worker processes, reapers and a network that loses, delays and reorders messages, in virtual time.
//!
//! A run is a function of its seed. Processes are killed, or paused for longer than their sessions live. Requests and
//! responses are lost, and a request that timed out may still arrive.

mod queue;
mod steering;

use std::collections::{BTreeMap, BTreeSet};

use base::{Prng, Revision};
use bytes::Bytes;
use jobs::keys;
use jobs::lanes::spread;
use jobs::record::{Rules, Task};
use jobs::run_status::{self, RunStatus};
use jobs::worker_pool::StoreResponse;
use jobs::{
    Changes, Effect, End, Job, JobRecord, JobState, Lane, LaneKeys, Layout, Outcome, PoolSet, Query, Run, job, reaper,
    txn, verify,
};
use mvcc::{Txn, TxnResult};

use crate::store::{Planted, Store, effect, effects};

const NAME: &str = "job";
/// How long a session lives without its process.
const SESSION_MS: u64 = 5_000;
const PROCESSES: u64 = 4;
const WORKERS: usize = 8;
/// A run that is not over after this time never will be.
const END_MS: u64 = 3 * 3600 * 1000;
const STEPS_MAX: u64 = 500_000;

/// Identifies a request: a process, one of its pools, and the number of the write, or `None` for a scan.
type RequestId = (u64, usize, Option<u64>);

#[derive(Debug)]
enum Event {
    /// A request arrives at the store; the response may get lost.
    Arrive(RequestId, Txn, bool),
    /// A response arrives at a process.
    Response(RequestId, StoreResponse),
    /// A pool is notified of changed keys.
    Changes(u64, usize, BTreeSet<Bytes>),
    /// A process polls its pools.
    Poll(u64),
    /// A worker has done its task.
    Work(u64, u32, Revision, End),
    /// A worker repeats its result at a member that does not hold the run.
    Repeat(u32, Revision),
    /// A session expires unless its process is healthy.
    Expire(u64, usize, String),
    /// A fault hits a process.
    Hurt,
    /// A reaper takes a round.
    Keep,
    /// The operator cancels or retries the job.
    Operate,
}

struct Process {
    pools: PoolSet,
    paused_until: u64,
}

pub(crate) struct World {
    pub(crate) store: Store,
    prng: Prng,
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    next: u64,
    processes: BTreeMap<u64, Process>,
    tasks: u32,
    interferes: bool,
    /// The runs whose workers have learned that their results do not count.
    refused: Vec<(u32, Revision)>,
}

/// What a run did, so that tests can see that it did something.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) losses: u32,
    pub(crate) committed: u64,
    pub(crate) cancelled: u64,
}

impl World {
    pub(crate) fn new(seed: u64, tasks: u32, lanes: usize, planted: Planted, interferes: bool) -> Self {
        let lanes = spread(NAME, tasks, lanes);
        let store = Store::new(lanes.iter().map(|lane| LaneKeys::new(NAME, &lane.name)).collect(), planted);
        let mut world = Self { tasks, interferes, ..Self::empty(seed, store) };
        world.submit(lanes);
        for _ in 0..PROCESSES {
            world.start();
        }
        world.at(100, Event::Hurt);
        // Two independent reapers.
        world.at(500, Event::Keep);
        world.at(501, Event::Keep);
        if interferes {
            world.at(300, Event::Operate);
        }
        world
    }

    fn empty(seed: u64, store: Store) -> Self {
        Self {
            store,
            prng: Prng::new(seed),
            now: 1_000_000,
            events: BTreeMap::new(),
            next: 0,
            processes: BTreeMap::new(),
            tasks: 0,
            interferes: false,
            refused: Vec::new(),
        }
    }

    fn submit(&mut self, lanes: Vec<Lane>) {
        let tasks: Vec<_> = (0..self.tasks)
            .map(|index| Task {
                payload: index.to_string().into(),
                // A few keys, so that tasks wait for each other. They do that within a lane.
                key: (index.is_multiple_of(3) && lanes.len() == 1).then(|| format!("key/{}", index % 5)),
                priority: u8::from(index % 7 == 0) * 4,
                target: None,
            })
            .collect();
        let rules = Rules { tries: 50, limit: Some(20), key_limit: 2, ..Rules::default() };
        let job = Job::new(lanes, rules, self.now).with(&job::List::of(&tasks));
        assert!(self.store.apply(job::create(NAME, &job)).1.succeeded);
        for (lane, range) in self.record().lanes() {
            let tasks = &tasks[range.start as usize..range.end as usize];
            let loaded = job::Loaded::read(None, range.start).expect("nothing is there");
            assert!(self.store.apply(job::load(&lane, &loaded, tasks, None)).1.succeeded);
        }
        let record = self.record();
        assert!(self.store.apply(job::loaded(&record, self.now)).1.succeeded);
    }

    fn record(&self) -> JobRecord {
        JobRecord::read(&self.store.get(keys::job(NAME)).expect("the job stays")).expect("readable")
    }

    fn at(&mut self, delay: u64, event: Event) {
        self.next += 1;
        self.events.insert((self.now + delay, self.next), event);
    }

    fn start(&mut self) {
        let id = self.next + 1;
        let record = self.record();
        let poll_interval_ms = if record.job.is_queue() { END_MS } else { 1000 };
        let mut pools = PoolSet::new(&[record], self.prng.next_u64(), poll_interval_ms);
        // Some processes run commands, whose fences need a key for each run.
        if self.prng.below(4) > 0 {
            pools.share_claims();
        }
        pools.add_workers(WORKERS);
        self.processes.insert(id, Process { pools, paused_until: 0 });
        self.at(0, Event::Poll(id));
    }

    /// Sends a request. It or its response may be lost, or it may arrive long after its timeout.
    fn send(&mut self, request_id: RequestId, txn: Txn) {
        let delay = 1 + self.prng.below(5);
        match self.prng.below(60) {
            0 => self.at(200, Event::Response(request_id, StoreResponse::Unknown)),
            1 => {
                self.at(delay, Event::Arrive(request_id, txn, true));
                self.at(200, Event::Response(request_id, StoreResponse::Unknown));
            }
            2 => {
                let late = 200 + self.prng.below(20_000);
                self.at(late, Event::Arrive(request_id, txn, true));
                self.at(200, Event::Response(request_id, StoreResponse::Unknown));
            }
            _ => self.at(delay, Event::Arrive(request_id, txn, false)),
        }
    }

    /// Runs until the job has ended, and checks the result.
    pub(crate) fn run(&mut self) -> Result<Summary, String> {
        let mut steps = 0_u64;
        while let Some(((now, _), event)) = self.events.pop_first() {
            assert!(now < END_MS && steps < STEPS_MAX, "the job never ends: {now} {:?}", self.verdict());
            self.now = now;
            self.step(event);
            steps += 1;
            if steps.is_multiple_of(500) {
                self.check()?;
            }
            if !self.store.violations.is_empty() {
                return Err(self.store.violations.join("; "));
            }
            if self.record().job.state == JobState::Ended
                && self.processes.values().all(|process| process.pools.is_done())
            {
                break;
            }
        }
        self.check()?;
        self.judge()
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Arrive(request_id, txn, is_mute) => {
                let (revision, result) = self.store.apply(txn);
                if !is_mute {
                    let delay = 1 + self.prng.below(5);
                    self.at(delay, Event::Response(request_id, StoreResponse::Done(revision, result)));
                }
            }
            Event::Poll(id) => self.poll(id),
            Event::Repeat(index, token) => match self.run_status(index, token).counts() {
                None => self.at(200, event),
                Some(counts) => self.refused.extend((!counts).then_some((index, token))),
            },
            Event::Hurt => self.hurt(),
            Event::Keep => self.keep(),
            Event::Operate => self.operate(),
            Event::Expire(id, pool, session) => self.expire(id, pool, session),
            Event::Response((id, ..), _) | Event::Work(id, ..) | Event::Changes(id, ..) => {
                let Some(process) = self.processes.get_mut(&id) else { return };
                if process.paused_until > self.now {
                    let delay = process.paused_until - self.now;
                    return self.at(delay, event);
                }
                match event {
                    Event::Response((_, pool, Some(number)), response) => {
                        process.pools.at(pool).on_response(number, response, self.now);
                    }
                    Event::Response((_, pool, None), response) => process.pools.at(pool).on_scan(response, self.now),
                    Event::Work(_, index, token, end) => {
                        process.pools.finished(index, token, end);
                        process.pools.add_workers(1);
                    }
                    Event::Changes(_, pool, changed) => process.pools.at(pool).on_changes(&changed),
                    _ => unreachable!("matched above"),
                }
                self.poll(id);
            }
        }
    }

    fn poll(&mut self, id: u64) {
        let Some(process) = self.processes.get_mut(&id) else { return };
        if process.paused_until > self.now {
            let delay = process.paused_until - self.now;
            return self.at(delay, Event::Poll(id));
        }
        let effects = process.pools.poll(self.now);
        let wake = process.pools.wake_ms();
        for (pool, effect) in effects {
            self.carry_out(id, pool, effect);
        }
        if wake < u64::MAX {
            self.at(wake.saturating_sub(self.now).max(1), Event::Poll(id));
        }
    }

    fn carry_out(&mut self, id: u64, pool: usize, effect: Effect) {
        match effect {
            Effect::Scan(txn) => self.send((id, pool, None), txn),
            Effect::Write(number, txn) => self.send((id, pool, Some(number)), txn),
            Effect::OpenSession => {
                let session = format!("{:x}", self.next);
                let pools = &mut self.processes.get_mut(&id).expect("polled just now").pools;
                let key = pools.at(pool).lane().session(&session);
                pools.at(pool).session_opened(&session);
                self.store.apply(txn::always(vec![txn::put(key, "".into())]));
                self.at(SESSION_MS, Event::Expire(id, pool, session));
                self.at(0, Event::Poll(id));
            }
            Effect::CloseSession(session) => self.end_session(pool, &session),
            Effect::Start(run) => {
                let end = self.work(&run);
                let takes = if self.prng.below(50) == 0 { 8_000 } else { 1 + self.prng.below(60) };
                self.at(takes, Event::Work(id, run.index, run.token, end));
                if run.index.is_multiple_of(10) {
                    self.at(takes + 3, Event::Repeat(run.index, run.token));
                }
            }
            Effect::Stop(index, token, _) => self.at(1, Event::Work(id, index, token, End::Released)),
            Effect::Reported(index, token, Outcome::Lost | Outcome::Conflict | Outcome::Refused) => {
                self.refused.push((index, token))
            }
            Effect::Reported(..) | Effect::Counted(..) | Effect::Ended(_) => {}
            other @ (Effect::Warn(_) | Effect::Abort(_) | Effect::Stalled(..) | Effect::Outdated) => {
                panic!("{other:?}")
            }
        }
    }

    fn run_status(&mut self, index: u32, token: Revision) -> RunStatus {
        let lookup = run_status::Lookup::new(&self.record(), [(index, token)].into_iter());
        lookup.run(|read| self.store.apply(read)).remove(&(index, token)).unwrap_or(RunStatus::Lost)
    }

    fn work(&mut self, run: &Run) -> End {
        match self.prng.below(20) {
            0 => End::Failed("no luck".into(), false),
            1 if run.holder.past.id().is_some() => End::Deferred(self.prng.below(300)),
            _ => {
                let ops = vec![txn::put(effect(run.index), run.token.0.to_string().into())];
                End::Done(run.task.payload.clone(), Changes { conditions: Vec::new(), ops })
            }
        }
    }

    fn session(&self, pool: usize, session: &str) -> Bytes {
        self.record().lane_keys()[pool].session(session)
    }

    fn end_session(&mut self, pool: usize, session: &str) {
        let key = self.session(pool, session);
        self.store.apply(txn::always(vec![txn::delete(key)]));
    }

    /// A session lives as long as its process renews it.
    fn expire(&mut self, id: u64, pool: usize, session: String) {
        if self.store.get(self.session(pool, &session)).is_none() {
            return;
        }
        match self.processes.get_mut(&id) {
            Some(process) if process.paused_until <= self.now => self.at(SESSION_MS, Event::Expire(id, pool, session)),
            Some(process) => {
                // It learns of it when it wakes, and may have reports in flight before.
                process.pools.at(pool).session_lost(process.paused_until);
                self.end_session(pool, &session);
                self.at(1, Event::Poll(id));
            }
            None => self.end_session(pool, &session),
        }
    }

    fn hurt(&mut self) {
        let ids: Vec<_> = self.processes.keys().copied().collect();
        let id = ids[self.prng.below(ids.len() as u64) as usize];
        if self.prng.below(2) == 0 {
            self.processes.remove(&id);
            self.start();
        } else {
            let until = self.now + self.prng.below(4 * SESSION_MS);
            self.processes.get_mut(&id).expect("chosen from them").paused_until = until;
        }
        let delay = 200 + self.prng.below(3_000);
        self.at(delay, Event::Hurt);
    }

    fn keep(&mut self) {
        let record = self.record();
        if reaper::may_need_work(&record) {
            let (_, result): (_, TxnResult) = self.store.apply(reaper::scan(&record, &mut self.prng));
            let jobs = reaper::Jobs::new();
            let steps =
                reaper::steps(&record, &jobs, result, reaper::Space::Ample, Layout::Version7, self.now, &mut self.prng)
                    .expect("readable");
            for step in steps {
                // It may be late, or get lost.
                self.send((0, 0, Some(0)), step);
            }
        }
        if record.job.is_queue() {
            self.replace_tasks(&record);
        }
        let delay = 200 + self.prng.below(1_500);
        self.at(delay, Event::Keep);
    }

    fn operate(&mut self) {
        let record = self.record();
        let step = match record.job.state {
            JobState::Open => match self.prng.below(4) {
                0 => Some(job::pause(&record, self.now)),
                1 => Some(job::cancel(&record, "a test", self.prng.below(2) == 0, self.now)),
                2 => Some(job::retry(&record, true, self.now)),
                _ => None,
            },
            JobState::Paused => Some(job::open(&record, self.now)),
            _ => None,
        };
        if let Some(step) = step {
            self.store.apply(step);
        }
        let delay = 100 + self.prng.below(2_000);
        self.at(delay, Event::Operate);
    }

    fn verdict(&self) -> verify::Verdict {
        let mut check = verify::Check::new(self.record());
        for (request, _) in check.ranges() {
            let all = mvcc::RangeRequest { limit: 0, ..request };
            self.store.range(&all).iter().for_each(|kv| check.see(kv));
        }
        check.finish()
    }

    /// What must hold at any moment.
    fn check(&self) -> Result<(), String> {
        let verdict = self.verdict();
        if verdict.problems.is_empty() { Ok(()) } else { Err(verdict.problems.join("; ")) }
    }

    /// What must hold in the end: each task that is committed had its effect once, and no other had one.
    fn judge(&self) -> Result<Summary, String> {
        let mut summary = Summary::default();
        let (record, found) = (self.record(), effects(&self.store));
        for index in 0..self.tasks {
            let written = found.get(&effect(index)).copied().unwrap_or(0);
            let result = self.store.get(record.lane_of(index).state(&keys::State::Committed, index));
            let expected = i64::from(result.is_some());
            if written != expected {
                return Err(format!("the effect of task {index} came {written} times, not {expected}"));
            }
            summary.committed += u64::from(result.is_some());
            let head = result.map(|kv| jobs::record::split_body::<jobs::record::Committed>(&kv).expect("readable").0);
            if head.as_ref().is_some_and(|head| self.refused.contains(&(index, Revision(head.token)))) {
                return Err(format!("the result of task {index} was refused, but it is committed"));
            }
            summary.losses += head.map_or(0, |head| head.tries);
        }
        let counts = self.verdict().counts;
        summary.cancelled = counts.cancelled;
        if !self.interferes && counts.committed != u64::from(self.tasks) {
            return Err(format!("not all tasks are committed: {counts:?}"));
        }
        let repeated = counts.repeated_after_error + counts.repeated_after_loss;
        if !self.interferes && repeated != u64::from(summary.losses) {
            return Err(format!("{} runs were repeated, and {repeated} are counted", summary.losses));
        }
        Ok(summary)
    }
}

//! Runs a job or a queue alongside the other clients: the pools and reapers of the crate `jobs`, on real replicas.
//!
//! Invariant: the job code is unaware of the simulator, which only executes its effects. Requests go to any node, and
//! responses are lost as for other clients. At the end, the nodes' state must show that each task took effect once.
//! A worker of a paused process takes its run to another, and the first must then leave that run alone.

use std::collections::{BTreeMap, BTreeSet};

use base::{LeaseId, NodeId, Prng, Revision};
use bytes::Bytes;
use jobs::run_status::{self, RunStatus, RunStatuses};
use jobs::worker_pool::StoreResponse;
use jobs::{
    Changes, Effect, End, Job, JobRecord, JobState, Outcome, PoolSet, Query, Rules, Run, Task, job, keys, lanes,
    reaper, txn, verify,
};
use mvcc::{Command, LeaseGrant, LeaseRevoke, Op, OpResult, OutcomeResult, RangeRequest, Txn, TxnResult};

use super::cluster::ClusterView;
use super::operator::Operator;
use super::orders::{self, Action, Orders};
use super::{SimEvent, Tickets};
use crate::config::JobWork;
use crate::counters::{Counter, Counters};
use crate::history::{ClientReply, ClientRequest, Operation};
use crate::random::{between, stream};
use crate::schedule::Schedule;

const NAME: &str = "job";
const PROCESSES: usize = 3;
/// Tasks at a time of one process.
const WORKERS: usize = 4;
const LANES: usize = 2;
/// Tasks that a submitter writes in one step.
const LOADED_MAX: u32 = 20;
/// How long a process waits for a reply.
const REQUEST_TIMEOUT_US: u64 = 2_000_000;
const SESSION_TTL_S: i64 = 4;
const REAP_INTERVAL_US: u64 = 500_000;
const ORDER_INTERVAL_US: u64 = 120_000;
/// How long a resumed process waits for a worker that has left it.
const RECONNECT_TIMEOUT_US: u64 = 1_500_000;
/// The first client ID under which workers appear in the history.
const CLIENTS: u64 = 300;

/// An event of the job's workers.
pub(crate) enum JobStep {
    /// A process starts, and submits the job unless it exists.
    Begin {
        process: usize,
        life: u64,
    },
    Reply {
        ticket: u64,
        reply: Box<ClientReply>,
    },
    Poll {
        process: usize,
        life: u64,
    },
    Worked {
        process: usize,
        life: u64,
        run: (u32, Revision),
        end: Box<End>,
    },
    Renew {
        process: usize,
        life: u64,
        pool: usize,
        lease: LeaseId,
        renewed_at: u64,
    },
    /// A worker that has moved to this process names its run.
    Hello {
        process: usize,
        life: u64,
        run: (u32, Revision),
    },
    /// A process is killed or paused.
    Fault,
    Reap,
    /// A process acts as a producer of the queue.
    Produce,
}

/// The purpose of a request.
enum Purpose {
    /// One step of a submission.
    Submit,
    /// How far each lane is loaded.
    Loaded(Box<JobRecord>),
    Find,
    Hello((u32, Revision), run_status::Lookup),
    Scan(usize),
    Write(usize, u64),
    Grant(usize, LeaseId),
    Open(usize, LeaseId),
    Renew(usize, LeaseId, u64),
    /// A reaper reads the job, and then the data for its steps.
    ReaperFind,
    ReaperScan(Box<JobRecord>),
    Produce(Action),
    /// The reply is ignored.
    Ignore,
}

struct Waiting {
    purpose: Purpose,
    process: usize,
    life: u64,
    /// In the history, if it is a write.
    operation: Option<usize>,
}

#[derive(Default)]
struct Process {
    life: u64,
    pools: Option<PoolSet>,
    paused_until: u64,
    is_over: bool,
    /// The runs that it has started, and whose workers are still connected.
    running: BTreeSet<(u32, Revision)>,
}

/// A run whose worker has left a paused process.
struct MovedRun {
    from: usize,
    ends_at: u64,
    /// Whether a read has shown the new process as its holder.
    is_adopted: bool,
}

/// What the workers use of the world during one step.
pub(super) struct Context<'a> {
    pub(super) schedule: &'a mut Schedule<SimEvent>,
    pub(super) tickets: &'a mut Tickets,
    pub(super) history: &'a mut Vec<Operation>,
    pub(super) counters: &'a mut Counters,
    pub(super) operator: &'a Operator,
    pub(super) founders: u64,
    pub(super) healed: bool,
    /// The first error of the job's code.
    pub(super) result: Result<(), String>,
}

impl Context<'_> {
    fn fail(&mut self, detail: String) {
        if self.result.is_ok() {
            self.result = Err(detail);
        }
    }
}

/// The job, its workers, and their requests.
pub(crate) struct Work {
    plan: JobWork,
    /// The producers, if the job is a queue.
    orders: Option<Orders>,
    prng: Prng,
    processes: Vec<Process>,
    waiting: BTreeMap<u64, Waiting>,
    moved: BTreeMap<(u32, Revision), MovedRun>,
    next_lease: i64,
}

impl Work {
    pub(crate) fn new(seed: u64, plan: JobWork) -> Self {
        let processes = (0..PROCESSES).map(|_| Process::default()).collect();
        Self {
            plan,
            orders: plan.is_queue.then(|| Orders::new(seed, plan.tasks)),
            prng: stream(seed, 60),
            processes,
            waiting: BTreeMap::new(),
            moved: BTreeMap::new(),
            next_lease: 900_000_000,
        }
    }

    fn pools(&mut self, process: usize, life: u64) -> Option<&mut PoolSet> {
        let process = &mut self.processes[process];
        process.pools.as_mut().filter(|_| process.life == life)
    }

    pub(super) fn prepare(&self, schedule: &mut Schedule<SimEvent>) {
        if self.plan.is_queue {
            schedule.after(ORDER_INTERVAL_US, SimEvent::Job(JobStep::Produce));
        }
        for process in 0..PROCESSES {
            schedule.after(300_000, SimEvent::Job(JobStep::Begin { process, life: 0 }));
        }
        schedule.after(1_000_000, SimEvent::Job(JobStep::Fault));
        // Two independent reapers.
        schedule.after(REAP_INTERVAL_US, SimEvent::Job(JobStep::Reap));
        schedule.after(REAP_INTERVAL_US + 1, SimEvent::Job(JobStep::Reap));
    }

    pub(super) fn step(&mut self, context: &mut Context<'_>, step: JobStep) {
        let now = context.schedule.now();
        let process = match &step {
            JobStep::Begin { process, .. }
            | JobStep::Poll { process, .. }
            | JobStep::Worked { process, .. }
            | JobStep::Hello { process, .. }
            | JobStep::Renew { process, .. } => Some(*process),
            JobStep::Reply { ticket, .. } => self.waiting.get(ticket).map(|waiting| waiting.process),
            JobStep::Fault | JobStep::Reap | JobStep::Produce => None,
        };
        if let Some(until) = process.map(|process| self.processes[process].paused_until).filter(|until| *until > now) {
            return context.schedule.at(until, SimEvent::Job(step));
        }
        match step {
            JobStep::Begin { process, life } if self.processes[process].life == life => {
                let submission = if self.plan.is_queue { orders::creation(NAME) } else { submission(self.plan.tasks) };
                self.send(context, process, Purpose::Submit, ClientRequest::Write(Command::Txn(submission)));
            }
            JobStep::Begin { .. } => {}
            JobStep::Reply { ticket, reply } => self.on_reply(context, ticket, *reply),
            JobStep::Poll { process, life } => self.poll_pools(context, process, life),
            JobStep::Hello { process, life, run } => {
                let Some(pools) = self.pools(process, life) else { return };
                let lookup = run_status::Lookup::new(pools.job(0), std::iter::once(run));
                let read = ClientRequest::ReadTxn(lookup.request());
                self.send(context, process, Purpose::Hello(run, lookup), read);
            }
            JobStep::Worked { process, life, run, end } => {
                if *end != End::Lost && self.moved.get(&run).is_some_and(|moved| moved.from == process) {
                    return;
                }
                self.processes[process].running.remove(&run);
                let Some(pools) = self.pools(process, life) else { return };
                pools.finished(run.0, run.1, *end);
                pools.add_workers(1);
                self.poll_pools(context, process, life);
            }
            JobStep::Renew { process, life, pool, lease, renewed_at } => {
                self.renew_session(context, process, life, pool, lease, renewed_at);
            }
            JobStep::Fault => self.inject_fault(context),
            JobStep::Produce => self.produce(context),
            JobStep::Reap if self.orders.as_ref().is_some_and(Orders::is_drained) => {}
            JobStep::Reap => {
                let process = self.prng.below(PROCESSES as u64) as usize;
                self.send(
                    context,
                    process,
                    Purpose::ReaperFind,
                    ClientRequest::ReadTxn(txn::always(vec![txn::get(keys::job(NAME))])),
                );
                context.schedule.after(REAP_INTERVAL_US, SimEvent::Job(JobStep::Reap));
            }
        }
    }

    /// Sends a producer's next request, or stops the workers of a drained queue.
    fn produce(&mut self, context: &mut Context<'_>) {
        let Some(orders) = &mut self.orders else { return };
        if orders.is_drained() {
            for process in &mut self.processes {
                process.is_over = true;
            }
            return;
        }
        context.schedule.after(ORDER_INTERVAL_US, SimEvent::Job(JobStep::Produce));
        let process = self.prng.below(PROCESSES as u64) as usize;
        let Some(pools) = &mut self.processes[process].pools else { return };
        // This stands in for the notifications of a member, which the tests of `jobs` simulate.
        for pool in 0..pools.count() {
            pools.at(pool).wake();
        }
        let (action, txn) = orders.request(pools.job(0), context.healed, context.schedule.now() / 1000);
        let request =
            if txn.is_read_only() { ClientRequest::ReadTxn(txn) } else { ClientRequest::Write(Command::Txn(txn)) };
        self.send(context, process, Purpose::Produce(action), request);
    }

    fn on_produced(&mut self, context: &mut Context<'_>, process: usize, action: Action, reply: &ClientReply) {
        let Some(orders) = &mut self.orders else { return };
        let Some(response) = done(reply) else { return };
        let steps = orders.on_response(action, response);
        for step in steps.map_err(|detail| context.fail(detail)).unwrap_or_default() {
            self.send(context, process, Purpose::Ignore, ClientRequest::Write(Command::Txn(step)));
        }
    }

    /// The result of a run, with its effect.
    fn success(&mut self, context: &Context<'_>, process: usize, run: &Run) -> End {
        if let (Some(orders), Some(pools)) = (&mut self.orders, &self.processes[process].pools) {
            let id = run.holder.past.id().expect("the task of a queue has an ID");
            return orders.success(pools.job(0), id, run.token, context.schedule.now() / 1000);
        }
        let put = txn::put(effect_key(run.index), run.token.0.to_string().into());
        End::Done(Bytes::new(), Changes { conditions: Vec::new(), ops: vec![put] })
    }

    /// Sends a request to any node.
    fn send(&mut self, context: &mut Context<'_>, process: usize, purpose: Purpose, request: ClientRequest) {
        let (ticket, now) = (context.tickets.take(), context.schedule.now());
        let node = NodeId(between(&mut self.prng, 1, context.founders));
        let (life, delay) = (self.processes[process].life, between(&mut self.prng, 50, 400));
        let node = context.operator.in_place_of(node, context.founders, ticket);
        let operation = matches!(request, ClientRequest::Write(_)).then(|| {
            context.history.push(Operation {
                client: CLIENTS + process as u64,
                node,
                // Each request counts as a separate connection.
                connection: ticket,
                called_at: now,
                returned_at: None,
                request: request.clone(),
                reply: ClientReply::Unknown,
            });
            context.history.len() - 1
        });
        self.waiting.insert(ticket, Waiting { purpose, process, life, operation });
        context.schedule.after(delay, SimEvent::JobRequest { ticket, node, request: Box::new(request) });
        let reply = Box::new(ClientReply::Unknown);
        context.schedule.after(REQUEST_TIMEOUT_US, SimEvent::Job(JobStep::Reply { ticket, reply }));
    }

    fn on_reply(&mut self, context: &mut Context<'_>, ticket: u64, reply: ClientReply) {
        let now = context.schedule.now();
        let Some(Waiting { purpose, process, life, operation }) = self.waiting.remove(&ticket) else { return };
        if let Some(operation) = operation {
            let entry = &mut context.history[operation];
            (entry.returned_at, entry.reply) = ((reply != ClientReply::Unknown).then_some(now), reply.clone());
        }
        if self.processes[process].life != life {
            return;
        }
        let now_ms = now / 1000;
        match purpose {
            Purpose::Ignore => {}
            Purpose::Produce(action) => self.on_produced(context, process, action, &reply),
            Purpose::Submit if done(&reply).is_none() => {
                context.schedule.after(100_000, SimEvent::Job(JobStep::Begin { process, life }));
            }
            Purpose::Submit if !context.healed && self.prng.below(4) == 0 => self.kill(context, process),
            Purpose::Loaded(known) => match done(&reply) {
                Some((_, loaded)) => {
                    let step = next_submission(&known, &loaded, now_ms);
                    self.send(context, process, Purpose::Submit, ClientRequest::Write(Command::Txn(step)));
                }
                None => context.schedule.after(100_000, SimEvent::Job(JobStep::Begin { process, life })),
            },
            Purpose::Submit => {
                self.send(
                    context,
                    process,
                    Purpose::Find,
                    ClientRequest::ReadTxn(txn::always(vec![txn::get(keys::job(NAME))])),
                );
            }
            Purpose::Find => match found(&reply) {
                Some(known) if known.job.state == JobState::Loading => {
                    let reads = txn::always(known.lane_keys().iter().map(|place| txn::get(place.load())).collect());
                    self.send(context, process, Purpose::Loaded(Box::new(known)), ClientRequest::ReadTxn(reads));
                }
                Some(known) => {
                    let mut pools = PoolSet::new(&[known], self.prng.next_u64(), 1000);
                    if process > 0 {
                        pools.share_claims();
                    }
                    pools.add_workers(WORKERS);
                    self.processes[process].pools = Some(pools);
                    self.poll_pools(context, process, life);
                }
                None => context.schedule.after(100_000, SimEvent::Job(JobStep::Begin { process, life })),
            },
            Purpose::Hello(run, mut lookup) => match done(&reply).map(|(at, result)| lookup.on_response(at, result)) {
                Some(None) => {
                    let read = ClientRequest::ReadTxn(lookup.request());
                    self.send(context, process, Purpose::Hello(run, lookup), read);
                }
                found => self.resume_run(context, process, life, run, found.flatten()),
            },
            Purpose::Scan(pool) => {
                let Some(pools) = self.pools(process, life) else { return };
                pools.at(pool).on_scan(store_response(reply), now_ms);
                self.poll_pools(context, process, life);
            }
            Purpose::Write(pool, number) => {
                let Some(pools) = self.pools(process, life) else { return };
                pools.at(pool).on_response(number, store_response(reply), now_ms);
                self.poll_pools(context, process, life);
            }
            Purpose::Grant(..) | Purpose::Open(..) => self.open_session(context, process, life, purpose, &reply),
            Purpose::Renew(pool, lease, renewed_at) => {
                let renewed_at = match reply {
                    ClientReply::Lease(None) => 0,
                    ClientReply::Lease(Some(_)) => now,
                    _ => renewed_at,
                };
                let step = JobStep::Renew { process, life, pool, lease, renewed_at };
                context.schedule.after(1_000_000, SimEvent::Job(step));
            }
            Purpose::ReaperFind => {
                let Some(known) = found(&reply).filter(reaper::may_need_work) else { return };
                let look = reaper::scan(&known, &mut self.prng);
                self.send(context, process, Purpose::ReaperScan(Box::new(known)), ClientRequest::ReadTxn(look));
            }
            Purpose::ReaperScan(known) => {
                let Some((_, result)) = done(&reply) else { return };
                let steps = reaper::steps(
                    &known,
                    &reaper::Jobs::new(),
                    result,
                    reaper::Space::Ample,
                    jobs::Layout::Version7,
                    now_ms,
                    &mut self.prng,
                );
                for step in steps.map_err(|damaged| context.fail(damaged.to_string())).unwrap_or_default() {
                    self.send(context, process, Purpose::Ignore, ClientRequest::Write(Command::Txn(step)));
                }
            }
        }
    }

    fn open_session(
        &mut self,
        context: &mut Context<'_>,
        process: usize,
        life: u64,
        purpose: Purpose,
        reply: &ClientReply,
    ) {
        let now = context.schedule.now();
        let Some(pools) = self.pools(process, life) else { return };
        let is_done =
            matches!(reply, ClientReply::Outcome(outcome) if !matches!(outcome.result, OutcomeResult::Rejected(_)));
        match purpose {
            Purpose::Grant(pool, lease) if is_done => {
                let key = pools.at(pool).lane().session(&format!("{:x}", lease.0));
                let put = txn::always(vec![txn::put_leased(key, Bytes::new(), lease)]);
                self.send(context, process, Purpose::Open(pool, lease), ClientRequest::Write(Command::Txn(put)));
            }
            Purpose::Open(pool, lease) if is_done => {
                pools.at(pool).session_opened(&format!("{:x}", lease.0));
                let step = JobStep::Renew { process, life, pool, lease, renewed_at: now };
                context.schedule.after(1_000_000, SimEvent::Job(step));
                self.poll_pools(context, process, life);
            }
            Purpose::Grant(pool, _) | Purpose::Open(pool, _) => {
                pools.at(pool).session_lost(now / 1000);
                self.poll_pools(context, process, life);
            }
            _ => unreachable!("nothing else opens a session"),
        }
    }

    fn renew_session(
        &mut self,
        context: &mut Context<'_>,
        process: usize,
        life: u64,
        pool: usize,
        lease: LeaseId,
        renewed_at: u64,
    ) {
        let now = context.schedule.now();
        if self.processes[process].is_over {
            return;
        }
        let Some(pools) = self.pools(process, life) else { return };
        if !pools.at(pool).has_session(&format!("{:x}", lease.0)) {
            return;
        }
        if renewed_at + SESSION_TTL_S as u64 * 1_000_000 < now {
            pools.at(pool).session_lost(now / 1000);
            return self.poll_pools(context, process, life);
        }
        self.send(context, process, Purpose::Renew(pool, lease, renewed_at), ClientRequest::KeepAlive(lease));
    }

    fn poll_pools(&mut self, context: &mut Context<'_>, process: usize, life: u64) {
        let now = context.schedule.now();
        if self.processes[process].is_over {
            return;
        }
        let Some(pools) = self.pools(process, life) else { return };
        let effects = pools.poll(now / 1000);
        let wake = pools.wake_ms();
        for (pool, effect) in effects {
            self.execute(context, process, life, pool, effect);
        }
        if wake < u64::MAX {
            context.schedule.at((wake * 1000).max(now + 1000), SimEvent::Job(JobStep::Poll { process, life }));
        }
    }

    fn execute(&mut self, context: &mut Context<'_>, process: usize, life: u64, pool: usize, effect: Effect) {
        match effect {
            Effect::Scan(look) => self.send(context, process, Purpose::Scan(pool), ClientRequest::ReadTxn(look)),
            Effect::Write(number, mut txn) => {
                if self.plan.ignores_tokens {
                    forget_tokens(&mut txn);
                }
                self.send(context, process, Purpose::Write(pool, number), ClientRequest::Write(Command::Txn(txn)));
            }
            Effect::OpenSession => {
                self.next_lease += 1;
                let id = LeaseId(self.next_lease);
                let grant = Command::LeaseGrant(LeaseGrant { id, ttl_s: SESSION_TTL_S });
                self.send(context, process, Purpose::Grant(pool, id), ClientRequest::Write(grant));
            }
            Effect::CloseSession(id) => {
                let id = LeaseId(i64::from_str_radix(&id, 16).expect("written above"));
                self.send(
                    context,
                    process,
                    Purpose::Ignore,
                    ClientRequest::Write(Command::LeaseRevoke(LeaseRevoke { id })),
                );
            }
            Effect::Start(run) => {
                // A queue keeps no record of repeated runs that could be counted at the end.
                context.counters.add(Counter::TasksLost, u64::from(self.plan.is_queue && run.holder.past.losses > 0));
                let end = match self.prng.below(20) {
                    0 => End::Failed("no luck".to_owned(), false),
                    _ => self.success(context, process, &run),
                };
                let run = (run.index, run.token);
                self.processes[process].running.insert(run);
                // Now and then a task takes longer than a session lives.
                let takes = if self.prng.below(20) == 0 { 6_000_000 } else { between(&mut self.prng, 1_000, 900_000) };
                context
                    .schedule
                    .after(takes, SimEvent::Job(JobStep::Worked { process, life, run, end: Box::new(end) }));
            }
            // A worker that is still connected repeats its hello.
            Effect::Stop(_, _, jobs::StopReason::Moved) => {}
            Effect::Stop(index, token, _) => {
                let (run, end) = ((index, token), Box::new(End::Released));
                context.schedule.after(1, SimEvent::Job(JobStep::Worked { process, life, run, end }));
            }
            Effect::Reported(index, token, outcome) => {
                context.counters.count(Counter::TaskReports);
                let has_moved =
                    self.moved.get(&(index, token)).is_some_and(|moved| moved.from == process && moved.is_adopted);
                if has_moved && matches!(outcome, Outcome::Done(_)) {
                    context.fail(format!("task {index} was taken from a worker that had moved to another process"));
                }
            }
            Effect::Warn(text) | Effect::Abort(text) => context.fail(text),
            Effect::Counted(..) => {}
            other @ (Effect::Stalled(..) | Effect::Outdated) => context.fail(format!("{other:?}")),
            Effect::Ended(_) => self.processes[process].is_over = true,
        }
    }

    fn inject_fault(&mut self, context: &mut Context<'_>) {
        if context.healed {
            return;
        }
        let now = context.schedule.now();
        let process = self.prng.below(PROCESSES as u64) as usize;
        let delay = between(&mut self.prng, 500_000, 4_000_000);
        if self.prng.below(2) == 0 {
            self.kill(context, process);
        } else {
            self.processes[process].paused_until = now + self.prng.below(3 * SESSION_TTL_S as u64 * 1_000_000);
            self.move_worker(context, process);
        }
        context.schedule.after(delay, SimEvent::Job(JobStep::Fault));
    }

    /// Moves a worker of a paused process to the next one. Its run lasts until the first has reported it as lost.
    fn move_worker(&mut self, context: &mut Context<'_>, from: usize) {
        let Some(run) = self.processes[from].running.pop_last() else { return };
        let lost_at = self.processes[from].paused_until + RECONNECT_TIMEOUT_US;
        let lost = JobStep::Worked { process: from, life: self.processes[from].life, run, end: Box::new(End::Lost) };
        context.schedule.at(lost_at, SimEvent::Job(lost));
        self.moved.insert(run, MovedRun { from, ends_at: lost_at + 500_000, is_adopted: false });
        let process = (from + 1) % PROCESSES;
        let hello = JobStep::Hello { process, life: self.processes[process].life, run };
        context.schedule.after(100_000, SimEvent::Job(hello));
    }

    /// Handles the stored status of a moved run, and repeats the hello until the run is adopted or has ended.
    fn resume_run(
        &mut self,
        context: &mut Context<'_>,
        process: usize,
        life: u64,
        run: (u32, Revision),
        found: Option<RunStatuses>,
    ) {
        let Some(pools) = &mut self.processes[process].pools else { return };
        let moved = self.moved.get_mut(&run).expect("only a moved run is named in a hello");
        if let Some(mut found) = found {
            let Some(RunStatus::Running(lane, stored)) = found.remove(&run) else {
                return;
            };
            let number = pools.lane_keys().position(|other| *other == lane).expect("each lane has a pool");
            let pool = pools.at(number);
            if pool.has_session(&stored.holder.session) {
                moved.is_adopted = true;
                return;
            }
            if !pool.holds(run.0, run.1) && pool.adopt(Run::clone(&stored)) {
                let ends_at = moved.ends_at.max(context.schedule.now() + 1);
                let end = Box::new(self.success(context, process, &stored));
                let worked = JobStep::Worked { process, life, run, end };
                context.schedule.at(ends_at, SimEvent::Job(worked));
                self.poll_pools(context, process, life);
            }
        }
        context.schedule.after(300_000, SimEvent::Job(JobStep::Hello { process, life, run }));
    }

    /// Replaces a process with a new one. Its requests in transit still arrive.
    fn kill(&mut self, context: &mut Context<'_>, process: usize) {
        let life = self.processes[process].life + 1;
        self.processes[process] = Process { life, ..Process::default() };
        context.schedule.after(50_000, SimEvent::Job(JobStep::Begin { process, life }));
    }

    /// How long a node's reply takes, or `None` if it is lost, as `lost_per_mille` of them are.
    pub(super) fn reply_delay(&mut self, lost_per_mille: u64) -> Option<u64> {
        (self.prng.below(1000) >= lost_per_mille).then(|| between(&mut self.prng, 50, 400))
    }

    /// Whether workers still have something to do.
    pub(super) fn is_busy(&self) -> bool {
        !self.processes.iter().all(|process| process.is_over)
    }

    /// Checks in the nodes' state that each task took effect once. Returns how many were repeated after a loss.
    pub(super) fn check(&self, cluster: ClusterView<'_>) -> Result<u64, String> {
        let tasks = self.plan.tasks;
        let read = |request: &RangeRequest| read(cluster, request);
        let definition = read(&RangeRequest { key: keys::job(NAME), ..RangeRequest::default() });
        match definition.first().map(JobRecord::read) {
            Some(Ok(known)) if known.job.is_queue() => {
                orders::check(&known, &|prefix| read(&txn::first_of(prefix, 0))).map(|()| 0)
            }
            Some(Ok(known)) => {
                let mut check = verify::Check::new(known.clone());
                check.ranges().iter().flat_map(|(range, _)| read(range)).for_each(|kv| check.see(&kv));
                let verdict = check.finish();
                let effects = read(&txn::first_of(Bytes::from_static(b"job-effects/"), 0));
                let twice = effects.iter().find(|kv| kv.version != 1).map(|kv| kv.key.escape_ascii().to_string());
                match (verdict.problems.first(), twice) {
                    (Some(problem), _) => Err(problem.clone()),
                    (None, Some(key)) => Err(format!("{key} was written more than once")),
                    _ if verdict.counts.committed != u64::from(tasks) || effects.len() != tasks as usize => {
                        Err(format!("{tasks} tasks, {} effects, and {:?}", effects.len(), verdict.counts))
                    }
                    _ => Ok(verdict.counts.repeated_after_loss),
                }
            }
            Some(Err(damaged)) => Err(damaged.to_string()),
            None => Err("the job does not exist".to_owned()),
        }
    }
}

fn task(index: u32) -> Task {
    Task { payload: index.to_string().into(), ..Task::default() }
}

/// The first step of a submission.
fn submission(tasks: u32) -> Txn {
    let list = job::List::of(&(0..tasks).map(task).collect::<Vec<_>>());
    let rules = Rules { tries: 1000, pause_ms: 200, limit: Some(9), ..Rules::default() };
    job::create(NAME, &Job::new(lanes::spread(NAME, tasks, LANES), rules, 0).with(&list))
}

/// The next step of a submission, continuing from wherever any submitter has stopped.
fn next_submission(known: &JobRecord, loaded: &TxnResult, now_ms: u64) -> Txn {
    for ((place, range), response) in known.lanes().into_iter().zip(&loaded.responses) {
        let OpResult::Range(found) = &response.result else { unreachable!("the transaction has only reads") };
        let loaded = job::Loaded::read(found.kvs.first(), range.start).expect("written by a submitter");
        let tasks: Vec<_> = (loaded.next..range.end.min(loaded.next + LOADED_MAX)).map(task).collect();
        if !tasks.is_empty() {
            return job::load(&place, &loaded, &tasks, None);
        }
    }
    job::loaded(known, now_ms)
}

/// A key that a task writes with its result.
fn effect_key(index: u32) -> Bytes {
    Bytes::from(format!("job-effects/{index:08x}"))
}

/// Reads each partition on the holder with the highest applied index.
fn read(cluster: ClusterView<'_>, request: &RangeRequest) -> Vec<mvcc::KeyValue> {
    let request = RangeRequest { limit: 0, ..request.clone() };
    let read = |group| {
        let machine = cluster.newest_holder(group)?;
        mvcc::range(&*machine.view(group), &request).ok().map(|found| found.result.kvs)
    };
    cluster.routes.groups_of(&ClientRequest::Read(request.clone())).into_iter().filter_map(read).flatten().collect()
}

/// The planted defect: results are written regardless of which worker holds the task.
fn forget_tokens(txn: &mut Txn) {
    let is_result = |op: &Op| matches!(op, Op::Put(put) if put.key.starts_with(b"job-effects/"));
    if txn.success.iter().any(is_result) {
        txn.compares.clear();
    }
    for op in &mut txn.success {
        if let Op::Txn(inner) = op {
            forget_tokens(inner);
        }
    }
}

/// The revision and result of a request that was applied.
fn done(reply: &ClientReply) -> Option<(Revision, TxnResult)> {
    match reply {
        ClientReply::Outcome(outcome) => match &outcome.result {
            OutcomeResult::Txn(result) => Some((outcome.revision, result.clone())),
            _ => None,
        },
        _ => None,
    }
}

fn store_response(reply: ClientReply) -> StoreResponse {
    done(&reply).map_or(StoreResponse::Unknown, |(revision, result)| StoreResponse::Done(revision, result))
}

/// The job that was read.
fn found(reply: &ClientReply) -> Option<JobRecord> {
    let (_, result) = done(reply)?;
    match &result.responses.first()?.result {
        OpResult::Range(range) => JobRecord::read(range.kvs.first()?).ok(),
        _ => None,
    }
}

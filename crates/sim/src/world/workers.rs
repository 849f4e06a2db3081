//! Runs a job alongside the other clients: the worker pools and reapers of the crate `jobs`, on real replicas.
//!
//! Invariant: the job code is unaware of the simulator, which only executes its effects. Requests go to any node, and
//! responses are lost as for other clients. At the end, the nodes' state must show that each task took effect once.

use std::collections::BTreeMap;

use base::{GroupId, LeaseId, NodeId, Prng, Revision};
use bytes::Bytes;
use jobs::crew::Answer;
use jobs::{Changes, Crews, Effect, End, Job, JobState, Known, Rules, Task, job, keeper, keys, lanes, txn, verify};
use mvcc::{Command, LeaseGrant, LeaseRevoke, Op, OpResult, OutcomeResult, RangeRequest, Txn, TxnResult};

use super::clients::{Call, Caller};
use super::{Happening, World};
use crate::config::JobWork;
use crate::counters::Counter;
use crate::history::{Asked, Operation, Told};
use crate::random::{between, stream};
use crate::report::FailureKind;

const NAME: &str = "job";
const PROCESSES: usize = 3;
/// Tasks at a time of one process.
const WORKERS: usize = 4;
const LANES: usize = 2;
/// Tasks that a submitter writes in one step.
const LOADED_MAX: u32 = 20;
/// How long a process waits for a reply.
const PATIENCE_US: u64 = 2_000_000;
const SESSION_TTL_S: i64 = 4;
const KEEP_US: u64 = 500_000;
/// The first client ID under which workers appear in the history.
const CLIENTS: u64 = 300;

/// An event of the job's workers.
pub(crate) enum JobStep {
    /// A process starts, and submits the job unless it exists.
    Begin {
        process: usize,
        life: u64,
    },
    Arrive {
        ticket: u64,
        node: NodeId,
        asked: Box<Asked>,
    },
    Answer {
        ticket: u64,
        told: Box<Told>,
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
        crew: usize,
        lease: LeaseId,
        renewed_at: u64,
    },
    /// A process is killed or paused.
    Hurt,
    Keep,
}

/// What a request is for.
enum Errand {
    /// One step of a submission.
    Submit,
    /// How far each lane is loaded.
    Loaded(Box<Known>),
    Find,
    Look(usize),
    Write(usize, u64),
    Grant(usize, LeaseId),
    Open(usize, LeaseId),
    Renew(usize, LeaseId, u64),
    /// A reaper reads the job, and then the data for its steps.
    KeepFind,
    KeepLook(Box<Known>),
    /// The reply is ignored.
    Forget,
}

struct Waiting {
    errand: Errand,
    process: usize,
    life: u64,
    /// In the history, if it is a write.
    operation: Option<usize>,
}

#[derive(Default)]
struct Process {
    life: u64,
    crews: Option<Crews>,
    paused_until: u64,
    is_over: bool,
}

/// The job, its workers, and their requests.
pub(crate) struct Work {
    plan: JobWork,
    prng: Prng,
    processes: Vec<Process>,
    waiting: BTreeMap<u64, Waiting>,
    next_lease: i64,
}

impl Work {
    pub(crate) fn new(seed: u64, plan: JobWork) -> Self {
        let processes = (0..PROCESSES).map(|_| Process::default()).collect();
        Self { plan, prng: stream(seed, 60), processes, waiting: BTreeMap::new(), next_lease: 900_000_000 }
    }

    fn crews(&mut self, process: usize, life: u64) -> Option<&mut Crews> {
        let process = &mut self.processes[process];
        process.crews.as_mut().filter(|_| process.life == life)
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

/// Its next step, from wherever any submitter has stopped.
fn next_submission(known: &Known, loaded: &TxnResult, now_ms: u64) -> Txn {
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

impl World<'_> {
    pub(super) fn prepare_jobs(&mut self) {
        if self.jobs.is_none() {
            return;
        }
        for process in 0..PROCESSES {
            self.schedule.after(300_000, Happening::Job(JobStep::Begin { process, life: 0 }));
        }
        self.schedule.after(1_000_000, Happening::Job(JobStep::Hurt));
        // Two independent reapers.
        self.schedule.after(KEEP_US, Happening::Job(JobStep::Keep));
        self.schedule.after(KEEP_US + 1, Happening::Job(JobStep::Keep));
    }

    pub(super) fn job_step(&mut self, step: JobStep) {
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        let process = match &step {
            JobStep::Begin { process, .. }
            | JobStep::Poll { process, .. }
            | JobStep::Worked { process, .. }
            | JobStep::Renew { process, .. } => Some(*process),
            JobStep::Answer { ticket, .. } => work.waiting.get(ticket).map(|waiting| waiting.process),
            JobStep::Arrive { .. } | JobStep::Hurt | JobStep::Keep => None,
        };
        if let Some(until) = process.map(|process| work.processes[process].paused_until).filter(|until| *until > now) {
            return self.schedule.at(until, Happening::Job(step));
        }
        match step {
            JobStep::Begin { process, life } if work.processes[process].life == life => {
                let submission = submission(work.plan.tasks);
                self.ask_for_job(process, Errand::Submit, Asked::Write(Command::Txn(submission)));
            }
            JobStep::Begin { .. } => {}
            JobStep::Arrive { ticket, node, asked } => self.job_request(ticket, node, *asked),
            JobStep::Answer { ticket, told } => self.job_answer(ticket, *told),
            JobStep::Poll { process, life } => self.poll_crews(process, life),
            JobStep::Worked { process, life, run, end } => {
                let Some(crews) = work.crews(process, life) else { return };
                crews.finished(run.0, run.1, *end);
                crews.ready(1);
                self.poll_crews(process, life);
            }
            JobStep::Renew { process, life, crew, lease, renewed_at } => {
                self.renew_session(process, life, crew, lease, renewed_at);
            }
            JobStep::Hurt => self.hurt_worker(),
            JobStep::Keep => {
                let process = work.prng.below(PROCESSES as u64) as usize;
                self.ask_for_job(
                    process,
                    Errand::KeepFind,
                    Asked::ReadTxn(txn::always(vec![txn::get(keys::job(NAME))])),
                );
                self.schedule.after(KEEP_US, Happening::Job(JobStep::Keep));
            }
        }
    }

    /// Sends a request to any node.
    fn ask_for_job(&mut self, process: usize, errand: Errand, asked: Asked) {
        let (ticket, now) = (self.ticket(), self.now());
        let Some(work) = &mut self.jobs else { return };
        let node = NodeId(between(&mut work.prng, 1, self.config.nodes));
        let (life, delay) = (work.processes[process].life, between(&mut work.prng, 50, 400));
        let node = self.operator.in_place_of(node, self.config.nodes, ticket);
        let operation = matches!(asked, Asked::Write(_)).then(|| {
            self.clients.history.push(Operation {
                client: CLIENTS + process as u64,
                node,
                // Each request counts as a separate connection.
                connection: ticket,
                called_at: now,
                returned_at: None,
                asked: asked.clone(),
                told: Told::Unknown,
            });
            self.clients.history.len() - 1
        });
        work.waiting.insert(ticket, Waiting { errand, process, life, operation });
        self.schedule.after(delay, Happening::Job(JobStep::Arrive { ticket, node, asked: Box::new(asked) }));
        let told = Box::new(Told::Unknown);
        self.schedule.after(PATIENCE_US, Happening::Job(JobStep::Answer { ticket, told }));
    }

    fn job_request(&mut self, ticket: u64, node: NodeId, asked: Asked) {
        let machine = self.place(node);
        let state = &self.machines[machine];
        if state.process.is_none() {
            return self.answer_job(ticket, Told::NotDone);
        }
        let group = self.routes.group_of(&asked).unwrap_or(GroupId(0));
        let call = Call { caller: Caller::Job, machine, life: state.life, group, read: None };
        self.submit(machine, ticket, call, asked);
    }

    /// Sends a reply from a node to a worker.
    pub(super) fn answer_job(&mut self, ticket: u64, told: Told) {
        let Some(work) = &mut self.jobs else { return };
        if work.prng.below(1000) < self.plan.shape.answers_lost && !self.healed {
            return;
        }
        let delay = between(&mut work.prng, 50, 400);
        self.schedule.after(delay, Happening::Job(JobStep::Answer { ticket, told: Box::new(told) }));
    }

    fn job_answer(&mut self, ticket: u64, told: Told) {
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        let Some(Waiting { errand, process, life, operation }) = work.waiting.remove(&ticket) else { return };
        if let Some(operation) = operation {
            let entry = &mut self.clients.history[operation];
            (entry.returned_at, entry.told) = ((told != Told::Unknown).then_some(now), told.clone());
        }
        if work.processes[process].life != life {
            return;
        }
        let now_ms = now / 1000;
        match errand {
            Errand::Forget => {}
            Errand::Submit if done(&told).is_none() => {
                self.schedule.after(100_000, Happening::Job(JobStep::Begin { process, life }));
            }
            Errand::Submit if !self.healed && work.prng.below(4) == 0 => self.kill_worker(process),
            Errand::Loaded(known) => match done(&told) {
                Some((_, loaded)) => {
                    let step = next_submission(&known, &loaded, now_ms);
                    self.ask_for_job(process, Errand::Submit, Asked::Write(Command::Txn(step)));
                }
                None => self.schedule.after(100_000, Happening::Job(JobStep::Begin { process, life })),
            },
            Errand::Submit => {
                self.ask_for_job(process, Errand::Find, Asked::ReadTxn(txn::always(vec![txn::get(keys::job(NAME))])));
            }
            Errand::Find => match found(&told) {
                Some(known) if known.job.state == JobState::Loading => {
                    let reads = txn::always(known.places().iter().map(|place| txn::get(place.load())).collect());
                    self.ask_for_job(process, Errand::Loaded(Box::new(known)), Asked::ReadTxn(reads));
                }
                Some(known) => {
                    let mut crews = Crews::new(&[known], work.prng.next_u64(), 1000);
                    crews.ready(WORKERS);
                    work.processes[process].crews = Some(crews);
                    self.poll_crews(process, life);
                }
                None => self.schedule.after(100_000, Happening::Job(JobStep::Begin { process, life })),
            },
            Errand::Look(crew) => {
                let Some(crews) = work.crews(process, life) else { return };
                crews.at(crew).looked(answer(told), now_ms);
                self.poll_crews(process, life);
            }
            Errand::Write(crew, number) => {
                let Some(crews) = work.crews(process, life) else { return };
                crews.at(crew).answered(number, answer(told), now_ms);
                self.poll_crews(process, life);
            }
            Errand::Grant(..) | Errand::Open(..) => self.open_session(process, life, errand, &told),
            Errand::Renew(crew, lease, renewed_at) => {
                let renewed_at = match told {
                    Told::Lease(None) => 0,
                    Told::Lease(Some(_)) => now,
                    _ => renewed_at,
                };
                let step = JobStep::Renew { process, life, crew, lease, renewed_at };
                self.schedule.after(1_000_000, Happening::Job(step));
            }
            Errand::KeepFind => {
                let Some(known) = found(&told).filter(|known| keeper::may_need(known, now_ms)) else { return };
                let look = keeper::look(&known, &mut work.prng);
                self.ask_for_job(process, Errand::KeepLook(Box::new(known)), Asked::ReadTxn(look));
            }
            Errand::KeepLook(known) => {
                let Some((_, result)) = done(&told) else { return };
                let steps = keeper::steps(&known, &keeper::Jobs::new(), result, now_ms, &mut work.prng);
                let steps = steps.map_err(|damaged| damaged.to_string());
                for step in self.judge(FailureKind::Jobs, steps).into_iter().flatten() {
                    self.ask_for_job(process, Errand::Forget, Asked::Write(Command::Txn(step)));
                }
            }
        }
    }

    fn open_session(&mut self, process: usize, life: u64, errand: Errand, told: &Told) {
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        let Some(crews) = work.crews(process, life) else { return };
        let is_done = matches!(told, Told::Outcome(outcome) if !matches!(outcome.result, OutcomeResult::Rejected(_)));
        match errand {
            Errand::Grant(crew, lease) if is_done => {
                let key = crews.at(crew).place().session(&format!("{:x}", lease.0));
                let put = txn::always(vec![txn::put_leased(key, Bytes::new(), lease)]);
                self.ask_for_job(process, Errand::Open(crew, lease), Asked::Write(Command::Txn(put)));
            }
            Errand::Open(crew, lease) if is_done => {
                crews.at(crew).session_opened(&format!("{:x}", lease.0));
                let step = JobStep::Renew { process, life, crew, lease, renewed_at: now };
                self.schedule.after(1_000_000, Happening::Job(step));
                self.poll_crews(process, life);
            }
            Errand::Grant(crew, _) | Errand::Open(crew, _) => {
                crews.at(crew).session_lost(now / 1000);
                self.poll_crews(process, life);
            }
            _ => unreachable!("nothing else opens a session"),
        }
    }

    fn renew_session(&mut self, process: usize, life: u64, crew: usize, lease: LeaseId, renewed_at: u64) {
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        if work.processes[process].is_over {
            return;
        }
        let Some(crews) = work.crews(process, life) else { return };
        if !crews.at(crew).has_session(&format!("{:x}", lease.0)) {
            return;
        }
        if renewed_at + SESSION_TTL_S as u64 * 1_000_000 < now {
            crews.at(crew).session_lost(now / 1000);
            return self.poll_crews(process, life);
        }
        self.ask_for_job(process, Errand::Renew(crew, lease, renewed_at), Asked::KeepAlive(lease));
    }

    fn poll_crews(&mut self, process: usize, life: u64) {
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        if work.processes[process].is_over {
            return;
        }
        let Some(crews) = work.crews(process, life) else { return };
        let effects = crews.poll(now / 1000);
        let wake = crews.wake_ms();
        for (crew, effect) in effects {
            self.carry_out_for_job(process, life, crew, effect);
        }
        if wake < u64::MAX {
            self.schedule.at((wake * 1000).max(now + 1000), Happening::Job(JobStep::Poll { process, life }));
        }
    }

    fn carry_out_for_job(&mut self, process: usize, life: u64, crew: usize, effect: Effect) {
        let Some(work) = &mut self.jobs else { return };
        match effect {
            Effect::Look(look) => self.ask_for_job(process, Errand::Look(crew), Asked::ReadTxn(look)),
            Effect::Write(number, mut txn) => {
                if work.plan.ignores_tokens {
                    forget_tokens(&mut txn);
                }
                self.ask_for_job(process, Errand::Write(crew, number), Asked::Write(Command::Txn(txn)));
            }
            Effect::OpenSession => {
                work.next_lease += 1;
                let id = LeaseId(work.next_lease);
                let grant = Command::LeaseGrant(LeaseGrant { id, ttl_s: SESSION_TTL_S });
                self.ask_for_job(process, Errand::Grant(crew, id), Asked::Write(grant));
            }
            Effect::CloseSession(id) => {
                let id = LeaseId(i64::from_str_radix(&id, 16).expect("written above"));
                self.ask_for_job(process, Errand::Forget, Asked::Write(Command::LeaseRevoke(LeaseRevoke { id })));
            }
            Effect::Start(run) => {
                let put = txn::put(effect_key(run.index), run.token.0.to_string().into());
                let end = match work.prng.below(20) {
                    0 => End::Failed("no luck".to_owned(), false),
                    _ => End::Done(Bytes::new(), Changes { conditions: Vec::new(), ops: vec![put] }),
                };
                // Now and then a task takes longer than a session lives.
                let takes = if work.prng.below(20) == 0 { 6_000_000 } else { between(&mut work.prng, 1_000, 900_000) };
                let run = (run.index, run.token);
                self.schedule.after(takes, Happening::Job(JobStep::Worked { process, life, run, end: Box::new(end) }));
            }
            Effect::Stop(index, token, _) => {
                let (run, end) = ((index, token), Box::new(End::Released));
                self.schedule.after(1, Happening::Job(JobStep::Worked { process, life, run, end }));
            }
            Effect::Told(..) => self.counters.count(Counter::TaskReports),
            Effect::Complain(text) | Effect::GiveUp(text) => self.fail(FailureKind::Jobs, text),
            Effect::Ended(_) => work.processes[process].is_over = true,
        }
    }

    fn hurt_worker(&mut self) {
        if self.healed {
            return;
        }
        let now = self.now();
        let Some(work) = &mut self.jobs else { return };
        let process = work.prng.below(PROCESSES as u64) as usize;
        let delay = between(&mut work.prng, 500_000, 4_000_000);
        if work.prng.below(2) == 0 {
            self.kill_worker(process);
        } else {
            work.processes[process].paused_until = now + work.prng.below(3 * SESSION_TTL_S as u64 * 1_000_000);
        }
        self.schedule.after(delay, Happening::Job(JobStep::Hurt));
    }

    /// Replaces a process with a new one. Its requests in transit still arrive.
    fn kill_worker(&mut self, process: usize) {
        let Some(work) = &mut self.jobs else { return };
        let life = work.processes[process].life + 1;
        work.processes[process] = Process { life, ..Process::default() };
        self.schedule.after(50_000, Happening::Job(JobStep::Begin { process, life }));
    }

    /// Reads each partition on the node with the highest applied index.
    fn read_for_job(&self, request: &RangeRequest) -> Vec<mvcc::KeyValue> {
        let request = RangeRequest { limit: 0, ..request.clone() };
        let read = |group| {
            let machine = self.running().max_by_key(|machine| Self::applied(machine, group))?;
            mvcc::range(&*machine.view(group), &request).ok().map(|found| found.result.kvs)
        };
        self.routes.groups_of(&Asked::Read(request.clone())).into_iter().filter_map(read).flatten().collect()
    }

    /// Whether workers still have something to do.
    pub(super) fn are_workers_busy(&self) -> bool {
        self.jobs.as_ref().is_some_and(|work| !work.processes.iter().all(|process| process.is_over))
    }

    /// Checks in the nodes' state that each task took effect once.
    pub(super) fn judge_job(&mut self) {
        let Some(work) = &self.jobs else { return };
        let tasks = work.plan.tasks;
        let read = |request: &RangeRequest| self.read_for_job(request);
        let definition = read(&RangeRequest { key: keys::job(NAME), ..RangeRequest::default() });
        let judged = match definition.first().map(Known::read) {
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
        };
        let lost = self.judge(FailureKind::Jobs, judged).unwrap_or(0);
        self.counters.add(Counter::TasksLost, lost);
    }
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
fn done(told: &Told) -> Option<(Revision, TxnResult)> {
    match told {
        Told::Outcome(outcome) => match &outcome.result {
            OutcomeResult::Txn(result) => Some((outcome.revision, result.clone())),
            _ => None,
        },
        _ => None,
    }
}

fn answer(told: Told) -> Answer {
    done(&told).map_or(Answer::Unknown, |(revision, result)| Answer::Done(revision, result))
}

/// The job that was read.
fn found(told: &Told) -> Option<Known> {
    let (_, result) = done(told)?;
    match &result.responses.first()?.result {
        OpResult::Range(range) => Known::read(range.kvs.first()?).ok(),
        _ => None,
    }
}

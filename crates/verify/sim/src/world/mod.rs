//! The world: all machines, the network between them, the clients, and the event queue.
//!
//! Invariant: a run is a function of its configuration. The world draws only from seeded streams, iterates only over
//! ordered collections, and never reads a real clock.
//!
//! A part owns its state, has private fields, and does not know the world: `monitor`, `operator`, `tasks`, `goals`,
//! `workers`, `importer` and `fault_state`, as well as the network, the lock services and the ledgers outside this
//! module. A part reads the cluster through `cluster`. The methods of [`World`] are the steps that involve several
//! parts, or reach a node.

mod administrator;
mod backups;
mod calls;
pub(crate) mod clients;
mod cluster;
mod convergence;
mod copiers;
mod copies;
mod describe;
mod end_state;
mod expiry;
mod fault_state;
mod faults;
mod feeds;
mod goals;
mod growing;
mod host;
mod importer;
mod imports;
mod install;
mod io;
mod job_requests;
mod links;
mod locks;
mod lost_partition;
mod membership;
mod monitor;
mod move_crashes;
mod operator;
mod orders;
mod partitions;
mod procedure_host;
mod procedures;
mod reads;
mod remote_backup;
mod repairs;
mod replicas;
mod requests;
mod rules;
mod split_faults;
mod state_machines;
mod stored_start;
mod tasks;
pub(crate) mod testbed;
mod users;
mod versions;
mod watch_partitions;
pub(crate) mod watches;
mod workers;
mod write_context;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{GroupId, NodeId, Prng};
use bytes::Bytes;
use placement::Topology;

use crate::agreement::AgreementChecker;
use crate::clock::Clock;
use crate::config::{Config, Profile};
use crate::counters::{Counter, Counters};
use crate::elastic::MoveStep;
use crate::fault::Link;
use crate::groups::ByGroup;
use crate::history::{ClientReply, ClientRequest};
use crate::leases::Leases;
use crate::machine::Machine;
use crate::meetings::Meetings;
use crate::network::Network;
use crate::plan::Plan;
use crate::random::{between, stream};
use crate::replica_ledger::ReplicaLedger;
use crate::report::{Failure, FailureKind, Report, Verdict};
use crate::revisions::Revisions;
use crate::routes::Routes;
use crate::schedule::Schedule;
use crate::settled::Settled;
use crate::split_ledger::SplitLedger;
use crate::stored_logs::StoredLogs;
use crate::timeline::Timeline;
use crate::trace::Trace;
use crate::transactions::Transactions;
use crate::watches::WatchClients;
use calls::{CallEvent, Calls};
use clients::Clients;
use cluster::cluster;
use copiers::Copiers;
use fault_state::FaultState;
use goals::Grower;
use importer::{ImportStep, Importers};
use locks::LockStep;
use monitor::Monitor;
use operator::Operator;
use procedure_host::Completion;
use procedures::Procedures;
use requests::HeldRequest;
use tasks::Administrator;
use users::Users;
use versions::Upgrade;
use watch_partitions::HubRequest;
use watches::WatchStep;
use workers::{JobStep, Work};

/// The world time at the start. Zero would hide errors.
pub(crate) const START_US: u64 = 1_000_000;
/// The interval between the monitor's checks.
const MONITOR_INTERVAL_US: u64 = 100_000;

/// A scheduled event. `machine` is an index into the machines, and `life` identifies the process that it is for.
pub(crate) enum SimEvent {
    Fault(usize),
    FaultEnds(usize),
    Turn { machine: usize, life: u64 },
    Wake { machine: usize, life: u64, at: u64 },
    Frame { link: Link, epoch: Option<u64>, frame: Bytes },
    Connect { link: Link, lives: (u64, u64) },
    Disconnect { link: Link, epoch: u64 },
    LogDone { machine: usize, life: u64 },
    LogUpkeep { machine: usize, life: u64 },
    ApplyDone { machine: usize, life: u64 },
    InstallDone { machine: usize, life: u64 },
    IoDone { machine: usize, life: u64 },
    Checkpoint { machine: usize, life: u64 },
    ChangeStep { machine: usize, life: u64, group: GroupId },
    CrashInMove { machine: usize, life: u64, step: MoveStep },
    CrashOracle { machine: usize, life: u64, down_us: u64 },
    DisruptSplit { fault: usize, machine: usize },
    Restart { machine: usize, life: u64 },
    StopRemoved { machine: usize, life: u64 },
    Timer { machine: usize, life: u64, ticket: u64 },
    Call(CallEvent),
    Client(u64),
    Arrive { ticket: u64, node: NodeId, client: u64, request: Box<ClientRequest> },
    Reply { client: u64, ticket: u64, reply: Box<ClientReply> },
    ClientTimeout { client: u64, ticket: u64 },
    Watch(WatchStep),
    Lock { machine: usize, life: u64, step: LockStep },
    Job(JobStep),
    JobRequest { ticket: u64, node: NodeId, request: Box<ClientRequest> },
    Import(ImportStep),
    Heal,
    Monitor,
}

/// One stream of random numbers for each purpose.
pub(crate) struct RandomStreams {
    pub(crate) network: Prng,
    pub(crate) host: Prng,
    pub(crate) crash: Prng,
    splits: Prng,
}

/// Numbers the requests of a run.
struct Tickets {
    next: u64,
}

impl Tickets {
    const fn take(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }
}

/// The complete state of a run.
pub(crate) struct World<'a> {
    pub(crate) config: &'a Config,
    pub(crate) plan: &'a Plan,
    pub(crate) schedule: Schedule<SimEvent>,
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Network,
    pub(crate) clients: Clients,
    pub(crate) watches: WatchClients,
    /// The pending requests of watch hubs and their groups, by ticket.
    pub(crate) hub_requests: BTreeMap<u64, (HubRequest, Vec<GroupId>)>,
    /// The requests that wait until their node is ready.
    held: Vec<HeldRequest>,
    procedures: Procedures,
    calls: Calls,
    /// How many partition rules the run has tried to add.
    rules_started: u32,
    /// A job, if there is one.
    jobs: Option<Work>,
    /// The clients of a standby.
    importers: Option<Importers>,
    /// The operator and the ledger of a run with users.
    users: Option<Users>,
    pub(crate) operator: Operator,
    administrator: Administrator,
    upgrade: Upgrade,
    /// The logs that the founders started with. Most runs have none.
    stored: StoredLogs,
    /// The newest topology that any node has applied.
    topology: Arc<Topology>,
    replicas: ReplicaLedger,
    grower: Grower,
    copiers: Copiers,
    splits: SplitLedger,
    pub(crate) checkers: ByGroup<AgreementChecker>,
    pub(crate) settled: ByGroup<Settled>,
    pub(crate) revisions: Revisions,
    pub(crate) transactions: Transactions,
    pub(crate) leases: Leases,
    /// The routing by the newest topology. A machine may have an older one.
    pub(crate) routes: Routes,
    pub(crate) random: RandomStreams,
    pub(crate) counters: Counters,
    faults: FaultState,
    meetings: Meetings,
    pub(crate) trace: Trace,
    pub(crate) timeline: Timeline,
    pub(crate) monitor: Monitor,
    copies: copies::Copies,
    backups: backups::Backups,
    pub(crate) failure: Option<Failure>,
    tickets: Tickets,
    /// By machine: the events that wait for the end of a pause or a stall.
    pub(crate) waiting: Vec<Vec<SimEvent>>,
    pub(crate) healed: bool,
    /// Whether a testbed counts failed requests itself.
    allows_failures: bool,
    done: bool,
}

impl<'a> World<'a> {
    pub(crate) fn new(config: &'a Config, plan: &'a Plan) -> Self {
        let mut random = RandomStreams {
            network: stream(config.seed, 11),
            host: stream(config.seed, 12),
            crash: stream(config.seed, 13),
            splits: stream(config.seed, 94),
        };
        let size = plan.machines(config.nodes_max());
        let machines = (1..=size)
            .map(|number| {
                let clock = Clock::new(START_US, between(&mut random.host, 1, 100) * 1_000_000_000);
                Machine::new(NodeId(number), random.host.next_u64(), clock, config)
            })
            .collect();
        let mut network = Network::new(size, plan.shape.fair);
        if config.overtakes {
            network.draw_delays(&mut stream(config.seed, 118));
        }
        Self {
            config,
            plan,
            schedule: Schedule::new(START_US),
            machines,
            network,
            clients: Clients::new(&plan.operations, config),
            watches: WatchClients::new(config),
            hub_requests: BTreeMap::new(),
            held: Vec::new(),
            procedures: Procedures::default(),
            calls: Calls::new(config),
            rules_started: 0,
            jobs: config.job.map(|plan| Work::new(config.seed, plan)),
            importers: config.imports.then(|| Importers::new(config)),
            users: config.has_users.then(|| Users::new(config.seed)),
            operator: Operator::new(config.nodes, plan.victims()),
            administrator: Administrator::default(),
            upgrade: Upgrade::new(config.seed, plan.shape.is_upgrade),
            stored: StoredLogs::default(),
            topology: Arc::new(config.founding()),
            replicas: ReplicaLedger::default(),
            grower: Grower::default(),
            copiers: Copiers::default(),
            splits: SplitLedger::default(),
            checkers: config.groups().map(|_| AgreementChecker::default()).collect(),
            settled: config.groups().map(|_| Settled::default()).collect(),
            revisions: Revisions::default(),
            transactions: Transactions::default(),
            leases: Leases::default(),
            routes: Routes::new(config),
            random,
            counters: Counters::default(),
            faults: FaultState::new(plan),
            meetings: Meetings::default(),
            trace: Trace::new(config.trace),
            timeline: Timeline::default(),
            monitor: Monitor::default(),
            copies: copies::Copies::default(),
            backups: backups::Backups::default(),
            failure: None,
            tickets: Tickets { next: 1 },
            waiting: (0..size).map(|_| Vec::new()).collect(),
            healed: false,
            allows_failures: false,
            done: false,
        }
    }

    /// Runs to the end and returns the report.
    pub(crate) fn run(mut self) -> Report {
        self.prepare();
        while self.failure.is_none() && !self.done {
            let Some(event) = self.schedule.pop() else { break };
            self.counters.count(Counter::Events);
            self.dispatch(event);
        }
        self.finish()
    }

    fn prepare(&mut self) {
        if self.config.starts_from_logs() {
            self.store_logs();
        }
        for (number, planned) in self.plan.faults.iter().enumerate() {
            self.schedule.at(START_US + planned.at, SimEvent::Fault(number));
        }
        for machine in 0..self.config.nodes as usize {
            let delay = between(&mut self.random.host, 0, 50_000);
            self.schedule.after(delay, SimEvent::Restart { machine, life: 0 });
        }
        for client in 0..self.clients.count() {
            self.schedule.after(0, SimEvent::Client(client));
        }
        self.prepare_watches();
        if let Some(work) = &self.jobs {
            work.prepare(&mut self.schedule);
        }
        if self.config.imports {
            self.schedule.after(0, SimEvent::Import(ImportStep::Send));
        }
        self.schedule.at(START_US + self.config.duration.as_micros() as u64, SimEvent::Heal);
        self.schedule.after(MONITOR_INTERVAL_US, SimEvent::Monitor);
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Fault(number) => self.begin_fault(number),
            SimEvent::FaultEnds(number) => self.end_fault(number),
            SimEvent::Turn { machine, life } => {
                if self.is_due(machine, life, 0, || SimEvent::Turn { machine, life }) {
                    self.turn(machine);
                }
            }
            SimEvent::Wake { machine, life, at } => {
                if self.is_due(machine, life, 0, || SimEvent::Wake { machine, life, at }) {
                    self.wake(machine, at);
                }
            }
            SimEvent::Frame { link, epoch, frame } => self.arrive_frame(link, epoch, frame),
            SimEvent::Connect { link, lives } => self.connect(link, lives),
            SimEvent::Disconnect { link, epoch } => self.disconnect(link, epoch),
            SimEvent::LogDone { machine, life } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::LogDone { machine, life }) {
                    self.log_done(machine);
                }
            }
            SimEvent::LogUpkeep { machine, life } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::LogUpkeep { machine, life }) {
                    self.log_upkeep(machine);
                }
            }
            SimEvent::ApplyDone { machine, life } => {
                if self.is_due(machine, life, 0, || SimEvent::ApplyDone { machine, life }) {
                    self.apply_done(machine);
                }
            }
            SimEvent::InstallDone { machine, life } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::InstallDone { machine, life }) {
                    self.install_done(machine);
                }
            }
            SimEvent::IoDone { machine, life } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::IoDone { machine, life }) {
                    self.io_done(machine);
                }
            }
            SimEvent::Checkpoint { machine, life } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::Checkpoint { machine, life }) {
                    self.checkpoint(machine);
                }
            }
            SimEvent::ChangeStep { machine, life, group } => {
                let stalled = self.machines[machine].stalled_until;
                if self.is_due(machine, life, stalled, || SimEvent::ChangeStep { machine, life, group }) {
                    self.change_step(machine, group);
                }
            }
            SimEvent::CrashInMove { machine, life, step } => {
                if self.machines[machine].life == life {
                    self.maybe_crash_in_move(machine, step);
                }
            }
            SimEvent::CrashOracle { machine, life, down_us } => self.crash_oracle(machine, life, down_us),
            SimEvent::DisruptSplit { fault, machine } => self.disrupt_split(fault, machine),
            SimEvent::Restart { machine, life } => {
                if self.machines[machine].life == life {
                    self.start(machine);
                }
            }
            SimEvent::StopRemoved { machine, life } => {
                if self.is_due(machine, life, 0, || SimEvent::StopRemoved { machine, life }) {
                    self.stop_removed(machine);
                }
            }
            SimEvent::Timer { machine, life, ticket } => {
                if self.is_due(machine, life, 0, || SimEvent::Timer { machine, life, ticket }) {
                    self.complete_step(machine, ticket, Completion::Elapsed);
                }
            }
            SimEvent::Call(event) => self.on_call_event(event),
            SimEvent::Client(client) => self.client(client),
            SimEvent::Arrive { ticket, node, client, request } => self.arrive(ticket, node, client, *request),
            SimEvent::Reply { client, ticket, reply } => self.deliver_reply(client, ticket, *reply),
            SimEvent::ClientTimeout { client, ticket } => self.time_out(client, ticket),
            SimEvent::Watch(step) => self.watch(step),
            SimEvent::Lock { machine, life, step } => self.lock_step(machine, life, step),
            SimEvent::Job(step) => self.job_step(step),
            SimEvent::JobRequest { ticket, node, request } => self.job_request(ticket, node, *request),
            SimEvent::Import(step) => self.import_step(step),
            SimEvent::Heal => self.heal(),
            SimEvent::Monitor => {
                self.follow_repairs();
                self.care_for_logs();
                self.run_monitor();
                self.maybe_back_up_alone();
                self.schedule.after(MONITOR_INTERVAL_US, SimEvent::Monitor);
            }
        }
    }

    /// Whether an event can be processed now. An event for an earlier life is dropped. It is deferred while the process
    /// is paused or the disk is stalled until `not_before`.
    fn is_due(&mut self, machine: usize, life: u64, not_before: u64, again: impl FnOnce() -> SimEvent) -> bool {
        let state = &self.machines[machine];
        if state.life != life || state.process.is_none() {
            return false;
        }
        if state.paused_until.max(not_before) > self.schedule.now() {
            self.waiting[machine].push(again());
            return false;
        }
        true
    }

    /// Reschedules the events that waited for a pause or a stall, in order.
    pub(crate) fn resume(&mut self, machine: usize) {
        for event in std::mem::take(&mut self.waiting[machine]) {
            self.schedule.after(0, event);
        }
    }

    pub(crate) fn now(&self) -> u64 {
        self.schedule.now()
    }

    pub(crate) fn index_of(&self, node: NodeId) -> usize {
        node.0 as usize - 1
    }

    /// Any group, another one each time.
    pub(crate) fn some_group(&self) -> GroupId {
        let groups: Vec<GroupId> = cluster!(self).groups().collect();
        groups[self.tickets.next as usize % groups.len()]
    }

    pub(crate) fn ticket(&mut self) -> u64 {
        self.tickets.take()
    }

    /// Records a failed check, which ends the run.
    pub(crate) fn fail(&mut self, kind: FailureKind, detail: String) {
        let at = self.now();
        self.failure.get_or_insert(Failure { at: Some(at), kind, detail });
    }

    /// Fails the run if `result` is an error.
    pub(crate) fn check<T>(&mut self, kind: FailureKind, result: Result<T, String>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(detail) => {
                self.fail(kind, detail);
                None
            }
        }
    }

    /// Ends the run.
    pub(crate) fn settle(&mut self) {
        self.done = true;
    }

    fn finish(mut self) -> Report {
        let now = self.now();
        if self.done && !self.is_over_the_limit() {
            self.check_job();
            self.check_placement();
            self.check_import();
            self.check_stored_transactions();
        }
        if let Some(users) = &self.users {
            self.check(FailureKind::Forbidden, users.restrictions.check(&self.clients.history));
        }
        self.timeline.close(now);
        self.timeline.locks = self.transactions.locks();
        if let Some(members) = self.checkers[GroupId::META].memberships.current().last() {
            self.timeline.final_voters = members.voters.iter().map(|voter| members.nodes[voter]).collect();
        }
        self.timeline.final_holders = self.topology.rows.iter().map(|(group, row)| (*group, row.holders())).collect();
        let with_leases = self.leases.deletions().iter().map(|(_, deletion)| deletion.keys.len() as u64).sum();
        self.counters.add(Counter::KeysEnded, with_leases);
        self.counters.add(Counter::Decided, self.checkers.iter().map(|(_, checker)| checker.decided_count()).sum());
        let (recorded, result) = crate::history_check::check_history(
            (self.config, &self.routes),
            &self.clients.history,
            &self.watches.records,
            &self.settled,
            &self.transactions,
            &self.leases,
        );
        // The changes of an import have no client, and are compared with their source instead.
        if !self.has_lost_writes() && !self.config.imports {
            self.check(FailureKind::History, result);
        }
        self.check(FailureKind::Work, crate::transactions::check_work(&self.counters));
        let verdict = match self.failure.take().or_else(|| self.vacuous()) {
            Some(failure) => Verdict::Failed(failure),
            None => Verdict::Passed,
        };
        let simulated_us = now - START_US;
        self.trace.mix(self.schedule.scheduled());
        Report {
            coverage: base::threshold::Coverage::default(),
            verdict,
            trace_hash: self.trace.hash(),
            simulated_us,
            counters: self.counters,
            effects: self.faults.into_effects(),
            history: self.clients.history,
            recorded,
            timeline: self.timeline,
            lines: self.trace.into_lines(),
        }
    }

    /// Whether more was destroyed than a cluster survives. Safety is checked all the same.
    pub(super) fn is_over_the_limit(&self) -> bool {
        self.config.profile == Profile::OverTheLimit
    }

    /// A run in which hardly anything worked proves nothing.
    fn vacuous(&self) -> Option<Failure> {
        // A shrunken plan may have few operations left, and over the limit nothing has to work.
        if self.is_over_the_limit() || self.config.plan.is_some() {
            return None;
        }
        let counts: &[_] = if self.config.imports {
            &[Counter::ImportedRevisions]
        } else {
            &[Counter::DoneBefore, Counter::DoneAfter]
        };
        let low = counts.iter().copied().find(|counter| self.counters.get(*counter) < 5)?;
        let detail = format!("only {} {}", self.counters.get(low), low.name());
        Some(Failure { at: None, kind: FailureKind::Vacuous, detail })
    }

    /// Whether a machine is ready and, in a managed cluster, accepts clients.
    pub(crate) fn is_serving(&self, machine: usize) -> bool {
        let state = &self.machines[machine];
        state.is_ready() && (!self.config.is_managed() || self.operator.is_member(state.id))
    }

    /// The running machines that have a replica of a group.
    pub(crate) fn holders(&self, group: GroupId) -> impl Iterator<Item = &Machine> {
        cluster!(self).holders(group)
    }
}

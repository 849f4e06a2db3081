//! A simulated machine: its disk, storage engine and clock, and the node process if it is running.
//!
//! Invariant: a start takes the same steps as the server's, in the same order: identity, engine, log, the replicas of
//! its groups, completion of the directory, known peers, node. The recovered state is compared with the durability
//! ledger.

mod damage;
mod replicas;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use base::{ClusterId, ClusterVersion, Fault, GroupId, Index, Lsn, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::{LoadRequest, Mark, Member, Membership, Position, Record, Recovered, Remains, Replay};
use mvcc::{Engine, GroupEngine, ListCounts, MemEngine, Space, State, View};
use node::measure::{Meter, RequestSample};
use node::{CommittedCommand, Event, GroupStart, Node, NodeConfig, PartitionConfig, SnapshotId, Ticket, moves};
use placement::Topology;
use procedures::consistency::Freshness;
use storage::wal::{TornTail, WalIdentity, WalOptions};
use storage::{Disk, KnownPeers, MemDisk, Starts, Wal, WalReader};

use crate::clock::Clock;
use crate::config::Config;
use crate::fault::CommitStep;
use crate::groups::ByGroup;
use crate::identity::{Holdings, Identity};
use crate::ledger::{EntryKey, Ledger};
use crate::locks::LockService;
use crate::members::Directory;
use crate::plan::Shape;
use crate::routes::Routes;
use crate::stores::{CurrentRoutes, OpenReplicas, Stores};
use crate::watches::LocalHub;
pub(crate) use damage::{ALL_ROWS, Damaged, Rows, SetAside};
pub(crate) use replicas::{PendingChange, Stage, loaded, stored_topology};

const CLUSTER: ClusterId = ClusterId(0xC1);

/// Whether a machine's process runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MachineStatus {
    Running,
    /// Will start again.
    Down,
    /// Stays down, because its data is damaged or lost.
    Refused(String),
    /// Lost permanently.
    Lost,
    /// Not in use yet: it may become a member later.
    Spare,
    /// It has learned that it was removed from the cluster.
    Removed,
}

/// The faults injected into a machine, which determine the errors that it may legitimately report.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct InjectedFaults {
    /// Disk operations may fail.
    pub(crate) errors: bool,
    /// Stored bytes may be corrupt, which must be detected.
    pub(crate) damage: bool,
    /// The drive may acknowledge writes that it did not perform. At the very end of the log this is undetectable.
    pub(crate) lies: bool,
    /// It was wiped.
    pub(crate) wiped: bool,
    /// Its removal was requested.
    pub(crate) removed: bool,
}

/// One turn's records of all groups.
pub(crate) type LogJob = (Lsn, Vec<(GroupId, Vec<Record>)>);

/// The state of the log thread.
#[derive(Default)]
pub(crate) struct LogThread {
    pub(crate) queue: VecDeque<LogJob>,
    /// The number of batches in the write in progress.
    pub(crate) taking: usize,
    /// The start time of that write.
    pub(crate) writing_since: u64,
    pub(crate) since_upkeep: u32,
    pub(crate) upkeep_scheduled: bool,
}

/// A job for the apply thread.
pub(crate) enum ApplyJob {
    Apply { group: GroupId, commands: Vec<CommittedCommand>, mark: Mark },
    Install(Install),
}

/// A received snapshot. It passes through the apply thread, behind the group's earlier jobs, to the install thread.
pub(crate) struct Install {
    pub(crate) group: GroupId,
    pub(crate) id: SnapshotId,
    pub(crate) mark: Mark,
    pub(crate) replay: Option<Box<Replay>>,
    pub(crate) rows: Vec<(Bytes, Bytes)>,
}

/// A job for the I/O thread.
pub(crate) enum IoJob {
    Load(GroupId, LoadRequest),
    SnapshotOpen(GroupId, SnapshotId),
    SnapshotRead(SnapshotId),
    SnapshotClose(SnapshotId),
    SnapshotWrite { id: SnapshotId, sequence: u64, chunk: Bytes },
    SnapshotInstall { group: GroupId, id: SnapshotId, mark: Mark, replay: Option<Box<Replay>> },
    SnapshotDiscard(SnapshotId),
}

/// The state of a group on a running node.
pub(crate) struct Running {
    pub(crate) state: mvcc::Machine,
    /// Last index handed out for apply.
    pub(crate) handed: Index,
    /// The ballot it was last seen to lead.
    pub(crate) led: base::Ballot,
    /// Entry of the membership last seen in effect.
    pub(crate) membership: Option<Index>,
}

impl Running {
    /// A group whose state has applied the log up to `applied`.
    const fn new(state: mvcc::Machine, applied: Index) -> Self {
        Self { state, handed: applied, led: base::Ballot::ZERO, membership: None }
    }
}

/// A running node with its host's threads.
pub(crate) struct Process {
    pub(crate) node: Node,
    pub(crate) freshness: Freshness,
    pub(crate) list_counts: Arc<ListCounts>,
    pub(crate) wal: Wal,
    pub(crate) reader: WalReader,
    pub(crate) groups: ByGroup<Running>,
    /// The content of the identity file.
    pub(crate) holdings: Holdings,
    /// The newest topology that the host has seen.
    pub(crate) topology: Arc<Topology>,
    pub(crate) changes: BTreeMap<GroupId, PendingChange>,
    /// The new replicas whose read barrier is in progress.
    pub(crate) completing: BTreeSet<GroupId>,
    pub(crate) peers: KnownPeers,
    pub(crate) starts: Starts,
    pub(crate) incarnation: u64,
    pub(crate) inbox: Vec<Event>,
    pub(crate) turn_scheduled: bool,
    /// World time of the wake-up that is scheduled.
    pub(crate) wake_at: u64,
    pub(crate) log: LogThread,
    pub(crate) apply: VecDeque<ApplyJob>,
    /// Jobs of the batch that is being applied.
    pub(crate) applying: usize,
    /// The clients that wait for commands which damage blocks, by group.
    pub(crate) blocked: BTreeMap<GroupId, Vec<Ticket>>,
    /// The jobs of the install thread. The first one is in progress.
    pub(crate) installs: VecDeque<Install>,
    pub(crate) io: VecDeque<IoJob>,
    pub(crate) io_busy: bool,
    pub(crate) outgoing: BTreeMap<SnapshotId, VecDeque<(Bytes, Bytes)>>,
    pub(crate) incoming: BTreeMap<SnapshotId, Vec<(Bytes, Bytes)>>,
    pub(crate) watches: LocalHub,
    pub(crate) locks: LockService,
    pub(crate) meter: Meter,
    pub(crate) requests: RequestSample,
    pub(crate) started_at: u64,
    pub(crate) turns: u64,
    /// It has learned of its removal, and is sending its last responses.
    pub(crate) leaves: bool,
}

/// The durable applied index of each group.
pub(crate) type Checkpoints = BTreeMap<GroupId, Index>;

/// Why a start failed.
pub(crate) enum StartError {
    Fault(Fault),
    /// The recovered state lacks something that the node had promised.
    Forgot(String),
}

impl From<Fault> for StartError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// The result of a successful start.
pub(crate) struct Started {
    pub(crate) process: Box<Process>,
    pub(crate) torn: Option<TornTail>,
    pub(crate) fresh: bool,
}

/// A copy of a machine's durable state.
pub(crate) struct DiskCopy {
    disk: MemDisk,
    engine: MemEngine,
    ledger: Ledger,
    checkpoints: Checkpoints,
    /// The life in which it was made.
    pub(crate) life: u64,
}

/// A pending crash of a coordinator, triggered by its next matching message to a partition.
#[derive(Clone, Copy)]
pub(crate) struct CrashInCommit {
    /// If set, the process is paused instead, for the duration of the plan's fault with this index.
    pub(crate) pause: Option<usize>,
    pub(crate) after: CommitStep,
    pub(crate) down_us: u64,
}

/// A machine.
pub(crate) struct Machine {
    pub(crate) id: NodeId,
    pub(crate) clock: Clock,
    pub(crate) disk: MemDisk,
    /// What it holds at its first start.
    initial: Holdings,
    replicas: OpenReplicas,
    /// The groups of which its disk may have something.
    used: BTreeSet<GroupId>,
    routes: CurrentRoutes,
    /// The rows of its replicas. It is private, because it shows any other group as empty.
    engine: Arc<MemEngine>,
    /// The engine's last checkpoint.
    pub(crate) checkpoints: Checkpoints,
    pub(crate) process: Option<Box<Process>>,
    /// Incremented by each start and crash, so that events for an earlier process are discarded.
    pub(crate) life: u64,
    pub(crate) status: MachineStatus,
    pub(crate) paused_until: u64,
    pub(crate) stalled_until: u64,
    pub(crate) ledger: Ledger,
    /// The ledger and checkpoints from before the disk was wiped. Other nodes may still receive those promises.
    pub(crate) wiped: Option<(Ledger, Checkpoints)>,
    pub(crate) injected: InjectedFaults,
    /// The running replicas that have lost rows.
    pub(crate) damaged: BTreeMap<GroupId, Damaged>,
    /// The replicas that a start could not load.
    pub(crate) set_aside: BTreeMap<GroupId, SetAside>,
    /// While replicas may lack their state, the marks that can be read from the data that is set aside.
    pub(crate) salvage: Option<BTreeMap<GroupId, Mark>>,
    /// Whether it serves its other replicas during a repair. That needs group 0, and remote calls for the rest.
    serves_in_repair: bool,
    /// The highest cluster version that the release of its last process supports.
    pub(crate) release: ClusterVersion,
    /// The highest cluster version that any of its processes has reached, as the data directory records it.
    pub(crate) data_format: ClusterVersion,
    /// An earlier copy of the disk, kept to be put back.
    pub(crate) copy: Option<DiskCopy>,
    /// If the machine runs from an old copy, the life in which that copy was made.
    pub(crate) copied_in: Option<u64>,
    /// Whether it is an initial member, and therefore knows the initial membership.
    founder: bool,
    pub(crate) directory: Directory,
    /// A pending crash: the number of effects until it happens, and the downtime.
    pub(crate) crash_in_turn: Option<(u64, u64)>,
    pub(crate) crash_in_apply: Option<u64>,
    /// The downtime after a pending power loss.
    pub(crate) crash_on_disk: Option<u64>,
    pub(crate) crash_in_commit: Option<CrashInCommit>,
}

impl Machine {
    pub(crate) fn new(id: NodeId, seed: u64, clock: Clock, config: &Config) -> Self {
        let founder = id.0 <= config.nodes;
        let initial: BTreeSet<NodeId> = (1..=config.nodes).map(NodeId).filter(|_| founder).collect();
        let topology = Arc::new(config.founding());
        let holds = |group: &GroupId| topology.rows.get(group).is_none_or(|row| row.replica_on(id).is_some());
        let replicas: BTreeMap<_, _> = config.groups().filter(holds).map(|group| (group, ReplicaId(id.0))).collect();
        Self {
            id,
            clock,
            disk: MemDisk::new(seed),
            replicas: Rc::new(replicas.clone().into()),
            used: config.groups().collect(),
            routes: Rc::new(Rc::new(Routes::new(config)).into()),
            initial: Holdings { replicas, topology },
            engine: Arc::default(),
            checkpoints: Checkpoints::new(),
            process: None,
            life: 0,
            status: if founder { MachineStatus::Down } else { MachineStatus::Spare },
            paused_until: 0,
            stalled_until: 0,
            ledger: Ledger::default(),
            wiped: None,
            injected: InjectedFaults::default(),
            damaged: BTreeMap::new(),
            set_aside: BTreeMap::new(),
            salvage: None,
            serves_in_repair: false,
            release: ClusterVersion::LATEST,
            data_format: ClusterVersion::FIRST,
            copy: None,
            copied_in: None,
            founder,
            directory: Directory::new(initial),
            crash_in_turn: None,
            crash_in_apply: None,
            crash_on_disk: None,
            crash_in_commit: None,
        }
    }

    /// Cancels all pending crashes.
    pub(crate) fn disarm(&mut self) {
        (self.crash_in_turn, self.crash_in_apply) = (None, None);
        (self.crash_on_disk, self.crash_in_commit) = (None, None);
    }

    /// The groups of which it has a replica, starting with group 0.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.replicas.borrow().keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Whether it has a replica of a group.
    pub(crate) fn holds(&self, group: GroupId) -> bool {
        self.replica_id(group).is_some()
    }

    pub(crate) fn holds_all(&self, groups: &[GroupId]) -> bool {
        groups.iter().all(|group| self.holds(*group))
    }

    pub(crate) fn stores(&self) -> Stores {
        Stores::new(self.id, Arc::clone(&self.engine), Rc::clone(&self.replicas), Rc::clone(&self.routes))
    }

    /// Its routing by the newest topology that it follows, without the added rules.
    pub(crate) fn routes(&self) -> Rc<Routes> {
        Rc::clone(&self.routes.borrow())
    }

    /// Whether it routes keys to several partitions, and not to group 0.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.routes.borrow().is_partitioned()
    }

    /// Whether it makes remote calls and has a feed. Every machine does once it has followed a split.
    pub(crate) fn has_remote_calls(&self, config: &Config) -> bool {
        config.remote_calls || self.routes.borrow().routing().epoch() > 0
    }

    /// A group's store. Panics if the replica is absent.
    pub(crate) fn store(&self, group: GroupId) -> GroupEngine<MemEngine> {
        self.stores().store(group)
    }

    /// The current view of a group's store.
    pub(crate) fn view(&self, group: GroupId) -> Box<dyn View> {
        self.store(group).view()
    }

    /// The durable applied index of a group.
    pub(crate) fn checkpoint(&self, group: GroupId) -> Index {
        of_group(&self.checkpoints, group)
    }

    /// Whether it holds this entry durably, or did until its disk was wiped.
    pub(crate) fn held(&self, group: GroupId, index: Index, key: &EntryKey) -> bool {
        let held = |ledger: &Ledger, all| ledger.holds(group, index, key, of_group(all, group));
        held(&self.ledger, &self.checkpoints)
            || self.wiped.as_ref().is_some_and(|(ledger, checkpoints)| held(ledger, checkpoints))
    }

    /// Discards what the engine has not flushed.
    pub(crate) fn crash_engine(&self) {
        self.engine.crash();
    }

    /// Whether its process is running, and may serve data.
    pub(crate) const fn has_data(&self) -> bool {
        self.process.is_some() && (!self.is_repairing() || self.serves_in_repair)
    }

    /// Whether it serves more than serializable reads, which needs the baseline version in its replica of group 0.
    pub(crate) fn is_ready(&self) -> bool {
        let version = self.process.as_ref().map(|process| process.groups[GroupId::META].state.cluster_version());
        self.has_data() && version >= Some(ClusterVersion::BASELINE)
    }

    /// Replaces the disk and the engine with empty ones.
    pub(crate) fn wipe(&mut self, seed: u64) {
        self.disk = MemDisk::new(seed);
        self.engine = Arc::default();
        self.forget_damage();
        self.data_format = ClusterVersion::FIRST;
        self.wiped = Some((std::mem::take(&mut self.ledger), std::mem::take(&mut self.checkpoints)));
        self.injected = InjectedFaults { wiped: true, removed: self.injected.removed, ..InjectedFaults::default() };
    }

    /// Copies the disk of a machine that is down.
    pub(crate) fn copy_disk(&mut self) {
        self.copy = Some(DiskCopy {
            disk: self.disk.fork(),
            engine: MemEngine::clone(&self.engine),
            ledger: self.ledger.clone(),
            checkpoints: self.checkpoints.clone(),
            life: self.life,
        });
    }

    /// Replaces the disk with the copy.
    pub(crate) fn put_back(&mut self, copy: DiskCopy) {
        let DiskCopy { disk, engine, ledger, checkpoints, life } = copy;
        (self.disk, self.engine) = (disk, engine.into());
        self.damaged.clear();
        let checkpoints = std::mem::replace(&mut self.checkpoints, checkpoints);
        self.wiped = Some((std::mem::replace(&mut self.ledger, ledger), checkpoints));
        self.copied_in = Some(life);
        self.injected = InjectedFaults { wiped: true, removed: self.injected.removed, ..InjectedFaults::default() };
    }

    /// Whether it is lost or has lost its data, so that it will never run again.
    pub(crate) const fn is_destroyed(&self) -> bool {
        matches!(self.status, MachineStatus::Lost | MachineStatus::Refused(_))
    }

    /// Whether its process can work right now.
    pub(crate) fn is_working(&self, now: u64) -> bool {
        self.process.is_some() && self.paused_until <= now
    }

    /// The mark of a group in the engine, or the initial mark. A replica that is created later learns all memberships
    /// from the log.
    fn mark(&self, engine: &Arc<MemEngine>, group: GroupId, config: &Config) -> Result<Mark, Fault> {
        let is_founding = self.founder && self.replica_id(group) == Some(ReplicaId(self.id.0));
        match mvcc::mark(&*store(engine, group).view())? {
            Some(bytes) => decode_mark(bytes),
            None if is_founding => Ok(Mark { membership: founded_by(config.founders(group)), ..Mark::default() }),
            None => Ok(Mark::default()),
        }
    }

    /// Starts the process from what is on the disk. `random` seeds what the server draws at random.
    pub(crate) fn start(
        &mut self,
        config: &Config,
        shape: &Shape,
        now: u64,
        random: u64,
    ) -> Result<Started, StartError> {
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let Identity { incarnation, is_ready: finished, holdings } = match Identity::read(&*disk)? {
            Some(found) => found,
            None => {
                let new = Identity { incarnation: random, is_ready: false, holdings: None };
                new.write(&*disk)?;
                new
            }
        };
        let holdings = holdings.unwrap_or_else(|| self.initial.clone());
        self.replicas.replace(holdings.replicas.clone());
        let applied = stored_topology(&*self.view(GroupId::META))?;
        let topology = applied.filter(|applied| moves::is_newer(applied, &holdings.topology));
        let topology = topology.unwrap_or_else(|| Arc::clone(&holdings.topology));
        self.routes.replace(Rc::new(Routes::of(config, &topology)));
        self.load_directory()?;
        let options = WalOptions { segment_bytes: shape.segment_bytes, may_create: !finished };
        let (mut wal, log) = Wal::open(Arc::clone(&disk), identity(self.id, incarnation), options)?;
        self.wipe_unlisted(&mut wal, &log)?;
        self.groups().filter(|_| !self.is_repairing()).try_for_each(|group| self.maybe_begin_import(config, group))?;
        let recover = |group| {
            let salvaged = self.salvaged_mark(group, wal.reader().base(group))?;
            let lacks_state = salvaged.is_some();
            let mark = salvaged.map_or_else(|| self.mark(&self.engine, group, config), Ok)?;
            Ok((group, Recovered { lacks_state, ..log.group(&mut wal, group, mark)? }))
        };
        let recovered = self.groups().map(recover).collect::<Result<BTreeMap<_, _>, Fault>>()?;
        if !finished {
            Identity { incarnation, is_ready: true, holdings: None }.write(&*disk)?;
        }
        self.ledger.recovered(&recovered, log.has_gap()).map_err(StartError::Forgot)?;
        let is_placed = self.is_partitioned() && !topology.rows.is_empty() && self.has_remote_calls(config);
        self.serves_in_repair = is_placed && !recovered[&GroupId::META].lacks_state;
        let peers = KnownPeers::open(Arc::clone(&disk))?;
        let starts = Starts::begin(disk, self.id, random.rotate_left(7))?;
        let run = |(group, recovered): (&GroupId, &Recovered)| {
            Ok((*group, Running::new(mvcc::Machine::open(&self.store(*group))?, recovered.mark.position.index)))
        };
        let groups = ByGroup::sparse(recovered.iter().map(run).collect::<Result<Vec<_>, Fault>>()?);
        let (reader, freshness) = (wal.reader(), self.freshness(&groups, &recovered));
        let node = self.node_config(config, shape, Arc::clone(&topology), random);
        let start = |(group, recovered)| GroupStart {
            config: self.replica(config, shape, group, random.rotate_left(17)),
            recovered,
        };
        let node = self.node(node, recovered.into_iter().map(start).collect(), wal.next_lsn(), now)?;
        let process = Process {
            node,
            list_counts: Arc::default(),
            meter: Meter::default(),
            requests: RequestSample::default(),
            freshness,
            reader,
            wal,
            groups,
            holdings,
            topology,
            changes: BTreeMap::new(),
            completing: BTreeSet::new(),
            peers,
            starts,
            incarnation,
            inbox: Vec::new(),
            turn_scheduled: false,
            wake_at: u64::MAX,
            // Recovery may have staged records, which log maintenance syncs.
            log: LogThread { since_upkeep: 1, ..LogThread::default() },
            apply: VecDeque::new(),
            applying: 0,
            blocked: BTreeMap::new(),
            installs: VecDeque::new(),
            io: VecDeque::new(),
            io_busy: false,
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            watches: LocalHub::new(config, &self.routes(), self.has_remote_calls(config)),
            locks: LockService::default(),
            started_at: now,
            turns: 0,
            leaves: false,
        };
        Ok(Started { process: Box::new(process), torn: log.torn().cloned(), fresh: !finished })
    }

    /// Reads the members. During a repair it keeps those that it knows, until it has the state of group 0.
    pub(crate) fn load_directory(&mut self) -> Result<(), Fault> {
        let view = self.view(GroupId::META);
        if self.is_repairing() && mvcc::mark(&*view)?.is_none() { Ok(()) } else { self.directory.load(&*view) }
    }

    /// The mark from which a replica continues, if it lacks its state.
    fn salvaged_mark(&self, group: GroupId, base: Position) -> Result<Option<Mark>, Fault> {
        let (Some(marks), Some(replica)) = (&self.salvage, self.replica_id(group)) else { return Ok(None) };
        let lacks_state = mvcc::mark(&*self.view(group))?.is_none();
        Ok(lacks_state.then(|| Mark::without_state(marks.get(&group).cloned(), replica, base)))
    }

    /// A replica that a move or a split has created is readable at once only if its stored state includes its promotion
    /// and its opening.
    fn freshness(&self, groups: &ByGroup<Running>, recovered: &BTreeMap<GroupId, Recovered>) -> Freshness {
        let routes = self.routes();
        let all = || routes.partitions();
        let splits = routes.routing().map().splits();
        let is_target = |group| splits.iter().flat_map(|split| &split.targets).any(|it| it.group() == group);
        let is_readable = |group: &GroupId| {
            self.replica_id(*group).is_some_and(|id| id.0 == self.id.0 || recovered[group].mark.membership.is_voter(id))
                && !(self.serves_in_repair && recovered[group].lacks_state)
                && !(is_target(*group) && groups[*group].state.state().is_unopened())
        };
        Freshness::holding(all().count(), all().filter(is_readable))
    }

    fn node_config(&self, config: &Config, shape: &Shape, topology: Arc<Topology>, random: u64) -> NodeConfig {
        NodeConfig {
            id: self.id,
            seed: random.rotate_left(31),
            request_timeout: shape.request_timeout(),
            apply_backlog_max: shape.apply_backlog_max,
            log_retained_bytes: shape.retained_bytes(self.id),
            version_max: self.release,
            data_format: self.data_format,
            topology,
            zone: config.zone(self.id),
            weight: placement::WEIGHT,
            partitions: config.is_partitioned().then_some(PartitionConfig {
                start: State::FRESH.revision,
                window: shape.window,
                leaders: config.leaders,
            }),
        }
    }

    fn node(&self, config: NodeConfig, starts: Vec<GroupStart>, first_lsn: Lsn, now: u64) -> Result<Node, Fault> {
        let now = self.clock.read(now);
        let mut node = Node::new(config, starts, first_lsn, now)?;
        for group in self.groups() {
            loaded(group, &*self.view(group))?.into_iter().for_each(|event| node.handle(now, event));
        }
        Ok(node)
    }

    fn replica(&self, config: &Config, shape: &Shape, group: GroupId, seed: u64) -> kernel::Config {
        // Otherwise all groups would hold their elections at the same time.
        let seed = seed ^ group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        kernel::Config {
            group,
            node: self.id,
            replica: self.replica_id(group).expect("the machine holds the group"),
            protocol: config.protocol,
            heartbeat_interval: shape.heartbeat,
            election_timeout: shape.election_timeout,
            seed,
            leader_priority: u8::from(config.preferred == Some(self.id)),
        }
    }

    /// Recovers a group from a copy of this disk alone: everything that is synced in its log must be in the state.
    fn recover(&self, config: &Config, shape: &Shape, engine: &impl Engine, found: Recovered) -> Result<(), String> {
        let group = engine.space().group();
        let last = found.last.max(found.mark.position.index);
        let recovered = || -> Result<Index, Fault> {
            let remains = Remains::read(self.replica(config, shape, group, 0), found)?;
            let mut state = mvcc::Machine::open(engine)?;
            let mut apply = state.begin(engine.view())?;
            remains.commands.iter().try_for_each(|command| apply.command(command, false).map(drop))?;
            engine.write(apply.finish(encode_mark(&remains.mark)).0)?;
            let mark = mvcc::mark(&*engine.view())?.map_or(Ok(Mark::default()), decode_mark)?;
            Ok(mark.position.index)
        };
        match recovered() {
            Ok(reached) if reached == last => Ok(()),
            Ok(reached) => Err(format!("a recovery of {group} ends at {reached}, but its log goes up to {last}")),
            Err(fault) => Err(format!("nothing of {group} can be recovered from this disk: {fault}")),
        }
    }

    /// Crashes a copy of the disk and compares the recovered state with the ledger. Then recovers the cluster from that
    /// copy, as if all other members were lost.
    pub(crate) fn audit(&self, config: &Config, shape: &Shape) -> Result<(), String> {
        let Some(process) = &self.process else { return Ok(()) };
        let disk = self.disk.fork();
        disk.crash_hard();
        let engine = Arc::new(MemEngine::clone(&self.engine));
        engine.crash();
        let found = || -> Result<BTreeMap<GroupId, Recovered>, Fault> {
            let options = WalOptions { segment_bytes: shape.segment_bytes, may_create: false };
            let (mut wal, log) = Wal::open(Arc::new(disk), identity(self.id, process.incarnation), options)?;
            let recover = |group| Ok((group, log.group(&mut wal, group, self.mark(&engine, group, config)?)?));
            self.groups().map(recover).collect()
        };
        match found() {
            Ok(found) => {
                self.ledger.audit(&found)?;
                let mut groups = found.into_iter();
                groups.try_for_each(|(group, found)| self.recover(config, shape, &store(&engine, group), found))
            }
            Err(fault) => Err(format!("the log could not be opened after a crash: {fault}")),
        }
    }

    /// Makes everything in the engine survive a crash.
    pub(crate) fn flush(&mut self) -> Result<(), Fault> {
        self.engine.checkpoint();
        for group in self.groups() {
            let mark = mvcc::mark(&*self.view(group))?.map(decode_mark).transpose()?;
            if mark.is_some() || !self.is_repairing() {
                self.checkpoints.insert(group, mark.unwrap_or_default().position.index);
            }
        }
        Ok(())
    }

    /// Whether an injected fault explains this fault of its process.
    pub(crate) fn is_expected(&self, fault: &Fault) -> bool {
        let injected = self.injected;
        match fault {
            Fault::Io { .. } => injected.errors,
            Fault::Corrupt { .. } => injected.damage || injected.lies,
            Fault::Refused(_) => injected.wiped || injected.removed,
        }
    }

    /// The last index applied to its store of a group, as its node knows it. Panics if the replica is absent.
    pub(crate) fn applied(&self, group: GroupId) -> Index {
        let mark = self.process.as_ref().and_then(|process| process.groups[group].state.mark());
        mark.and_then(|mark| decode_mark(mark).ok()).map_or(Index(0), |mark| mark.position.index)
    }
}

/// A group's store in an engine.
pub(crate) fn store(engine: &Arc<MemEngine>, group: GroupId) -> GroupEngine<MemEngine> {
    GroupEngine::new(Arc::clone(engine), Space::of(group).expect("few groups"))
}

fn of_group(checkpoints: &Checkpoints, group: GroupId) -> Index {
    checkpoints.get(&group).copied().unwrap_or_default()
}

/// The membership of the first `nodes` nodes.
pub(crate) fn membership(nodes: u64) -> Arc<Membership> {
    founded_by((1..=nodes).map(NodeId).collect())
}

pub(crate) fn founded_by(nodes: Vec<NodeId>) -> Arc<Membership> {
    let members: Vec<Member> = nodes.into_iter().map(|node| Member { replica: ReplicaId(node.0), node }).collect();
    Arc::new(Membership::initial(&members))
}

/// The mark as stored by the state machine.
pub(crate) fn decode_mark(bytes: Bytes) -> Result<Mark, Fault> {
    kernel::wire::decode_mark(bytes).map_err(|error| Fault::corrupt("the log position in the state", error.to_string()))
}

/// The mark as bytes.
pub(crate) fn encode_mark(mark: &Mark) -> Bytes {
    let mut out = Vec::new();
    kernel::wire::encode_mark(mark, &mut out);
    out.into()
}

const fn identity(node: NodeId, incarnation: u64) -> WalIdentity {
    WalIdentity { cluster: CLUSTER, node, incarnation }
}

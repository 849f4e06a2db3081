//! One node with its logs and state machines in memory. It carries out effects at once and in order.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, GroupId, Index, Instant, Lsn, NodeId, ReplicaId, Revision, Synced, limits};
use bytes::Bytes;
use kernel::{Entry, Mark, Member, Membership, Protocol, Record};
use mvcc::{Batch, Change, Command, Engine as _, GroupEngine, Machine, MemEngine, Outcome, Space};
use node::moves::ReplicaChange;
use node::refound::Refounding;
use node::revision_oracle::WINDOW;
use node::{
    Effect, Event, GroupStart, KeyStatus, LeaderPolicy, Node, NodeConfig, PartitionConfig, PeerMessage, Response,
    SnapshotId, Ticket,
};
use placement::{Factor, Table, Topology};

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    Node(Response),
    Applied(Outcome),
}

/// How a node is configured.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) protocol: Protocol,
    /// Groups beside group 0.
    pub(crate) partitions: u64,
    pub(crate) version: ClusterVersion,
    pub(crate) log_retained_bytes: u64,
    pub(crate) leader_priority: u8,
    pub(crate) leaders: LeaderPolicy,
    /// The number of nodes, and of replicas per partition, if there is a placement table.
    pub(crate) placed: Option<(u64, usize)>,
    /// Whether the planner leaves that table as it is.
    pub(crate) is_paused: bool,
}

impl Setup {
    /// A node that keeps its whole log.
    pub(crate) const fn new(protocol: Protocol, partitions: u64) -> Self {
        Self {
            protocol,
            partitions,
            version: ClusterVersion::LATEST,
            log_retained_bytes: u64::MAX,
            leader_priority: 0,
            leaders: LeaderPolicy::Manual,
            placed: None,
            is_paused: true,
        }
    }

    fn table(self) -> Option<Table> {
        let (size, replicas) = self.placed?;
        Some(Table::fixed((1..=size).map(NodeId), (1..=self.partitions).map(GroupId), replicas))
    }

    fn topology(self) -> Topology {
        let (Some((size, replicas)), Some(table)) = (self.placed, self.table()) else { return Topology::default() };
        let factor: Factor = replicas.to_string().parse().unwrap();
        let mut topology = Topology::of_table((1..=size).map(NodeId), &table, factor);
        topology.is_paused = self.is_paused;
        topology
    }
}

/// The state machine of one group.
pub(crate) struct Store {
    pub(crate) engine: GroupEngine<MemEngine>,
    pub(crate) machine: Machine,
}

impl Store {
    fn open(shared: &Arc<MemEngine>, group: GroupId) -> Self {
        let engine = GroupEngine::new(Arc::clone(shared), Space::of(group).unwrap());
        Self { machine: Machine::open(&engine).unwrap(), engine }
    }
}

pub(crate) struct Host {
    setup: Setup,
    id: NodeId,
    pub(crate) node: Node,
    pub(crate) engine: Arc<MemEngine>,
    pub(crate) stores: BTreeMap<GroupId, Store>,
    logs: BTreeMap<GroupId, BTreeMap<Index, Entry>>,
    /// The changes of all groups, in the order in which they were applied.
    pub(crate) changes: Vec<(GroupId, Change)>,
    /// The requests that were completed since the cluster last looked.
    pub(super) completed: Vec<Ticket>,
    pub(crate) completions: BTreeMap<Ticket, Completion>,
    pub(crate) snapshots_out: BTreeMap<SnapshotId, Vec<(Bytes, Bytes)>>,
    pub(crate) snapshots_in: BTreeMap<SnapshotId, Vec<(Bytes, Bytes)>>,
    /// The groups of the snapshots that were opened here, and of those that were installed here, in order.
    pub(crate) snapshots_opened: Vec<GroupId>,
    pub(crate) snapshots_installed: Vec<GroupId>,
    /// Bytes added to each chunk that is sent, as a row with an empty key.
    pub(crate) chunk_padding: usize,
    /// A stuck io thread: received chunks are never reported as stored.
    pub(crate) stuck_io: bool,
    /// A stalled disk: persistence is promised and not acknowledged.
    pub(crate) stalled: bool,
    pub(crate) unacknowledged: Option<Lsn>,
    /// What is applied is not told to the node until somebody asks for it.
    pub(crate) keeps_word: bool,
    pub(crate) word: Vec<Event>,
    /// A slow disk: a snapshot is being installed until somebody lets it end.
    pub(crate) slow_install: bool,
    pub(crate) install: Option<SnapshotId>,
    /// The changes of replicas that the node has requested, in order.
    pub(crate) replica_changes: Vec<(GroupId, ReplicaChange)>,
    /// A slow disk: the test calls `change_replica` itself.
    pub(crate) slow_change: bool,
    /// Stopped like a process is: nothing happens, and what arrives waits.
    pub(crate) frozen: bool,
    /// Committed entries are never applied.
    pub(crate) is_apply_stuck: bool,
    pub(crate) frozen_inbox: VecDeque<(NodeId, PeerMessage)>,
    /// How fast the clock goes, in thousandths of the true time.
    pub(crate) clock_rate: u64,
    /// The commands that group 0 has applied.
    pub(crate) applied: Vec<Command>,
}

/// These nodes as voters.
pub(crate) fn membership(nodes: impl IntoIterator<Item = u64>) -> Membership {
    let members: Vec<Member> = nodes.into_iter().map(|n| Member { replica: ReplicaId(n), node: NodeId(n) }).collect();
    Membership::initial(&members)
}

/// A replica with an empty disk.
fn empty_group(setup: Setup, id: u64, group: GroupId, members: Membership) -> GroupStart {
    let config = kernel::Config {
        group,
        node: NodeId(id),
        replica: ReplicaId(id),
        protocol: setup.protocol,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(1000),
        seed: id * 1000 + group.0,
        leader_priority: setup.leader_priority,
    };
    let mark = Mark { membership: members.into(), ..Default::default() };
    GroupStart { config, recovered: kernel::Recovered { mark, ..Default::default() } }
}

impl Host {
    /// A node with an empty disk, whose groups have these `members` unless a placement table names their holders.
    pub(crate) fn start(setup: Setup, id: u64, members: impl Fn(GroupId) -> Membership, now: Instant) -> Self {
        let table = setup.table();
        let holders = |group| table.as_ref().filter(|_| group != GroupId::META).map(|table| table.holders(group));
        let is_held = |group: &GroupId| holders(*group).is_none_or(|holders| holders.contains(&NodeId(id)));
        let founders = |group| holders(group).map(|holders| membership(holders.iter().map(|node| node.0)));
        let start = |group| empty_group(setup, id, group, founders(group).unwrap_or_else(|| members(group)));
        let starts = (0..=setup.partitions).map(GroupId).filter(is_held).map(start).collect();
        Self::with_groups(setup, id, ClusterVersion::FIRST, starts, now)
    }

    /// Restarts the node, with only the mark left of one group's state. The node must have applied all its logs.
    pub(crate) fn lose_state(&mut self, lost: GroupId, now: Instant) {
        let start = |group: &GroupId| {
            let (mark, promised) = (self.mark(*group).unwrap(), self.node.replica(*group).unwrap().ballot());
            let (base, last, lacks_state) = (mark.position, mark.position.index, *group == lost);
            let recovered = kernel::Recovered { promised, base, last, mark, lacks_state, ..Default::default() };
            GroupStart { recovered, ..empty_group(self.setup, self.id.0, *group, Membership::default()) }
        };
        let format = self.stores[&GroupId::META].machine.cluster_version();
        self.node = Self::with_groups(self.setup, self.id.0, format, self.stores.keys().map(start).collect(), now).node;
        self.replace_rows(lost, Vec::new());
    }

    fn with_groups(setup: Setup, id: u64, data_format: ClusterVersion, starts: Vec<GroupStart>, now: Instant) -> Self {
        let config = NodeConfig {
            id: NodeId(id),
            seed: id << 32,
            request_timeout: Duration::from_secs(7),
            apply_backlog_max: 1000,
            log_retained_bytes: setup.log_retained_bytes,
            version_max: setup.version,
            data_format,
            topology: setup.topology().into(),
            zone: String::new(),
            weight: placement::WEIGHT,
            partitions: (setup.partitions > 0).then_some(PartitionConfig {
                start: Revision(1),
                window: WINDOW,
                leaders: setup.leaders,
            }),
        };
        let engine = Arc::new(MemEngine::new());
        let stores =
            starts.iter().map(|start| (start.config.group, Store::open(&engine, start.config.group))).collect();
        let node = Node::new(config, starts, Lsn(1), now).unwrap();
        Self {
            setup,
            id: NodeId(id),
            node,
            stores,
            engine,
            logs: BTreeMap::new(),
            changes: Vec::new(),
            completed: Vec::new(),
            completions: BTreeMap::new(),
            snapshots_out: BTreeMap::new(),
            snapshots_in: BTreeMap::new(),
            snapshots_opened: Vec::new(),
            snapshots_installed: Vec::new(),
            chunk_padding: 0,
            stuck_io: false,
            stalled: false,
            unacknowledged: None,
            keeps_word: false,
            word: Vec::new(),
            slow_install: false,
            install: None,
            replica_changes: Vec::new(),
            slow_change: false,
            frozen: false,
            is_apply_stuck: false,
            frozen_inbox: VecDeque::new(),
            clock_rate: 1000,
            applied: Vec::new(),
        }
    }

    /// Carries out one effect; what happens because of it at once comes back as events.
    pub(crate) fn carry_out(&mut self, effect: Effect, sends: &mut Vec<(NodeId, PeerMessage)>) -> Vec<Event> {
        match effect {
            Effect::Send(to, message) => sends.push((to, message)),
            Effect::Reply(ticket, response) => self.complete(ticket, Completion::Node(response)),
            Effect::Persist(lsn, batch) => {
                for (group, records) in batch {
                    records.into_iter().for_each(|record| self.record(group, record));
                }
                if self.stalled {
                    self.unacknowledged = Some(lsn);
                } else {
                    return vec![Event::Persisted(Synced::attest(lsn))];
                }
            }
            Effect::Apply { .. } if self.is_apply_stuck => {}
            Effect::Apply { group, commands, mark } => {
                let Store { engine, machine } = self.stores.get_mut(&group).unwrap();
                let (version_before, keys_before) = (machine.cluster_version(), KeyStatus::of(&machine.state()));
                let mut apply = machine.begin(engine.view()).unwrap();
                apply.keep_changes();
                let mut outcomes = Vec::new();
                for task in commands {
                    let outcome = apply.command(&task.payload, task.reply.is_some()).unwrap();
                    outcomes.extend(task.reply.zip(outcome));
                    if group == GroupId(0) {
                        self.applied.push(Command::decode(task.payload).unwrap());
                    }
                }
                let (leases, steps, version) =
                    (apply.take_lease_changes(), apply.take_txn_steps(), apply.cluster_version());
                let has_topology = apply.topology_changed();
                let is_reloaded = group == GroupId::META && KeyStatus::of(&apply.state()) != keys_before;
                let mut encoded = Vec::new();
                kernel::wire::encode_mark(&mark, &mut encoded);
                let (batch, changes) = apply.finish(encoded.into());
                engine.write(batch).unwrap();
                self.changes.extend(changes.into_iter().map(|change| (group, change)));
                for (ticket, outcome) in outcomes {
                    self.complete(ticket, Completion::Applied(outcome));
                }
                let events = [
                    has_topology.then(|| self.topology_event(group)).flatten(),
                    (!leases.is_empty()).then_some(Event::LeasesChanged { group, changes: leases }),
                    (!steps.is_empty()).then_some(Event::TransactionsChanged { group, steps }),
                    (version > version_before).then_some(Event::ClusterVersionReached { group, version }),
                    is_reloaded.then(|| Event::reservation_of(group, &*self.stores[&group].engine.view()).unwrap()),
                    Some(Event::Applied { group, index: mark.position.index }),
                ];
                if !self.keeps_word {
                    return events.into_iter().flatten().collect();
                }
                self.word.extend(events.into_iter().flatten());
            }
            Effect::Load(group, request) => {
                let entries = self.logs[&group].range(request.from..request.until).map(|(_, e)| e.clone()).collect();
                return vec![Event::Loaded { group, to: request.to, entries }];
            }
            Effect::SnapshotOpen(group, id) => {
                self.snapshots_opened.push(group);
                self.snapshots_out.insert(id, self.rows(group));
                assert!(self.snapshots_out.len() <= limits::SNAPSHOTS_SENDING_MAX, "too many open snapshots");
                return vec![Event::SnapshotOpened { id, mark: self.mark(group).unwrap() }];
            }
            Effect::SnapshotRead(id) => {
                let rows = self.snapshots_out.get_mut(&id).unwrap();
                let mut chunk: Vec<_> = rows.drain(..rows.len().min(3)).collect();
                chunk.push((Bytes::new(), vec![0; self.chunk_padding].into()));
                return vec![Event::SnapshotChunk { id, chunk: encode_rows(&chunk), last: rows.is_empty() }];
            }
            Effect::SnapshotClose(id) => drop(self.snapshots_out.remove(&id)),
            Effect::SnapshotWrite { id, sequence, chunk, .. } => {
                if sequence == 0 {
                    self.snapshots_in.insert(id, Vec::new());
                }
                assert!(self.snapshots_in.len() <= limits::SNAPSHOTS_RECEIVING_MAX, "too many received snapshots");
                let rows = decode_rows(chunk).into_iter().filter(|(key, _)| !key.is_empty());
                self.snapshots_in.get_mut(&id).unwrap().extend(rows);
                if !self.stuck_io {
                    return vec![Event::SnapshotWritten { id, sequence }];
                }
            }
            Effect::SnapshotInstall { group, id, .. } => {
                if self.slow_install {
                    self.install = Some(id);
                    return Vec::new();
                }
                self.snapshots_installed.push(group);
                let rows = self.snapshots_in.remove(&id).unwrap();
                self.replace_rows(group, rows);
                return self.reopen(group).into_iter().chain([Event::SnapshotInstalled { id }]).collect();
            }
            Effect::SnapshotDiscard(id) => drop(self.snapshots_in.remove(&id)),
            Effect::ChangeReplica { group, change, .. } => {
                self.replica_changes.push((group, change));
                if !self.slow_change {
                    return self.change_replica(group, change);
                }
            }
        }
        Vec::new()
    }

    /// Carries out [`Effect::ChangeReplica`].
    pub(crate) fn change_replica(&mut self, group: GroupId, change: ReplicaChange) -> Vec<Event> {
        let log = self.logs.remove(&group).unwrap_or_default();
        let mut start = empty_group(self.setup, self.id.0, group, Membership::default());
        match change {
            ReplicaChange::Delete => {
                self.replace_rows(group, Vec::new());
                self.stores.remove(&group);
                return vec![Event::ReplicaChanged { group, start: None }];
            }
            ReplicaChange::Create(replica) => {
                assert!(!self.stores.contains_key(&group), "{replica} would get the rows of its predecessor");
                start.config.replica = replica;
            }
            ReplicaChange::Found(replica) => {
                start.config.replica = replica;
                start.recovered.mark = node::moves::founding_mark(self.node.topology(), group);
            }
            ReplicaChange::Recover { replica, index, recovery } => {
                let applied = self.mark(group).expect("the survivor has its state");
                let entries = log.range(applied.position.index.next()..).map(|(_, entry)| entry.clone()).collect();
                let member = Member { replica, node: self.id };
                let (store, cluster) = (&self.stores[&group].engine, self.stores[&GroupId::META].engine.view());
                let refounding = Refounding { member, index, revision: recovery.revision };
                let mark = refounding.run(store, applied, entries, &*cluster).unwrap();
                let (base, last) = (mark.position, mark.position.index);
                start.config.replica = replica;
                start.recovered = kernel::Recovered { base, last, mark, ..Default::default() };
            }
        }
        [Event::ReplicaChanged { group, start: Some(Box::new(start)) }].into_iter().chain(self.reopen(group)).collect()
    }

    /// Opens the store of a group, and returns the events that describe it.
    fn reopen(&mut self, group: GroupId) -> Vec<Event> {
        let store = Store::open(&self.engine, group);
        let (view, version) = (store.engine.view(), store.machine.cluster_version());
        self.stores.insert(group, store);
        let loaded = [
            Event::LeasesLoaded { group, leases: mvcc::leases(&*view).unwrap() },
            Event::TransactionsLoaded { group, kept: mvcc::txn_records(&*view).unwrap() },
            Event::reservation_of(group, &*view).unwrap(),
            Event::ClusterVersionReached { group, version },
        ];
        self.topology_event(group).into_iter().chain(loaded).collect()
    }

    fn topology_event(&self, group: GroupId) -> Option<Event> {
        let (_, encoded) = mvcc::topology(&*self.stores[&group].engine.view()).unwrap()?;
        Some(Event::TopologyChanged(Topology::decode(encoded).unwrap().into()))
    }

    fn mark(&self, group: GroupId) -> Option<Mark> {
        let mark = mvcc::mark(&*self.stores[&group].engine.view()).unwrap()?;
        Some(kernel::wire::decode_mark(mark).unwrap())
    }

    fn replace_rows(&self, group: GroupId, new: Vec<(Bytes, Bytes)>) {
        let mut rows: BTreeMap<_, _> = self.rows(group).into_iter().map(|(key, _)| (key, None)).collect();
        rows.extend(new.into_iter().map(|(key, row)| (key, Some(row))));
        self.stores[&group].engine.write(Batch { rows: rows.into_iter().collect() }).unwrap();
    }

    /// All rows of a group.
    pub(crate) fn rows(&self, group: GroupId) -> Vec<(Bytes, Bytes)> {
        self.stores[&group].engine.view().scan(Bound::Unbounded, Bound::Unbounded).map(Result::unwrap).collect()
    }

    fn record(&mut self, group: GroupId, record: Record) {
        let log = self.logs.entry(group).or_default();
        match record {
            Record::HardState { .. } => {}
            Record::Append(entries) => log.extend(entries.iter().map(|entry| (entry.index, entry.clone()))),
            Record::Truncate { from } => drop(log.split_off(&from)),
            Record::Compact { base, keep_suffix } => {
                let rest = log.split_off(&base.index.next());
                *log = if keep_suffix { rest } else { BTreeMap::new() };
            }
        }
    }

    fn complete(&mut self, ticket: Ticket, completion: Completion) {
        assert!(self.completions.insert(ticket, completion).is_none(), "{ticket:?} answered twice");
        self.completed.push(ticket);
    }
}

fn encode_rows(rows: &[(Bytes, Bytes)]) -> Bytes {
    let mut out = Vec::new();
    for (key, value) in rows {
        base::codec::put_bytes(&mut out, key);
        base::codec::put_bytes(&mut out, value);
    }
    out.into()
}

fn decode_rows(chunk: Bytes) -> Vec<(Bytes, Bytes)> {
    let mut reader = base::Reader::new(chunk);
    let mut rows = Vec::new();
    while reader.remaining() > 0 {
        rows.push((reader.bytes("key").unwrap(), reader.bytes("value").unwrap()));
    }
    rows
}

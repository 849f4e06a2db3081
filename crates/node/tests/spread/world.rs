//! A cluster in memory with several partitions and real state machines, and clients that use leases as a gateway does.
//!
//! Invariant: a host carries out effects at once and in order. What is late, lost or repeated is so because a test says
//! it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Index, Instant, LeaseId, Level, Lsn, NodeId, ReplicaId, Revision, Synced};
use bytes::Bytes;
use kernel::{Entry, Mark, Member, Membership, Protocol, Record};
use mvcc::{
    Command, Engine as _, GroupEngine, LeaseGrant, LeaseRevoke, LeaseSpread, Machine, MemEngine, Outcome,
    OutcomeResult, Put, RangeRequest, Reject, Space,
};
use node::{Effect, Event, GroupStart, LeaseAsk, Node, NodeConfig, PeerMessage, Request, Response, Ticket};

/// The group that has the leases.
pub(crate) const HOME: GroupId = GroupId(0);
const START: Instant = Instant(1_000_000);
const STEP: Duration = Duration::from_millis(5);

/// What a request was answered with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Node(Response),
    Applied(Outcome),
}

struct Store {
    engine: GroupEngine<MemEngine>,
    machine: Machine,
}

struct Host {
    node: Node,
    stores: BTreeMap<GroupId, Store>,
    logs: BTreeMap<GroupId, BTreeMap<Index, Entry>>,
}

type Sent = (NodeId, NodeId, PeerMessage);

pub(crate) struct Cluster {
    pub(crate) now: Instant,
    hosts: BTreeMap<NodeId, Host>,
    network: VecDeque<Sent>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Messages between the replicas of this group are lost.
    pub(crate) deaf: Option<GroupId>,
    /// Steps of leases that match wait in `held`.
    pub(crate) holds: fn(&LeaseSpread) -> bool,
    held: Vec<Sent>,
    /// All steps of leases that went from node to node.
    steps: Vec<Sent>,
    partitions: u64,
    answers: BTreeMap<Ticket, Answer>,
    next_ticket: u64,
}

/// The step of a lease that a message brings to a partition.
fn step(message: &PeerMessage) -> Option<LeaseSpread> {
    if let PeerMessage::Transaction(txn::Message::Propose(_, txn::Entry::Prepare(part))) = message {
        let part = mvcc::across::Part::decode(node::clock::split_authorized(&part.operations).1).unwrap();
        return Some(LeaseSpread::End(part.ends().to_vec()));
    }
    let PeerMessage::Forward { payload, .. } = message else { return None };
    match Command::decode(payload.clone()) {
        Ok(Command::LeaseSpread(step)) => Some(step),
        _ => None,
    }
}

impl Host {
    fn new(protocol: Protocol, id: u64, size: u64, groups: &[GroupId]) -> Self {
        let members: Vec<Member> = (1..=size).map(|n| Member { replica: ReplicaId(n), node: NodeId(n) }).collect();
        let start = |group: &GroupId| {
            let config = kernel::Config {
                group: *group,
                node: NodeId(id),
                replica: ReplicaId(id),
                protocol,
                heartbeat_interval: Duration::from_millis(100),
                election_timeout: Duration::from_millis(1000),
                seed: id * 1000 + group.0,
                leader_priority: 0,
                weigh: kernel::Weigh::LENGTH,
            };
            let mark = Mark { membership: Membership::initial(&members).into(), ..Default::default() };
            GroupStart { config, recovered: kernel::Recovered { mark, ..Default::default() } }
        };
        let config = NodeConfig {
            id: NodeId(id),
            seed: id << 32,
            request_timeout: Duration::from_secs(7),
            apply_backlog_max: 1000,
            log_retained_bytes: u64::MAX,
            level: Level::FIRST,
        };
        let node = Node::new(config, groups.iter().map(start).collect(), Lsn(1), START).unwrap();
        let shared = Arc::new(MemEngine::new());
        let store = |group: &GroupId| {
            let engine = GroupEngine::new(Arc::clone(&shared), Space::of(*group).unwrap());
            (*group, Store { machine: Machine::open(&engine).unwrap(), engine })
        };
        let stores = groups.iter().map(store).collect();
        Self { node: node.with_clock(Revision(1)), stores, logs: BTreeMap::new() }
    }

    /// Carries out one effect; what happens because of it comes back as events.
    fn carry_out(&mut self, effect: Effect, out: &mut Out) -> Vec<Event> {
        match effect {
            Effect::Send(to, message) => out.sends.push((to, message)),
            Effect::Reply(ticket, response) => out.answers.push((ticket, Answer::Node(response))),
            Effect::Persist(lsn, batch) => {
                for (group, record) in
                    batch.into_iter().flat_map(|(group, all)| all.into_iter().map(move |r| (group, r)))
                {
                    let log = self.logs.entry(group).or_default();
                    match record {
                        Record::Append(entries) => log.extend(entries.iter().map(|entry| (entry.index, entry.clone()))),
                        Record::Truncate { from } => drop(log.split_off(&from)),
                        Record::HardState { .. } | Record::Compact { .. } => {}
                    }
                }
                return vec![Event::Persisted(Synced::attest(lsn))];
            }
            Effect::Apply { group, commands, mark } => {
                let Store { engine, machine } = self.stores.get_mut(&group).unwrap();
                let mut apply = machine.begin(engine.view()).unwrap();
                for task in commands {
                    let outcome = apply.command(&task.payload, task.reply.is_some()).unwrap();
                    out.answers.extend(task.reply.zip(outcome.map(Answer::Applied)));
                }
                let (changes, steps) = (apply.take_lease_changes(), apply.take_txn_steps());
                let applied = Bytes::copy_from_slice(&mark.position.index.0.to_be_bytes());
                engine.write(apply.finish(applied).0).unwrap();
                let changed = (!changes.is_empty()).then_some(Event::LeasesChanged { group, changes });
                let stepped = (!steps.is_empty()).then_some(Event::TransactionsChanged { group, steps });
                let changed = changed.into_iter().chain(stepped);
                return changed.chain([Event::Applied { group, index: mark.position.index }]).collect();
            }
            Effect::Load(group, request) => {
                let entries = self.logs[&group].range(request.from..request.until).map(|(_, e)| e.clone()).collect();
                return vec![Event::Loaded { group, to: request.to, entries }];
            }
            other => panic!("the log is never compacted: {other:?}"),
        }
        Vec::new()
    }

    fn applied(&self, group: GroupId) -> Index {
        self.node.status(group).unwrap().applied
    }
}

#[derive(Default)]
struct Out {
    sends: Vec<(NodeId, PeerMessage)>,
    answers: Vec<(Ticket, Answer)>,
}

impl Cluster {
    /// A cluster with so many nodes and partitions.
    pub(crate) fn new(protocol: Protocol, size: u64, partitions: u64) -> Self {
        let groups: Vec<GroupId> = (0..=partitions).map(GroupId).collect();
        let hosts = (1..=size).map(|id| (NodeId(id), Host::new(protocol, id, size, &groups))).collect();
        let mut cluster = Self {
            now: START,
            hosts,
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            deaf: None,
            holds: |_| false,
            held: Vec::new(),
            steps: Vec::new(),
            partitions,
            answers: BTreeMap::new(),
            next_ticket: 1,
        };
        for from in cluster.ids() {
            for to in cluster.ids().into_iter().filter(|to| *to != from) {
                cluster.event(from, Event::PeerConnected(to));
            }
        }
        cluster
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.partitions).map(GroupId)
    }

    /// Gives a node an event and plays everything out on it.
    pub(crate) fn event(&mut self, id: NodeId, event: Event) {
        let host = self.hosts.get_mut(&id).unwrap();
        let mut events = VecDeque::from([event]);
        let mut out = Out::default();
        while let Some(event) = events.pop_front() {
            host.node.handle(self.now, event);
            for effect in host.node.finish_turn(self.now) {
                events.extend(host.carry_out(effect, &mut out));
            }
            host.node.check();
        }
        for (ticket, answer) in out.answers {
            assert!(self.answers.insert(ticket, answer).is_none(), "{ticket:?} is answered twice");
        }
        for (to, message) in out.sends {
            let mut wire = Vec::new();
            message.encode(&mut wire);
            let message = PeerMessage::decode(wire.into()).unwrap();
            let Some(step) = step(&message) else {
                self.network.push_back((id, to, message));
                continue;
            };
            self.steps.push((id, to, message.clone()));
            let queue = if (self.holds)(&step) {
                self.held.push((id, to, message));
                None
            } else {
                Some(message)
            };
            self.network.extend(queue.map(|message| (id, to, message)));
        }
    }

    /// Delivers what is under way, then lets time pass, until `done` or the limit.
    pub(crate) fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        for _ in 0..20_000 {
            self.deliver();
            if done(self) {
                return;
            }
            self.now = self.now + STEP;
            for id in self.ids() {
                if self.hosts[&id].node.next_deadline() <= self.now {
                    self.event(id, Event::Tick);
                }
            }
        }
        panic!("{what} did not happen");
    }

    fn deliver(&mut self) {
        while let Some((from, to, message)) = self.network.pop_front() {
            let group = if let PeerMessage::Group(message) = &message { Some(message.group) } else { None };
            if !self.cut.contains(&(from, to)) && (group.is_none() || group != self.deaf) {
                self.event(to, Event::Peer(from, message));
            }
        }
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until("time", |cluster| cluster.now >= end);
    }

    /// Who leads a group, once somebody does.
    pub(crate) fn elected(&mut self, group: GroupId) -> NodeId {
        let leads = |host: &Host| host.node.status(group).unwrap().role == kernel::Role::Leader;
        self.run_until("an election", |cluster| cluster.hosts.values().any(leads));
        self.hosts.iter().find(|(_, host)| leads(host)).map(|(id, _)| *id).unwrap()
    }

    /// Makes this node the leader of a group.
    pub(crate) fn leads_at(&mut self, group: GroupId, to: NodeId) {
        while self.elected(group) != to {
            let leader = self.elected(group);
            self.request(leader, Request::TransferLeadership { group, to: Some(to) });
            self.run_for(Duration::from_millis(100));
        }
    }

    pub(crate) fn isolate(&mut self, id: NodeId) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
    }

    /// Lets the steps go that were held.
    pub(crate) fn release(&mut self) {
        self.holds = |_| false;
        self.network.extend(self.held.drain(..));
    }

    /// A step that was sent at some time comes again.
    pub(crate) fn replay(&mut self, choice: u64) {
        if let Some(sent) = self.steps.len().checked_sub(1).map(|last| &self.steps[choice as usize % (last + 1)]) {
            self.network.push_back(sent.clone());
        }
    }

    /// A node learns its leases from its rows, as after a start.
    pub(crate) fn reload(&mut self, id: NodeId) {
        for group in (0..=self.partitions).map(GroupId) {
            let leases = mvcc::leases(&*self.hosts[&id].stores[&group].engine.view()).unwrap();
            self.event(id, Event::LeasesLoaded { group, leases });
        }
    }

    pub(crate) fn request(&mut self, on: NodeId, request: Request) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.event(on, Event::Request(ticket, request));
        ticket
    }

    pub(crate) fn propose(&mut self, on: NodeId, group: GroupId, command: &Command) -> Ticket {
        self.request(on, Request::Propose { group, payload: command.encode() })
    }

    pub(crate) fn ask(&mut self, on: NodeId, lease: LeaseId, ask: LeaseAsk) -> Ticket {
        self.request(on, Request::Lease { group: HOME, lease, ask })
    }

    pub(crate) fn answer(&self, ticket: Ticket) -> Option<&Answer> {
        self.answers.get(&ticket)
    }

    pub(crate) fn answered(&mut self, ticket: Ticket) -> Answer {
        self.run_until("an answer", |cluster| cluster.answers.contains_key(&ticket));
        self.answers[&ticket].clone()
    }

    fn done(&mut self, ticket: Ticket) -> OutcomeResult {
        match self.answered(ticket) {
            Answer::Applied(outcome) => outcome.result,
            Answer::Node(other) => panic!("no outcome: {other:?}"),
        }
    }

    pub(crate) fn grant(&mut self, on: NodeId, id: LeaseId, ttl_s: i64) -> OutcomeResult {
        let ticket = self.propose(on, HOME, &Command::LeaseGrant(LeaseGrant { id, ttl_s }));
        self.done(ticket)
    }

    /// Puts a key with a lease, as a gateway does: asks for the lease when the partition does not know it.
    pub(crate) fn put(&mut self, on: NodeId, partition: GroupId, key: &str, lease: LeaseId) -> Result<(), Reject> {
        for is_last in [false, true] {
            let ticket = self.propose(on, partition, &put(key, lease));
            match self.done(ticket) {
                OutcomeResult::Put(_) => return Ok(()),
                OutcomeResult::Rejected(Reject::LeaseNotFound) if !is_last => {}
                OutcomeResult::Rejected(reject) => return Err(reject),
                other => panic!("{other:?}"),
            }
            let ticket = self.ask(on, lease, LeaseAsk::EnsureCopy { partition, newer_than: 0 });
            match self.answered(ticket) {
                Answer::Node(Response::Done) => {}
                Answer::Node(Response::Lease(None)) => return Err(Reject::LeaseNotFound),
                other => panic!("{other:?}"),
            }
        }
        panic!("two tries and no answer")
    }

    /// Revokes a lease, as a gateway does: the client hears of it when it is over everywhere.
    pub(crate) fn revoke(&mut self, on: NodeId, id: LeaseId) -> OutcomeResult {
        let ticket = self.propose(on, HOME, &Command::LeaseRevoke(LeaseRevoke { id }));
        let result = self.done(ticket);
        let ticket = self.ask(on, id, LeaseAsk::WaitUntilEnded);
        assert!(matches!(self.answered(ticket), Answer::Node(Response::Lease(_))));
        result
    }

    /// The keys of a partition, on the node that has applied most.
    pub(crate) fn keys(&self, partition: GroupId) -> Vec<String> {
        let host = self.hosts.values().max_by_key(|host| host.applied(partition)).unwrap();
        keys(&host.stores[&partition])
    }

    /// How far a node has applied group 0.
    pub(crate) fn home_applied(&self, on: NodeId) -> Index {
        self.hosts[&on].applied(HOME)
    }

    /// How many transactions a partition remembers.
    pub(crate) fn remembered(&self, partition: GroupId) -> usize {
        mvcc::txn_records(&*self.hosts[&NodeId(1)].stores[&partition].engine.view()).unwrap().records.len()
    }

    /// All keys of all partitions.
    pub(crate) fn all_keys(&self) -> Vec<String> {
        self.partitions().flat_map(|partition| self.keys(partition)).collect()
    }

    /// The leases that a group knows, on the node that has applied most.
    pub(crate) fn leases(&self, group: GroupId) -> Vec<mvcc::Lease> {
        let host = self.hosts.values().max_by_key(|host| host.applied(group)).unwrap();
        mvcc::leases(&*host.stores[&group].engine.view()).unwrap()
    }

    /// The revisions at which keys of a partition were deleted.
    pub(crate) fn deleted_at(&self, partition: GroupId) -> BTreeSet<Revision> {
        let host = self.hosts.values().max_by_key(|host| host.applied(partition)).unwrap();
        let query = mvcc::EventQuery { span: mvcc::Span::all(), from: Revision(1), prev_kv: false };
        let budget = mvcc::EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let page = mvcc::events(&*host.stores[&partition].engine.view(), &query, budget).unwrap();
        let events = page.changes.into_iter().flat_map(|change| change.events);
        events.filter(|event| event.kind == mvcc::EventKind::Delete).map(|event| event.kv.mod_revision).collect()
    }

    /// Whether all nodes have applied the same, and hold the same.
    pub(crate) fn agree(&mut self) {
        self.run_until("all nodes to catch up", |cluster| {
            let groups = || (0..=cluster.partitions).map(GroupId);
            let all: BTreeSet<Vec<Index>> =
                cluster.hosts.values().map(|host| groups().map(|group| host.applied(group)).collect()).collect();
            all.len() == 1
        });
        let rows: Vec<_> = self.hosts.values().map(|host| host.stores[&HOME].engine.shared().rows()).collect();
        assert!(rows.windows(2).all(|pair| pair[0] == pair[1]), "replicas differ");
    }
}

/// A put that names a lease.
pub(crate) fn put(key: &str, lease: LeaseId) -> Command {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Command::Put(Put { key, value: Bytes::from_static(b"v"), lease, ..Put::default() })
}

fn keys(store: &Store) -> Vec<String> {
    let all = Bytes::from_static(b"\0");
    let request = RangeRequest { key: all.clone(), range_end: all, ..RangeRequest::default() };
    let Ok(found) = mvcc::range(&*store.engine.view(), &request) else { panic!("the latest state is readable") };
    found.result.kvs.into_iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}

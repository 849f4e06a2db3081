//! A cluster in memory with several groups on each node, and a judge of what its clients were told.
//!
//! Invariant: a host carries out effects at once and in order. Each group's state machine is the list of its writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{GroupId, Index, Instant, Level, Lsn, NodeId, ReplicaId, Revision, Synced};
use bytes::Bytes;
use kernel::{Entry, Mark, Member, Membership, Protocol, Record, Refusal};
use mvcc::{Command, Put};
use node::{Effect, Event, ForwardAnswer, GroupStart, Node, NodeConfig, PeerMessage, Request, Response, Ticket};

/// The group that has the clock.
pub(crate) const CLOCK: GroupId = GroupId(0);
const START: Instant = Instant(1_000_000);
const STEP: Duration = Duration::from_millis(5);

/// A partition's group.
pub(crate) fn partition(number: u64) -> GroupId {
    assert!(number > 0);
    GroupId(number)
}

/// What a request was answered with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Node(Response),
    Written(Revision),
}

/// One group's state machine.
#[derive(Default)]
struct Store {
    revision: Revision,
    /// The ticket that a write is named after, by revision.
    rows: BTreeMap<Revision, Bytes>,
    commands: Vec<Bytes>,
}

struct Host {
    node: Node,
    stores: BTreeMap<GroupId, Store>,
    logs: BTreeMap<GroupId, BTreeMap<Index, Entry>>,
}

/// What a client knows of its request.
struct Asked {
    /// The highest revision that anybody had been told when it began.
    told: Revision,
    answer: Option<Answer>,
    /// What a read found: the writes of all partitions up to its revision.
    found: BTreeMap<Revision, Bytes>,
}

pub(crate) struct Cluster {
    now: Instant,
    hosts: BTreeMap<NodeId, Host>,
    network: VecDeque<(NodeId, NodeId, PeerMessage)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Messages between the replicas of this group are lost.
    pub(crate) deaf: Option<GroupId>,
    groups: Vec<GroupId>,
    asked: BTreeMap<Ticket, Asked>,
    told: Revision,
    /// Questions for revisions that were sent to another node.
    pub(crate) questions: usize,
    pub(crate) sent: Vec<PeerMessage>,
}

/// The write of a ticket.
pub(crate) fn put(ticket: Ticket) -> Bytes {
    let key = Bytes::from(ticket.0.to_string());
    Command::Put(Put { key, value: Bytes::from_static(b"v"), ..Put::default() }).encode()
}

/// The revision that an entry brings, and its command.
fn split(entry: &Bytes) -> (Option<Revision>, Command) {
    if entry[1] != 15 {
        return (None, Command::decode(entry.clone()).unwrap());
    }
    let mut reader = base::Reader::new(entry.slice(2..));
    let revision = Revision(reader.varint_signed("revision").unwrap());
    let command = [&entry[..1], &entry[2 + reader.position()..]].concat();
    (Some(revision), Command::decode(command.into()).unwrap())
}

impl Store {
    /// Applies a command: the revision after it.
    fn apply(&mut self, group: GroupId, entry: &Bytes) -> Revision {
        self.commands.push(entry.clone());
        let (revision, command) = split(entry);
        match revision {
            Some(revision) => {
                assert!(group != CLOCK, "the clock's group counts by itself");
                assert!(revision > self.revision, "{group}: {revision} after {}", self.revision);
                self.revision = revision;
            }
            None if group == CLOCK => self.revision.0 += 1,
            None => panic!("{group}: {command:?} has no revision"),
        }
        if let Command::Put(put) = command {
            assert!(self.rows.insert(self.revision, put.key).is_none());
        }
        self.revision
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
        let node = if groups.len() > 1 { node.with_clock(Revision(1)) } else { node };
        let stores = groups.iter().map(|group| (*group, Store::default())).collect();
        Self { node, stores, logs: BTreeMap::new() }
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
                let store = self.stores.get_mut(&group).unwrap();
                for task in commands {
                    let revision = store.apply(group, &task.payload);
                    out.answers.extend(task.reply.map(|ticket| (ticket, Answer::Written(revision))));
                }
                return vec![Event::Applied { group, index: mark.position.index }];
            }
            Effect::Load(group, request) => {
                let entries = self.logs[&group].range(request.from..request.until).map(|(_, e)| e.clone()).collect();
                return vec![Event::Loaded { group, to: request.to, entries }];
            }
            other => panic!("the log is never compacted: {other:?}"),
        }
        Vec::new()
    }

    /// The writes of all partitions up to a revision.
    fn read(&self, revision: Revision) -> BTreeMap<Revision, Bytes> {
        let partitions = self.stores.iter().filter(|(group, _)| **group != CLOCK);
        let rows = partitions.flat_map(|(_, store)| store.rows.range(..=revision));
        rows.map(|(revision, key)| (*revision, key.clone())).collect()
    }
}

/// The leader's idea of who leads instead does not travel.
fn as_it_travels(message: PeerMessage) -> PeerMessage {
    match message {
        PeerMessage::ForwardReply { id, answer: ForwardAnswer::Refused(Refusal::NotLeader(_)) } => {
            PeerMessage::ForwardReply { id, answer: ForwardAnswer::Refused(Refusal::NotLeader(None)) }
        }
        message => message,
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
        Self::with_groups(protocol, size, &(0..=partitions).map(GroupId).collect::<Vec<_>>())
    }

    pub(crate) fn with_groups(protocol: Protocol, size: u64, groups: &[GroupId]) -> Self {
        let hosts = (1..=size).map(|id| (NodeId(id), Host::new(protocol, id, size, groups))).collect();
        let mut cluster = Self {
            now: START,
            hosts,
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            deaf: None,
            groups: groups.to_vec(),
            asked: BTreeMap::new(),
            told: Revision(0),
            questions: 0,
            sent: Vec::new(),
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

    /// Gives a node an event and plays everything out on it.
    fn event(&mut self, id: NodeId, event: Event) {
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
            self.told(id, ticket, answer);
        }
        for (to, message) in out.sends {
            let message = as_it_travels(message);
            let mut wire = Vec::new();
            message.encode(&mut wire);
            assert_eq!(PeerMessage::decode(wire.into()).as_ref(), Ok(&message), "the wire keeps every message");
            let is_question = |message: &PeerMessage| {
                matches!(message, PeerMessage::Clock { message: node::clock::Message::Ask { .. }, .. })
            };
            self.questions += usize::from(is_question(&message));
            self.sent.push(message.clone());
            self.network.push_back((id, to, message));
        }
    }

    /// A client hears an answer, and judges it as far as it can.
    fn told(&mut self, at: NodeId, ticket: Ticket, answer: Answer) {
        let asked = self.asked.get_mut(&ticket).unwrap();
        assert!(asked.answer.is_none(), "{ticket:?} is answered twice");
        match answer {
            Answer::Written(revision) => {
                assert!(revision > asked.told, "{ticket:?} is at {revision}, after {} was known", asked.told);
                self.told = self.told.max(revision);
            }
            Answer::Node(Response::ReadReadyAt(revision)) => {
                assert!(revision >= asked.told, "{ticket:?} reads at {revision}, after {} was known", asked.told);
                asked.found = self.hosts[&at].read(revision);
                self.told = self.told.max(revision);
            }
            Answer::Node(_) => {}
        }
        asked.answer = Some(answer);
    }

    /// Judges everything that clients were told, once all nodes have everything: how many writes were done, and reads.
    pub(crate) fn judge(&mut self) -> (usize, usize) {
        self.heal();
        self.run_until("all nodes to catch up", |cluster| {
            let applied = |host: &Host| -> Vec<Index> {
                cluster.groups.iter().map(|group| host.node.status(*group).unwrap().applied).collect()
            };
            let all: BTreeSet<Vec<Index>> = cluster.hosts.values().map(applied).collect();
            all.len() == 1
        });
        let mut truth = BTreeMap::new();
        for (group, store) in self.hosts[&NodeId(1)].stores.iter().filter(|(group, _)| **group != CLOCK) {
            for (revision, key) in &store.rows {
                let other = truth.insert(*revision, key.clone());
                assert!(other.is_none(), "{group}: {revision} is given to {key:?} and to {other:?}");
            }
        }
        for host in self.hosts.values() {
            assert!(host.read(Revision(i64::MAX)) == truth, "replicas differ");
        }
        let (mut written, mut read) = (0, 0);
        for (ticket, asked) in &self.asked {
            let key = Bytes::from(ticket.0.to_string());
            let times = truth.values().filter(|found| **found == key).count();
            match &asked.answer {
                Some(Answer::Written(revision)) => {
                    written += 1;
                    assert_eq!((times, truth.get(revision)), (1, Some(&key)), "{ticket:?} at {revision}");
                }
                Some(Answer::Node(Response::ReadReadyAt(revision))) => {
                    read += 1;
                    let there = truth.range(..=*revision).map(|(at, key)| (*at, key.clone())).collect();
                    assert!(asked.found == there, "{ticket:?} read at {revision}, and more appeared there later");
                }
                Some(Answer::Node(Response::Unknown(_))) => assert!(times <= 1, "{ticket:?} is done twice"),
                Some(Answer::Node(other)) => assert_eq!(times, 0, "{ticket:?} is done, and was told {other:?}"),
                None => panic!("{ticket:?} has no answer"),
            }
        }
        (written, read)
    }

    /// Delivers what is under way, then lets time pass, until `done` or the limit.
    pub(crate) fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        for _ in 0..20_000 {
            while let Some((from, to, message)) = self.network.pop_front() {
                let group = if let PeerMessage::Group(message) = &message { Some(message.group) } else { None };
                if !self.cut.contains(&(from, to)) && (group.is_none() || group != self.deaf) {
                    self.event(to, Event::Peer(from, message));
                }
            }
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

    /// Who leads a group, as a node sees it.
    pub(crate) fn leader_at(&self, node: NodeId, group: GroupId) -> Option<NodeId> {
        self.hosts[&node].node.status(group).unwrap().leader
    }

    /// Makes this node the leader of a group.
    pub(crate) fn leads_at(&mut self, group: GroupId, to: NodeId) {
        while self.elected(group) != to {
            let leader = self.elected(group);
            self.request(leader, Request::TransferLeadership { group, to: Some(to) });
            self.run_for(Duration::from_millis(100));
        }
    }

    pub(crate) fn request(&mut self, on: NodeId, request: Request) -> Ticket {
        let ticket = Ticket(self.asked.len() as u64 + 1);
        self.asked.insert(ticket, Asked { told: self.told, answer: None, found: BTreeMap::new() });
        self.event(on, Event::Request(ticket, request));
        ticket
    }

    /// Writes a key that is named after the ticket.
    pub(crate) fn write(&mut self, on: NodeId, group: GroupId) -> Ticket {
        let payload = put(Ticket(self.asked.len() as u64 + 1));
        self.request(on, Request::Propose { group, payload })
    }

    /// Reads all partitions.
    pub(crate) fn read(&mut self, on: NodeId) -> Ticket {
        let groups = self.groups.iter().copied().filter(|group| *group != CLOCK).collect();
        self.request(on, Request::ReadAcross { groups })
    }

    pub(crate) fn answer(&self, ticket: Ticket) -> Option<&Answer> {
        self.asked[&ticket].answer.as_ref()
    }

    pub(crate) fn written(&mut self, on: NodeId, group: GroupId) -> Revision {
        let ticket = self.write(on, group);
        self.run_until("a write", |cluster| cluster.answer(ticket).is_some());
        match self.answer(ticket) {
            Some(Answer::Written(revision)) => *revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn read_done(&mut self, on: NodeId) -> Revision {
        let ticket = self.read(on);
        self.run_until("a read", |cluster| cluster.answer(ticket).is_some());
        match self.answer(ticket) {
            Some(Answer::Node(Response::ReadReadyAt(revision))) => *revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn rows(&self, group: GroupId) -> usize {
        self.hosts[&NodeId(1)].stores[&group].rows.len()
    }

    /// What a node has applied in a partition behind a revision, with the keys.
    pub(crate) fn written_behind(&self, on: NodeId, group: GroupId, revision: Revision) -> Vec<(Revision, Bytes)> {
        let rows = self.hosts[&on].stores[&group].rows.range(Revision(revision.0 + 1)..);
        rows.map(|(revision, key)| (*revision, key.clone())).collect()
    }

    pub(crate) fn commands(&self, group: GroupId) -> Vec<Bytes> {
        self.hosts[&NodeId(1)].stores[&group].commands.clone()
    }

    pub(crate) fn isolate(&mut self, id: NodeId) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
    }

    /// Loses all messages in one direction.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    pub(crate) fn node(&self, id: NodeId) -> &Node {
        &self.hosts[&id].node
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
    }
}

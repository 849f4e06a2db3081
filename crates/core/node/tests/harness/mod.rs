//! Whole nodes on minimal hosts: virtual time, and a network that the test controls.
//!
//! Invariant: a message is late, lost or repeated only because a test says so. Other faults are left to the simulator.
//! Each suite adds the requests and checks of its subject in an `impl Cluster` of its own.

#![expect(dead_code, reason = "each suite uses a part of the harness")]

mod host;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{GroupId, Index, Instant, NodeId};
use kernel::Refusal;
use mvcc::{Command, LeaseStep};
use node::{Event, ForwardResult, LeaseReply, Node, PeerMessage, Request, Ticket};

pub(crate) use host::{Completion, Host, Setup, membership};

pub(crate) const START: Instant = Instant(1_000_000);
pub(crate) const STEP: Duration = Duration::from_millis(5);

type Sent = (NodeId, NodeId, PeerMessage);

/// What clients did and saw.
pub(crate) enum Step {
    Request(Ticket),
    /// With the number of changes that the node had applied by then.
    Response(Ticket, NodeId, usize),
}

pub(crate) struct Cluster {
    pub(crate) now: Instant,
    pub(crate) hosts: BTreeMap<NodeId, Host>,
    network: VecDeque<Sent>,
    pub(crate) cut: BTreeSet<(NodeId, NodeId)>,
    /// Messages between the replicas of this group are lost.
    pub(crate) deaf: Option<GroupId>,
    /// Messages that match are lost.
    pub(crate) loses: Box<dyn FnMut(&PeerMessage) -> bool>,
    /// Steps of leases that match wait in `held`.
    pub(crate) holds: fn(&LeaseStep) -> bool,
    held: Vec<Sent>,
    /// All steps of leases that went from node to node.
    steps: Vec<Sent>,
    /// Every message sent so far.
    pub(crate) sent: Vec<PeerMessage>,
    pub(crate) history: Vec<Step>,
    pub(crate) next_ticket: Ticket,
}

/// The step of a lease that a message brings to a partition.
fn step(message: &PeerMessage) -> Option<LeaseStep> {
    if let PeerMessage::Transaction(txn::Message::Propose(_, txn::Entry::Prepare(part))) = message {
        let operations = node::revision_oracle::split_authorized(&part.operations).1;
        let part = mvcc::cross_partition::Part::decode(operations).unwrap();
        return Some(LeaseStep::End(part.ends().to_vec()));
    }
    let PeerMessage::Forward { payload, .. } = message else { return None };
    match Command::decode(payload.clone()) {
        Ok(Command::LeaseStep(step)) => Some(step),
        _ => None,
    }
}

/// The leader's idea of who leads instead does not travel.
fn as_it_travels(message: PeerMessage) -> PeerMessage {
    match message {
        PeerMessage::ForwardReply { id, reply: ForwardResult::Refused(Refusal::NotLeader(_)) } => {
            PeerMessage::ForwardReply { id, reply: ForwardResult::Refused(Refusal::NotLeader(None)) }
        }
        PeerMessage::LeaseReply { id, reply } => PeerMessage::LeaseReply { id, reply: without_leader(reply) },
        PeerMessage::LeaseReplies(replies) => {
            PeerMessage::LeaseReplies(replies.into_iter().map(|(id, reply)| (id, without_leader(reply))).collect())
        }
        message => message,
    }
}

fn without_leader(reply: LeaseReply) -> LeaseReply {
    match reply {
        LeaseReply::Refused(Refusal::NotLeader(_)) => LeaseReply::Refused(Refusal::NotLeader(None)),
        reply => reply,
    }
}

impl Cluster {
    /// A cluster of `size` equal nodes.
    pub(crate) fn start(setup: Setup, size: u64) -> Self {
        Self::of((1..=size).map(|id| (NodeId(id), Host::start(setup, id, |_| membership(1..=size), START))).collect())
    }

    /// Connects these hosts.
    pub(crate) fn of(hosts: BTreeMap<NodeId, Host>) -> Self {
        let mut cluster = Self {
            now: START,
            hosts,
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            deaf: None,
            loses: Box::new(|_| false),
            holds: |_| false,
            held: Vec::new(),
            steps: Vec::new(),
            sent: Vec::new(),
            history: Vec::new(),
            next_ticket: Ticket(1),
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

    pub(crate) fn node(&self, id: NodeId) -> &Node {
        &self.hosts[&id].node
    }

    /// Group 0 and the partitions.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.hosts.values().flat_map(|host| host.stores.keys().copied()).collect::<BTreeSet<_>>().into_iter()
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.groups().skip(1)
    }

    /// Gives a node an event and plays everything out on it.
    pub(crate) fn event(&mut self, id: NodeId, event: Event) {
        let now = self.clock(id);
        let host = self.hosts.get_mut(&id).unwrap();
        let mut events = VecDeque::from([event]);
        let mut sends = Vec::new();
        while let Some(event) = events.pop_front() {
            host.node.handle(now, event);
            for effect in host.node.finish_turn(now) {
                events.extend(host.carry_out(effect, &mut sends));
            }
            host.node.check();
        }
        let applied = host.changes.len();
        self.history.extend(host.completed.drain(..).map(|ticket| Step::Response(ticket, id, applied)));
        for (to, message) in sends {
            self.send(id, to, as_it_travels(message));
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: PeerMessage) {
        let mut wire = Vec::new();
        message.encode(&mut wire);
        assert_eq!(PeerMessage::decode(wire.into()).as_ref(), Ok(&message), "the wire keeps every message");
        self.sent.push(message.clone());
        if let Some(step) = step(&message) {
            self.steps.push((from, to, message.clone()));
            if (self.holds)(&step) {
                return self.held.push((from, to, message));
            }
        }
        self.network.push_back((from, to, message));
    }

    /// Delivers or loses the next message; false if there is none.
    pub(crate) fn deliver_one(&mut self) -> bool {
        let Some((from, to, message)) = self.network.pop_front() else { return false };
        let is_dropped = matches!(&message, PeerMessage::Group(message) if Some(message.group) == self.deaf);
        if is_dropped || self.cut.contains(&(from, to)) || (self.loses)(&message) {
            return true;
        }
        if self.hosts[&to].frozen {
            self.hosts.get_mut(&to).unwrap().frozen_inbox.push_back((from, message));
        } else {
            self.event(to, Event::Peer(from, message));
        }
        true
    }

    /// What a node takes for the time.
    fn clock(&self, id: NodeId) -> Instant {
        let passed = self.now.0 - START.0;
        Instant(START.0 + passed * self.hosts[&id].clock_rate / 1000)
    }

    /// Delivers what is under way, then lets time pass, until `done` or the limit.
    pub(crate) fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        for _ in 0..20_000 {
            while self.deliver_one() {}
            if done(self) {
                return;
            }
            self.now = self.now + STEP;
            for id in self.ids() {
                if !self.hosts[&id].frozen && self.hosts[&id].node.next_deadline() <= self.clock(id) {
                    self.event(id, Event::Tick);
                }
            }
        }
        panic!("{what} did not happen");
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            // In pieces that `run_until` does not take for a hang.
            let piece = end.min(self.now + Duration::from_secs(50));
            self.run_until("time", |cluster| cluster.now >= piece);
        }
    }

    pub(crate) fn freeze(&mut self, id: NodeId) {
        self.hosts.get_mut(&id).unwrap().frozen = true;
    }

    pub(crate) fn thaw(&mut self, id: NodeId) {
        let host = self.hosts.get_mut(&id).unwrap();
        host.frozen = false;
        for (from, message) in std::mem::take(&mut host.frozen_inbox) {
            self.network.push_back((from, id, message));
        }
    }

    /// Waits until all nodes have applied the same.
    pub(crate) fn catch_up(&mut self) {
        self.run_until("all nodes to catch up", |cluster| {
            let applied =
                |host: &Host| cluster.groups().map(|group| host.node.status(group).unwrap().applied).collect();
            cluster.hosts.values().map(applied).collect::<BTreeSet<Vec<Index>>>().len() == 1
        });
    }

    /// Who leads a group, once somebody does.
    pub(crate) fn elected(&mut self, group: GroupId) -> NodeId {
        let leads = |host: &Host| host.node.status(group).is_some_and(|status| status.role == kernel::Role::Leader);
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

    /// Loses all messages in one direction.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    pub(crate) fn request(&mut self, on: NodeId, request: Request) -> Ticket {
        let ticket = self.next_ticket;
        self.next_ticket = Ticket(ticket.0 + 1);
        self.history.push(Step::Request(ticket));
        self.event(on, Event::Request(ticket, request));
        ticket
    }

    pub(crate) fn completion(&self, ticket: Ticket) -> Option<&Completion> {
        self.hosts.values().find_map(|host| host.completions.get(&ticket))
    }

    pub(crate) fn wait_for(&mut self, ticket: Ticket) -> Completion {
        self.run_until("a response", |cluster| cluster.completion(ticket).is_some());
        self.completion(ticket).unwrap().clone()
    }
}

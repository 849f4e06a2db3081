//! The states of the model of moves, their transitions and their invariants.
//!
//! A packet for a replica that does not exist yet waits for it, which stands for the leader's retries. A packet for a
//! deleted replica is dropped, but those that it has sent still arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use base::{Index, NodeId, ReplicaId};
use kernel::Message;
use node::moves::{self, ReplicaChange};
use placement::{Factor, Replica, Row, Table, Topology};

use super::Config;
use super::planner::{Order, PARTITION};
use crate::breadth::{Model, situations};
use crate::hashing::Interner;
use crate::history::History;
use crate::host::{Event, Host, Input, NOW, Packet, Transition};
use crate::shared::Shared;

/// An exchange of more packets than this indicates a livelock.
const EXCHANGE_PACKETS_MAX: usize = 1000;

situations! {
    /// The first move is complete.
    Moved,
    /// The partition is back on its first nodes, with a new replica.
    Returned,
    /// An order took effect although the planner had replaced it.
    ReplacedOrderWon,
    /// A leader follows a topology whose order has another base.
    StaleOrderIgnored,
    /// A node replays a topology that does not list its replica.
    OldTopologyIgnored,
    /// A replica is elected while its membership is joint.
    JointInherited,
    /// An appended membership is discarded.
    ChangeLost,
    /// A packet from a deleted replica arrives.
    DeletedSender,
}

/// How often each bounded event may still happen.
#[derive(Clone, Copy, Hash, Debug)]
pub(super) struct Budget {
    /// Arbitrary orders, which may replace an open one.
    pub(super) detours: u8,
    pub(super) campaigns: u8,
    /// Each crash allows one more campaign.
    pub(super) crashes: u8,
    /// Losses of all packets in flight, each followed by a heartbeat.
    pub(super) losses: u8,
    /// Periods in which the packets from and to one node are delayed.
    pub(super) isolations: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Order(Order),
    Detour(Order),
    Report(NodeId),
    Follow(NodeId, u64),
    CarryOut(NodeId),
    Receive(NodeId),
    Exchange,
    Campaign(NodeId),
    Crash(NodeId),
    Lose,
    Isolate(NodeId),
    Reconnect,
}

#[derive(Clone)]
struct Stored(Topology);

#[derive(Clone, Hash)]
struct Node {
    /// The version of the topology that it follows.
    version: u64,
    host: Option<Shared<Host>>,
}

#[derive(Clone, Hash)]
pub(super) struct State {
    /// The first topology, and those from the oldest that a node follows, by version.
    topologies: BTreeMap<u64, Shared<Stored>>,
    /// The position in the route of the present target.
    leg: usize,
    nodes: BTreeMap<NodeId, Node>,
    /// The packets in flight, in the order of sending for each receiver.
    packets: Vec<Shared<Message>>,
    isolated: Option<NodeId>,
    /// The newest membership that a replica has known to be committed.
    committed: (Index, Vec<Replica>),
    /// The node of every replica that has existed.
    created: BTreeMap<ReplicaId, NodeId>,
    history: Shared<History>,
    budget: Budget,
    situations: u32,
}

impl Hash for Stored {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.encode().hash(state);
    }
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        let nodes = || (1..=config.nodes).map(NodeId);
        let voters: Vec<NodeId> = config.route[0].iter().copied().map(NodeId).collect();
        let table: Table = [(PARTITION, voters.clone())].into_iter().collect();
        let topology = Topology::of_table(nodes(), &table, Factor::All);
        let host = |node: NodeId| voters.contains(&node).then(|| Shared::new(Host::new(&host_config(config), node.0)));
        let mut state = Self {
            leg: 1,
            nodes: nodes().map(|node| (node, Node { version: topology.version, host: host(node) })).collect(),
            packets: Vec::new(),
            isolated: None,
            committed: (Index(0), topology.rows[&PARTITION].members().to_vec()),
            created: voters.iter().map(|node| (ReplicaId(node.0), *node)).collect(),
            history: Shared::new(History::default()),
            budget: config.budget,
            situations: 0,
            topologies: BTreeMap::from([(topology.version, Shared::new(Stored(topology)))]),
        };
        let elected = state.input(config, voters[0], Input::Campaign).and_then(|()| state.exchange(config));
        elected.expect("the first election violates nothing");
        state
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let row = &self.latest().rows[&PARTITION];
        let mut steps = Vec::new();
        let planned = config.route.get(self.leg).and_then(|target| Order::towards(row, target));
        steps.extend(planned.filter(|_| row.order().is_none()).map(Step::Order));
        if self.budget.detours > 0 && planned.is_some() {
            steps.extend(Order::all(row, self.nodes.keys().copied()).into_iter().map(Step::Detour));
        }
        for node in self.nodes.keys().copied() {
            self.steps_of_node(config, node, &mut steps);
        }
        if !config.is_stepwise && self.packets.iter().any(|packet| self.receiver(packet).is_some()) {
            steps.push(Step::Exchange);
        }
        steps.extend((self.budget.losses > 0 && !self.packets.is_empty()).then_some(Step::Lose));
        steps.extend(self.isolated.map(|_| Step::Reconnect));
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut next = self.clone();
        next.perform(config, *step)?;
        next.packets.sort_by_key(|packet| (packet.to, packet.from));
        let oldest = next.nodes.values().map(|node| node.version).min();
        next.topologies.retain(|version, _| *version == 1 || Some(*version) >= oldest);
        next.check()?;
        Ok(next)
    }

    fn describe(&self, step: &Step) -> String {
        let row = &self.latest().rows[&PARTITION];
        let nodes = |members: &[Replica]| -> String {
            members.iter().map(|it| format!("{}{} ", it.node, if it.is_voter { "" } else { "(learner)" })).collect()
        };
        let order = row.order().map_or_default(|order| format!("-> {}", nodes(order)));
        format!("{step:?}, at topology {}: {}{order}", self.latest().version, nodes(row.members()))
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    fn latest(&self) -> &Topology {
        &self.topologies.values().next_back().expect("there is a first topology").0
    }

    fn followed(&self, node: NodeId) -> &Topology {
        &self.topologies[&self.nodes[&node].version].0
    }

    fn host(&self, node: NodeId) -> Option<&Host> {
        self.nodes[&node].host.as_deref()
    }

    fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.nodes.values().filter_map(|node| node.host.as_deref())
    }

    fn is_deleted(&self, replica: ReplicaId) -> bool {
        self.created.contains_key(&replica) && self.hosts().all(|host| host.id() != replica)
    }

    /// The node at which a packet can arrive now.
    fn receiver(&self, packet: &Message) -> Option<NodeId> {
        let (from, to) = (self.created[&packet.from], *self.created.get(&packet.to)?);
        (self.isolated != Some(from) && self.isolated != Some(to)).then_some(to)
    }

    fn note(&mut self, is_reached: bool, situation: Situation) {
        self.situations |= u32::from(is_reached) << situation as u8;
    }

    fn steps_of_node(&self, config: &Config, node: NodeId, steps: &mut Vec<Step>) {
        if config.slow_nodes.contains(&node.0) {
            let others = self.topologies.keys().filter(|version| **version != self.nodes[&node].version);
            steps.extend(others.map(|version| Step::Follow(node, *version)));
        }
        let Some(host @ Host { replica, .. }) = self.host(node) else { return };
        if replica.is_leader() {
            let reported = self.latest().rows[&PARTITION].index();
            steps.extend(moves::reportable(replica).filter(|(index, _)| *index > reported).map(|_| Step::Report(node)));
            steps.extend(self.followed(node).rows[&PARTITION].order().map(|_| Step::CarryOut(node)));
        } else if self.budget.campaigns > 0 && replica.membership().is_voter(host.id()) {
            steps.push(Step::Campaign(node));
        }
        if config.is_stepwise && self.packets.iter().any(|packet| self.receiver(packet) == Some(node)) {
            steps.push(Step::Receive(node));
        }
        steps.extend((self.budget.crashes > 0).then_some(Step::Crash(node)));
        // An isolation has no effect before it delays a packet.
        let is_involved = |packet: &Shared<Message>| packet.from == host.id() || packet.to == host.id();
        if self.budget.isolations > 0 && self.isolated.is_none() && self.packets.iter().any(is_involved) {
            steps.push(Step::Isolate(node));
        }
    }

    fn perform(&mut self, config: &Config, step: Step) -> Result<(), String> {
        match step {
            Step::Order(order) | Step::Detour(order) => {
                self.budget.detours -= u8::from(matches!(step, Step::Detour(_)));
                let mut next = self.latest().next();
                order.give(&mut next);
                self.store(config, next)
            }
            Step::Report(node) => self.report(config, node),
            Step::Follow(node, version) => self.follow(config, node, version),
            Step::CarryOut(node) => self.carry_out(config, node),
            Step::Receive(node) => {
                let arriving: Vec<_> =
                    self.packets.iter().filter(|it| self.receiver(it) == Some(node)).cloned().collect();
                self.packets.retain(|packet| !arriving.contains(packet));
                arriving.iter().try_for_each(|packet| self.deliver(config, node, packet))
            }
            Step::Exchange => self.exchange(config),
            Step::Campaign(node) => {
                self.budget.campaigns -= 1;
                self.input(config, node, Input::Campaign)
            }
            Step::Crash(node) => {
                self.budget.crashes -= 1;
                self.budget.campaigns += 1;
                self.input(config, node, Input::Crash { kept: 0 })
            }
            Step::Lose => {
                self.budget.losses -= 1;
                self.packets.clear();
                let leads = |node: &NodeId| self.host(*node).is_some_and(|host| host.replica.is_leader());
                let leaders: Vec<NodeId> = self.nodes.keys().copied().filter(leads).collect();
                leaders.into_iter().try_for_each(|node| self.input(config, node, Input::Heartbeat))
            }
            Step::Isolate(node) => {
                self.budget.isolations -= 1;
                self.isolated = Some(node);
                Ok(())
            }
            Step::Reconnect => {
                self.isolated = None;
                Ok(())
            }
        }
    }

    fn store(&mut self, config: &Config, topology: Topology) -> Result<(), String> {
        let version = topology.version;
        self.topologies.insert(version, Shared::new(Stored(topology)));
        let mut prompt = (1..=config.nodes).filter(|node| !config.slow_nodes.contains(node));
        prompt.try_for_each(|node| self.follow(config, NodeId(node), version))
    }

    fn report(&mut self, config: &Config, node: NodeId) -> Result<(), String> {
        let report = self.host(node).and_then(|host| moves::reportable(&host.replica));
        let (index, members) = report.expect("the step was enabled");
        let mut next = self.latest().next();
        let row: &mut Row = next.rows.get_mut(&PARTITION).expect("the partition has a row");
        self.note(row.order().is_some_and(|order| order != members), Situation::ReplacedOrderWon);
        row.on_report(index, &members);
        if config.route.get(self.leg).is_some_and(|target| Order::towards(row, target).is_none()) {
            self.note(self.leg == 1, Situation::Moved);
            self.note(self.leg == 2 && row.replica_on(NodeId(1)) != Some(ReplicaId(1)), Situation::Returned);
            self.leg += 1;
        }
        self.store(config, next)
    }

    /// A node applies a topology, which may be one from the replay after a restart, and changes its replica.
    fn follow(&mut self, config: &Config, node: NodeId, version: u64) -> Result<(), String> {
        let topology = self.topologies[&version].clone();
        let held = |state: &Self| state.host(node).map(|host| host.id());
        if !moves::is_newer(&topology.0, self.followed(node)) {
            let is_harmful = moves::replica_change(&topology.0, node, PARTITION, held(self)).is_some();
            self.note(is_harmful, Situation::OldTopologyIgnored);
            return Ok(());
        }
        self.nodes.entry(node).and_modify(|node| node.version = version);
        while let Some(change) = moves::replica_change(&topology.0, node, PARTITION, held(self)) {
            let host = match change {
                ReplicaChange::Create(replica) if self.created.insert(replica, node).is_some() => {
                    return Err(format!("M3: {node} creates {replica} again, which has forgotten its promises"));
                }
                ReplicaChange::Create(replica) => Some(Shared::new(Host::empty(&host_config(config), replica, node))),
                ReplicaChange::Delete => {
                    let deleted = held(self);
                    self.packets.retain(|packet| Some(packet.to) != deleted);
                    None
                }
                ReplicaChange::Recover { .. } => unreachable!("no partition is recovered"),
                ReplicaChange::Found(_) => unreachable!("no partition is split"),
            };
            self.nodes.entry(node).and_modify(|node| node.host = host);
        }
        Ok(())
    }

    fn carry_out(&mut self, config: &Config, node: NodeId) -> Result<(), String> {
        let host = self.host(node).expect("the step was enabled");
        let row = &self.followed(node).rows[&PARTITION];
        let Some(order) = moves::open_order(row, &host.replica) else {
            self.note(row.index() < self.latest().rows[&PARTITION].index(), Situation::StaleOrderIgnored);
            return Ok(());
        };
        let mut is_started = false;
        let transition =
            host.call(&host_config(config), |it| is_started = moves::change_members(NOW, it, order).is_ok());
        // After a refusal the leader retries, which is this step again.
        if is_started { self.absorb(node, transition) } else { Ok(()) }
    }

    fn exchange(&mut self, config: &Config) -> Result<(), String> {
        for _ in 0..EXCHANGE_PACKETS_MAX {
            let next = self.packets.iter().enumerate().find_map(|(nth, packet)| Some((nth, self.receiver(packet)?)));
            let Some((nth, node)) = next else { return Ok(()) };
            let packet = self.packets.remove(nth);
            self.deliver(config, node, &packet)?;
        }
        Err("the replicas never stop sending".to_owned())
    }

    fn deliver(&mut self, config: &Config, node: NodeId, packet: &Message) -> Result<(), String> {
        self.note(self.is_deleted(packet.from), Situation::DeletedSender);
        let host = self.host(node).expect("the packets for a deleted replica are dropped");
        let transition = host.call(&host_config(config), |replica| {
            // The leader may have been silent, so no replica refuses a vote out of loyalty.
            replica.assume(NOW, kernel::Lapse::Silence);
            replica.step(NOW, packet.clone());
        });
        self.absorb(node, transition)
    }

    fn input(&mut self, config: &Config, node: NodeId, input: Input) -> Result<(), String> {
        let host = self.host(node).expect("the step was enabled");
        self.absorb(node, host.step(&host_config(config), &Interner::new(), input))
    }

    /// Takes over the result of a replica's transition, and checks the kernel's invariants.
    fn absorb(&mut self, node: NodeId, transition: Transition) -> Result<(), String> {
        let Transition { host, sent, events, violation, .. } = transition;
        violation.map_or(Ok(()), Err)?;
        let before = self.host(node).map(|host| host.replica.membership().index);
        self.note(Some(host.replica.membership().index) < before, Situation::ChangeLost);
        let committed = &host.replica.mark().membership;
        if committed.index > self.committed.0 {
            self.committed = (committed.index, moves::replicas(committed));
        }
        let host = Shared::new(host);
        self.nodes.entry(node).and_modify(|node| node.host = Some(host.clone()));
        for packet in sent {
            let Packet::Message(message) = packet else { unreachable!("no log is compacted") };
            if !self.is_deleted(message.to) {
                self.packets.push(Shared::new(message));
            }
        }
        for event in events {
            let violation = match event {
                Event::Led(ballot) => {
                    self.note(host.replica.membership().is_joint(), Situation::JointInherited);
                    self.history.lead(host.number, ballot)
                }
                Event::HandedOut(out) => {
                    let holders = self.hosts().filter(|host| host.disk.durable.holds(out.index, out.origin));
                    let holders: BTreeSet<ReplicaId> = holders.map(|host| host.id()).collect();
                    self.history.hand_out(host.number, &out, &holders)
                }
                Event::Read(_) | Event::Restarted => None,
            };
            violation.map_or(Ok(()), Err)?;
        }
        self.history.check(&host).map_or(Ok(()), Err)
    }

    fn check(&self) -> Result<(), String> {
        let row = &self.latest().rows[&PARTITION];
        for Replica { id, node, .. } in &self.committed.1 {
            if row.replica_on(*node) != Some(*id) {
                return Err(format!("M1: {id} is a member, but the topology tells {node} to delete it"));
            }
            if self.is_deleted(*id) {
                return Err(format!("M2: {id} is a member, but {node} has deleted it"));
            }
        }
        Ok(())
    }
}

fn host_config(config: &Config) -> crate::Config {
    crate::Config { voters: config.route[0].to_vec(), ..crate::Config::new(config.name, config.protocol) }
}

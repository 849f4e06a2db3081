//! The states and transitions of the model: a few nodes that run the production revision oracle on modelled groups.
//!
//! Invariant: every input may reach the oracle at any time that the consensus protocols allow, and messages may be
//! delayed, duplicated or lost.

mod actions;
mod trace;
mod transactions;

use base::{Ballot, GroupId, Index, NodeId, Revision};
use kernel::ReadId;
use node::revision_oracle::{Action, Allocator, Confirmer, Grants, Leadership, Message, RevisionOracle};

use super::Config;
use super::importer::{self, BATCH_REVISIONS, Importer};
use super::invariants::Ledger;
use super::splitter::{self, SOURCE, TARGET};
use super::voters::membership;
use crate::breadth::{Model, situations};
use crate::groups::{Entry, Group, What, has_effect};
use transactions::{Transactions, TxnStep};

/// The size of each node's range of request numbers.
const NUMBERS: u64 = 100;
/// Stands for the voters of group 0 that a requester probes. It has promised the ballot of the last election.
const VOTER: u64 = 9;

/// What is in the logs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Command {
    /// In group 0: reserves the revisions up to this one.
    Reserve(Revision),
    /// In group 0: any other entry. Before the first reservation, it adds a window of revisions.
    Other,
    /// The write with this number, at this revision.
    Write(u8, Revision),
    /// In a partition: the imported changes up to this revision.
    Batch(Revision),
    /// In group 0: all partitions have the changes up to this revision.
    Cursor(Revision),
    /// In group 0: the import ends at this cursor.
    Finish(Revision),
    /// In the source of a split: it serves no more reads.
    Seal,
    /// In group 0: the target has the keys of the source.
    Switch,
}

/// A node: its revision oracle and the progress of its replicas.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Node {
    clock: RevisionOracle<u8, u8>,
    /// Of each group: entries applied, and the highest origin among them.
    applied: Vec<(usize, Ballot)>,
    next_read: u64,
    /// Confirmations that a quorum has given, on their way back. Those of a replaced leader never come.
    confirmed: Vec<(GroupId, ReadId)>,
}

/// A message in flight.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Packet {
    from: NodeId,
    /// `None` addresses the leader of the group.
    to: Option<NodeId>,
    message: Message,
    /// The ballot of the last election in the message's group when it was sent.
    ballot: Ballot,
}

impl Packet {
    /// Without faults, packets that have this in common arrive in order. Probes really go to [`VOTER`].
    const fn link(&self) -> (NodeId, Option<NodeId>, GroupId, bool) {
        (self.from, self.to, self.message.group(), matches!(self.message, Message::Probe { .. }))
    }
}

/// A read that has its revision, and is on its way to a holder.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Call {
    read: u8,
    revision: Revision,
    grants: (Index, Grants),
}

/// How often each thing may still happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Budget {
    pub(super) clock_elections: u8,
    pub(super) partition_elections: u8,
    pub(super) writes: u8,
    pub(super) reads: u8,
    /// Reads that any node serves at the revision that another has obtained.
    pub(super) calls: u8,
    pub(super) repeats: u8,
    pub(super) resends: u8,
    /// Messages of a coordinator to a leader that already has its prepare.
    pub(super) reminders: u8,
    pub(super) duplicates: u8,
    pub(super) crashes: u8,
    /// The batches to import. If there are any, the cluster begins as a standby.
    pub(super) imports: u8,
}

/// The state of the whole model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct State {
    groups: Vec<Group<Command>>,
    nodes: Vec<Node>,
    /// In ascending order, or without faults, in that of their links.
    net: Vec<Packet>,
    calls: Vec<Call>,
    transactions: Transactions,
    left: Budget,
    importer: Option<Importer>,
    has_split: bool,
    ledger: Ledger,
    /// The situations that the last step covered.
    situations: u32,
}

/// A transition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// A node is elected in a group, and finds this log.
    Elect(usize, usize, Vec<Entry<Command>>),
    /// A quorum holds the next entry of the group's leader.
    Decide(usize),
    /// A node applies the next entry of a group.
    Apply(usize, usize),
    /// A leader learns that it was replaced.
    Demote(usize, usize),
    /// A client writes to a partition, at a node that believes to lead it.
    Write(usize, usize),
    /// A message about a transaction arrives.
    Transaction(TxnStep),
    /// A client reads all partitions, at a node.
    Read(usize),
    /// The same at a node that calls a holder.
    Call(usize),
    /// A call arrives at a node.
    Hold(usize, usize),
    /// A node requests revisions for its pending operations.
    RequestRevisions(usize),
    /// A node requests the current revision for its reads alone.
    RequestCurrent(usize),
    /// A node proposes a step of the split in a group.
    Split(usize, usize, Command),
    /// A node's requests time out.
    Repeat(usize),
    /// A node sends a request again, and still accepts the first response.
    Resend(usize, u64),
    /// A node loses what it has in memory.
    Crash(usize),
    /// The importer proposes its next step at a node.
    Import(usize, Command),
    /// A quorum has confirmed a leader.
    Confirm(usize, usize),
    /// A message arrives at a node. If the flag is set, a duplicate stays in flight.
    Deliver(usize, usize, bool),
}

impl Step {
    /// Whether the step happens by itself, without a client, a timeout or a fault.
    const fn is_inevitable(&self) -> bool {
        matches!(
            self,
            Self::Decide(_) | Self::Apply(..) | Self::RequestRevisions(_) | Self::Confirm(..) | Self::Deliver(..)
        )
    }
}

situations! {
    /// A write was decided.
    Written,
    /// A write was decided in a later ballot than the partition's first.
    WrittenLater,
    /// A write of a replaced leader was decided behind the epoch start of the next one, and had no effect.
    Void,
    /// A read was served.
    Read,
    /// A read was served by a replica that had applied an entry of a later leader than the one that answered.
    ReadOvertaken,
    /// The oracle allocated revisions in a later ballot than its first.
    NewOracle,
    /// A replaced leader of the oracle allocated revisions after its successor had.
    OldOracle,
    /// A later leader of the oracle allocated revisions after applying a reservation of its predecessor.
    Inherited,
    /// A response arrived for a request that had timed out.
    LateResponse,
    /// A read of a standby was served at an imported revision.
    ReadImported,
    /// A read was served as soon as the oracle had responded, at the revision of a write or later.
    ReadByGrants,
    /// A read found the source of a split sealed.
    ReadSealed,
    /// A partition had several requests for revisions in flight.
    Overlap,
    /// A holder served a call without sending any message, at the revision of a write or later.
    HeldByGrants,
    /// A prepare was appended with the revision of its transaction.
    Prepared,
    /// A leader could not use the revision of a transaction.
    Vetoed,
    /// Repeated names gave a transaction a second revision.
    OrderedTwice,
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        Self::led_by_first_and_last(config)
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        self.possible(config)
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        state.take(config, step)?;
        if config.is_faultless {
            state.check_progress(config)?;
        }
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        self.describe_step(step)
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    /// The first node leads the revision oracle and the last node leads the partitions; all nodes know this. With
    /// transactions, the first node also leads their second participant.
    fn led_by_first_and_last(config: &Config) -> Self {
        let ids: Vec<NodeId> = (1..=config.nodes).map(NodeId).collect();
        let is_on_first = |group| group == 0 || group == 2 && config.transactions > 0;
        let led = |group: u64| Group::led_by(if is_on_first(group) { ids[0] } else { *ids.last().expect("a node") });
        let mut groups: Vec<Group<Command>> = (0..=config.partitions).map(led).collect();
        if config.is_unreserved {
            // One more window, so that the first reservation can end below the windows of its leader.
            groups[0].append(ids[0], Command::Other);
            groups[0].decided = groups[0].leaders[0].log.clone();
        }
        let node = |id: &NodeId| Node {
            clock: new_clock(config, id.0 * NUMBERS),
            applied: vec![(0, Ballot::ZERO); groups.len()],
            next_read: 0,
            confirmed: Vec::new(),
        };
        let nodes = ids.iter().map(node).collect();
        let ledger = Ledger::new(usize::try_from(config.partitions).expect("few"));
        let importer = (config.budget.imports > 0).then(|| Importer::new(config.budget.imports));
        let mut state = Self {
            groups,
            nodes,
            net: Vec::new(),
            calls: Vec::new(),
            transactions: Transactions::default(),
            left: config.budget,
            importer,
            has_split: config.has_split,
            ledger,
            situations: 0,
        };
        for node in 0..state.nodes.len() {
            state.load(node);
            for group in 0..state.groups.len() {
                state.lead(node, group, false);
                (0..state.groups[group].decided.len()).for_each(|_| state.apply(node, group));
            }
        }
        state.reserve(config);
        if config.is_settled {
            for at in 0..ids.len() {
                state.settle(config, at);
            }
        }
        state
    }

    /// Lets the first leader propose its reservation, and completes that unless the search is to. A standby has none.
    fn reserve(&mut self, config: &Config) {
        self.carry_out(config, 0, Vec::new()).expect("nothing has been requested");
        if config.is_unreserved || self.groups[0].next_to_decide().is_none() {
            return;
        }
        self.decide(0).expect("nothing has been written");
        for at in 0..self.nodes.len() {
            self.apply(at, 0);
        }
    }

    /// Completes a read on a node, outside the budget.
    fn settle(&mut self, config: &Config, at: usize) {
        self.left.reads += 1;
        let is_of_read =
            |step: &Step| matches!(step, Step::RequestRevisions(_) | Step::Confirm(..) | Step::Deliver(_, _, false));
        let mut next = Some(Step::Read(at));
        while let Some(step) = next {
            self.take(config, &step).expect("nothing has been written");
            next = self.possible(config).into_iter().find(is_of_read);
        }
        self.situations = 0;
    }

    /// Whether clients write to a group. Nobody learns of a switch before a leader of group 0 has committed it.
    fn is_writable(&self, group: usize) -> bool {
        let leader = usize::try_from(self.groups[0].ballot().node.0 - 1).expect("few nodes");
        match self.has_split {
            true => group == TARGET && importer::is_in(self.applied_in_first(leader), Command::Switch),
            false => group > 0,
        }
    }

    /// Whether a replica applies its log. Searches with transactions omit that while nothing can depend on it.
    fn is_observed(&self, config: &Config, at: usize, group: usize) -> bool {
        if config.transactions == 0 {
            // Readers with the old map see nothing of the target.
            return !(self.has_split && group == TARGET);
        }
        let node = &self.nodes[at];
        let leader = self.groups[group].led_on_by(id_of(at));
        if group == 0 {
            return leader.is_some();
        }
        node.clock.has_reads() || leader.is_some_and(|leader| node.applied[group].1 < leader.ballot)
    }

    /// The partitions in the map of the readers.
    fn known_partitions(&self) -> Vec<GroupId> {
        let end = if self.has_split { TARGET } else { self.groups.len() };
        (1..end).map(group_id).collect()
    }

    fn see(&mut self, situation: Situation) {
        self.situations |= 1 << situation as u8;
    }

    /// Everything that can happen now, always in the same order.
    fn possible(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::new();
        for (at, group) in self.groups.iter().enumerate() {
            if group.next_to_decide().is_some() {
                steps.push(Step::Decide(at));
            }
            let elections = if at == 0 { self.left.clock_elections } else { self.left.partition_elections };
            if elections > 0 {
                let logs = group.logs_to_lead_with();
                let nodes = 0..self.nodes.len();
                steps.extend(nodes.flat_map(|node| logs.iter().map(move |log| Step::Elect(at, node, log.clone()))));
            }
        }
        for (at, node) in self.nodes.iter().enumerate() {
            let id = id_of(at);
            for (group, log) in self.groups.iter().enumerate() {
                if node.applied[group].0 < log.decided.len() && self.is_observed(config, at, group) {
                    steps.push(Step::Apply(at, group));
                }
                let leader = log.led_on_by(id);
                if leader.is_some_and(|leader| leader.ballot < log.ballot()) {
                    steps.push(Step::Demote(at, group));
                }
                if leader.is_some() && self.left.writes > 0 && self.is_writable(group) {
                    steps.push(Step::Write(at, group));
                }
            }
            steps.extend(self.transaction_steps(config, at).into_iter().map(Step::Transaction));
            let may = |left: u8, step: Step| (left > 0).then_some(step);
            steps.extend(may(self.left.reads, Step::Read(at)));
            steps.extend(may(self.left.calls, Step::Call(at)));
            steps.extend((0..self.calls.len()).map(|nth| Step::Hold(at, nth)));
            let in_flight =
                (id.0 * NUMBERS..node.clock.next_number()).filter(|number| node.clock.is_in_flight(*number));
            steps.extend(in_flight.filter_map(|number| may(self.left.resends, Step::Resend(at, number))));
            let (has_commands, has_reads) = (node.clock.wants_revisions(), node.clock.waiting_reads() > 0);
            steps.extend((has_commands || has_reads).then_some(Step::RequestRevisions(at)));
            steps.extend((has_commands && has_reads).then_some(Step::RequestCurrent(at)));
            let split = self.has_split.then(|| splitter::next(&self.groups, id)).flatten();
            steps.extend(split.map(|(group, command)| Step::Split(at, group, command)));
            steps.extend(may(self.left.repeats, Step::Repeat(at)).filter(|_| !node.clock.is_idle()));
            steps.extend(may(self.left.crashes, Step::Crash(at)));
            let import = self.importer.and_then(|importer| importer.next(&self.groups, id));
            steps.extend(import.map(|command| Step::Import(at, command)));
            steps.extend((0..node.confirmed.len()).map(|nth| Step::Confirm(at, nth)));
        }
        for (nth, packet) in self.net.iter().enumerate() {
            if config.is_faultless && nth > 0 && self.net[nth - 1].link() == packet.link() {
                continue;
            }
            for at in 0..self.nodes.len() {
                let group = &self.groups[usize::try_from(packet.message.group().0).expect("few groups")];
                if packet.to.map_or_else(|| group.led_on_by(id_of(at)).is_some(), |to| to == id_of(at)) {
                    steps.push(Step::Deliver(nth, at, false));
                    steps.extend((self.left.duplicates > 0).then_some(Step::Deliver(nth, at, true)));
                }
            }
        }
        steps
    }

    /// Executes a step, or returns the violation that it causes.
    fn take(&mut self, config: &Config, step: &Step) -> Result<(), String> {
        let state = self;
        let mut actions = Vec::new();
        let at = match *step {
            Step::Elect(group, node, ref log) => {
                let left = &mut state.left;
                *(if group == 0 { &mut left.clock_elections } else { &mut left.partition_elections }) -= 1;
                state.groups[group].elect(id_of(node), log.clone());
                state.lead(node, group, false);
                node
            }
            Step::Decide(group) => {
                state.decide(group)?;
                return Ok(());
            }
            Step::Apply(node, group) => {
                state.apply(node, group);
                node
            }
            Step::Demote(node, group) => {
                state.groups[group].step_down(id_of(node));
                state.lead(node, group, false);
                node
            }
            Step::Write(node, group) => {
                state.left.writes -= 1;
                let write = state.ledger.begin_write();
                state.nodes[node].clock.write(group_id(group), write);
                node
            }
            Step::Transaction(step) => {
                state.take_transaction_step(step, &mut actions);
                step.node
            }
            Step::Read(node) => {
                state.left.reads -= 1;
                let read = state.ledger.begin_read();
                let partitions = state.known_partitions();
                state.nodes[node].clock.read(read, partitions);
                node
            }
            Step::Call(node) => {
                state.left.calls -= 1;
                let read = state.ledger.begin_read();
                state.nodes[node].clock.read(read, Vec::new());
                node
            }
            Step::Hold(node, nth) => {
                let Call { read, revision, grants } = state.calls.remove(nth);
                let partitions = state.known_partitions();
                state.nodes[node].clock.read_at(read, partitions, revision, grants, &mut actions);
                if actions.is_empty() && revision.0 > 0 {
                    state.see(Situation::HeldByGrants);
                }
                node
            }
            Step::RequestRevisions(node) => {
                state.nodes[node].clock.request_revisions(&mut actions);
                if state.nodes[node].clock.requests_in_flight(group_id(1)).is_some_and(|it| it.start() < it.end()) {
                    state.see(Situation::Overlap);
                }
                node
            }
            Step::RequestCurrent(node) => {
                state.nodes[node].clock.request_current(&mut actions);
                node
            }
            Step::Split(node, group, command) => {
                state.groups[group].append(id_of(node), command);
                node
            }
            Step::Repeat(node) => {
                state.left.repeats -= 1;
                state.nodes[node].clock.restart_requests(&mut actions);
                node
            }
            Step::Resend(node, number) => {
                state.left.resends -= 1;
                state.nodes[node].clock.resend(number, &mut actions);
                node
            }
            Step::Crash(node) => {
                state.left.crashes -= 1;
                state.groups.iter_mut().for_each(|group| group.step_down(id_of(node)));
                let first_number = id_of(node).0 * NUMBERS + NUMBERS / 2;
                let Node { clock, confirmed, applied, .. } = &mut state.nodes[node];
                *clock = new_clock(config, first_number);
                confirmed.clear();
                for (group, (index, origin)) in applied.iter().enumerate().skip(1) {
                    clock.applied(group_id(group), Index(*index as u64), *origin);
                }
                state.load(node);
                node
            }
            Step::Import(node, command) => {
                if let Command::Batch(through) = command {
                    state.ledger.allocate(Revision(through.0 - BATCH_REVISIONS), BATCH_REVISIONS.unsigned_abs())?;
                }
                state.importer.as_mut().expect("an importer").propose(&mut state.groups, id_of(node), command);
                node
            }
            Step::Confirm(node, nth) => {
                let (group, id) = state.nodes[node].confirmed.remove(nth);
                state.nodes[node].clock.confirmed(group, id, true);
                node
            }
            Step::Deliver(nth, node, stays) => {
                let packet = if stays { state.net[nth].clone() } else { state.net.remove(nth) };
                state.left.duplicates -= u8::from(stays);
                state.deliver(config, node, &packet, &mut actions);
                node
            }
        };
        state.carry_out(config, at, actions)?;
        if config.is_faultless {
            state.net.sort_by_key(Packet::link);
        } else {
            state.net.sort_unstable();
        }
        Ok(())
    }

    fn deliver(&mut self, config: &Config, at: usize, packet: &Packet, actions: &mut Vec<Action<u8, u8>>) {
        let group = packet.message.group();
        let leader = self.groups[usize::try_from(group.0).expect("few groups")].led_on_by(id_of(at));
        // Had the sender or this node promised a higher ballot by then, there would have been a later election.
        let confirms = config.requests_confirm
            && packet.from != id_of(at)
            && leader.is_some_and(|leader| leader.ballot == packet.ballot);
        let clock = &mut self.nodes[at].clock;
        let before = matches!(packet.message, Message::Time { .. } | Message::Grants { .. }).then(|| clock.clone());
        clock.receive(packet.from, packet.message.clone(), confirms, actions);
        if before.is_some_and(|before| before == *clock) {
            self.see(Situation::LateResponse);
        } else if actions.is_empty() && matches!(&packet.message, Message::Grants { last, .. } if !last.is_empty()) {
            self.see(Situation::ReadByGrants);
        }
    }

    /// Notifies a node's oracle whether the node leads a group.
    fn lead(&mut self, at: usize, group: usize, is_active: bool) {
        let leads = self.groups[group].led_on_by(id_of(at));
        let leads = leads.map(|leader| Leadership { ballot: leader.ballot, is_active });
        // The clients of the returned operations learn that they were not applied.
        drop(self.nodes[at].clock.lead(group_id(group), leads));
    }

    fn apply(&mut self, at: usize, group: usize) {
        let (applied, top) = self.nodes[at].applied[group];
        let entry = self.groups[group].decided[applied];
        let index = Index(applied as u64 + 1);
        self.nodes[at].applied[group] = (applied + 1, top.max(entry.origin));
        let clock = &mut self.nodes[at].clock;
        if group > 0 {
            clock.applied(group_id(group), index, top.max(entry.origin));
            if let What::Command(Command::Write(_, revision)) = entry.what
                && has_effect(&entry, top)
            {
                clock.applied_revision(group_id(group), revision);
            }
        } else if has_effect(&entry, top) {
            clock.decided(index, entry.origin, reserved_by(&entry));
            if entry.what == What::Command(Command::Switch) {
                clock.start_epoch(index);
            }
            if clock.is_standby() {
                self.load(at);
            }
        }
        let leader = self.groups[group].led_on_by(id_of(at));
        if entry.what == What::EpochStart && leader.is_some_and(|leader| leader.ballot == entry.origin) {
            self.lead(at, group, true);
        }
    }

    /// Gives a node's oracle the reservation and the import cursor in its state of group 0.
    fn load(&mut self, at: usize) {
        let reserved = self.reservations(at).map(|(_, until)| until).max();
        let cursor = self.importer.and_then(|_| importer::cursor(self.applied_in_first(at)));
        self.nodes[at].clock.loaded(reserved, cursor);
    }

    /// The entries of group 0 that a node has applied.
    fn applied_in_first(&self, at: usize) -> &[Entry<Command>] {
        &self.groups[0].decided[..self.nodes[at].applied[0].0]
    }

    /// The reservations that have effect in what a node has applied, with the ballots that proposed them. The end of an
    /// import is one.
    fn reservations(&self, at: usize) -> impl Iterator<Item = (Ballot, Revision)> {
        importer::effective(self.applied_in_first(at)).filter_map(|(entry, command)| {
            let until = if let Command::Finish(cursor) = command { cursor } else { reserved_by(entry)? };
            Some((entry.origin, until))
        })
    }

    fn decide(&mut self, group: usize) -> Result<(), String> {
        let entry = *self.groups[group].next_to_decide().expect("an undecided entry");
        let top = top(&self.groups[group].decided);
        self.ledger.decide(group_id(group), &entry, top)?;
        if matches!(entry.what, What::Command(Command::Write(..))) {
            let is_later = entry.origin.round > 1;
            self.see(if has_effect(&entry, top) { Situation::Written } else { Situation::Void });
            if is_later && has_effect(&entry, top) {
                self.see(Situation::WrittenLater);
            }
        }
        self.groups[group].decided.push(entry);
        Ok(())
    }
}

fn new_clock(config: &Config, first_number: u64) -> RevisionOracle<u8, u8> {
    let partitions = (1..=config.partitions).map(GroupId);
    let mut oracle = RevisionOracle::new(Allocator::new(Revision(0), config.window), partitions, first_number);
    if config.confirmer == Confirmer::Requester {
        oracle.prefer_confirmer(Confirmer::Requester);
        oracle.follow_voters(&membership(&[VOTER], &[]));
    }
    oracle
}

const fn reserved_by(entry: &Entry<Command>) -> Option<Revision> {
    if let What::Command(Command::Reserve(until)) = entry.what { Some(until) } else { None }
}

fn top(log: &[Entry<Command>]) -> Ballot {
    log.iter().map(|entry| entry.origin).max().unwrap_or(Ballot::ZERO)
}

fn id_of(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

fn group_id(group: usize) -> GroupId {
    GroupId(group as u64)
}

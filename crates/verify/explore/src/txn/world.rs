//! The state of the model, and its transitions.
//!
//! Invariant: whenever nothing is in flight, a copy of the state is healed and compared with the single store.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use base::{GroupId, NodeId, Revision};
use mvcc::{Command, Compact, SplitState, SplitStep};
use txn::{Attempt, Coordinator, Entry, Message, Response, To, Txn, TxnId};

use super::clients::{COORDINATOR, branch};
use super::history::History;
use super::lagging::Logs;
use super::leaders::{Grant, Leader, RETIRING, Status};
use super::requests::{GROUPS, START, index_of};
use super::trace::{describe_entry, describe_message};
use super::{Budget, Config, Situation};
use crate::breadth::Model;
use crate::shared::Shared;
use crate::split::store::fault;

#[derive(Clone, PartialEq, Hash)]
pub(super) struct Packet {
    from: NodeId,
    to: To,
    pub(super) message: Message,
}

/// Packets and partitions are given by their index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The next client sends its request.
    Submit,
    Deliver(usize),
    /// The next message of the oracle reaches a leader.
    Grant(usize),
    Apply(usize),
    Lose(usize),
    Duplicate(usize),
    LoseRevision(usize),
    Resend(NodeId, TxnId),
    /// The new leader finds the unapplied entries from the first index up to the second.
    Elect(usize, usize, usize),
    /// A leader of an earlier release appends the packet's prepare with locks, and its successor inherits that.
    Inherit(usize),
    /// Another node starts a recovery, while the coordinator and the other recoveries continue.
    Recover(TxnId),
    /// A coordinator or a recovery stops.
    Crash(NodeId, TxnId),
    /// The coordinator itself forces a decision.
    TimeOut(TxnId),
    /// The retention of a closed record or a decision record ends.
    Expire(usize, TxnId),
    /// A leader considers an open record stalled.
    Stall(usize, TxnId),
    Compact(usize),
    Seal(usize),
    Reopen(usize),
    /// [`RETIRING`] is removed.
    Remove,
    /// A partition loses its quorum until the others have finished their records. Then the state is healed.
    Outage(usize),
}

#[derive(Clone, Hash)]
pub(super) struct State {
    pub(super) leaders: [Shared<Leader>; 3],
    /// The last revision that the oracle has issued.
    pub(super) revision: Revision,
    /// The participants that have named each transaction since its last revision.
    pub(super) names: BTreeMap<TxnId, BTreeSet<GroupId>>,
    /// Sorted by hash.
    pub(super) net: Vec<Shared<Packet>>,
    pub(super) coordinators: BTreeMap<(NodeId, TxnId), Shared<Coordinator>>,
    /// The coordinators after which a partition forgets their transaction.
    pub(super) forgetting: BTreeMap<(NodeId, TxnId), usize>,
    /// The transactions that have lost a coordinator or a recovery.
    pub(super) abandoned: BTreeSet<TxnId>,
    /// All attempts so far.
    pub(super) txns: Shared<BTreeMap<TxnId, Txn>>,
    pub(super) recoveries: u64,
    pub(super) submitted: usize,
    /// The requests whose clients wait.
    pub(super) pending: BTreeSet<usize>,
    pub(super) history: Shared<History>,
    pub(super) left: Budget,
    /// Something has happened that may abort a transaction, or need a resend.
    pub(super) has_faults: bool,
    /// The partition that has lost its quorum.
    pub(super) unavailable: Option<usize>,
    pub(super) situations: u64,
    /// The goals among the situations of the last step, by their index. A search has 32 bits for them.
    reached: u32,
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        Self::start(config, &mut Logs::default()).expect("the old logs of a search are valid")
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = self.progress(config);
        for packet in 0..self.net.len() {
            steps.extend((self.left.losses > 0).then_some(Step::Lose(packet)));
            steps.extend((self.left.duplicates > 0).then_some(Step::Duplicate(packet)));
            steps.extend(
                (self.left.old_leaders > 0 && self.lockable(packet).is_some()).then_some(Step::Inherit(packet)),
            );
        }
        for (&(node, id), coordinator) in &self.coordinators {
            steps.extend((self.left.resends > 0).then_some(Step::Resend(node, id)));
            steps.extend((self.left.crashes > 0).then_some(Step::Crash(node, id)));
            if self.left.timeouts > 0 && node == COORDINATOR && can_end(coordinator) {
                steps.push(Step::TimeOut(id));
            }
        }
        if self.left.recoveries > 0 {
            steps.extend(self.txns.values().filter(|txn| !self.is_over(txn)).map(|txn| Step::Recover(txn.id)));
        }
        for partition in (0..GROUPS.len()).filter(|partition| self.leaders[*partition].status != Status::Removed) {
            self.optional_steps(config, partition, &mut steps);
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        without_panic(|| {
            state.take(config, *step)?;
            while let Some(step) = state.immediate_step(config) {
                state.take(config, step)?;
            }
            let mut situations = std::mem::take(&mut state.situations);
            if state.progress(config).is_empty() {
                situations |= config.memos.healed.get(&state, || {
                    let mut healed = state.clone();
                    healed.heal(config)?;
                    Ok(healed.situations)
                })?;
            }
            for (nth, goal) in config.goals.iter().enumerate() {
                state.reached |= u32::from(goal.is_in(situations)) << nth;
            }
            Ok(())
        })?;
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        let about = |verb: &str, packet: usize| {
            let Packet { from, message, .. } = &*self.net[packet];
            format!("{verb} {from}: {}", describe_message(message))
        };
        match *step {
            Step::Deliver(packet) => about("Deliver", packet),
            Step::Lose(packet) => about("Lose", packet),
            Step::Duplicate(packet) => about("Duplicate", packet),
            Step::Inherit(packet) => about("Inherit", packet),
            Step::Grant(partition) | Step::LoseRevision(partition) => {
                format!("{step:?} {:?}", self.leaders[partition].inbox[0])
            }
            Step::Apply(partition) => match self.leaders[partition].log[0].unstamped() {
                Command::Transaction(entry) => format!("{step:?} {}", describe_entry(&entry)),
                command => format!("{step:?} {command:?}"),
            },
            _ => format!("{step:?}"),
        }
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.reached)
    }
}

impl State {
    /// The first state. `logs` receives the entries that earlier releases have written.
    pub(super) fn start(config: &Config, logs: &mut Logs) -> Result<Self, String> {
        let mut state = Self {
            leaders: GROUPS.map(|group| Shared::new(Leader::new(group))),
            revision: START,
            names: BTreeMap::new(),
            net: Vec::new(),
            coordinators: BTreeMap::new(),
            forgetting: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            txns: Shared::new(BTreeMap::new()),
            recoveries: 0,
            submitted: 0,
            pending: BTreeSet::new(),
            history: Shared::new(History::default()),
            left: config.budget,
            has_faults: false,
            unavailable: None,
            situations: 0,
            reached: 0,
        };
        state.replay(config, logs)?;
        state.situations = 0;
        Ok(state)
    }

    pub(super) const fn see(&mut self, condition: bool, situation: Situation) {
        self.situations |= (condition as u64) << situation as u8;
    }

    /// The steps that happen without a fault or a timer.
    pub(super) fn progress(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::from_iter((self.submitted < config.requests.len()).then_some(Step::Submit));
        for (partition, leader) in self.available() {
            steps.extend(leader.log.front().map(|_| Step::Apply(partition)));
            steps.extend(leader.inbox.front().map(|_| Step::Grant(partition)));
        }
        steps.extend((0..self.net.len()).map(Step::Deliver));
        steps
    }

    /// The partitions that exist and have a quorum.
    pub(super) fn available(&self) -> impl Iterator<Item = (usize, &Shared<Leader>)> {
        let all = self.leaders.iter().enumerate();
        all.filter(|(partition, leader)| leader.status != Status::Removed && self.unavailable != Some(*partition))
    }

    /// A step that takes no time in this search, or that can never have an effect.
    fn immediate_step(&self, config: &Config) -> Option<Step> {
        if !config.delays.entries
            && let Some((partition, _)) = self.available().find(|(_, leader)| !leader.log.is_empty())
        {
            return Some(Step::Apply(partition));
        }
        self.net.iter().position(|packet| self.is_immediate(config, packet)).map(Step::Deliver)
    }

    fn is_immediate(&self, config: &Config, packet: &Packet) -> bool {
        match (packet.to, &packet.message) {
            (To::Node(node), Message::Response(_, id, _)) => {
                let may_start = node != COORDINATOR && (self.left.recoveries > 0 || self.left.forgets > 0);
                !config.delays.responses || !(may_start || self.coordinators.contains_key(&(node, *id)))
            }
            (_, Message::Propose(_, Entry::Finish(..))) => !config.delays.outcomes,
            (_, Message::Propose(group, Entry::Promise(txn, attempt) | Entry::Accept(txn, attempt, ..))) => {
                // A promise lasts until it is forgotten.
                config.budget.forgets == 0 && self.is_obsolete(*group, (packet.from, txn.id), *attempt)
            }
            _ => false,
        }
    }

    /// Whether an acceptor refuses an attempt, and its proposer no longer cares.
    fn is_obsolete(&self, group: GroupId, proposer: (NodeId, TxnId), attempt: Attempt) -> bool {
        let decision = self.leaders[index_of(group)].replica.known.decisions.get(&proposer.1);
        let Some(promised) = decision.map(|decision| decision.promised).filter(|promised| *promised > attempt) else {
            return false;
        };
        self.coordinators.get(&proposer).is_none_or(|before| {
            let mut after = Coordinator::clone(before);
            after.receive(group, Response::Outbid { attempt, promised }, branch, &mut Vec::new());
            after == **before
        })
    }

    fn optional_steps(&self, config: &Config, partition: usize, steps: &mut Vec<Step>) {
        let leader = &self.leaders[partition];
        let state = leader.replica.store.state();
        if self.left.lost_revisions > 0 && matches!(leader.inbox.front(), Some(Grant::Ordered(..))) {
            steps.push(Step::LoseRevision(partition));
        }
        if self.left.elections > 0 && !(leader.participant.is_at_rest() && leader.log.is_empty()) {
            steps.extend((0..=leader.log.len()).map(|end| Step::Elect(partition, 0, end)));
            steps.extend((2..=leader.log.len()).map(|end| Step::Elect(partition, 1, end)));
        }
        if self.left.forgets > 0 {
            steps.extend(leader.replica.retained().map(|id| Step::Expire(partition, id)));
        }
        if self.left.stalls > 0 {
            steps.extend(leader.replica.open().map(|record| Step::Stall(partition, record.txn.id)));
        }
        if self.left.compactions > 0 && state.revision > state.compacted.max(START) {
            steps.push(Step::Compact(partition));
        }
        let is_retiring = config.budget.removals > 0;
        if self.left.seals > 0 && (partition == RETIRING || !is_retiring) {
            match state.split {
                SplitState::Unused if !leader.participant.is_idle() => steps.push(Step::Seal(partition)),
                SplitState::Sealed(..) if !is_retiring => steps.push(Step::Reopen(partition)),
                _ => {}
            }
        }
        steps.extend((self.left.removals > 0 && leader.status == Status::Unused).then_some(Step::Remove));
        steps.extend((self.left.outages > 0).then_some(Step::Outage(partition)));
    }

    /// Whether every participant has finished or forgotten a transaction, or has been removed.
    pub(super) fn is_over(&self, txn: &Txn) -> bool {
        txn.participants().iter().all(|group| {
            let leader = &self.leaders[index_of(*group)];
            let known = &leader.replica.known;
            leader.status == Status::Removed
                || known.records.get(&txn.id).map_or(txn.begin <= known.floor, |record| record.outcome().is_some())
        })
    }

    pub(super) fn take(&mut self, config: &Config, step: Step) -> Result<(), String> {
        self.charge(step);
        match step {
            Step::Submit => self.submit(config)?,
            Step::Deliver(packet) => {
                let packet = self.net.remove(packet);
                self.deliver(config, &packet)?;
            }
            Step::Duplicate(packet) => self.deliver(config, &self.net[packet].clone())?,
            Step::Lose(packet) => drop(self.net.remove(packet)),
            Step::Grant(partition) => self.on_grant(config, partition),
            Step::LoseRevision(partition) => drop(self.leaders[partition].inbox.pop_front()),
            Step::Apply(partition) => self.apply(config, partition)?,
            Step::Elect(partition, first, end) => self.elect(partition, first..end),
            Step::Inherit(packet) => self.inherit(packet),
            Step::Resend(node, id) => self.drive(config, node, id, Coordinator::repeat)?,
            Step::TimeOut(id) => self.time_out(config, id)?,
            Step::Recover(id) => self.recover(config, id)?,
            Step::Crash(node, id) => self.crash(node, id),
            Step::Expire(partition, id) => self.expire(config, partition, id)?,
            Step::Stall(partition, id) => {
                self.leaders[partition].participant.mark_stalled(id);
                self.react(partition, Vec::new());
            }
            Step::Compact(partition) => {
                let revision = self.leaders[partition].replica.store.state().revision;
                self.leaders[partition].append(&Command::Compact(Compact { revision }));
            }
            Step::Seal(partition) => {
                self.leaders[partition].append(&Command::Split(Box::new(SplitStep::Begin { attempt: 1, rules: 0 })));
                self.leaders[partition].append(&Command::Split(Box::new(SplitStep::Seal { attempt: 1 })));
            }
            Step::Reopen(partition) => {
                self.leaders[partition].append(&Command::Split(Box::new(SplitStep::Reopen { attempt: 1 })))
            }
            Step::Remove => self.remove(),
            Step::Outage(partition) => {
                self.finish_without(config, partition)?;
                self.heal(config)?;
            }
        }
        Ok(())
    }

    const fn charge(&mut self, step: Step) {
        let (left, is_fault) = match step {
            Step::Submit | Step::Deliver(_) | Step::Grant(_) | Step::Apply(_) => return,
            Step::Resend(..) => (&mut self.left.resends, false),
            Step::Duplicate(_) => (&mut self.left.duplicates, false),
            Step::Stall(..) => (&mut self.left.stalls, false),
            Step::Compact(_) => (&mut self.left.compactions, false),
            Step::Seal(_) | Step::Reopen(_) => (&mut self.left.seals, false),
            Step::Lose(_) => (&mut self.left.losses, true),
            Step::LoseRevision(_) => (&mut self.left.lost_revisions, true),
            Step::Elect(..) => (&mut self.left.elections, true),
            Step::Inherit(_) => (&mut self.left.old_leaders, true),
            Step::Recover(_) => (&mut self.left.recoveries, true),
            Step::Crash(..) => (&mut self.left.crashes, true),
            Step::TimeOut(_) => (&mut self.left.timeouts, true),
            Step::Expire(..) => (&mut self.left.forgets, true),
            Step::Remove => (&mut self.left.removals, true),
            Step::Outage(_) => (&mut self.left.outages, true),
        };
        *left -= 1;
        self.has_faults |= is_fault;
    }

    pub(super) fn send(&mut self, from: NodeId, to: To, message: Message) {
        let packet = Shared::new(Packet { from, to, message });
        if let Err(position) = self.net.binary_search_by_key(&packet.hash128(), Shared::hash128) {
            self.net.insert(position, packet);
        }
    }

    fn deliver(&mut self, config: &Config, packet: &Packet) -> Result<(), String> {
        match (packet.to, packet.message.clone()) {
            (To::Leader(group), _) if self.unavailable == Some(index_of(group)) => {}
            (To::Leader(group), message) if self.leaders[index_of(group)].status == Status::Removed => {
                let id = message.txn().expect("a request has a transaction").id;
                self.see(true, Situation::FoundRemoved);
                self.drive(config, packet.from, id, |coordinator, effects| coordinator.on_removed(group, effects))?;
            }
            (To::Leader(group), message) => self.on_request(index_of(group), packet.from, message),
            (To::Node(node), Message::Response(group, id, response)) => {
                self.on_response(config, (node, id), group, response)?;
            }
            (To::Node(_), message) => unreachable!("a coordinator receives {message:?}"),
        }
        Ok(())
    }
}

/// Whether a timeout has an effect.
fn can_end(coordinator: &Coordinator) -> bool {
    let mut effects = Vec::new();
    coordinator.clone().end(&mut effects);
    !effects.is_empty()
}

/// Turns a failed assertion of the production code into a violation.
pub(super) fn without_panic<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let result = catch_unwind(AssertUnwindSafe(run));
    result.map_err(|panic| fault(panic.downcast_ref::<String>().map_or("a panic", String::as_str)))?
}

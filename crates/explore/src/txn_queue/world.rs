//! The state of the model, and its transitions.
//!
//! Invariant: whenever nothing is in flight, a copy of the state is healed and compared with the single store.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use base::{GroupId, NodeId, Revision};
use mvcc::{Command, Compact, SplitState, SplitStep};
use txn::{Coordinator, Entry, Message, To, Txn, TxnId};

use super::clients::COORDINATOR;
use super::history::History;
use super::leaders::{Grant, Leader};
use super::requests::{GROUPS, START, index_of};
use super::{Budget, Config};
use crate::breadth::{Model, situations};
use crate::shared::Shared;
use crate::split::store::fault;
use crate::txn::trace::{describe_entry, describe_message};

situations! {
    /// A record votes although an earlier one conflicts with it.
    EarlyVote,
    /// A record votes because of an entry about another one.
    DelayedVote,
    /// A committed record waits to write.
    DelayedWrite,
    /// An entry releases more records than it may execute.
    Paused,
    /// An ordered prepare waits at its leader, behind a stalled record.
    KeptOut,
    /// A vote lacks pairs.
    IncompleteVote,
    /// A false compare removes operations from a record.
    Narrowed,
    /// A client gets its response from one false compare.
    EarlyFailure,
    /// A transaction is rejected by its operations.
    Rejected,
    /// One is rejected because it reads a compacted revision.
    Compacted,
    /// A compaction is applied while a record waits.
    CompactedWhileBlocked,
    /// An ordinary write conflicts, and joins the queue.
    Conflict,
    /// Two participants have prepared at different revisions.
    RevisionsDiffer,
    /// A leader vetoes because it has missed the revision.
    MissedRevision,
    /// A veto aborts a queued record.
    VetoedInQueue,
    /// A recovery commits.
    RecoveryCommits,
    /// A leader is elected while a record waits.
    ElectedWhileBlocked,
    /// A request arrives for a transaction that may have been forgotten.
    Late,
    /// A queued end of leases waits for an earlier record.
    EndWaits,
    /// A plain end skips a lease that a record uses.
    EndSkipped,
    /// A put is rejected because its lease is about to end.
    LeaseSealed,
    /// A record writes in a sealed source.
    WriteAfterSeal,
    /// A record that was queued before the seal votes after it.
    VoteAfterSeal,
    /// A prepare with locks arrives while ordered transactions are there.
    LocksMeetQueue,
    /// An ordered prepare arrives while a transaction with locks is there.
    QueueMeetsLocks,
    /// Salvaged replicas have a record that waits.
    SalvagedBlocked,
    /// They are read at an earlier revision, because one lacks a vote.
    SalvagedTorn,
    /// A refounded replica has a record that waits.
    RefoundedBlocked,
}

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
    /// The new leader finds this many of the unapplied entries.
    Elect(usize, usize),
    /// Another node starts a recovery, while the coordinator continues.
    Recover(TxnId),
    /// The same after the coordinator has crashed.
    Crash(TxnId),
    /// The coordinator itself forces a decision.
    TimeOut(TxnId),
    Forget(usize, TxnId),
    /// A leader considers an open record stalled.
    Stall(usize, TxnId),
    Compact(usize),
    Seal(usize),
    Reopen(usize),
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
    pub(super) situations: u32,
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        Self {
            leaders: GROUPS.map(|group| Shared::new(Leader::new(group))),
            revision: START,
            names: BTreeMap::new(),
            net: Vec::new(),
            coordinators: BTreeMap::new(),
            txns: Shared::new(BTreeMap::new()),
            recoveries: 0,
            submitted: 0,
            pending: BTreeSet::new(),
            history: Shared::new(History::default()),
            left: config.budget,
            has_faults: config.requests.iter().any(|request| request.is_locking),
            situations: 0,
        }
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = self.progress(config);
        for packet in 0..self.net.len() {
            steps.extend((self.left.losses > 0).then_some(Step::Lose(packet)));
            steps.extend((self.left.duplicates > 0).then_some(Step::Duplicate(packet)));
        }
        for &(node, id) in self.coordinators.keys() {
            steps.extend((self.left.resends > 0).then_some(Step::Resend(node, id)));
            if self.left.recoveries > 0 && node == COORDINATOR {
                steps.extend([Step::Recover(id), Step::Crash(id), Step::TimeOut(id)]);
            }
        }
        for partition in 0..GROUPS.len() {
            self.optional_steps(partition, &mut steps);
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        without_panic(|| {
            state.take(config, *step)?;
            while config.is_coarse
                && let Some(step) = state.progress(config).into_iter().find(|step| state.is_immediate(*step))
            {
                state.take(config, step)?;
            }
            if state.progress(config).is_empty() {
                let mut healed = state.clone();
                healed.heal(config)?;
                state.situations = healed.situations;
            }
            Ok(())
        })?;
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        let detail = match *step {
            Step::Deliver(packet) | Step::Lose(packet) | Step::Duplicate(packet) => {
                describe_message(&self.net[packet].message)
            }
            Step::Grant(partition) | Step::LoseRevision(partition) => format!("{:?}", self.leaders[partition].inbox[0]),
            Step::Apply(partition) => {
                let logged = &self.leaders[partition].log[0];
                match logged.unstamped() {
                    Command::Transaction(entry) => describe_entry(&entry),
                    command => format!("{command:?}"),
                }
            }
            _ => String::new(),
        };
        format!("{step:?} {detail}")
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    pub(super) const fn see(&mut self, condition: bool, situation: Situation) {
        self.situations |= (condition as u32) << situation as u8;
    }

    /// The steps that happen without a fault or a timer.
    pub(super) fn progress(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::from_iter((self.submitted < config.requests.len()).then_some(Step::Submit));
        for (partition, leader) in self.leaders.iter().enumerate() {
            steps.extend(leader.log.front().map(|_| Step::Apply(partition)));
            steps.extend(leader.inbox.front().map(|_| Step::Grant(partition)));
        }
        steps.extend((0..self.net.len()).map(Step::Deliver));
        steps
    }

    fn is_immediate(&self, step: Step) -> bool {
        match step {
            Step::Deliver(packet) => matches!(self.net[packet].to, To::Node(_)),
            _ => matches!(step, Step::Apply(_)),
        }
    }

    fn optional_steps(&self, partition: usize, steps: &mut Vec<Step>) {
        let leader = &self.leaders[partition];
        let state = leader.replica.store.state();
        if self.left.lost_revisions > 0 && matches!(leader.inbox.front(), Some(Grant::Ordered(..))) {
            steps.push(Step::LoseRevision(partition));
        }
        if self.left.elections > 0 && !(leader.participant.is_at_rest() && leader.log.is_empty()) {
            steps.extend((0..=leader.log.len()).map(|kept| Step::Elect(partition, kept)));
        }
        if self.left.forgets > 0 {
            let over = leader.replica.known.records.values().filter(|record| self.is_over(&record.txn));
            steps.extend(over.map(|record| Step::Forget(partition, record.txn.id)));
        }
        if self.left.stalls > 0 {
            steps.extend(leader.replica.open().map(|record| Step::Stall(partition, record.txn.id)));
        }
        if self.left.compactions > 0 && state.revision > state.compacted.max(START) {
            steps.push(Step::Compact(partition));
        }
        if self.left.seals > 0 {
            match state.split {
                SplitState::Unused if !leader.participant.is_idle() => steps.push(Step::Seal(partition)),
                SplitState::Sealed(..) => steps.push(Step::Reopen(partition)),
                _ => {}
            }
        }
    }

    /// Whether every participant has finished or forgotten a transaction.
    fn is_over(&self, txn: &Txn) -> bool {
        txn.participants().iter().all(|group| {
            let known = &self.leaders[index_of(*group)].replica.known;
            known.records.get(&txn.id).map_or(txn.begin <= known.floor, |record| record.outcome().is_some())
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
            Step::Elect(partition, kept) => self.elect(partition, kept),
            Step::Resend(node, id) => self.drive(config, node, id, Coordinator::repeat)?,
            Step::TimeOut(id) => self.drive(config, COORDINATOR, id, Coordinator::end)?,
            Step::Recover(id) => self.recover(config, id)?,
            Step::Crash(id) => self.crash(config, id)?,
            Step::Forget(partition, id) => self.leaders[partition].append_entry(Entry::Forget(vec![id])),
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
            Step::Recover(_) | Step::Crash(_) | Step::TimeOut(_) => (&mut self.left.recoveries, true),
            Step::Forget(..) => (&mut self.left.forgets, true),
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
            (To::Leader(group), message) => self.on_request(index_of(group), packet.from, message),
            (To::Node(node), Message::Response(group, id, response)) => {
                self.on_response(config, (node, id), group, response)?;
            }
            (To::Node(_), message) => unreachable!("a coordinator receives {message:?}"),
        }
        Ok(())
    }
}

/// Turns a failed assertion of the production code into a violation.
pub(super) fn without_panic(run: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let result = catch_unwind(AssertUnwindSafe(run));
    result.map_err(|panic| fault(panic.downcast_ref::<String>().map_or("a panic", String::as_str)))?
}

//! The states and transitions of the model: a few nodes that run the production transaction code on modelled groups.
//!
//! Invariant: every input may reach a node at any time that the consensus protocols allow, and messages may be delayed,
//! duplicated or lost.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use ::txn::{
    Age, Coordinator, Entry as TxnEntry, Message, Participant, Prepare, Progress, Response, Role, To, Txn, TxnId, Work,
};
use base::{Ballot, GroupId, NodeId, Revision};

use super::Config;
use super::invariants::Ledger;
use super::store::{Keys, Part, PartitionState};
use super::trace::{self, describe_entry};
use crate::breadth::{Model, situations};
use crate::groups::{Entry, Group};
use crate::hashing::hash128;
use crate::shared::Shared;

/// A new store is at this revision, so every request starts with a known revision.
const FIRST_REVISION: i64 = 1;

/// The partition that may be replaced by a split or a merge, and then removed.
pub(super) const RETIRING: usize = 0;

/// How far the removal of [`RETIRING`] has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Retirement {
    InUse,
    /// It has once been sealed and without records. Late requests may have added some since.
    Unused,
    Removed,
}

/// What is in the log of a partition.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Command {
    /// A request that is about this partition alone.
    Write(u8, Revision),
    /// A step of a transaction; only [`TxnEntry::Prepare`] has a revision.
    Txn(TxnEntry, Revision),
    /// The partition refuses all later requests.
    Seal,
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write(request, revision) => write!(f, "write {request} at {revision}"),
            Self::Txn(entry, revision) if revision.0 > 0 => write!(f, "{} at {revision}", describe_entry(entry)),
            Self::Txn(entry, _) => f.write_str(&describe_entry(entry)),
            Self::Seal => f.write_str("seal"),
        }
    }
}

pub(super) type Log = Vec<Entry<Shared<Command>>>;

/// The state behind an entry of a log.
#[derive(Clone, Debug)]
pub(super) struct Applied {
    pub(super) partition_state: Arc<PartitionState>,
    pub(super) response: Option<Response>,
    /// The highest origin up to there.
    pub(super) top: Ballot,
}

/// The state after each decided entry. It is derived from the log, so it is not part of the fingerprint.
#[derive(Clone, Debug)]
pub(super) struct History(pub(super) Vec<Applied>);

impl Hash for History {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// One partition on one node.
#[derive(Clone, Hash, Debug)]
pub(super) struct Replica {
    /// Decided entries applied.
    pub(super) applied: usize,
    pub(super) participant: Participant<u8>,
    /// What waits until revisions are asked for.
    pub(super) to_stamp: Vec<Work<u8>>,
    /// The revision requests in flight, oldest first, each with its first revision. That is also its number.
    pub(super) requested: Vec<(Vec<Work<u8>>, i64)>,
    /// The revision up to which a watch has received all events.
    pub(super) watched: i64,
}

/// What a node does for a transaction.
#[derive(Clone, Hash, Debug)]
pub(super) struct Job {
    pub(super) coordinator: Coordinator,
    /// The partition that wants to forget it.
    pub(super) forgets: Option<usize>,
}

impl Job {
    /// Whether a timeout has an effect that a retry does not have.
    fn can_end(&self) -> bool {
        let (mut ended, mut repeated) = (Vec::new(), Vec::new());
        self.coordinator.clone().end(&mut ended);
        self.coordinator.clone().repeat(&mut repeated);
        !ended.is_empty() && ended != repeated
    }
}

#[derive(Clone, Hash, Debug)]
pub(super) struct Node {
    pub(super) replicas: Vec<Shared<Replica>>,
    pub(super) jobs: Shared<BTreeMap<TxnId, Job>>,
    pub(super) next_number: u64,
}

/// A message in flight.
#[derive(Clone, Hash, Debug)]
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: To,
    pub(super) message: Shared<Message>,
}

/// A read at one revision.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Reading {
    pub(super) request: u8,
    pub(super) revision: i64,
    /// Of each partition that it is about: up to where the log must be applied.
    pub(super) ends: Vec<Option<(Ballot, usize)>>,
}

/// How often each thing may still happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Budget {
    pub(super) elections: u8,
    pub(super) crashes: u8,
    pub(super) recoveries: u8,
    pub(super) timeouts: u8,
    pub(super) forgets: u8,
    pub(super) repeats: u8,
    pub(super) duplicates: u8,
    pub(super) seals: u8,
}

/// The state of the whole model.
#[derive(Clone, Hash, Debug)]
pub(super) struct State {
    pub(super) groups: Vec<Shared<Group<Shared<Command>>>>,
    pub(super) history: Vec<Shared<History>>,
    /// As in the configuration.
    pub(super) has_log_matching: bool,
    /// The last revision allocated.
    pub(super) clock: i64,
    pub(super) nodes: Vec<Shared<Node>>,
    pub(super) net: Vec<Packet>,
    pub(super) left: Budget,
    pub(super) reads: Vec<Reading>,
    pub(super) ledger: Shared<Ledger>,
    /// Requests that have begun.
    pub(super) begun: usize,
    pub(super) retirement: Retirement,
    /// What happened last.
    pub(super) situations: u32,
}

/// A transition.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// The next request comes.
    Begin,
    /// A quorum holds the next entry of the group's leader.
    Decide(usize),
    /// A node applies the next entry of a partition.
    Apply(usize, usize),
    /// A node is elected in a group, and finds this log.
    Elect(usize, usize, Log),
    /// A leader learns that it was replaced.
    Demote(usize, usize),
    /// A leader requests revisions.
    RequestRevisions(usize, usize),
    /// The revisions of the oldest request arrive.
    Stamp(usize, usize),
    /// The requests for revisions time out and are retried.
    GiveUp(usize, usize),
    /// A message arrives at a node. If the flag is set, a duplicate stays in flight.
    Deliver(usize, usize, bool),
    /// A node loses what it has in memory.
    Crash(usize),
    /// A node ends a transaction that is open in a partition, or in the way of an older request.
    Recover(usize, Txn),
    /// The coordinator of a transaction ends it, because its client has timed out or it blocks an older request.
    TimeOut(usize, TxnId),
    /// A coordinator resends the messages that have no response.
    Repeat(usize, TxnId),
    /// A leader wants to forget a transaction.
    Forget(usize, usize, TxnId),
    /// The leader of a partition tells a read how far its log goes.
    Settle(usize, usize),
    /// A read is served.
    Serve(usize),
    /// A leader of [`RETIRING`] seals it.
    Seal(usize),
    /// That partition is removed.
    Remove,
}

situations! {
    /// A transaction over several partitions was committed.
    Committed,
    /// One was aborted.
    Aborted,
    /// Its coordinator aborted one without a decision of any group, which only three-phase commit does.
    AbortedAlone,
    /// Recovery found that a transaction was committed.
    RecoveredCommit,
    /// Recovery aborted a transaction.
    RecoveredAbort,
    /// A coordinator could not tell how its transaction ended.
    Unknown,
    /// A transaction was forgotten.
    Forgotten,
    /// An entry about a transaction came after that.
    Late,
    /// A write to one partition was done.
    Written,
    /// A read over several partitions was served.
    Read,
    /// An entry of a replaced leader had no effect.
    Void,
    /// A request got the locks of a transaction whose end was not applied yet.
    AdmittedEarly,
    /// A coordinator has found a group removed.
    FoundRemoved,
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    /// The last node leads all partitions, and all know it.
    fn initial(config: &Config) -> Self {
        let leader = id_of(config.nodes - 1);
        let groups: Vec<_> = (0..config.partitions).map(|_| Shared::new(Group::led_by(leader))).collect();
        let ballot = Ballot::new(1, leader);
        let keys = Keys { last: FIRST_REVISION, ..Keys::default() };
        let partition_state = PartitionState { data: keys, ..PartitionState::default() };
        let start = Applied { partition_state: Arc::new(partition_state), response: None, top: ballot };
        let replica = |node: usize, group: usize| {
            let mut participant = Participant::new(group_id(group), []);
            if id_of(node) == leader {
                participant.lead(Role::Leader(ballot));
            }
            Replica { applied: 1, participant, to_stamp: Vec::new(), requested: Vec::new(), watched: 0 }
        };
        let node = |node: usize| Node {
            replicas: (0..config.partitions).map(|group| Shared::new(replica(node, group))).collect(),
            jobs: Shared::new(BTreeMap::new()),
            next_number: 1,
        };
        Self {
            history: vec![Shared::new(History(vec![start])); config.partitions],
            has_log_matching: config.has_log_matching,
            clock: FIRST_REVISION,
            nodes: (0..config.nodes).map(node).map(Shared::new).collect(),
            net: Vec::new(),
            left: config.budget,
            reads: Vec::new(),
            ledger: Shared::new(Ledger::new(config.partitions)),
            begun: 0,
            retirement: Retirement::InUse,
            situations: 0,
            groups,
        }
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = self.steps_without_elections(config);
        if self.left.elections > 0 {
            for (at, group) in self.groups.iter().enumerate() {
                let mut logs = group.logs_to_lead_with();
                logs.retain(|log| self.may_lead_with(at, log));
                let nodes = 0..self.nodes.len();
                steps.extend(nodes.flat_map(|node| logs.iter().map(move |log| Step::Elect(at, node, log.clone()))));
            }
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        state.take(config, step)?;
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        trace::describe(self, step)
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    pub(super) fn see(&mut self, situation: Situation) {
        self.situations |= 1 << situation as u8;
    }

    /// Everything that can happen, but for elections, which can end in many ways.
    pub(super) fn steps_without_elections(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::new();
        steps.extend((self.begun < config.requests.len()).then_some(Step::Begin));
        for (at, group) in self.groups.iter().enumerate() {
            steps.extend(group.next_to_decide().map(|_| Step::Decide(at)));
        }
        steps.extend((self.retirement == Retirement::Unused).then_some(Step::Remove));
        for node in 0..self.nodes.len() {
            (0..self.groups.len()).for_each(|group| self.steps_of(node, group, &mut steps));
            let can_seal = self.leads(node, RETIRING) && !self.partition_state(node, RETIRING).data.is_sealed;
            steps.extend((can_seal && self.left.seals > 0).then_some(Step::Seal(node)));
            if self.left.recoveries > 0 {
                steps.extend(self.to_recover(node).into_iter().map(|txn| Step::Recover(node, txn)));
            }
            if self.left.timeouts > 0 {
                let own = self.nodes[node].jobs.iter().filter(|(name, job)| job.coordinator.txn().id == **name);
                steps.extend(own.filter(|(_, job)| job.can_end()).map(|(name, _)| Step::TimeOut(node, *name)));
            }
            if self.left.repeats > 0 {
                steps.extend(self.nodes[node].jobs.keys().map(|job| Step::Repeat(node, *job)));
            }
            steps.extend((self.left.crashes > 0).then_some(Step::Crash(node)));
        }
        for (nth, packet) in self.net.iter().enumerate() {
            for node in 0..self.nodes.len() {
                let arrives = match packet.to {
                    To::Node(to) => to == id_of(node),
                    To::Leader(group) => self.leads(node, index_of(group)),
                };
                steps.extend(arrives.then_some(Step::Deliver(nth, node, false)));
                steps.extend((arrives && self.left.duplicates > 0).then_some(Step::Deliver(nth, node, true)));
            }
        }
        for (nth, read) in self.reads.iter().enumerate() {
            let unsettled = read.ends.iter().enumerate().filter(|(_, end)| end.is_none());
            steps.extend(
                unsettled
                    .filter(|(group, _)| self.end_for(read, *group).is_some())
                    .map(|(group, _)| Step::Settle(nth, group)),
            );
            steps.extend(self.is_readable(config, read).then_some(Step::Serve(nth)));
        }
        steps
    }

    /// The transactions that a node knows to be open, or in the way of older requests.
    fn to_recover(&self, node: usize) -> Vec<Txn> {
        let participants = self.nodes[node].replicas.iter().map(|replica| &replica.participant);
        let known = participants.flat_map(|participant| participant.open().cloned().chain(participant.wounded()));
        let mut txns: Vec<Txn> = known.collect();
        txns.sort();
        txns.dedup();
        txns
    }

    /// What one node can do in one partition.
    fn steps_of(&self, node: usize, group: usize, steps: &mut Vec<Step>) {
        let replica = &self.nodes[node].replicas[group];
        steps.extend((replica.applied < self.groups[group].decided.len()).then_some(Step::Apply(node, group)));
        let leader = self.groups[group].led_on_by(id_of(node));
        steps.extend(
            leader.filter(|leader| leader.ballot < self.groups[group].ballot()).map(|_| Step::Demote(node, group)),
        );
        steps.extend((!replica.to_stamp.is_empty()).then_some(Step::RequestRevisions(node, group)));
        if !replica.requested.is_empty() {
            steps.push(Step::Stamp(node, group));
            steps.extend((self.left.repeats > 0).then_some(Step::GiveUp(node, group)));
        }
        if self.left.forgets > 0 && leader.is_some() {
            let partition_state = self.partition_state(node, group);
            let closed =
                partition_state.records.values().filter(|record| matches!(record.progress, Progress::Closed(_)));
            let mut ids: Vec<TxnId> = closed.map(|record| record.txn.id).collect();
            ids.extend(partition_state.decisions.keys().filter(|id| !partition_state.records.contains_key(id)));
            steps.extend(ids.into_iter().map(|id| Step::Forget(node, group, id)));
        }
    }

    /// Whether the consensus protocol can give a new leader this log.
    pub(super) fn may_lead_with(&self, group: usize, log: &Log) -> bool {
        !self.has_log_matching || self.groups[group].leaders.iter().any(|leader| leader.log.starts_with(log))
    }

    /// Whether a partition gets no more messages. Its replicas stay, and serve reads in place of its successors.
    pub(super) fn is_removed(&self, group: usize) -> bool {
        group == RETIRING && self.retirement == Retirement::Removed
    }

    /// Whether the node believes to lead the group.
    pub(super) fn leads(&self, node: usize, group: usize) -> bool {
        self.groups[group].led_on_by(id_of(node)).is_some()
    }

    /// The state of a partition, as far as the node has applied it.
    pub(super) fn partition_state(&self, node: usize, group: usize) -> &Arc<PartitionState> {
        &self.history[group].0[self.nodes[node].replicas[group].applied - 1].partition_state
    }

    /// Executes a step, or returns the violation that it causes.
    pub(super) fn take(&mut self, config: &Config, step: &Step) -> Result<(), String> {
        match *step {
            Step::Begin => self.begin(config)?,
            Step::Decide(group) => self.decide(config, group)?,
            Step::Apply(node, group) => self.apply(node, group)?,
            Step::Elect(group, node, ref log) => {
                self.left.elections = self.left.elections.saturating_sub(1);
                self.elect(group, node, log.clone());
            }
            Step::Demote(node, group) => self.step_down(node, group),
            Step::RequestRevisions(node, group) => self.request_revisions(node, group),
            Step::Stamp(node, group) => self.stamp(node, group)?,
            Step::GiveUp(node, group) => {
                self.left.repeats = self.left.repeats.saturating_sub(1);
                let replica = &mut *self.nodes[node].replicas[group];
                let works = replica.requested.drain(..).flat_map(|(works, _)| works);
                replica.to_stamp.splice(0..0, works);
                self.react(node, group, Vec::new());
            }
            Step::Deliver(nth, node, stays) => {
                let packet = if stays { self.net[nth].clone() } else { self.net.remove(nth) };
                self.left.duplicates = self.left.duplicates.saturating_sub(u8::from(stays));
                self.deliver(node, &packet)?;
            }
            Step::Crash(node) => {
                self.left.crashes = self.left.crashes.saturating_sub(1);
                self.crash(node);
            }
            Step::Recover(node, ref txn) => {
                self.left.recoveries = self.left.recoveries.saturating_sub(1);
                self.recover(node, txn)?;
            }
            Step::TimeOut(node, job) => {
                self.left.timeouts = self.left.timeouts.saturating_sub(1);
                self.time_out(node, job)?;
            }
            Step::Repeat(node, job) => {
                self.left.repeats = self.left.repeats.saturating_sub(1);
                self.repeat(node, job)?;
            }
            Step::Forget(node, group, id) => {
                self.left.forgets = self.left.forgets.saturating_sub(1);
                self.forget(node, group, id)?;
            }
            Step::Settle(read, group) => self.reads[read].ends[group] = self.end_for(&self.reads[read], group),
            Step::Serve(read) => self.serve(config, read)?,
            Step::Seal(node) => {
                self.left.seals -= 1;
                self.append(node, RETIRING, Command::Seal);
            }
            Step::Remove => self.retirement = Retirement::Removed,
        }
        self.keep_up(config)?;
        self.net.sort_by_cached_key(hash128);
        Ok(())
    }

    /// Does at once what takes no time in this search.
    fn keep_up(&mut self, config: &Config) -> Result<(), String> {
        loop {
            let all = (0..self.nodes.len()).flat_map(|node| (0..self.groups.len()).map(move |group| (node, group)));
            let lag = |node: usize, group: usize| &self.nodes[node].replicas[group];
            if !config.logs_lag
                && let Some(group) = (0..self.groups.len()).find(|group| self.groups[*group].next_to_decide().is_some())
            {
                self.decide(config, group)?;
            } else if !config.logs_lag
                && let Some((node, group)) =
                    all.clone().find(|(node, group)| lag(*node, *group).applied < self.groups[*group].decided.len())
            {
                self.apply(node, group)?;
            } else if !config.revisions_lag
                && let Some((node, group)) = all.clone().find(|(node, group)| !lag(*node, *group).to_stamp.is_empty())
            {
                self.request_revisions(node, group);
                self.stamp(node, group)?;
            } else if !config.responses_lag
                && let Some(nth) = self.net.iter().position(|packet| matches!(packet.to, To::Node(_)))
                && let To::Node(node) = self.net[nth].to
            {
                let packet = self.net.remove(nth);
                self.deliver(index_of_node(node), &packet)?;
            } else {
                return Ok(());
            }
        }
    }

    fn begin(&mut self, config: &Config) -> Result<(), String> {
        let request = u8::try_from(self.begun).expect("few requests");
        let super::Request { node, parts } = &config.requests[self.begun];
        self.begun += 1;
        if parts.iter().all(|(_, part)| part.writes.is_empty()) {
            self.ledger.begin(request, None);
            let unsettled = |group: usize| !parts.iter().any(|(at, _)| *at == group);
            let ends = (0..self.groups.len()).map(|group| unsettled(group).then_some((Ballot::ZERO, 0))).collect();
            self.reads.push(Reading { request, revision: self.clock, ends });
            return Ok(());
        }
        let id = self.number(*node);
        let received = self.nodes[*node]
            .replicas
            .iter()
            .enumerate()
            .map(|(group, _)| self.partition_state(*node, group).data.last)
            .max();
        let begin = Revision(received.unwrap_or(0));
        if let [(group, part)] = &parts[..] {
            self.ledger.begin(request, None);
            // It goes to the leader, once.
            let leader = index_of_node(self.groups[*group].ballot().node);
            if self.leads(leader, *group) {
                let participant = &mut self.nodes[leader].replicas[*group].participant;
                participant.write(Age { begin, id }, part.footprint(), request);
                self.react(leader, *group, Vec::new());
            }
            return Ok(());
        }
        self.ledger.begin(request, Some(id));
        let partitions: Vec<GroupId> = (0..self.groups.len()).map(group_id).collect();
        let groups = parts.iter().map(|(group, _)| group_id(*group));
        let txn = Txn::new(id, begin, groups, config.protocol, &partitions).expect("some partitions");
        let txn = config.decider.into_iter().map(group_id).fold(txn, Txn::decided_in);
        let prepare = |part: &Part| Prepare {
            txn: txn.clone(),
            footprint: part.footprint(),
            operations: part.encode(),
            isolation: ::txn::Isolation::Locking,
        };
        let parts = parts.iter().map(|(group, part)| (group_id(*group), prepare(part))).collect();
        self.coordinate(*node, id, None, |effects| Coordinator::begin(txn.clone(), parts, effects))
    }

    /// Where the partition's log has everything up to the read's revision, if its leader can tell now.
    fn end_for(&self, read: &Reading, group: usize) -> Option<(Ballot, usize)> {
        let leader = self.groups[group].leaders.last().filter(|leader| leader.leads_on)?;
        let replica = &self.nodes[index_of_node(leader.ballot.node)].replicas[group];
        let is_active = self.history[group].0[replica.applied - 1].top == leader.ballot;
        let has_all = replica.requested.iter().all(|(_, first)| *first > read.revision);
        (is_active && has_all).then_some((leader.ballot, leader.log.len()))
    }

    fn is_readable(&self, config: &Config, read: &Reading) -> bool {
        let super::Request { node, parts } = &config.requests[usize::from(read.request)];
        parts.iter().all(|(group, part)| {
            let replica = &self.nodes[*node].replicas[*group];
            let top = self.history[*group].0[replica.applied - 1].top;
            let has_reached = |(ballot, end): (Ballot, usize)| replica.applied >= end || top > ballot;
            let records = self.partition_state(*node, *group).records.values().map(AsRef::as_ref);
            let open = txn::OpenWrites::of_records(Revision(read.revision), records);
            read.ends[*group].is_some_and(has_reached)
                && (self.is_removed(*group) || !open.overlaps(&part.footprint().shared))
        })
    }

    fn serve(&mut self, config: &Config, read: usize) -> Result<(), String> {
        let Reading { request, revision, .. } = self.reads.remove(read);
        let super::Request { node, parts } = &config.requests[usize::from(request)];
        for (group, part) in parts {
            let partition_state = self.partition_state(*node, *group);
            let seen = part.keys().map(|key| (key, partition_state.data.below(key, revision + 1))).collect();
            self.ledger.saw(*group, request, revision + 1, seen);
            let truth = &self.history[*group].0.last().expect("the epoch start").partition_state;
            self.ledger.check(*group, truth)?;
        }
        self.see(Situation::Read);
        self.ledger.complete(request, revision, false)
    }
}

pub(super) fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

pub(super) fn index_of_node(node: NodeId) -> usize {
    usize::try_from(node.0 - 1).expect("few nodes")
}

/// Partitions are the groups from 1 on.
pub(super) fn group_id(group: usize) -> GroupId {
    GroupId(group as u64 + 1)
}

pub(super) fn index_of(group: GroupId) -> usize {
    usize::try_from(group.0 - 1).expect("few groups")
}

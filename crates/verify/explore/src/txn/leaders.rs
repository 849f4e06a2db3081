//! The leaders of the partitions, and the abstract oracle between them.
//!
//! Invariant Q5: no entry or event appears at or below a revision at which its store, or the frontier, was complete.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::footprint;
use mvcc::{Command, OutcomeResult};
use node::revision_oracle::Frontier;
use txn::participant::Effect;
use txn::{Age, Entry, Footprint, Message, Participant, Prepare, Role, TxnId, Work};

use super::clients::{id_of, is_stalled_for, request_of};
use super::replica::{Replica, stamped};
use super::requests::{GROUPS, START, index_of};
use super::world::State;
use super::{Config, Situation};
use crate::shared::Shared;
use crate::split::store::{Applied, fault};

/// The partition that may be replaced by a split or a merge, and then removed.
pub(super) const RETIRING: usize = 0;
const LEADER: NodeId = NodeId(0);
pub(super) const BALLOT: Ballot = Ballot::new(1, LEADER);

/// How far the removal of a partition has come.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Status {
    InUse,
    /// It has once been drained and without records. Late requests may have added some since.
    Unused,
    /// Its replica stays, in place of its successors.
    Removed,
}

/// A message of the oracle.
#[derive(Clone, Hash, Debug)]
pub(super) enum Grant {
    /// The revision of an ordinary write.
    Write(usize, Revision),
    /// That of a named transaction.
    Ordered(TxnId, Revision),
    /// The response to a request that was sent after this transaction's revision had been issued.
    Flush(TxnId),
}

#[derive(Clone, Hash)]
pub(super) struct Logged {
    payload: Bytes,
    /// The request that gets a revision with this entry.
    pub(super) stamp: Option<(Revision, usize)>,
}

impl Logged {
    pub(super) fn unstamped(&self) -> Command {
        Command::decode(self.payload.clone()).expect("an encoded command")
    }

    pub(super) fn command(&self) -> Command {
        self.stamp.map_or_else(|| self.unstamped(), |(revision, _)| stamped(self.unstamped(), revision))
    }
}

#[derive(Clone, Hash)]
pub(super) struct Leader {
    pub(super) replica: Shared<Replica>,
    pub(super) participant: Participant<usize>,
    /// The prepares that wait for their revision, each with the last one that was issued before it was named.
    pub(super) named: BTreeMap<TxnId, (Prepare, Revision)>,
    pub(super) inbox: VecDeque<Grant>,
    /// The unapplied entries.
    pub(super) log: VecDeque<Logged>,
    /// How many of them are from earlier leaders.
    inherited: usize,
    /// The queue may be paused, and this leader has not appended a resumption since.
    must_resume: bool,
    pub(super) status: Status,
}

impl Leader {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            replica: Shared::new(Replica::new(group)),
            participant: Participant::new(group, []),
            named: BTreeMap::new(),
            inbox: VecDeque::new(),
            log: VecDeque::new(),
            inherited: 0,
            must_resume: false,
            status: Status::InUse,
        }
    }

    pub(super) fn append(&mut self, command: &Command) {
        self.log.push_back(Logged { payload: command.encode(), stamp: None });
    }

    pub(super) fn append_entry(&mut self, entry: Entry) {
        self.append(&Command::Transaction(entry));
    }

    pub(super) fn append_prepare(&mut self, part: Prepare, revision: Revision) {
        let stamp = Some((revision, request_of(part.txn.id)));
        self.log.push_back(Logged { payload: Command::Transaction(Entry::Prepare(part)).encode(), stamp });
    }

    fn veto(&mut self, part: Prepare) {
        self.participant.withdraw(&part);
        self.append_entry(Entry::Veto(part.txn));
    }

    /// Applies an entry to the replica.
    fn execute(&mut self, config: &Config, logged: &Logged) -> Result<Rc<Applied>, String> {
        let (replica, applied) = config.memos.applied.get(&(&self.replica, logged), || {
            let mut replica = self.replica.clone();
            let applied = replica.apply(&logged.command())?;
            Ok((replica, Rc::new(applied)))
        })?;
        self.replica = replica;
        if config.budget.removals > 0 && self.is_unused()? {
            self.status = Status::Unused;
        }
        Ok(applied)
    }

    /// The rule of `node::measure`.
    fn is_unused(&self) -> Result<bool, String> {
        let store = &self.replica.store;
        Ok(store.state().split.final_revision().is_some()
            && (!mvcc::has_txn_records(&*store.view()).map_err(fault)? || planted(Defect::RemovedWithRecords)))
    }
}

impl State {
    pub(super) fn write(&mut self, config: &Config, partition: usize, request: usize) {
        if self.leaders[partition].status == Status::Removed {
            self.pending.remove(&request);
            return;
        }
        let age = Age { begin: self.revision, id: id_of(request) };
        let is_unlocked = config.requests[request].is_end() && is_stalled_for(request);
        let keys = if is_unlocked { Footprint::default() } else { footprint(&config.requests[request].command) };
        self.leaders[partition].participant.write(age, keys, request);
        self.react(partition, Vec::new());
    }

    pub(super) fn on_request(&mut self, partition: usize, from: NodeId, message: Message) {
        if let Message::Propose(_, Entry::Prepare(part)) = &message {
            let open = self.leaders[partition].replica.open().next().map(|record| record.position().is_some());
            self.see(open == Some(true) && !part.is_ordered(), Situation::LocksMeetQueue);
            self.see(open == Some(false) && part.is_ordered(), Situation::QueueMeetsLocks);
        }
        let leader = &mut *self.leaders[partition];
        let mut effects = Vec::new();
        leader.participant.receive(from, message, &leader.replica.known, &mut effects);
        self.react(partition, effects);
    }

    /// Lets a participant advance, and performs its effects.
    pub(super) fn react(&mut self, partition: usize, mut effects: Vec<Effect<usize>>) {
        let leader = &mut *self.leaders[partition];
        let leads = leader.inherited == 0;
        if leads && std::mem::take(&mut leader.must_resume) && !leader.participant.blocked().is_empty() {
            leader.append_entry(Entry::Resume);
        }
        let requests = leader.inbox.iter().filter_map(|grant| match grant {
            Grant::Write(_, revision) => Some(revision.0.unsigned_abs()),
            Grant::Ordered(..) | Grant::Flush(_) => None,
        });
        let in_flight = requests.clone().min().zip(requests.max()).map(|(oldest, newest)| oldest..=newest);
        leader.participant.append_ends(in_flight, &mut effects);
        leader.participant.advance(&mut effects);
        let has_waiters = leads && leader.participant.waiting() > 0;
        let has_ordered = leader.participant.has_ordered();
        let has_ends = leader.participant.has_ends();
        self.see(has_waiters && has_ordered, Situation::KeptOut);
        self.see(has_waiters && !has_ordered, Situation::WaitsForLocks);
        self.see(has_ends, Situation::OutcomeWaits);
        for effect in effects {
            match effect {
                Effect::Stamp(Work::Prepare(part)) => {
                    assert!(part.is_ordered(), "{} is granted locks", part.txn.id);
                    let id = part.txn.id;
                    self.leaders[partition].named.entry(id).or_insert((part, self.revision));
                    self.name(partition, id);
                }
                Effect::Stamp(Work::Write(_, request)) => {
                    self.revision.0 += 1;
                    self.leaders[partition].inbox.push_back(Grant::Write(request, self.revision));
                }
                Effect::NameAgain(id) => self.name(partition, id),
                Effect::ExpectRevision(id) => self.leaders[partition].inbox.push_back(Grant::Flush(id)),
                Effect::Append(entry) => self.leaders[partition].append_entry(entry),
                Effect::Send(to, message) => self.send(LEADER, to, message),
            }
        }
    }

    fn name(&mut self, partition: usize, id: TxnId) {
        if !self.leaders[partition].named.contains_key(&id) {
            return;
        }
        let participants = self.txns[&id].participants();
        let names = self.names.entry(id).or_default();
        names.insert(GROUPS[partition]);
        if names.len() == participants.len() {
            self.names.remove(&id);
            self.revision.0 += participants.len() as i64;
            for group in participants {
                let leader = &mut self.leaders[index_of(*group)];
                if leader.status != Status::Removed {
                    leader.inbox.push_back(Grant::Ordered(id, self.revision));
                }
            }
        }
    }

    pub(super) fn on_grant(&mut self, config: &Config, partition: usize) {
        let leader = &mut *self.leaders[partition];
        match leader.inbox.pop_front().expect("a message of the oracle") {
            Grant::Write(request, revision) => {
                let payload = config.requests[request].command.encode();
                leader.log.push_back(Logged { payload, stamp: Some((revision, request)) });
            }
            Grant::Ordered(id, revision) => match leader.named.remove(&id) {
                Some((part, before)) if revision <= before => leader.veto(part),
                Some((part, _)) if leader.participant.is_named(id) => leader.append_prepare(part, revision),
                Some(_) | None => {}
            },
            Grant::Flush(id) => {
                if let Some((part, _)) = leader.named.remove(&id) {
                    leader.veto(part);
                    self.see(true, Situation::MissedRevision);
                }
            }
        }
        self.react(partition, Vec::new());
    }

    /// The oracle keeps the names of the old leader. The clients of its lost writes stop waiting.
    fn step_down(&mut self, partition: usize, kept: Range<usize>) {
        let leader = &mut *self.leaders[partition];
        let mut lost = leader.participant.lead(Role::Follower);
        for grant in leader.inbox.drain(..) {
            if let Grant::Write(request, _) = grant {
                lost.push(request);
            }
        }
        for (index, logged) in std::mem::take(&mut leader.log).into_iter().enumerate() {
            if kept.contains(&index) {
                leader.log.push_back(logged);
            } else if !matches!(logged.unstamped(), Command::Transaction(_)) {
                lost.extend(logged.stamp.map(|(_, request)| request));
            }
        }
        self.pending.retain(|request| !lost.contains(request));
        leader.named.clear();
    }

    pub(super) fn remove(&mut self) {
        self.step_down(RETIRING, 0..0);
        self.leaders[RETIRING].status = Status::Removed;
    }

    /// Replaces a leader by one that finds the `kept` entries of the unapplied log.
    pub(super) fn elect(&mut self, partition: usize, kept: Range<usize>) {
        self.see(!self.leaders[partition].participant.blocked().is_empty(), Situation::ElectedWhileBlocked);
        self.see(kept.start > 0, Situation::Gap);
        self.step_down(partition, kept);
        let leader = &mut *self.leaders[partition];
        leader.inherited = leader.log.len();
        // Every other leader has restarted.
        if self.left.elections.is_multiple_of(2) {
            leader.participant = Participant::new(GROUPS[partition], leader.replica.open().cloned());
        }
        leader.participant.lead(if leader.log.is_empty() { Role::Leader(BALLOT) } else { Role::Elected(BALLOT) });
        leader.must_resume = true;
        self.react(partition, Vec::new());
    }

    pub(super) fn apply(&mut self, config: &Config, partition: usize) -> Result<(), String> {
        let before = self.leaders[partition].replica.clone();
        let complete = self.frontier().max(before.store.state().revision);
        let leader = &mut *self.leaders[partition];
        let logged = leader.log.pop_front().expect("an unapplied entry");
        let applied = leader.execute(config, &logged)?;
        let revisions = applied.changes.iter().map(|change| change.revision);
        let mut revisions = revisions.chain(logged.stamp.map(|(revision, _)| revision));
        if let Some(revision) = revisions.find(|revision| *revision <= complete) {
            return Err(format!("Q5: revision {revision} appears after everything up to {complete} was reported"));
        }
        let mut effects = Vec::new();
        for step in &applied.steps {
            leader.must_resume |= step.is_paused;
            for record in &step.advanced {
                leader.participant.advanced(record, step.with_reads.get(&record.txn.id), &mut effects);
            }
            leader.participant.applied(&step.entry, step.response.as_ref(), &leader.replica.known, &mut effects);
        }
        let was_last_inherited = leader.inherited == 1;
        leader.inherited = leader.inherited.saturating_sub(1);
        if was_last_inherited {
            leader.participant.lead(Role::Leader(BALLOT));
        }
        self.react(partition, effects);
        if !applied.changes.is_empty() {
            self.history.watch(&applied.changes);
        }
        for step in &applied.steps {
            self.on_step(config, &before, step)?;
        }
        let result = &applied.outcome.result;
        let is_blocked = before.open().any(|record| record.is_blocked());
        self.see(is_blocked && matches!(result, OutcomeResult::Compact(_)), Situation::CompactedWhileBlocked);
        match logged.stamp {
            Some((revision, request)) if applied.steps.is_empty() => self.on_written(config, request, revision, result),
            _ => Ok(()),
        }
    }

    /// The revision up to which a node with all partitions considers them complete.
    pub(super) fn frontier(&self) -> Revision {
        let mut frontier = Frontier::default();
        frontier.passed(START);
        for (group, leader) in GROUPS.into_iter().zip(&self.leaders) {
            frontier.applied(group, &leader.replica.revisions, &leader.replica.store.state());
        }
        frontier.complete_to()
    }
}

//! One partition on one node: what its leader admits and appends to the log, and to whom it responds.
//!
//! Invariant: a request that cannot be admitted waits, oldest first, and never overtakes an older one that conflicts
//! with it. `ordered` has the rules of admission, and `legacy` those for the open records of earlier releases.
//!
//! Only the leader's volatile state is lost with its node. Every replica has the records of the prepared transactions,
//! and reads wait for them; see [`crate::is_readable`]. A replica indexes their keys when it is elected.

mod legacy;
mod ordered;
mod planted;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use base::limits::REQUESTS_IN_FLIGHT_MAX;
use base::planted::{Defect, planted};
use base::{Ballot, GroupId, NodeId, Revision};
use bytes::Bytes;

use crate::apply::is_late;
use crate::entry::{Entry, Message, Prepare, Response, To};
use crate::footprint::Footprint;
use crate::locks::Locks;
use crate::record::{Attempt, Lookup, Progress, Record, Status};
use crate::transaction::{Age, Txn, TxnId};
pub use ordered::CONFLICTS_MAX;

/// Maximum open transactions in one partition. Further ones wait.
pub const OPEN_MAX: usize = 10_000;
/// Maximum requests of one partition that are not applied. Further prepares are dropped, and their coordinators retry.
const WAITING_MAX: usize = REQUESTS_IN_FLIGHT_MAX;

/// This node's role in the partition's group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    /// Not the leader.
    Follower,
    /// Leader of this ballot, but its epoch start is not applied, so it does not know all open records yet.
    Elected(Ballot),
    /// It leads.
    Leader(Ballot),
}

impl Role {
    const fn ballot(self) -> Option<Ballot> {
        match self {
            Self::Follower => None,
            Self::Elected(ballot) | Self::Leader(ballot) => Some(ballot),
        }
    }
}

/// What needs admission and a revision.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Work<W> {
    /// A single-partition request.
    Write(Footprint, W),
    /// This partition's part of a transaction.
    Prepare(Prepare),
}

impl<W> Work<W> {
    const fn footprint(&self) -> &Footprint {
        match self {
            Self::Write(footprint, _) => footprint,
            Self::Prepare(part) => &part.footprint,
        }
    }
}

/// An action for the host. Actions must be performed in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect<W> {
    /// Request a revision from the revision oracle, and then append the work to the log with it.
    Stamp(Work<W>),
    /// Append this to the log before requesting another revision.
    Append(Entry),
    /// Send this.
    Send(To, Message),
    /// If this ordered transaction still waits for its revision, name it to the oracle again.
    NameAgain(TxnId),
    /// Its revision has been issued. Veto it if that has not arrived by the response to a new request to the oracle.
    ExpectRevision(TxnId),
}

/// The kind of response that a node is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Query {
    Vote,
    Promise(Attempt),
    Accept(Attempt),
    End,
}

/// A transaction that has been admitted, and has not finished.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Holder {
    /// Its prepare is not applied yet. Only a leader has such holders.
    Admitted(Box<Txn>),
    /// It has prepared at this revision, and has this open record.
    Prepared(Revision, Arc<Record>),
}

impl Holder {
    fn txn(&self) -> &Txn {
        match self {
            Self::Admitted(txn) => txn,
            Self::Prepared(_, record) => &record.txn,
        }
    }
}

/// A request that waits for its admission.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Waiting<W> {
    work: Work<W>,
    /// It could not be admitted on arrival.
    has_waited: bool,
}

impl<W> Waiting<W> {
    const fn new(work: Work<W>) -> Self {
        Self { work, has_waited: false }
    }

    const fn txn(&self) -> Option<&Txn> {
        match &self.work {
            Work::Prepare(part) => Some(&part.txn),
            Work::Write(..) => None,
        }
    }
}

/// The position of a request in the queue.
type QueuePosition = (Age, TxnId);

/// A partition's transactions on one node. `W` is a single-partition request.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Participant<W> {
    group: GroupId,
    role: Role,
    /// Whether the rules of `legacy` apply.
    is_legacy: bool,
    /// The open records that [wait](Record::is_blocked) in the state machine.
    blocked: BTreeSet<TxnId>,
    /// The [stalled](Participant::mark_stalled) records, each with the requests that are set aside until it finishes.
    stalled: BTreeMap<TxnId, BTreeSet<QueuePosition>>,
    /// The keys of the holders. Empty on a follower.
    keys: Locks<TxnId>,
    holders: BTreeMap<TxnId, Holder>,
    /// The holders that have prepared, by revision.
    prepared: BTreeSet<(Revision, TxnId)>,
    /// The oldest comes first.
    waiting: BTreeMap<QueuePosition, Waiting<W>>,
    /// Their keys, once they have had to wait. Most requests are admitted without entering this table.
    queue: Locks<QueuePosition>,
    /// Requests that have just arrived, or whose predecessor has just left. No others can be admitted.
    due: BTreeSet<QueuePosition>,
    /// Ends of transactions, each with the last revision request for which `legacy` delays it.
    ends: Vec<(Entry, Option<u64>)>,
    requesters: BTreeSet<(TxnId, Query, NodeId)>,
}

impl<W> Participant<W> {
    /// The partition of `group`, with the records that are open in its state.
    #[must_use]
    pub fn new(group: GroupId, open: impl IntoIterator<Item = Arc<Record>>) -> Self {
        let mut participant = Self {
            group,
            role: Role::Follower,
            is_legacy: true,
            blocked: BTreeSet::new(),
            stalled: BTreeMap::new(),
            keys: Locks::new(),
            holders: BTreeMap::new(),
            prepared: BTreeSet::new(),
            waiting: BTreeMap::new(),
            queue: Locks::new(),
            due: BTreeSet::new(),
            ends: Vec::new(),
            requesters: BTreeSet::new(),
        };
        open.into_iter().for_each(|record| participant.on_prepared(&record));
        participant
    }

    /// Sets the role. Returns the requests that can no longer be appended, which are certainly not in the log.
    pub fn lead(&mut self, role: Role) -> Vec<W> {
        let is_same_ballot = role.ballot().is_some() && role.ballot() == self.role.ballot();
        self.role = role;
        if is_same_ballot {
            return Vec::new();
        }
        let admitted = self.holders.iter().filter(|(_, holder)| matches!(holder, Holder::Admitted(_)));
        for id in admitted.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.release(id);
        }
        self.keys = Locks::new();
        if !planted(Defect::LocksNotRebuilt) {
            self.prepared.clone().into_iter().for_each(|(_, id)| self.index_keys(id));
        }
        self.ends.clear();
        self.requesters.clear();
        self.queue = Locks::new();
        self.due.clear();
        let waiting = std::mem::take(&mut self.waiting).into_values();
        let writes = waiting.filter_map(|waiting| match waiting.work {
            Work::Write(_, write) => Some(write),
            Work::Prepare(_) => None,
        });
        writes.collect()
    }

    /// Queues a single-partition request. If this node is not the leader, the next [`Participant::lead`] returns it.
    pub fn write(&mut self, age: Age, footprint: Footprint, write: W) {
        self.wait((age, age.id), Waiting::new(Work::Write(footprint, write)));
    }

    /// Handles a message to the partition's leader.
    pub fn receive(&mut self, from: NodeId, message: Message, known: &dyn Lookup, effects: &mut Vec<Effect<W>>) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let (txn, query) = match &message {
            Message::Propose(_, entry) => {
                let Some(requesters) = query(entry) else { return };
                requesters
            }
            Message::Inquire(_, txn) => (txn, Query::End),
            Message::Remind(_, txn, _) => (txn, Query::Vote),
            Message::Response(..) => return,
        };
        let (id, status) = (txn.id, known.status(txn.id));
        let response = match query {
            Query::Vote => known_vote(known, status, txn).filter(|_| !planted(Defect::SilentAboutKnown)),
            Query::End => known_end(known, status, txn),
            Query::Promise(_) | Query::Accept(_) => None,
        };
        if let Some(response) = response {
            effects.push(Effect::Send(To::Node(from), Message::Response(self.group, id, response)));
        } else if query == Query::Vote && matches!(status, Status::Closed { .. }) {
            // Only the state machine still has the vote. A veto returns it, and changes nothing.
            self.requesters.insert((id, query, from));
            effects.push(Effect::Append(Entry::Veto(txn.clone())));
        } else if let Message::Remind(_, txn, revision) = message {
            self.requesters.insert((id, query, from));
            self.on_reminder(txn, revision, effects);
        } else if let Message::Propose(_, entry) = message
            && (self.unapplied() < WAITING_MAX || !matches!(entry, Entry::Prepare(_)))
        {
            self.requesters.insert((id, query, from));
            self.take(entry, effects);
        }
    }

    fn take(&mut self, entry: Entry, effects: &mut Vec<Effect<W>>) {
        match entry {
            Entry::Prepare(part) => self.take_prepare(part, effects),
            Entry::Finish(txn, _) if self.record(txn.id).is_some_and(|record| record.decided().is_some()) => {}
            Entry::Finish(..) if self.ends.iter().all(|(end, _)| *end != entry) => self.ends.push((entry, None)),
            Entry::Finish(..) | Entry::Forget(_) | Entry::Resume => {}
            Entry::Veto(_) | Entry::Promise(..) | Entry::Accept(..) => effects.push(Effect::Append(entry)),
        }
    }

    fn take_prepare(&mut self, part: Prepare, effects: &mut Vec<Effect<W>>) {
        let id = part.txn.id;
        let position = (part.txn.age, id);
        if self.is_named(id) {
            effects.push(Effect::NameAgain(id));
        }
        if self.holders.contains_key(&id) || self.waiting.contains_key(&position) {
            return;
        }
        if !part.is_ordered() {
            // Its coordinator is of an earlier release, and restarts it as an ordered transaction.
            effects.push(Effect::Append(Entry::Veto(part.txn)));
        } else if self.maybe_leave_legacy() {
            self.wait(position, Waiting::new(Work::Prepare(part)));
        }
    }

    /// The open record of a transaction.
    fn record(&self, id: TxnId) -> Option<&Record> {
        match self.holders.get(&id)? {
            Holder::Prepared(_, record) => Some(record),
            Holder::Admitted(_) => None,
        }
    }

    /// Releases the keys of an admitted transaction that cannot prepare because the log is full. Its coordinator
    /// retries.
    pub fn withdraw(&mut self, part: &Prepare) {
        if matches!(self.holders.get(&part.txn.id), Some(Holder::Admitted(_))) {
            self.release(part.txn.id);
        }
    }

    /// Drops the requests for the vote of a transaction that has no record, and whose coordinator is silent.
    pub fn drop_requesters(&mut self, id: TxnId) {
        self.take_requesters(id, Query::Vote).for_each(drop);
    }

    fn take_requesters(&mut self, id: TxnId, query: Query) -> impl Iterator<Item = NodeId> {
        let all = (id, query, NodeId(0))..=(id, query, NodeId(u64::MAX));
        self.requesters.extract_if(all, |_| true).map(|(.., node)| node)
    }

    /// Handles an applied entry and its result. `known` is the state after it. Called on every replica, not only on the
    /// leader.
    pub fn applied(
        &mut self,
        entry: &Entry,
        response: Option<&Response>,
        known: &dyn Lookup,
        effects: &mut Vec<Effect<W>>,
    ) {
        let Some((txn, query)) = query(entry) else { return };
        let status = known.status(txn.id);
        match status {
            Status::Open(record) => self.on_prepared(record),
            Status::Closed { .. } => self.on_closed(txn),
            Status::Absent if matches!(entry, Entry::Prepare(_)) => self.release(txn.id),
            Status::Absent => {}
        }
        if let Some(response) = response {
            self.respond(txn.id, query, response, effects);
        }
        if query != Query::Vote
            && let Some(vote) = known_vote(known, status, txn)
        {
            // It was ended while it waited here.
            self.respond(txn.id, Query::Vote, &vote, effects);
        }
    }

    /// Sends a response to every node that is waiting for it.
    fn respond(&mut self, id: TxnId, query: Query, response: &Response, effects: &mut Vec<Effect<W>>) {
        let group = self.group;
        for node in self.take_requesters(id, query) {
            effects.push(Effect::Send(To::Node(node), Message::Response(group, id, response.clone())));
        }
    }

    /// Makes the transaction of an open record a holder.
    fn on_prepared(&mut self, record: &Arc<Record>) {
        let id = record.txn.id;
        let Some(revision) = record.open_at() else { return };
        self.is_legacy = record.position().is_none();
        self.holders.insert(id, Holder::Prepared(revision, Arc::clone(record)));
        if record.is_blocked() {
            self.blocked.insert(id);
        } else {
            self.blocked.remove(&id);
        }
        // The state machine may change the keys of a record.
        if self.keys.held_by(id) != record.footprint() {
            self.release_keys(id);
        }
        self.prepared.insert((revision, id));
        self.index_keys(id);
    }

    /// Enters the keys of a prepared transaction in the leader's index, unless its admission has done so.
    fn index_keys(&mut self, id: TxnId) {
        if self.role != Role::Follower
            && self.keys.held_by(id).is_none()
            && let Some(Holder::Prepared(_, record)) = self.holders.get(&id)
            && let Progress::Open { footprint, .. } = &record.progress
        {
            self.keys.hold(id, footprint.clone());
        }
        if planted(Defect::ReadLocksUntilVote) {
            self.release_read_keys(id);
        }
    }

    fn on_closed(&mut self, txn: &Txn) {
        self.release(txn.id);
        self.leave((txn.age, txn.id));
        if planted(Defect::EndOfAnotherTry) {
            self.release_other_attempt(txn.age);
        }
    }

    fn release(&mut self, id: TxnId) {
        if let Some(Holder::Prepared(revision, _)) = self.holders.remove(&id) {
            self.prepared.remove(&(revision, id));
        }
        self.blocked.remove(&id);
        self.end_stall(id);
        self.release_keys(id);
        if self.prepared.len() + 1 == OPEN_MAX {
            self.due.extend(self.waiting.keys());
        }
    }

    /// The requests that wait for their admission, their revision or the log.
    fn unapplied(&self) -> usize {
        self.waiting.len() + self.holders.len() - self.prepared.len()
    }

    fn release_keys(&mut self, id: TxnId) {
        let footprint = self.keys.release(id);
        self.due.extend(self.queue.next(&footprint));
    }

    /// Puts a request into the queue.
    fn wait(&mut self, position: QueuePosition, waiting: Waiting<W>) {
        self.due.insert(position);
        self.waiting.insert(position, waiting);
    }

    /// Removes a request from the queue.
    fn leave(&mut self, position: QueuePosition) -> Option<Waiting<W>> {
        let footprint = self.queue.release(position);
        self.due.extend(self.queue.next(&footprint));
        self.waiting.remove(&position)
    }

    /// Appends the ends of transactions. `requests` are the numbers of the oldest and the newest revision request that
    /// this partition has in flight, for which the end of a locking record waits. Numbers must ascend.
    pub fn append_ends(&mut self, requests: Option<RangeInclusive<u64>>, effects: &mut Vec<Effect<W>>) {
        let is_legacy = self.is_legacy;
        let due =
            self.ends.extract_if(.., |(_, awaited)| !(is_legacy && legacy::delays_end(requests.as_ref(), awaited)));
        for (end, _) in due.collect::<Vec<_>>() {
            if planted(Defect::UnlockedAtAppend) {
                self.unlock_at_append(&end);
            }
            effects.push(Effect::Append(end));
        }
    }

    /// Admits the requests that need not wait. Returns the number of requests that started waiting.
    pub fn advance(&mut self, effects: &mut Vec<Effect<W>>) -> usize {
        if !matches!(self.role, Role::Leader(_)) {
            return 0;
        }
        assert!(self.keys.len() <= self.holders.len(), "{}: a key has no holder", self.group);
        let mut begun = 0;
        while let Some(position) = self.due.pop_first() {
            effects.extend(self.admit(position).map(Effect::Stamp));
            // Requests are examined oldest first, so this one is in the table before any that it could block.
            if let Some(waiting) = self.waiting.get_mut(&position).filter(|waiting| !waiting.has_waited) {
                waiting.has_waited = true;
                self.queue.hold(position, waiting.work.footprint().clone());
                begun += 1;
            }
            self.maybe_set_aside(position);
        }
        assert!(self.queue.len() == self.waiting.len(), "{}: the queue and the waiting requests differ", self.group);
        begun
    }

    /// Dequeues a request, unless it must wait. It never overtakes an older conflicting request.
    fn admit(&mut self, position: QueuePosition) -> Option<Work<W>> {
        let work = &self.waiting.get(&position)?.work;
        let footprint = work.footprint();
        let is_free = || self.may_queue(work) && !self.is_locked(footprint);
        let is_next = self.queue.conflicts(footprint, Bound::Excluded(position)).next().is_none();
        // Only records count. Two partitions that were full of different names would wait for each other.
        let has_capacity = matches!(work, Work::Write(..)) || self.prepared.len() < OPEN_MAX;
        if !(is_next && has_capacity && is_free()) {
            return None;
        }
        let work = self.leave(position)?.work;
        if let Work::Prepare(part) = &work {
            self.keys.hold(part.txn.id, part.footprint.clone());
            self.holders.insert(part.txn.id, Holder::Admitted(Box::new(part.txn.clone())));
        }
        Some(work)
    }

    /// Requests that wait for their admission.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a request or a record waits for another one.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.queue.len() > 0 || !self.blocked.is_empty()
    }

    /// Whether ends of transactions are yet to be appended.
    #[must_use]
    pub const fn has_ends(&self) -> bool {
        !self.ends.is_empty()
    }

    /// The requests that wait for a transaction. `None` represents a single-partition request.
    pub fn waiting_for(&self, id: TxnId) -> impl Iterator<Item = Option<&Txn>> {
        let held = self.keys.held_by(id);
        let needs = move |waiting: &&Waiting<W>| held.is_some_and(|held| waiting.work.footprint().conflicts(held));
        self.waiting.values().filter(needs).map(Waiting::txn).chain(self.blocked_by(id).map(Some))
    }

    /// The transactions that wait for their admission here, or for the other participants to name them.
    pub fn queued(&self) -> impl Iterator<Item = &Txn> {
        self.waiting.values().filter_map(Waiting::txn).chain(self.named())
    }

    /// The transactions for which this one waits.
    #[must_use]
    pub fn in_the_way_of(&self, id: TxnId) -> BTreeSet<TxnId> {
        let is_meant = |waiting: &&Waiting<W>| waiting.txn().is_some_and(|txn| txn.id == id);
        let waiting = self.waiting.values().find(is_meant);
        waiting.map_or_else(
            || self.blockers_of(id),
            |waiting| self.keys.conflicts(waiting.work.footprint(), Bound::Unbounded).collect(),
        )
    }

    /// The requests that wait for their admission.
    pub fn unadmitted(&self) -> impl Iterator<Item = &Work<W>> {
        self.waiting.values().map(|waiting| &waiting.work)
    }

    /// The key over which a waiting request conflicts with the earliest admitted transaction.
    #[must_use]
    pub fn contended_key(&self, footprint: &Footprint) -> Option<Bytes> {
        let revision = |id: &TxnId| self.record(*id).and_then(Record::open_at).unwrap_or(Revision(i64::MAX));
        let earliest = self.keys.conflicts(footprint, Bound::Unbounded).take(OPEN_MAX).min_by_key(revision)?;
        footprint.conflicting_key(self.keys.held_by(earliest)?)
    }

    /// Whether no request is admitted or waiting.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.waiting.is_empty()
    }

    /// Whether there is no pending work or response.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.is_idle() && self.ends.is_empty() && self.requesters.is_empty()
    }

    /// The lowest prepare revision of any open transaction.
    #[must_use]
    pub fn first_prepared(&self) -> Option<Revision> {
        self.prepared.first().map(|(revision, _)| *revision)
    }

    /// Removes and returns the waiting single-partition requests that match. They are certainly not in the log.
    pub fn take_writes(&mut self, matches: impl Fn(&W) -> bool) -> Vec<W> {
        let is_meant = |waiting: &Waiting<W>| matches!(&waiting.work, Work::Write(_, write) if matches(write));
        let positions = self.waiting.iter().filter(|(_, waiting)| is_meant(waiting)).map(|(position, _)| *position);
        let positions: Vec<QueuePosition> = positions.collect();
        let left = positions.into_iter().filter_map(|position| match self.leave(position)?.work {
            Work::Write(_, write) => Some(write),
            Work::Prepare(_) => None,
        });
        left.collect()
    }

    /// The transactions that have prepared here and not finished.
    pub fn open(&self) -> impl Iterator<Item = &Txn> {
        self.prepared.iter().map(|(_, id)| self.holders[id].txn())
    }
}

/// The response to a request for a vote, if the state implies one and it is in memory.
fn known_vote(known: &dyn Lookup, status: Status<'_>, txn: &Txn) -> Option<Response> {
    match status {
        Status::Open(record) => record.vote.clone().map(Response::Prepared),
        Status::Closed { has_voted: true } if !planted(Defect::FinishedVoteRefused) => None,
        Status::Closed { .. } => Some(Response::Refused { is_late: false }),
        Status::Absent => is_late(known.forgotten_to(), txn).then_some(Response::Refused { is_late: true }),
    }
}

/// The response to a request about the outcome, if the transaction has ended.
fn known_end(known: &dyn Lookup, status: Status<'_>, txn: &Txn) -> Option<Response> {
    match status {
        Status::Open(_) => None,
        Status::Closed { .. } => Some(Response::Closed(known.outcome(txn.id))),
        Status::Absent => is_late(known.forgotten_to(), txn).then_some(Response::Closed(None)),
    }
}

/// Which transaction an entry is about, and which question it answers.
const fn query(entry: &Entry) -> Option<(&Txn, Query)> {
    Some(match entry {
        Entry::Prepare(part) => (&part.txn, Query::Vote),
        Entry::Veto(txn) => (txn, Query::Vote),
        Entry::Finish(txn, _) => (txn, Query::End),
        Entry::Promise(txn, attempt) => (txn, Query::Promise(*attempt)),
        Entry::Accept(txn, attempt, ..) => (txn, Query::Accept(*attempt)),
        Entry::Forget(_) | Entry::Resume => return None,
    })
}

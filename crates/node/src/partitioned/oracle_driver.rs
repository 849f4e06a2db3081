//! The node's part in the clock: tells it what happens to groups and replicas, and does what it wants.
//!
//! Invariant: in a partition nothing that may write enters the log without a revision of the clock. A node without
//! [`Node::with_clock`] has none of this.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Ballot, ClusterVersion, GroupId, Index, Instant, NodeId, Revision};
use bytes::Bytes;
use kernel::{Committed, EntryKind, Mark, ReadId, Refusal, Role};
use mvcc::cross_partition::Part;
use mvcc::{Command, LeaseCheckpoint};

use crate::group::pace::Pace;
use crate::group::reads::Reader;
use crate::group::{Queued, refused};
use crate::node::Node;
use crate::partitioned::lease_copies::Spread;
use crate::partitioned::transactions::Transactions;
use crate::protocol::effect::{Effect, ReplyTo, Response};
use crate::protocol::wire::{ForwardAnswer, PeerMessage};
use crate::requests::writes::propose;
use crate::revision_oracle::auth::AuthIndex;
use crate::revision_oracle::{Action, Allocator, Clock, End, Extension, Leadership, Message, To, WINDOW};

/// A command that waits for its revision.
#[derive(Debug)]
pub(crate) enum Write {
    /// A client's.
    Client(Queued),
    /// One of the node's own, for which nobody waits: it is given again as long as it is needed.
    Own(Bytes),
    /// A part of a transaction that has its locks.
    Prepare(Box<txn::Prepare>),
}

impl Write {
    fn bytes(&self) -> usize {
        match self {
            Self::Client(queued) => queued.payload.len(),
            Self::Own(payload) => payload.len(),
            Self::Prepare(part) => part.operations.len(),
        }
    }
}

/// For how long a question may go unanswered before it is asked again. Doubled each time, so that slow answers are
/// waited for in the end.
const PATIENCE: Duration = Duration::from_millis(250);
const PATIENCE_MAX: Duration = Duration::from_secs(4);
/// Confirmations of leadership for the clock have numbers from here on; the node's own begin below.
const CONFIRMATIONS: u64 = 1 << 63;

/// The clock of a node, with what it takes to drive it.
#[derive(Debug)]
pub(crate) struct ClockDriver {
    clock: Clock<Write, Reader>,
    actions: Vec<Action<Write, Reader>>,
    /// One pace for the rounds of all partitions: their commands ask together, and go to the disk together.
    pace: Pace,
    /// A leader or a connection changed: what is under way may be lost.
    is_interrupted: bool,
    patience: Duration,
    patient_until: Instant,
    next_confirmation: u64,
    /// Payload bytes of the commands that wait.
    bytes: usize,
    /// Partitions get the members and the leader of group 0.
    pub(crate) has_partitions_follow: bool,
    /// Of each partition: where the entries of a new leader begin among those handed out and not yet applied.
    handed: BTreeMap<GroupId, VecDeque<(Index, Ballot)>>,
    pub(crate) auth: AuthIndex,
    /// Reads whose partitions are settled, with the index up to which group 0 must be applied before they are judged.
    settled: VecDeque<(Index, Reader, Revision)>,
}

impl ClockDriver {
    fn new(start: Revision, window: u64, partitions: Vec<GroupId>, seed: u64) -> Self {
        let numbers = seed >> 1;
        Self {
            clock: Clock::new(Allocator::new(start, window), partitions, numbers),
            actions: Vec::new(),
            pace: Pace::of_writes(),
            is_interrupted: false,
            patience: PATIENCE,
            patient_until: Instant::default(),
            next_confirmation: CONFIRMATIONS | numbers,
            bytes: 0,
            has_partitions_follow: false,
            handed: BTreeMap::new(),
            auth: AuthIndex::default(),
            settled: VecDeque::new(),
        }
    }

    /// Counts a command that waits, here or for its locks.
    pub(crate) fn hold(&mut self, write: &Write) {
        self.bytes += write.bytes();
    }

    /// Takes a command of a partition that this node leads, which has its locks.
    pub(crate) fn write(&mut self, now: Instant, group: GroupId, write: Write) {
        self.pace.wait(now);
        self.clock.write(group, write);
    }

    /// Whether revisions are under way for a partition.
    pub(crate) fn is_asking_for(&self, group: GroupId) -> bool {
        self.clock.is_asking_for(group)
    }

    /// The lowest revision at which a transaction is open in a partition, as far as it is applied here.
    pub(crate) fn prepared(&mut self, group: GroupId, first: Option<Revision>) {
        self.clock.prepared(group, first);
    }

    /// Whether a confirmation of leadership was asked for by the clock.
    pub(crate) fn asked_for(id: ReadId) -> bool {
        id.0 >= CONFIRMATIONS
    }

    pub(crate) fn confirmed(&mut self, group: GroupId, id: ReadId, is_leader: bool) {
        self.clock.confirmed(group, id, is_leader);
    }

    /// Entries are decided here, and handed out to be applied.
    pub(crate) fn decided(&mut self, group: GroupId, committed: &[Committed], mark: &Mark) {
        if group == GroupId::META {
            let effective = committed.iter().filter(|committed| committed.effective);
            for entry in effective.flat_map(|committed| committed.entries.iter()) {
                let reserved = mvcc::reserves(&entry.payload).filter(|_| entry.kind == EntryKind::Command);
                self.clock.decided(entry.index, entry.origin, reserved);
            }
            return;
        }
        let handed = self.handed.entry(group).or_default();
        if handed.back().is_none_or(|(_, origin)| *origin < mark.max_origin) {
            handed.push_back((mark.position.index, mark.max_origin));
        }
    }

    /// Everything up to `index` is applied.
    pub(crate) fn applied(&mut self, group: GroupId, index: Index) {
        let mut origin = Ballot::ZERO;
        if let Some(handed) = self.handed.get_mut(&group) {
            while let Some((_, applied)) = handed.pop_front_if(|(at, _)| *at <= index) {
                origin = applied;
            }
        }
        self.clock.applied(group, index, origin);
    }

    /// A snapshot became the state of a group.
    pub(crate) fn installed(&mut self, group: GroupId, mark: &Mark) {
        self.handed.remove(&group);
        self.clock.applied(group, mark.position.index, mark.max_origin);
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.clock.is_idle() || !self.settled.is_empty()
    }

    pub(crate) fn waits_for_apply(&self) -> bool {
        self.clock.has_reads() || !self.settled.is_empty()
    }

    /// When the next question is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.pace.due()
    }

    /// Something is asked now, or an answer has come.
    fn wait_for_answers(&mut self, now: Instant, patience: Duration) {
        self.patience = patience.min(PATIENCE_MAX);
        self.patient_until = now + self.patience;
    }

    /// The commands are given back, or go into the log.
    fn release(&mut self, write: &Write) {
        self.bytes -= write.bytes();
    }
}

const fn role_in_transactions(leads: Option<Leadership>) -> txn::Role {
    match leads {
        None => txn::Role::Follower,
        Some(Leadership { ballot, is_active: false }) => txn::Role::Elected(ballot),
        Some(Leadership { ballot, is_active: true }) => txn::Role::Leader(ballot),
    }
}

/// The answer to a write that has to be authorized again.
fn users_changed(reply: ReplyTo) -> Effect {
    match reply {
        ReplyTo::Local(ticket) => Effect::Reply(ticket, Response::UsersChanged),
        ReplyTo::Remote(node, id) => {
            Effect::Send(node, PeerMessage::ForwardReply { id, answer: ForwardAnswer::UsersChanged })
        }
    }
}

impl Node {
    /// Gives the node a clock: its groups from 1 on are partitions that share revisions, counted by the leader of group
    /// 0. `start` is the revision of group 0's store, which no client writes to: the same on all nodes, for ever.
    #[must_use]
    pub fn with_clock(self, start: Revision) -> Self {
        self.with_clock_of_windows(start, WINDOW)
    }

    /// The same with another number of revisions in each window, the same on all nodes: small ones end often, and need
    /// the next one soon.
    #[must_use]
    pub fn with_clock_of_windows(mut self, start: Revision, window: u64) -> Self {
        let partitions = self.groups.keys().copied().filter(|group| *group != GroupId::META).collect();
        let mut clock = ClockDriver::new(start, window, partitions, self.config.seed);
        for (id, group) in &self.groups {
            clock.installed(*id, group.replica.mark());
        }
        self.clock = Some(Box::new(clock));
        let partitions = self.groups.keys().copied().filter(|group| *group != GroupId::META);
        let numbers = self.config.seed >> 1;
        self.transactions = Some(Box::new(Transactions::new(self.config.id, partitions, numbers, Instant::default())));
        self.spread = Spread::new(self.groups.keys().copied().filter(|group| *group != GroupId::META));
        self
    }

    pub(crate) fn on_clock_loaded(&mut self, group: GroupId, reserved: Option<Revision>) {
        if let Some(clock) = self.clock.as_mut().filter(|_| group == GroupId::META) {
            clock.clock.loaded(reserved);
        }
    }

    /// Whether it is known who has the clock, and this node can talk to it.
    pub(crate) fn can_ask_clock(&self) -> bool {
        let leader = self.groups.get(&GroupId::META).and_then(|group| group.replica.leader());
        leader.is_some_and(|leader| leader == self.config.id || self.connected.contains_key(&leader))
    }

    /// Payload bytes of the commands that wait for their revisions.
    pub(crate) fn bytes_without_revision(&self) -> usize {
        self.clock.as_ref().map_or(0, |clock| clock.bytes)
    }

    pub(crate) fn read_across(&mut self, now: Instant, reader: Reader, groups: Vec<GroupId>) {
        let is_partition = |group: &GroupId| *group != GroupId::META && self.groups.contains_key(group);
        match &mut self.clock {
            Some(clock) if groups.iter().all(is_partition) => {
                clock.pace.wait(now);
                clock.clock.read(reader, groups);
            }
            _ => self.effects.push(Effect::Reply(reader.ticket, Response::Refused(Refusal::NotLeader(None)))),
        }
    }

    pub(crate) fn on_clock_message(
        &mut self,
        now: Instant,
        from: NodeId,
        promised: Ballot,
        auth_index: Index,
        message: Message,
    ) {
        let Some(clock) = &mut self.clock else { return };
        clock.auth.heard(auth_index);
        if matches!(message, Message::Time { .. } | Message::Settled { .. }) {
            clock.wait_for_answers(now, PATIENCE);
        }
        let leader = self.groups.get(&message.group()).map(|group| &group.replica);
        let confirms = leader.is_some_and(|replica| replica.is_confirmed_by(from, promised));
        clock.clock.receive(from, message, confirms, &mut clock.actions);
    }

    /// What is under way may be lost: the next turn asks again.
    pub(crate) fn repeat_clock(&mut self) {
        if let Some(clock) = &mut self.clock {
            clock.is_interrupted = true;
        }
        if let Some(transactions) = &mut self.transactions {
            transactions.interrupt();
        }
    }

    /// Answers those whose deadline has passed, and asks again what nobody answers.
    pub(crate) fn expire_clock(&mut self, now: Instant) {
        let Some(mut clock) = self.clock.take() else { return };
        let is_expired = |write: &Write| matches!(write, Write::Client(queued) if queued.deadline <= now);
        let mut late = self.take_writes(&mut clock, is_expired);
        for reader in clock.clock.take_reads(|reader| reader.deadline <= now) {
            self.effects.push(Effect::Reply(reader.ticket, Response::TimedOut));
        }
        while let Some((_, reader, _)) = clock.settled.pop_front_if(|(_, reader, _)| reader.deadline <= now) {
            self.effects.push(Effect::Reply(reader.ticket, Response::TimedOut));
        }
        let is_late = clock.has_waiters() && now >= clock.patient_until;
        if is_late {
            clock.is_interrupted = true;
            let patience = clock.patience * 2;
            clock.wait_for_answers(now, patience);
        }
        if is_late || !self.can_ask_clock() {
            // Other nodes keep their commands themselves while there is no clock: there they are surely not done.
            let is_elsewhere = |write: &Write| match write {
                Write::Client(queued) => matches!(queued.reply, ReplyTo::Remote(..)),
                Write::Own(_) | Write::Prepare(_) => true,
            };
            late.extend(self.take_writes(&mut clock, is_elsewhere));
        }
        for (group, write) in late {
            clock.release(&write);
            let reply = match write {
                Write::Client(Queued { reply, .. }) => reply,
                Write::Own(_) => continue,
                Write::Prepare(part) => {
                    self.transactions.iter_mut().for_each(|transactions| transactions.withdraw(group, &part));
                    continue;
                }
            };
            self.effects.push(match reply {
                ReplyTo::Local(ticket) => Effect::Reply(ticket, Response::TimedOut),
                ReplyTo::Remote(..) => refused(reply, Refusal::NotReady),
            });
        }
        self.clock = Some(clock);
    }

    /// Removes and returns the commands that match, whether they wait for locks or for their revisions.
    fn take_writes(&mut self, clock: &mut ClockDriver, matches: impl Fn(&Write) -> bool) -> Vec<(GroupId, Write)> {
        let mut taken = clock.clock.take_writes(&matches);
        taken.extend(self.transactions.iter_mut().flat_map(|transactions| transactions.take_writes(&matches)));
        taken
    }

    /// Everything that this turn made possible for the clock.
    pub(crate) fn turn_clock(&mut self, now: Instant) {
        let Some(mut clock) = self.clock.take() else { return };
        let mut returned = self.tell_leaderships(&mut clock);
        clock.auth.follow(&self.groups[&GroupId::META]);
        if std::mem::take(&mut clock.is_interrupted) {
            clock.clock.repeat(&mut clock.actions);
        }
        returned.extend(self.advance_clock(now, &mut clock));
        // What has its revision is appended: now transactions may end, before the next revisions are asked for.
        self.turn_transactions(now, &mut clock);
        self.ask_for_revisions(now, &mut clock);
        returned.extend(self.advance_clock(now, &mut clock));
        self.confirm_leaderships(now, &mut clock);
        self.extend_clock(now, &mut clock);
        let applied = self.groups[&GroupId::META].applied;
        while let Some((_, reader, revision)) = clock.settled.pop_front_if(|(needed, ..)| *needed <= applied) {
            self.effects.push(Effect::Reply(reader.ticket, Response::ReadReadyAt(revision)));
        }
        self.clock = Some(clock);
        for (group, write) in returned {
            let Write::Client(Queued { reply, payload, deadline }) = write else { continue };
            self.reroute(group, reply, payload, deadline);
        }
    }

    /// Does what the clock wants. Returns the commands that this node could not append.
    fn advance_clock(&mut self, now: Instant, clock: &mut ClockDriver) -> Vec<(GroupId, Write)> {
        let mut returned = Vec::new();
        loop {
            clock.clock.advance(&mut clock.actions);
            if clock.actions.is_empty() {
                return returned;
            }
            for action in std::mem::take(&mut clock.actions) {
                returned.extend(self.carry_out(now, clock, action));
            }
        }
    }

    /// Says which groups this node leads. Returns the commands that it cannot append any more.
    fn tell_leaderships(&mut self, clock: &mut ClockDriver) -> Vec<(GroupId, Write)> {
        let mut returned = Vec::new();
        for id in self.awake.groups.iter().copied() {
            let group = &self.groups[&id];
            let (ballot, is_active) = (group.replica.ballot(), group.replica.role() == Role::Leader);
            let leads = group.replica.is_leader().then_some(Leadership { ballot, is_active });
            let mut given_back = clock.clock.lead(id, leads);
            if let Some(transactions) = &mut self.transactions {
                given_back.extend(transactions.lead(id, role_in_transactions(leads)));
            }
            returned.extend(given_back.into_iter().map(|write| (id, write)));
        }
        returned.iter().for_each(|(_, write)| clock.release(write));
        returned
    }

    /// Asks for the revisions of everything that waits, if it is time and there is somebody to ask.
    fn ask_for_revisions(&self, now: Instant, clock: &mut ClockDriver) {
        let is_decided = || self.awake().all(|(id, group)| id == GroupId::META || group.is_decided());
        if !clock.clock.is_asking() && is_decided() {
            clock.pace.finish(now);
        }
        if !self.can_ask_clock() || !clock.clock.wants_revisions() {
            // What waits is looked at again when that changes.
            if clock.pace.due().is_some() {
                clock.pace.start(now, 0);
            }
            return;
        }
        if clock.pace.due().is_none() {
            clock.pace.wait(now);
        }
        if clock.pace.due().is_some_and(|due| due <= now) {
            let carried = clock.clock.ask(&mut clock.actions);
            clock.pace.start(now, carried);
            clock.wait_for_answers(now, clock.patience);
        }
    }

    /// Does one thing for the clock. Returns a command that this node could not append.
    fn carry_out(
        &mut self,
        now: Instant,
        clock: &mut ClockDriver,
        action: Action<Write, Reader>,
    ) -> Option<(GroupId, Write)> {
        match action {
            Action::Send(To::Node(node), message) => self.send_word(clock, node, message),
            Action::Send(To::Leader(group), message) => {
                if let Some(leader) = self.groups.get(&group).and_then(|group| group.replica.leader()) {
                    self.send_word(clock, leader, message);
                }
            }
            Action::Append(group, revision, write) => {
                clock.release(&write);
                return self.append(now, &clock.auth, group, revision, write).map(|write| (group, write));
            }
            Action::TellEnd { to, number, group } => {
                let replica = &self.groups[&group].replica;
                if replica.is_leader() {
                    let end = End::of_log(replica.ballot(), replica.last_index(), replica.commit_index());
                    self.send_word(clock, to, Message::Settled { number, group, end });
                }
            }
            Action::Readable(reader, revision) => clock.settled.push_back((clock.auth.get(), reader, revision)),
        }
        None
    }

    /// Sends a word to a node, which may be this one.
    fn send_word(&mut self, clock: &mut ClockDriver, to: NodeId, message: Message) {
        let Some(group) = self.groups.get(&message.group()) else { return };
        let promised = group.replica.ballot();
        if to == self.config.id {
            let confirms = group.replica.is_confirmed_by(to, promised);
            clock.clock.receive(to, message, confirms, &mut clock.actions);
        } else if self.connected.contains_key(&to) {
            self.effects.push(Effect::Send(to, PeerMessage::Clock { promised, auth_index: clock.auth.get(), message }));
        }
    }

    /// Puts a command into the log with its revision. Returns it if this node cannot.
    fn append(
        &mut self,
        now: Instant,
        auth: &AuthIndex,
        id: GroupId,
        revision: Revision,
        write: Write,
    ) -> Option<Write> {
        let group = self.groups.get_mut(&id).expect("a partition of this node");
        self.dirty.insert(id);
        match write {
            Write::Client(Queued { reply, payload, deadline }) => {
                let (command, is_outdated) = auth.check(&payload);
                if is_outdated {
                    self.effects.push(users_changed(reply));
                    return None;
                }
                let entry = mvcc::stamp(&command, revision);
                match propose(group, now, entry, reply, deadline, &mut self.effects) {
                    Ok(()) => {}
                    Err(Refusal::NotLeader(_) | Refusal::NotReady) => {
                        return Some(Write::Client(Queued { reply, payload, deadline }));
                    }
                    Err(refusal) => self.effects.push(refused(reply, refusal)),
                }
            }
            Write::Prepare(part) => {
                let (operations, is_outdated) = auth.check(&part.operations);
                // The refusal is this partition's vote, so whoever ends the transaction finds it.
                let operations = if is_outdated { Part::unauthorized().encode() } else { operations };
                self.stamped_prepare(now, id, revision, txn::Prepare { operations, ..*part });
            }
            Write::Own(payload) => {
                // If the kernel does not take it, it is given again.
                group.propose(now, mvcc::stamp(&payload, revision));
            }
        }
        None
    }

    /// Asks quorums for the leaderships that the clock wants confirmed.
    fn confirm_leaderships(&mut self, now: Instant, clock: &mut ClockDriver) {
        for id in clock.clock.unconfirmed().collect::<Vec<_>>() {
            let group = self.groups.get_mut(&id).expect("a group that this node leads");
            let confirmation = ReadId(clock.next_confirmation);
            // A follower would pass the question on to another leader.
            if group.replica.is_leader() && group.replica.read(now, confirmation).is_ok() {
                clock.next_confirmation += 1;
                clock.clock.confirming(id, confirmation);
                self.dirty.insert(id);
            }
        }
    }

    /// Makes room for more revisions.
    fn extend_clock(&mut self, now: Instant, clock: &mut ClockDriver) {
        let Some(group) = self.groups.get_mut(&GroupId::META) else { return };
        let Some(extension) = clock.clock.wants_extension(group.level >= ClusterVersion::RESERVED_REVISIONS) else {
            return;
        };
        let command = match extension {
            // A command without effect: all releases know it.
            Extension::Window => Command::LeaseCheckpoint(LeaseCheckpoint::default()),
            Extension::Reserve(until) => Command::ReserveRevisions(until),
        };
        if let Some(index) = group.propose(now, command.encode()) {
            clock.clock.extending(index, extension);
            self.dirty.insert(GroupId::META);
        }
    }
}

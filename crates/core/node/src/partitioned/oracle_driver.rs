//! Drives the [`RevisionOracle`]: reports what happens to the groups, and carries out its actions.
//!
//! Invariant: no command that may write enters the log of a partition without a revision from the oracle. Only the
//! steps of an import bring their own, and those of a split need none.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use base::{Ballot, GroupId, Index, Instant, NodeId, Revision};
use bytes::Bytes;
use kernel::{Committed, EntryKind, Mark, ReadId, Refusal, Role};
use mvcc::Command;
use mvcc::cross_partition::Part;
use txn::TxnId;

use super::oracle_timers::OracleTimers;
use super::read_gate::{Barrier, ReadGate};
use super::transactions::Transactions;
use crate::group::{Group, Groups, Pace, Queued, Reader};
use crate::protocol::{Effect, Grants, KeyStatus, PeerMessage, ReplyTo, Response};
use crate::revision_oracle::{
    Action, Allocator, AuthIndex, Confirmer, End, Leadership, Message, Name, RevisionOracle, To, split_authorized,
};
use crate::turn::Turn;

/// The ids of the oracle's leadership confirmations start here. Those of reads and leases are lower.
const FIRST_CONFIRMATION: u64 = 1 << 63;

/// A command that waits for its revision.
#[derive(Debug)]
pub(crate) enum Write {
    /// A client's write.
    Client(Queued),
    /// A command of the node itself. Nobody waits for it; it is resubmitted for as long as it is needed.
    Internal(Bytes),
    /// A part of a transaction that its leader has admitted.
    Prepare(Box<txn::Prepare>),
}

impl Write {
    /// The name under which a prepare gets its revision, if it needs one.
    fn name(&self, group: GroupId) -> Option<Name> {
        let Self::Prepare(part) = self else { return None };
        let participants = part.txn.participants().len() as u64;
        is_named(part).then_some(Name { group, id: part.txn.id, participants })
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Client(queued) => queued.payload.len(),
            Self::Internal(payload) => payload.len(),
            Self::Prepare(part) => part.operations.len(),
        }
    }
}

/// Client writes that this node cannot append, and that are certainly not in the log.
type Returned = Vec<(GroupId, Queued)>;

/// The oracle's state machine, with its timers and its view of the logs.
#[derive(Debug)]
pub(crate) struct OracleDriver {
    oracle: RevisionOracle<Write, Barrier>,
    actions: Vec<Action<Write, Barrier>>,
    /// One pace for all partitions, so that their commands share a request for revisions and a disk write.
    pace: Pace,
    /// Reads do not wait for the disk writes of commands, but join a request for those if it is due first.
    read_pace: Pace,
    /// A leader or a connection has changed.
    must_resend: bool,
    timers: OracleTimers,
    /// When [`RevisionOracle::age_names`] was last called.
    names_aged_at: Instant,
    next_confirmation: ReadId,
    /// Payload bytes of the commands that wait for admission or for revisions.
    waiting_bytes: usize,
    /// For each partition, the batches that are committed and not yet applied: the last index of each, the highest
    /// origin up to there, and its last revision.
    unapplied: BTreeMap<GroupId, VecDeque<(Index, Ballot, Option<Revision>)>>,
    auth: AuthIndex,
    gate: ReadGate,
    /// Reads whose partitions are settled, each with the index that group 0 must apply before it is authorized.
    settled: VecDeque<(Index, Reader, Response)>,
}

impl OracleDriver {
    /// The node has never used a request number from `first_number` on.
    pub(super) fn new(groups: &Groups, allocator: Allocator, first_number: u64) -> Self {
        let partitions = groups.partitions().map(|group| group.id);
        let mut driver = Self {
            oracle: RevisionOracle::new(allocator, partitions, first_number),
            actions: Vec::new(),
            pace: Pace::of_writes(),
            read_pace: Pace::of_reads(),
            must_resend: false,
            timers: OracleTimers::new(first_number),
            names_aged_at: Instant(0),
            next_confirmation: ReadId(FIRST_CONFIRMATION | first_number),
            waiting_bytes: 0,
            unapplied: BTreeMap::new(),
            auth: AuthIndex::default(),
            gate: ReadGate::default(),
            settled: VecDeque::new(),
        };
        groups.iter().for_each(|group| driver.on_started(group));
        driver
    }

    /// This node has a new replica of a partition.
    pub(super) fn add_partition(&mut self, group: &Group) {
        self.oracle.add_partition(group.id);
        self.on_started(group);
    }

    fn on_started(&mut self, group: &Group) {
        if let Some(mark) = group.replica.mark_of_state() {
            self.on_installed(group.id, mark);
        }
    }

    /// Refuses the reads and writes of a partition that is dropped. `unadmitted` waited for admission.
    pub(super) fn remove_partition(&mut self, turn: &mut Turn, group: GroupId, unadmitted: Vec<Write>) {
        self.unapplied.remove(&group);
        let (writes, readers) = self.oracle.remove_partition(group);
        for write in writes.into_iter().chain(unadmitted) {
            self.release(&write);
            if let Write::Client(queued) = write {
                turn.effects.push(queued.reply.refused(Refusal::NotLeader(None)));
            }
        }
        self.gate.on_changed(group, None);
        let blocked = self.gate.take(|_, groups| groups.contains(&group));
        for Barrier { reader, .. } in readers.into_iter().chain(blocked) {
            turn.reply(reader.ticket, Response::Refused(Refusal::NotLeader(None)));
        }
    }

    pub(crate) const fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Counts a command that starts to wait for its admission or its revision.
    pub(super) fn hold(&mut self, write: &Write) {
        self.waiting_bytes += write.bytes();
    }

    /// Stops counting a command that is appended, returned or dropped.
    pub(super) fn release(&mut self, write: &Write) {
        let bytes = write.bytes();
        assert!(bytes <= self.waiting_bytes, "{bytes} bytes are released, but only {} wait", self.waiting_bytes);
        self.waiting_bytes -= bytes;
    }

    /// Queues an admitted command, for a partition that this node leads.
    pub(super) fn write(&mut self, now: Instant, group: GroupId, write: Write) {
        self.pace.wait(now);
        if let Some(name) = write.name(group) {
            if let Some(duplicate) = self.oracle.write_named(name, write) {
                self.release(&duplicate);
            }
        } else {
            self.oracle.write(group, write);
        }
    }

    /// The coordinator has resent a prepare; see [`RevisionOracle::name_again`].
    pub(super) fn name_again(&mut self, now: Instant, group: GroupId, id: TxnId) {
        if self.oracle.name_again(group, id) {
            self.pace.wait(now);
        }
    }

    /// See [`RevisionOracle::expect_revision`].
    pub(super) fn expect_revision(&mut self, now: Instant, group: GroupId, id: TxnId) {
        if self.oracle.expect_revision(group, id) {
            self.pace.wait(now);
        }
    }

    /// Starts a read of these partitions, or of some of their keys.
    pub(crate) fn on_read(
        &mut self,
        turn: &mut Turn,
        reader: Reader,
        groups: Vec<GroupId>,
        keys: Option<Vec<txn::Span>>,
    ) {
        if !are_held(turn, &groups) {
            return turn.reply(reader.ticket, Response::Refused(Refusal::NotLeader(None)));
        }
        self.read_pace.wait(turn.now);
        self.oracle.read(Barrier { reader, keys, wants_grants: false }, groups);
    }

    /// Like [`Self::on_read`], at a revision that another node has obtained; see [`RevisionOracle::read_at`].
    pub(crate) fn on_read_at(
        &mut self,
        turn: &mut Turn,
        reader: Reader,
        groups: Vec<GroupId>,
        keys: Option<Vec<txn::Span>>,
        revision: Revision,
        grants: (Index, Grants),
    ) {
        if !are_held(turn, &groups) {
            return turn.reply(reader.ticket, Response::Refused(Refusal::NotLeader(None)));
        }
        self.oracle.read_at(Barrier { reader, keys, wants_grants: false }, groups, revision, grants, &mut self.actions);
        self.timers.start(turn.now, self.oracle.next_number());
    }

    /// Starts a request for the current revision and the grants.
    pub(crate) fn on_read_grants(&mut self, turn: &Turn, reader: Reader) {
        self.read_pace.wait(turn.now);
        self.oracle.read(Barrier { reader, keys: None, wants_grants: true }, Vec::new());
    }

    /// Whether a command for a partition goes into the log without a revision. On a standby, which issues none, that
    /// includes every command that can do without.
    pub(crate) fn is_bypassed_by(&self, payload: &Bytes) -> bool {
        // The mark of a client's write is not part of the command, and only `append` removes it.
        let (None, command) = split_authorized(payload) else { return false };
        mvcc::is_import(&command)
            || mvcc::is_split(&command)
            || self.oracle.is_standby() && Command::decode(command).is_ok_and(|it| !it.needs_revision())
    }

    /// Starts a request for a revision that no write gets.
    pub(crate) fn on_skip(&mut self, turn: &mut Turn, reader: Reader) {
        if self.oracle.is_standby() || self.oracle.is_dormant() {
            return turn.reply(reader.ticket, Response::Refused(Refusal::NotReady));
        }
        self.read_pace.wait(turn.now);
        self.oracle.skip(Barrier { reader, keys: None, wants_grants: false });
    }

    pub(crate) fn on_message(&mut self, turn: &Turn, from: NodeId, promised: Ballot, auth: Index, message: Message) {
        self.auth.observe(auth);
        let group = turn.groups.get(message.group());
        let confirms = group.is_some_and(|group| group.replica.is_confirmed_by(from, promised));
        let awaited = message.number().filter(|number| self.oracle.is_in_flight(*number));
        self.oracle.receive(from, message, confirms, &mut self.actions);
        if let Some(number) = awaited
            && !self.oracle.is_in_flight(number)
        {
            self.timers.on_response(turn.now, number);
        }
    }

    pub(crate) fn on_reservation_loaded(
        &mut self,
        reserved: Option<Revision>,
        import_cursor: Option<Revision>,
        keys: KeyStatus,
    ) {
        self.oracle.loaded(reserved, import_cursor);
        if keys == KeyStatus::Retired {
            self.oracle.wake();
        }
    }

    /// This node is about to propose a client's command in group 0.
    pub(crate) fn on_proposing(&mut self, payload: &Bytes) {
        if mvcc::changes_permissions(payload) || self.oracle.is_standby() {
            self.auth.changing();
        }
    }

    /// Takes the result of a leadership confirmation. Returns false if the oracle did not request it.
    pub(crate) fn take_confirmation(&mut self, group: GroupId, id: ReadId, at: Option<Index>) -> bool {
        let is_own = id.0 >= FIRST_CONFIRMATION;
        if is_own {
            self.oracle.confirmed(group, id, at.is_some());
        }
        is_own
    }

    /// Entries are committed and about to be passed to the state machine.
    pub(crate) fn on_committed(&mut self, group: GroupId, committed: &[Committed], mark: &Mark) {
        let effective = committed.iter().filter(|committed| committed.effective);
        let mut commands =
            effective.flat_map(|committed| committed.entries.iter()).filter(|entry| entry.kind == EntryKind::Command);
        if group != GroupId::META {
            let revision = commands.rev().find_map(|entry| mvcc::stamp_of(&entry.payload));
            return self.unapplied.entry(group).or_default().push_back((
                mark.position.index,
                mark.max_origin,
                revision,
            ));
        }
        decisions(committed).for_each(|(index, origin, reserved)| self.oracle.decided(index, origin, reserved));
        if let Some(entry) = commands.rfind(|entry| mvcc::is_split(&entry.payload) || mvcc::is_import(&entry.payload)) {
            self.oracle.start_epoch(entry.index);
        }
    }

    /// All entries up to `index` are applied.
    pub(crate) fn on_applied(&mut self, group: GroupId, index: Index) {
        let mut origin = Ballot::ZERO;
        if let Some(batches) = self.unapplied.get_mut(&group) {
            while let Some((_, applied, revision)) = batches.pop_front_if(|(at, ..)| *at <= index) {
                self.oracle.applied_revision(group, revision.unwrap_or_default());
                origin = applied;
            }
        }
        self.oracle.applied(group, index, origin);
    }

    /// A snapshot has replaced the state of a group.
    pub(crate) fn on_installed(&mut self, group: GroupId, mark: &Mark) {
        self.unapplied.remove(&group);
        self.oracle.applied(group, mark.position.index, mark.max_origin);
    }

    /// Records the lowest revision at which a transaction is open in a partition. Must be called whenever one finishes.
    pub(super) fn set_first_prepared(&mut self, group: GroupId, first: Option<Revision>) {
        self.gate.on_changed(group, first);
    }

    /// See [`RevisionOracle::requests_in_flight`].
    pub(super) fn requests_in_flight(&self, group: GroupId) -> Option<RangeInclusive<u64>> {
        self.oracle.requests_in_flight(group)
    }

    /// See [`OracleTimers::queueing_delay`].
    pub(crate) const fn queueing_delay(&self) -> Duration {
        self.timers.queueing_delay()
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.oracle.is_idle() || !self.gate.is_empty() || !self.settled.is_empty()
    }

    pub(super) fn waits_for_apply(&self) -> bool {
        self.oracle.has_reads() || !self.gate.is_empty() || !self.settled.is_empty()
    }

    /// When the next request for revisions is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pace.due().into_iter().chain(self.read_pace.due()).min()
    }

    pub(super) fn resend(&mut self) {
        self.must_resend = true;
    }

    /// Responds to the requests whose deadline has passed, and resends those whose response is overdue.
    pub(super) fn expire(&mut self, turn: &mut Turn, transactions: &mut Transactions) {
        let now = turn.now;
        let is_expired = |write: &Write| matches!(write, Write::Client(queued) if queued.deadline <= now);
        let mut dropped = self.take_writes(transactions, is_expired);
        let unsettled = self.oracle.take_reads(|barrier| barrier.reader.deadline <= now);
        for Barrier { reader, .. } in unsettled.into_iter().chain(self.gate.take(|reader, _| reader.deadline <= now)) {
            turn.reply(reader.ticket, Response::TimedOut);
        }
        while let Some((_, reader, _)) = self.settled.pop_front_if(|(_, reader, _)| reader.deadline <= now) {
            turn.reply(reader.ticket, Response::TimedOut);
        }
        let is_silent =
            self.timers.maybe_time_out(now, turn.peers.silence_max, |number| self.oracle.is_in_flight(number));
        // A standby ignores a request for revisions, including the reads that share it.
        if is_silent || self.oracle.is_standby() && self.oracle.is_requesting() {
            self.oracle.abandon_requests();
        }
        for number in self.timers.take_overdue(now, |number| self.oracle.is_pending(number)) {
            self.oracle.resend(number, &mut self.actions);
        }
        let is_unavailable = is_silent || !turn.can_reach_oracle() || self.oracle.is_standby();
        if is_unavailable {
            // While the oracle is unavailable, a command waits at its source, where it is certainly not applied.
            let is_resubmitted = |write: &Write| match write {
                Write::Client(queued) => matches!(queued.reply, ReplyTo::Remote(..)),
                Write::Internal(_) => true,
                Write::Prepare(_) => false,
            };
            dropped.extend(self.take_writes(transactions, is_resubmitted));
        }
        // A prepare stays for as long as its coordinator waits. If it were dropped, the other partitions would wait
        // until the coordinator happens to resend it. A named one may get no revision even from an available oracle.
        dropped.extend(self.oracle.take_writes(|write| {
            let Write::Prepare(part) = write else { return false };
            (is_unavailable || is_named(part)) && !transactions.is_awaited(&part.txn)
        }));
        for (group, write) in dropped {
            self.release(&write);
            match write {
                Write::Client(Queued { reply, .. }) => turn.effects.push(match reply {
                    ReplyTo::Local(ticket) => Effect::Reply(ticket, Response::TimedOut),
                    ReplyTo::Remote(..) => reply.refused(Refusal::NotReady),
                }),
                Write::Internal(_) => {}
                Write::Prepare(part) => transactions.withdraw(group, &part),
            }
        }
    }

    /// Removes and returns the matching commands, whether they wait for admission or for revisions.
    fn take_writes(
        &mut self,
        transactions: &mut Transactions,
        matches: impl Fn(&Write) -> bool,
    ) -> Vec<(GroupId, Write)> {
        let mut taken = self.oracle.take_writes(&matches);
        taken.extend(transactions.take_writes(&matches));
        taken
    }

    /// Tells the oracle and the transactions which groups this node leads, and resends what may be lost.
    pub(super) fn follow_leaderships(&mut self, turn: &Turn, transactions: &mut Transactions, returned: &mut Returned) {
        for group in turn.groups.awake() {
            let (ballot, is_active) = (group.replica.ballot(), group.role() == Role::Leader);
            let leads = group.replica.is_leader().then_some(Leadership { ballot, is_active });
            let stranded = self.oracle.lead(group.id, leads);
            for write in stranded.into_iter().chain(transactions.lead(group.id, role_in_transactions(leads))) {
                self.release(&write);
                if let Write::Client(queued) = write {
                    returned.push((group.id, queued));
                }
            }
        }
        if let Some(meta) = turn.groups.get(GroupId::META) {
            self.auth.follow(meta);
            self.oracle.follow_log(meta.replica.last_index(), meta.applied);
            self.oracle.follow_voters(meta.replica.membership());
        }
        if self.names_aged_at + turn.config.request_timeout <= turn.now {
            self.names_aged_at = turn.now;
            self.oracle.age_names();
        }
        if std::mem::take(&mut self.must_resend) {
            self.oracle.restart_requests(&mut self.actions);
        }
    }

    /// Requests revisions for all waiting commands and reads, if a round is due and the oracle is reachable.
    pub(super) fn request_revisions(&mut self, turn: &Turn) {
        let now = turn.now;
        let is_committed = || turn.groups.awake().all(|group| group.id == GroupId::META || group.is_committed());
        if !self.oracle.is_requesting() && is_committed() {
            self.pace.finish(now);
        }
        if !self.oracle.is_requesting_current() {
            self.read_pace.finish(now);
        }
        self.pace.spacing = if self.oracle.is_requesting() { self.timers.queueing_delay() } else { Duration::ZERO };
        self.read_pace.spacing = self.timers.queueing_delay();
        let is_reachable = turn.can_reach_oracle();
        let reads = self.oracle.waiting_reads();
        if is_due(&mut self.pace, now, is_reachable && self.oracle.wants_revisions()) {
            self.oracle.prefer_confirmer(best_confirmer(turn));
            let carried = self.oracle.request_revisions(&mut self.actions);
            self.pace.start(now, carried);
        } else if is_due(&mut self.read_pace, now, is_reachable && reads > 0) {
            self.oracle.prefer_confirmer(best_confirmer(turn));
            self.oracle.request_current(&mut self.actions);
        } else {
            return;
        }
        if self.read_pace.due().is_some() {
            self.read_pace.start(now, reads);
        }
        self.timers.start(now, self.oracle.next_number());
    }

    /// Carries out the oracle's actions until it has no more.
    pub(super) fn run_actions(&mut self, turn: &mut Turn, transactions: &mut Transactions, returned: &mut Returned) {
        loop {
            self.oracle.advance(&mut self.actions);
            if self.actions.is_empty() {
                break;
            }
            for action in std::mem::take(&mut self.actions) {
                match action {
                    Action::Send(to, message) => self.send(turn, to, message),
                    Action::Append(group, revision, write) => {
                        let unproposed = self.append(turn, transactions, group, revision, write);
                        returned.extend(unproposed.map(|write| (group, write)));
                    }
                    Action::Veto(group, write) => {
                        self.release(&write);
                        if let Write::Prepare(part) = write {
                            transactions.veto(turn, group, &part);
                        }
                    }
                    Action::ReportEnd { to, number, group } => self.report_end(turn, to, number, group),
                    Action::ReportPromise { to, number } => self.report_promise(turn, to, number),
                    Action::Readable(barrier, groups, revision) => self.gate.arrive(barrier, groups, revision),
                }
            }
        }
        self.gate.release(
            |group, revision| transactions.open_writes(group, revision),
            |barrier, response| {
                let response = match response {
                    Response::ReadReadyAt(revision) if barrier.wants_grants => {
                        Response::Granted(revision, Box::new(self.oracle.known_grants().clone()))
                    }
                    response => response,
                };
                self.settled.push_back((self.auth.get(), barrier.reader, response));
            },
        );
    }

    /// Sends a message, or delivers it at once if it is for this node.
    fn send(&mut self, turn: &mut Turn, to: To, message: Message) {
        let Some(replica) = turn.groups.get(message.group()).map(|group| &group.replica) else { return };
        let promised = replica.ballot();
        match to {
            To::Node(node) if node == turn.config.id => self.on_message(turn, node, promised, self.auth.get(), message),
            To::Node(node) => {
                if turn.peers.is_connected(node) {
                    turn.send(node, PeerMessage::Oracle { promised, auth_index: self.auth.get(), message });
                }
            }
            To::Leader(group) => {
                if let Some(leader) = turn.groups.leader(group) {
                    self.send(turn, To::Node(leader), message);
                }
            }
            To::Voters => {
                let membership = replica.membership();
                let leader = turn.groups.leader(GroupId::META);
                let voters = membership.all_voters().filter_map(|voter| membership.nodes.get(&voter).copied());
                for voter in voters.filter(|voter| Some(*voter) != leader).collect::<Vec<_>>() {
                    self.send(turn, To::Node(voter), message.clone());
                }
            }
        }
    }

    fn report_promise(&mut self, turn: &mut Turn, to: NodeId, number: u64) {
        if let Some(ballot) = turn.groups.get(GroupId::META).map(|meta| meta.replica.ballot()) {
            self.send(turn, To::Node(to), Message::Promise { number, ballot });
        }
    }

    fn report_end(&mut self, turn: &mut Turn, to: NodeId, number: u64, group: GroupId) {
        if let Some(replica) = turn.groups.get(group).map(|group| &group.replica).filter(|replica| replica.is_leader())
        {
            let end = End::of_log(replica.ballot(), replica.last_index(), replica.commit_index());
            self.send(turn, To::Node(to), Message::Settled { number, group, end });
        }
    }

    /// Appends a command with its revision. Returns a client's write if this node cannot propose it.
    fn append(
        &mut self,
        turn: &mut Turn,
        transactions: &mut Transactions,
        id: GroupId,
        revision: Revision,
        write: Write,
    ) -> Option<Queued> {
        self.release(&write);
        let marked = match &write {
            Write::Client(queued) => &queued.payload,
            Write::Prepare(part) => &part.operations,
            Write::Internal(payload) => payload,
        };
        let (unmarked, is_outdated) = self.auth.check(marked, turn.groups.get(GroupId::META));
        let Some(group) = turn.groups.touch(id) else {
            return if let Write::Client(queued) = write { Some(queued) } else { None };
        };
        match write {
            Write::Client(queued) => {
                if !is_outdated {
                    return group.propose_write(turn.now, mvcc::stamp(&unmarked, revision), queued, &mut turn.effects);
                }
                turn.effects.push(queued.reply.users_changed());
            }
            Write::Prepare(part) => {
                // The refusal becomes this partition's vote, so that any node that ends the transaction finds it.
                let operations = if is_outdated { Part::unauthorized().encode() } else { unmarked };
                transactions.on_stamped(turn, id, revision, txn::Prepare { operations, ..*part });
            }
            Write::Internal(payload) => {
                // If the kernel refuses it, it is resubmitted.
                group.propose(turn.now, mvcc::stamp(&payload, revision));
            }
        }
        None
    }

    /// Starts the leadership confirmations that the oracle needs.
    pub(super) fn confirm_leaderships(&mut self, turn: &mut Turn) {
        for id in self.oracle.unconfirmed().collect::<Vec<_>>() {
            // A follower would forward the confirmation to another leader.
            if let Some(group) = turn.groups.get_mut(id).filter(|group| group.replica.is_leader())
                && let Some(confirmation) = group.confirm_leadership(turn.now, &mut self.next_confirmation)
            {
                self.oracle.confirming(id, confirmation);
                turn.groups.mark_dirty(id);
            }
        }
    }

    /// Proposes an entry in group 0 that lets the oracle issue more revisions, if it needs one.
    pub(super) fn extend_range(&mut self, turn: &mut Turn) {
        let Some(meta) = turn.groups.get_mut(GroupId::META) else { return };
        let Some(until) = self.oracle.wants_extension() else { return };
        if let Some(index) = meta.propose(turn.now, Command::ReserveRevisions(until).encode()) {
            self.oracle.extending(index, until);
            turn.groups.mark_dirty(GroupId::META);
        }
    }

    /// Responds to the settled reads whose auth index group 0 has applied.
    pub(super) fn release_reads(&mut self, turn: &mut Turn) {
        let Some(applied) = turn.groups.get(GroupId::META).map(|meta| meta.applied) else { return };
        while let Some((_, reader, response)) = self.settled.pop_front_if(|(needed, ..)| *needed <= applied) {
            turn.reply(reader.ticket, response);
        }
    }
}

/// The arguments of [`Allocator::decided`] for committed entries of group 0.
pub(crate) fn decisions(committed: &[Committed]) -> impl Iterator<Item = (Index, Ballot, Option<Revision>)> {
    let effective = committed.iter().filter(|committed| committed.effective);
    effective.flat_map(|committed| committed.entries.iter()).map(|entry| {
        (entry.index, entry.origin, mvcc::reserves(&entry.payload).filter(|_| entry.kind == EntryKind::Command))
    })
}

/// Whether a prepare shares its revision with other partitions.
fn is_named(part: &txn::Prepare) -> bool {
    part.txn.participants().len() > 1
}

/// Whether all these groups are partitions of this node.
fn are_held(turn: &Turn, groups: &[GroupId]) -> bool {
    groups.iter().all(|id| *id != GroupId::META && turn.groups.get(*id).is_some())
}

/// This node confirms the oracle's leader if it can, unless the two are a quorum and so the request itself does.
fn best_confirmer(turn: &Turn) -> Confirmer {
    let Some(meta) = turn.groups.get(GroupId::META) else { return Confirmer::Leader };
    let membership = meta.replica.membership();
    let leader = turn.groups.leader(GroupId::META);
    let needs_others = !membership.has_quorum_on(|node| node == turn.config.id || Some(node) == leader);
    let reaches_quorum = membership.has_quorum_on(|node| node == turn.config.id || turn.peers.is_connected(node));
    if needs_others && reaches_quorum { Confirmer::Requester } else { Confirmer::Leader }
}

/// Whether a round is to start now. `is_wanted`: it would carry something, and the oracle is reachable.
fn is_due(pace: &mut Pace, now: Instant, is_wanted: bool) -> bool {
    match (is_wanted, pace.due()) {
        // Clears the due time: the event that makes the round wanted starts a turn anyway.
        (false, Some(_)) => pace.suspend(),
        (true, None) => pace.wait(now),
        (false, None) | (true, Some(_)) => {}
    }
    pace.due().is_some_and(|due| due <= now)
}

const fn role_in_transactions(leads: Option<Leadership>) -> txn::Role {
    match leads {
        None => txn::Role::Follower,
        Some(Leadership { ballot, is_active: false }) => txn::Role::Elected(ballot),
        Some(Leadership { ballot, is_active: true }) => txn::Role::Leader(ballot),
    }
}

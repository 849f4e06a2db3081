//! The node: dispatches events to groups, and turns what the groups want into effects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{ClusterVersion, Fault, GroupId, Index, Instant, Lsn, NodeId, Synced};
use kernel::{Message, ReadId, Ready, Record, Refusal, Replica, Status};

use crate::cluster_version::Statements;
use crate::group::budget::Load;
use crate::group::reads::Reader;
use crate::group::set::Awake;
use crate::group::snapshot_transfer::{Incoming, Outgoing};
use crate::group::{Group, LocalWrite, Transfer};
use crate::lease::Ask;
use crate::partitioned::lease_copies::Spread;
use crate::partitioned::oracle_driver::ClockDriver;
use crate::partitioned::quiescence::Quiescence;
use crate::partitioned::transactions::Transactions;
use crate::protocol::effect::{Effect, ReplyTo, Response, Uncertainty};
use crate::protocol::event::{Event, Request, SnapshotId, Ticket};
use crate::protocol::wire::PeerMessage;
use crate::requests::forward::Forwards;

/// How often waiting requests are looked through for deadlines and for a leader that appeared.
const WAITERS_TICK: Duration = Duration::from_millis(50);
/// Batches that one turn makes at most. It takes a few.
const BATCHES_MAX: usize = 1000;

/// Identity and bounds of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node.
    pub id: NodeId,
    /// Random; ids that travel to other nodes start here, so that two lives of a node never share them.
    pub seed: u64,
    /// How long a request may wait before its client is told the truth (etcd: 5 s + 2 election timeouts).
    pub request_timeout: Duration,
    /// Decided and unapplied entries per group above which proposals are refused.
    pub apply_backlog_max: u64,
    /// Log bytes kept behind the applied index, by all groups together.
    pub log_retained_bytes: u64,
    /// The highest cluster level that this node understands: [`ClusterVersion::LATEST`], unless an older release is played.
    pub level: ClusterVersion,
}

/// A group as found on disk at start.
#[derive(Debug)]
pub struct GroupStart {
    /// The replica's configuration.
    pub config: kernel::Config,
    /// Its durable state.
    pub recovered: kernel::Recovered,
}

/// A connection to another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection {
    pub(crate) since: Instant,
    /// When the last message came.
    pub(crate) heard: Instant,
}

/// A whole node without IO.
#[derive(Debug)]
pub struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// Groups that received an input since the last turn.
    pub(crate) dirty: BTreeSet<GroupId>,
    pub(crate) awake: Awake,
    pub(crate) quiescence: Quiescence,
    pub(crate) load: Load,
    /// Partitions whose members are not those of group 0.
    pub(crate) strays: Vec<GroupId>,
    /// How often the leader of a group, or its ballot, was another one.
    leader_changes: u64,
    /// The number of the next batch for the log.
    next_lsn: Lsn,
    pub(crate) connected: BTreeMap<NodeId, Connection>,
    /// A node that says nothing for so long is taken for dead.
    pub(crate) silence_max: Duration,
    pub(crate) statements: Statements,
    /// Writes of local clients that are with the leader.
    pub(crate) forwards: Forwards<LocalWrite>,
    /// Lease requests of local clients that are with the leader.
    pub(crate) lease_forwards: Forwards<Ask>,
    /// Leases with keys in several partitions.
    pub(crate) spread: Spread,
    pub(crate) next_read: u64,
    next_snapshot: u64,
    waiters_due: Instant,
    /// A state machine became durable in this turn, so logs may be compacted.
    has_checkpointed: bool,
    pub(crate) effects: Vec<Effect>,
    /// Where the cluster has several partitions.
    pub(crate) clock: Option<Box<ClockDriver>>,
    /// The same.
    pub(crate) transactions: Option<Box<Transactions>>,
    /// What a replica wants, taken apart at once: empty between turns, its vectors are used again.
    ready: Ready,
}

impl Node {
    /// A node with the groups it had. `first_lsn` is above every number the host's log acknowledged before.
    ///
    /// # Errors
    /// A replica's durable state contradicts itself.
    pub fn new(config: NodeConfig, groups: Vec<GroupStart>, first_lsn: Lsn, now: Instant) -> Result<Self, Fault> {
        let silence_max = groups.iter().map(|start| start.config.election_timeout).max().unwrap_or_default();
        let mut all = BTreeMap::new();
        let retained_bytes = config.log_retained_bytes / groups.len().max(1) as u64;
        for GroupStart { config: replica, recovered } in groups {
            let applied = recovered.mark.position.index;
            let id = replica.group;
            all.insert(id, Group::new(id, Replica::new(replica, recovered, now)?, applied, retained_bytes));
        }
        Ok(Self {
            dirty: all.keys().copied().collect(),
            awake: Awake::new(all.keys().copied().collect(), now),
            quiescence: Quiescence::default(),
            load: Load::default(),
            strays: Vec::new(),
            leader_changes: 0,
            groups: all,
            next_lsn: first_lsn,
            connected: BTreeMap::new(),
            silence_max,
            statements: Statements::default(),
            forwards: Forwards::new(config.seed),
            lease_forwards: Forwards::new(config.seed),
            spread: Spread::default(),
            next_read: config.seed >> 1,
            next_snapshot: config.seed >> 1,
            waiters_due: now,
            has_checkpointed: false,
            effects: Vec::new(),
            clock: None,
            transactions: None,
            ready: Ready::default(),
            config,
        })
    }

    /// Takes one event. Its effects come with the next [`Node::finish_turn`].
    pub fn handle(&mut self, now: Instant, event: Event) {
        match event {
            Event::Tick => self.on_tick(now),
            Event::PeerConnected(node) => {
                self.lose_contact(now, node);
                self.connected.insert(node, Connection { since: now, heard: now });
                self.introduce(node);
                self.spread.repeat();
                self.retry_waiting(now);
            }
            Event::PeerLost(node) => self.on_peer_lost(now, node),
            Event::Peer(from, message) => {
                if let Some(connection) = self.connected.get_mut(&from) {
                    connection.heard = now;
                }
                self.on_peer(now, from, message);
            }
            Event::Request(ticket, request) => self.on_request(now, ticket, request),
            Event::Persisted(lsn) => self.on_persisted(now, lsn),
            Event::Applied { group, index } => self.on_applied(group, index),
            Event::LeasesLoaded { group, leases } => self.on_leases_loaded(now, group, leases),
            Event::LeasesChanged { group, changes } => self.on_leases_changed(now, group, changes),
            Event::TransactionsLoaded { group, kept } => self.on_transactions_loaded(now, group, kept),
            Event::TransactionsChanged { group, steps } => self.on_transactions_changed(now, group, &steps),
            Event::ClockLoaded { group, reserved } => self.on_clock_loaded(group, reserved),
            Event::LevelReached { group, level } => self.on_level_reached(group, level),
            Event::Loaded { group, to, entries } => {
                if let Some(group) = self.touch(group) {
                    group.replica.loaded(now, to, entries);
                }
            }
            Event::Checkpointed { group, index } => self.on_checkpointed(group, index),
            Event::SnapshotOpened { id, mark } => self.on_snapshot_opened(now, id, mark),
            Event::SnapshotChunk { id, chunk, last } => self.on_snapshot_chunk_read(now, id, chunk, last),
            Event::SnapshotWritten { id, sequence } => self.on_snapshot_written(id, sequence),
            Event::SnapshotInstalled { id } => self.on_snapshot_installed(now, id),
            Event::SnapshotFailed { id } => self.on_snapshot_failed(id),
        }
    }

    /// Ends the turn: everything the host must do now, all groups' records as one batch.
    pub fn finish_turn(&mut self, now: Instant) -> Vec<Effect> {
        if std::mem::take(&mut self.has_checkpointed) {
            self.compact_logs(now);
        }
        self.wake_touched();
        self.raise_levels(now);
        self.begin_what_is_due(now);
        let mut effects = Vec::new();
        // Serving a group can make it dirty again: a new leader proposes what waited for one. That is a second batch.
        for _ in 0..BATCHES_MAX {
            if self.dirty.is_empty() {
                break;
            }
            let mut batch = Vec::new();
            let mut sends = Vec::new();
            let mut rest = Vec::new();
            self.wake_touched();
            for id in std::mem::take(&mut self.dirty) {
                self.serve_group(now, id, &mut batch, &mut sends, &mut rest);
            }
            if !batch.is_empty() {
                effects.push(Effect::Persist(self.next_lsn, batch));
                self.next_lsn = self.next_lsn.next();
            }
            effects.append(&mut sends);
            effects.append(&mut rest);
            self.begin_what_is_due(now);
        }
        // Nothing is lost if there is more: the next turn goes on with it.
        debug_assert!(self.dirty.is_empty(), "a turn does not end: {:?} want more and more", self.dirty);
        self.compare_members();
        self.measure_load();
        self.report_awake();
        self.fall_asleep();
        effects.append(&mut self.effects);
        effects
    }

    /// Starts the rounds that this turn made possible.
    fn begin_what_is_due(&mut self, now: Instant) {
        self.turn_leases(now);
        self.ask_for_reads(now);
        self.propose_due_writes(now);
        self.turn_clock(now);
    }

    /// Takes a group's `Ready` apart.
    fn serve_group(
        &mut self,
        now: Instant,
        id: GroupId,
        batch: &mut Vec<(GroupId, Vec<Record>)>,
        sends: &mut Vec<Effect>,
        rest: &mut Vec<Effect>,
    ) {
        let group = self.groups.get_mut(&id).expect("only known groups get dirty");
        if !group.replica.has_ready() {
            return;
        }
        let ready = &mut self.ready;
        group.replica.ready_into(self.next_lsn, ready);
        if !ready.records.is_empty() {
            batch.push((id, std::mem::take(&mut ready.records)));
        }
        sends.extend(ready.messages.drain(..).filter_map(|message| {
            let node = group.replica.node_of(message.to)?;
            Some(Effect::Send(node, PeerMessage::Group(message)))
        }));
        if !ready.committed.is_empty() {
            let mark = group.replica.mark().clone();
            if let Some(clock) = &mut self.clock {
                clock.decided(id, &ready.committed, &mark);
            }
            group.apply(&mut ready.committed, mark, rest);
        }
        for done in ready.reads.drain(..) {
            if group.leases.confirmed(done.id, done.at.ok()) {
                continue;
            }
            if let Some(clock) = self.clock.as_mut().filter(|_| ClockDriver::asked_for(done.id)) {
                clock.confirmed(id, done.id, done.at.is_ok());
                continue;
            }
            match done.at {
                Ok(at) => {
                    let fresh = group.reads.confirmed(done.id, at, group.applied);
                    rest.extend(fresh.into_iter().map(|r| Effect::Reply(r.ticket, Response::ReadReady)));
                }
                Err(_) => group.reads.failed(done.id), // Asked again when waiting requests are retried.
            }
        }
        rest.extend(ready.loads.drain(..).map(|load| Effect::Load(id, load)));
        for to in ready.snapshots_to_send.drain(..) {
            let Some(node) = group.replica.node_of(to) else { continue };
            // A newer transfer to the same replica takes the place of what is left of an older one.
            for (old, _) in group.outgoing.extract_if(.., |_, outgoing| outgoing.to == to) {
                rest.push(Effect::SnapshotClose(old));
            }
            let snapshot = SnapshotId(self.next_snapshot);
            self.next_snapshot += 1;
            group.outgoing.insert(snapshot, Outgoing::new(snapshot, to, node, now));
            rest.push(Effect::SnapshotOpen(id, snapshot));
        }
        if ready.status_changed {
            self.on_status_changed(now, id);
        }
    }

    /// When [`Event::Tick`] is due at the latest.
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        let awake = || self.awake().map(|(_, group)| group);
        let replicas = awake().map(|group| group.replica.next_deadline()).min();
        let waiting = !self.forwards.is_empty()
            || !self.lease_forwards.is_empty()
            || self.clock.as_ref().is_some_and(|clock| clock.has_waiters())
            || self.transactions.as_ref().is_some_and(|transactions| transactions.has_waiters())
            || self.spread.is_busy()
            || awake().any(Group::has_waiters);
        let waiters = if waiting { self.waiters_due } else { self.waiters_due + Duration::from_secs(1) };
        let writes = awake().filter_map(Group::write_deadline).min();
        let reads = awake().filter_map(Group::read_deadline).min();
        let leases = self.groups.get(&GroupId::META).and_then(|group| group.leases.next_deadline());
        let clock = self.clock.as_ref().and_then(|clock| clock.deadline());
        let sleepers = (self.awake.groups.len() < self.groups.len()).then_some(self.awake.asleep_until);
        [replicas, sleepers, writes, reads, leases, clock, self.contact_deadline()]
            .into_iter()
            .flatten()
            .fold(waiters, Instant::min)
    }

    /// Whether an [`Event::Applied`] is due as soon as it can be told. If not, it may wait for the next turn, whatever
    /// begins that.
    #[must_use]
    pub fn waits_for_apply(&self) -> bool {
        let reads = self.clock.as_ref().is_some_and(|clock| clock.waits_for_apply())
            || self.transactions.as_ref().is_some_and(|transactions| transactions.waits_for_apply());
        let leases = || self.spread.is_busy() && self.awake().any(|(_, group)| group.applied < group.handed);
        reads || leases() || self.awake().any(|(_, group)| group.waits_for_apply())
    }

    /// The state of a group's replica, for operators and routing.
    #[must_use]
    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.groups.get(&group).map(|group| group.replica.status())
    }

    /// Who leads each group, as far as this node knows.
    pub fn leaders(&self) -> impl Iterator<Item = (GroupId, Option<NodeId>)> {
        self.groups.iter().map(|(id, group)| (*id, group.replica.leader()))
    }

    /// Changes whenever [`Node::leaders`] may.
    #[must_use]
    pub const fn leader_changes(&self) -> u64 {
        self.leader_changes
    }

    /// A group's replica, to look at.
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.groups.get(&group).map(|group| &group.replica)
    }

    /// Checks every invariant that can be told from one node's state; panics with the broken relation.
    pub fn check(&self) {
        for group in self.groups.values() {
            group.replica.check();
            group.leases.check();
            assert!(group.applied <= group.handed, "applied {} past handed {}", group.applied, group.handed);
        }
        self.check_sleep();
    }

    pub(crate) fn touch(&mut self, id: GroupId) -> Option<&mut Group> {
        let group = self.groups.get_mut(&id)?;
        self.dirty.insert(id);
        Some(group)
    }

    fn on_tick(&mut self, now: Instant) {
        self.tick_groups(now);
        if self.waiters_due <= now {
            self.waiters_due = now + WAITERS_TICK;
            self.expire(now);
            self.expire_lease_asks(now);
            self.expire_clock(now);
            self.expire_transactions(now);
            self.retry_waiting(now);
            self.repeat_statement();
            self.follow_first_group(now);
            self.tick_snapshots(now);
        }
    }

    /// Answers all requests whose deadline has passed with what is known about their outcome.
    fn expire(&mut self, now: Instant) {
        self.wake_touched();
        let effects = &mut self.effects;
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            for ticket in group.proposals.expire(now) {
                effects.push(Effect::Reply(ticket, Response::Unknown(Uncertainty::Timeout)));
            }
            for reader in group.reads.expire(now) {
                effects.push(Effect::Reply(reader.ticket, Response::TimedOut));
            }
            while let Some(parked) = group.expired_parked(now) {
                effects.push(Effect::Reply(parked.ticket, Response::TimedOut));
            }
            // Without a quorum nobody can be elected, and a member that is stopping should not wait for that.
            let is_reachable = |node| {
                let is_heard = |connection: &Connection| now < connection.heard + self.silence_max;
                node == self.config.id || self.connected.get(&node).is_some_and(is_heard)
            };
            let is_futile = !group.transfers.is_empty() && !group.replica.is_quorum(is_reachable);
            for transfer in group.transfers.extract_if(.., |transfer| is_futile || transfer.deadline <= now) {
                effects.push(Effect::Reply(transfer.ticket, Response::TimedOut));
            }
        }
        for forwarded in self.forwards.expire(now) {
            effects.push(Effect::Reply(forwarded.request.ticket, Response::Unknown(Uncertainty::Timeout)));
        }
    }

    /// Parked writes go to the leader, if there is one now.
    fn retry_waiting(&mut self, now: Instant) {
        self.wake_touched();
        let ids: Vec<GroupId> = self.awake.groups.iter().copied().collect();
        for id in ids {
            let parked = self.groups.get_mut(&id).expect("listed above").unpark();
            for LocalWrite { ticket, payload, deadline } in parked {
                self.route_write(now, id, ReplyTo::Local(ticket), payload, deadline);
            }
            let group = self.groups.get_mut(&id).expect("listed above");
            if group.reads.has_arrived() {
                group.read_pace.wait(now);
                self.dirty.insert(id);
            }
        }
    }

    fn on_status_changed(&mut self, now: Instant, id: GroupId) {
        self.leader_changes += 1;
        if id == GroupId::META {
            self.check_contact(now);
        }
        let me = self.config.id;
        let group = self.groups.get_mut(&id).expect("known group");
        if group.remote_leader(me).is_some() {
            for transfer in group.transfers.drain(..) {
                self.effects.push(Effect::Reply(transfer.ticket, Response::Done));
            }
        }
        self.recall_asks(id);
        self.repeat_clock();
        self.spread.repeat();
        self.retry_waiting(now);
    }

    fn on_peer_lost(&mut self, now: Instant, node: NodeId) {
        self.lose_contact(now, node);
        self.connected.remove(&node);
        self.statements.forget(node);
        self.on_leader_lost(node);
        self.repeat_clock();
        self.spread.repeat();
        for forwarded in self.forwards.lost(node) {
            let unknown = Response::Unknown(Uncertainty::ConnectionLost);
            self.effects.push(Effect::Reply(forwarded.request.ticket, unknown));
        }
    }

    fn on_request(&mut self, now: Instant, ticket: Ticket, request: Request) {
        let deadline = now + self.config.request_timeout;
        match request {
            Request::Propose { group, payload } => {
                self.route_write(now, group, ReplyTo::Local(ticket), payload, deadline);
            }
            Request::Read { group } => match self.touch(group) {
                Some(group) => {
                    group.reads.arrive(Reader { ticket, deadline });
                    group.read_pace.wait(now);
                }
                None => self.effects.push(Effect::Reply(ticket, Response::Refused(Refusal::NotLeader(None)))),
            },
            Request::ReadPartitions { groups } => self.read_across(now, Reader { ticket, deadline }, groups),
            Request::Transact(transact) => self.transact(now, ticket, *transact),
            Request::Transactions(query) => self.tell_transactions(now, ticket, query),
            Request::EndTransaction(id) => self.end_transaction(now, ticket, id),
            Request::TransferLeadership { group, to } => self.transfer(now, ticket, group, to),
            Request::Reconfigure { group, change } => self.reconfigure(now, ticket, group, change),
            Request::Lease { group, lease, ask } => {
                self.on_lease_ask(group, Ask { reply: ReplyTo::Local(ticket), lease, ask, deadline });
            }
        }
    }

    fn transfer(&mut self, now: Instant, ticket: Ticket, id: GroupId, to: Option<NodeId>) {
        let deadline = now + self.config.request_timeout;
        let Some(group) = self.groups.get_mut(&id) else {
            self.effects.push(Effect::Reply(ticket, Response::Refused(Refusal::NotLeader(None))));
            return;
        };
        self.dirty.insert(id);
        let status = group.replica.status();
        let is_connected =
            |replica| status.membership.nodes.get(replica).is_some_and(|at| self.connected.contains_key(at));
        let target = match to {
            Some(node) => status.membership.nodes.iter().find(|(_, n)| **n == node).map(|(replica, _)| *replica),
            // The follower with most of the log among those heard from.
            None => status
                .peers
                .iter()
                .filter(|(replica, _, alive)| {
                    *alive && is_connected(replica) && status.membership.voters.contains(replica)
                })
                .max_by_key(|(_, matched, _)| *matched)
                .map(|(replica, ..)| *replica),
        };
        let started = match target {
            Some(target) => group.replica.transfer_leadership(now, target),
            None => Err(Refusal::BadMembership),
        };
        match started {
            Ok(()) => group.transfers.push(Transfer { ticket, deadline }),
            Err(refusal) => self.effects.push(Effect::Reply(ticket, Response::Refused(refusal))),
        }
    }

    fn ask_for_reads(&mut self, now: Instant) {
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            if !group.reads.has_asked() {
                group.read_pace.finish(now);
            }
            // Without a deadline they wait until waiting requests are retried: the kernel has just refused them.
            if !group.reads.has_arrived() || group.read_deadline().is_none_or(|due| now < due) {
                continue;
            }
            let read = ReadId(self.next_read);
            if group.replica.read(now, read).is_ok() {
                self.next_read += 1;
                let readers = group.reads.take_arrived();
                group.read_pace.start(now, readers.len());
                group.reads.asked(read, readers);
                self.dirty.insert(*id);
            } else {
                // Asked again when there is a leader, or when waiting requests are retried.
                group.read_pace.start(now, 0);
            }
        }
    }

    fn on_peer(&mut self, now: Instant, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Group(message) => self.on_group_message(now, from, message),
            PeerMessage::Forward { id, group, payload } => {
                let deadline = now + self.config.request_timeout;
                self.route_write(now, group, ReplyTo::Remote(from, id), payload, deadline);
            }
            PeerMessage::ForwardReply { id, answer } => self.on_forward_reply(from, id, answer),
            PeerMessage::LeaseAsk { id, group, lease, ask } => {
                let deadline = now + self.config.request_timeout;
                self.on_lease_ask(group, Ask { reply: ReplyTo::Remote(from, id), lease, ask, deadline });
            }
            PeerMessage::LeaseReply { id, answer } => self.on_lease_reply(from, id, answer),
            // The host has heard it.
            PeerMessage::Host(_) => {}
            PeerMessage::Clock { promised, auth_index, message } => {
                self.on_clock_message(now, from, promised, auth_index, message);
            }
            PeerMessage::Transaction(message) => self.on_transaction_message(now, from, message),
            PeerMessage::Quiesce(offers) => self.on_quiesce(now, from, offers),
            PeerMessage::Quiesced { accepted, awake } => self.on_quiesced(now, from, &accepted, &awake),
            PeerMessage::Understands(level) => self.on_understands(now, from, level),
            PeerMessage::SnapshotChunk { group, ballot, id, sequence, mark, chunk, last } => {
                let incoming = Incoming::new(id, from, ballot, mark, now);
                self.on_snapshot_chunk(now, group, incoming, sequence, chunk, last);
            }
            PeerMessage::SnapshotAck { id, next } => self.on_snapshot_ack(now, from, id, next),
            PeerMessage::SnapshotRefused { id } => self.on_snapshot_refused(now, from, id),
        }
    }

    fn on_group_message(&mut self, now: Instant, from: NodeId, message: Message) {
        self.wake_for_message(now, from, message.group);
        let backlog_max = self.config.apply_backlog_max;
        let is_full = self.load.refuses_entries(message.group);
        let Some(group) = self.touch(message.group) else { return };
        // A follower whose state machine cannot keep up takes no more entries; the leader repeats them.
        let brings_entries = matches!(&message.body, kernel::Body::Append { entries, .. } if !entries.is_empty());
        if brings_entries && (is_full || group.is_behind(2 * backlog_max)) {
            return;
        }
        // A replica speaks only through the node it lives on; one we do not know (yet) may introduce itself.
        if group.replica.node_of(message.from).is_none_or(|node| node == from) {
            group.replica.step(now, message);
        }
    }

    fn on_persisted(&mut self, now: Instant, lsn: Synced<Lsn>) {
        assert!(*lsn.get() < self.next_lsn, "{} acknowledged and never handed out", lsn.get());
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            if group.replica.is_writing() {
                group.replica.persisted(now, lsn);
                self.dirty.insert(*id);
            }
        }
    }

    fn on_applied(&mut self, id: GroupId, index: Index) {
        let group = self.groups.get_mut(&id).expect("applied for a known group");
        if index <= group.applied {
            return;
        }
        group.moved_to(index);
        group.replica.applied(index);
        group.leases.applied(index);
        if let Some(clock) = &mut self.clock {
            clock.applied(id, index);
        }
        let ready = group.reads.applied(index);
        self.effects.extend(ready.into_iter().map(|reader| Effect::Reply(reader.ticket, Response::ReadReady)));
        self.dirty.insert(id);
    }

    fn on_checkpointed(&mut self, id: GroupId, index: Index) {
        let Some(group) = self.touch(id) else { return };
        group.checkpointed = index;
        self.has_checkpointed = true;
    }
}

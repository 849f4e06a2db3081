//! The node: dispatches each event to the part that handles it, and fixes the order of the steps of a turn.
//!
//! Each part owns its state and receives the shared [`Turn`].

mod status;

use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, Fault, GroupId, Index, Instant, Lsn, NodeId, ReplicaId, Synced};
use bytes::Bytes;
use kernel::{Entry, Message, ReadId, Ready, Record, Refusal};
use placement::Topology;

use crate::budget::Budget;
use crate::cluster_version::{self, PeerVersions};
use crate::config::{GroupStart, NodeConfig};
use crate::elastic::Elastic;
use crate::failover;
use crate::group::{Group, Groups, Incoming, LeaderHints, LeaderOrder, Load, LogRetention, Queued, Reader};
use crate::leaders::{Balance, Pings, Stalls};
use crate::lease::LeaseRequest;
use crate::partitioned::{Partitioned, decisions};
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, Event, KeyStatus, PeerMessage, ReplyTo, Request, Response, Ticket};
use crate::replicas::Replicas;
use crate::requests::{self, LeaseRequests, Writes, membership, reads};
use crate::revision_oracle::{Allocator, WINDOW};
use crate::snapshot::{self, repair};
use crate::turn::Turn;

/// How often waiting requests are checked for timeouts and retried.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Added to that interval while no request waits.
const IDLE_POLL_DELAY: Duration = Duration::from_secs(1);
/// The most batches in one turn. A turn normally needs a few.
const BATCHES_MAX: usize = 1000;

/// A complete node without IO.
#[derive(Debug)]
pub struct Node {
    turn: Turn,
    writes: Writes,
    leases: LeaseRequests,
    versions: PeerVersions,
    snapshots: snapshot::Transfers,
    elastic: Elastic,
    replicas: Replicas,
    pings: Pings,
    balance: Balance,
    stalls: Stalls,
    /// Present if the cluster has several partitions, or has begun to split its only one.
    partitioned: Option<Box<Partitioned>>,
    /// Follows the log of group 0 until `partitioned` takes it over. By the time that a topology is applied, later
    /// entries may have been committed, with reservations and epoch starts that the oracle must not miss.
    early_allocator: Option<Allocator>,
    /// How often the leader or the ballot of any group has changed, or the set of unresponsive members.
    leader_changes: u64,
    /// A group whose replica has lost entries that it had acknowledged.
    lost_entries: Option<GroupId>,
    /// The number of the next batch for the log.
    next_lsn: Lsn,
    next_poll: Instant,
    last_turn: Instant,
    log_retention: LogRetention,
    /// A buffer for the output of one replica. It is empty between turns, and kept to reuse its allocations.
    ready: Ready,
    /// The same for the output of one pass over the dirty groups.
    batch: Batch,
}

/// The output of one pass over the dirty groups, in the order in which the host receives it.
#[derive(Debug, Default)]
struct Batch {
    records: Vec<(GroupId, Vec<Record>)>,
    sends: Vec<Effect>,
    rest: Vec<Effect>,
}

impl Node {
    /// Starts a node from the groups on its disk. `first_lsn` is above every number that the host's log has
    /// acknowledged.
    ///
    /// # Errors
    /// The durable state of a replica is inconsistent.
    pub fn new(config: NodeConfig, mut groups: Vec<GroupStart>, first_lsn: Lsn, now: Instant) -> Result<Self, Fault> {
        let silence_max = groups.iter().map(|start| start.config.election_timeout).max().unwrap_or_default();
        let heartbeat_interval = groups.iter().map(|start| start.config.heartbeat_interval).min().unwrap_or_default();
        config.restrict_leader_priority(&mut groups);
        let seed = config.seed;
        let allocator =
            config.partitions.map_or_else(|| Allocator::dormant(WINDOW), |it| Allocator::new(it.start, it.window));
        let turn = Turn {
            now,
            groups: Groups::start(groups, config.log_retained_bytes, now)?,
            placement: config.topology.table(),
            leader_order: LeaderOrder::new(&config.topology),
            config,
            peers: Peers::new(silence_max, heartbeat_interval),
            hints: LeaderHints::new(silence_max),
            load: Load::default(),
            is_stalled: false,
            budget: Budget::default(),
            next_read: ReadId(seed >> 1),
            effects: Vec::new(),
        };
        let mut node = Self {
            writes: Writes::new(seed),
            leases: LeaseRequests::new(seed),
            versions: PeerVersions::default(),
            snapshots: snapshot::Transfers::new(seed),
            elastic: Elastic::default(),
            replicas: Replicas::default(),
            pings: Pings::default(),
            balance: Balance::default(),
            stalls: Stalls::default(),
            partitioned: None,
            early_allocator: Some(allocator),
            leader_changes: 0,
            lost_entries: None,
            next_lsn: first_lsn,
            next_poll: now,
            last_turn: now,
            log_retention: LogRetention::new(&turn.groups, turn.config.log_retained_bytes),
            ready: Ready::default(),
            batch: Batch::default(),
            turn,
        };
        node.turn.groups.raise_supported(node.turn.config.data_format);
        node.maybe_become_partitioned();
        Ok(node)
    }

    /// Changes from one partition to several, at startup or when the topology first has further groups. The node
    /// remains partitioned if that split is aborted; group 0 keeps serving the keys, and the oracle stays dormant.
    fn maybe_become_partitioned(&mut self) {
        if self.turn.config.leader_policy().is_some()
            && let Some(allocator) = self.early_allocator.take()
        {
            self.partitioned = Some(Box::new(Partitioned::new(&mut self.turn, allocator)));
        }
    }

    /// Handles one event. The next [`Node::finish_turn`] returns its effects.
    pub fn handle(&mut self, now: Instant, event: Event) {
        let (turn, partitioned) = (&mut self.turn, self.partitioned.as_deref_mut());
        turn.now = now;
        match event {
            Event::Tick => self.on_tick(),
            Event::PeerConnected(node) => self.on_peer_connected(node),
            Event::PeerLost(node) => self.on_peer_lost(node),
            Event::PeerStopped(node) => failover::on_peer_stopped(turn, partitioned.as_deref(), node),
            Event::Peer(from, message) => self.on_peer_message(from, message),
            Event::TopologyChanged(topology) => self.on_topology(topology),
            Event::ReplicaChanged { group, start } => {
                if let Some(partitioned) = partitioned {
                    self.replicas.on_changed(turn, partitioned, group, start.map(|start| *start));
                    self.leader_changes += 1;
                }
            }
            Event::UsageMeasured(usage) => {
                repair::on_damage(turn, &usage.incomplete);
                self.log_retention.on_usage(&usage);
                self.elastic.on_usage(usage);
            }
            Event::BackgroundWork(work) => turn.budget.on_host_work(work),
            Event::ConditionChanged(condition) => {
                self.elastic.on_condition(condition);
                self.balance.on_condition(condition);
            }
            Event::Request(ticket, request) => self.on_request(ticket, request),
            Event::Persisted(lsn) => self.on_persisted(lsn),
            Event::Applied { group, index } => self.on_applied(group, index),
            Event::LeasesLoaded { group, leases } => self.leases.on_loaded(turn, partitioned, group, leases),
            Event::LeasesChanged { group, changes } => self.leases.on_changed(turn, partitioned, group, changes),
            Event::TransactionsLoaded { group, kept } => {
                if let Some(Partitioned { transactions, oracle, .. }) = partitioned {
                    transactions.on_loaded(now, oracle, group, kept);
                }
            }
            Event::TransactionsChanged { group, steps } => {
                if let Some(Partitioned { transactions, oracle, .. }) = partitioned {
                    transactions.on_changed(now, oracle, group, &steps);
                }
            }
            Event::ReservationLoaded { group: GroupId::META, reserved, import_cursor, keys, is_fenced } => {
                self.leases.set_paused(now, import_cursor.is_some(), is_fenced);
                self.leases.set_sealed(keys == KeyStatus::Sealed);
                if let Some(allocator) = &mut self.early_allocator {
                    allocator.loaded(reserved, import_cursor);
                }
                if let Some(partitioned) = partitioned {
                    partitioned.oracle.on_reservation_loaded(reserved, import_cursor, keys);
                }
            }
            Event::ReservationLoaded { .. } => {}
            Event::ClusterVersionReached { group, version } => self.on_version_reached(group, version),
            Event::Loaded { group, to, entries } => {
                if let Some(group) = turn.groups.touch(group) {
                    group.replica.loaded(now, to, entries);
                }
            }
            Event::Checkpointed { group, index } => {
                if let Some(group) = turn.groups.touch(group) {
                    group.checkpointed = index;
                    self.log_retention.on_checkpoint();
                }
            }
            Event::EntryUnreadable { group, index } => {
                if let Some(group) = turn.groups.touch(group) {
                    group.unreadable = group.unreadable.max(index);
                    self.log_retention.on_checkpoint();
                }
            }
            Event::SnapshotOpened { id, mark } => self.snapshots.on_opened(turn, id, mark),
            Event::SnapshotChunk { id, chunk, last } => self.snapshots.on_chunk_read(turn, id, chunk, last),
            Event::SnapshotWritten { id, sequence } => self.snapshots.on_written(turn, id, sequence),
            Event::SnapshotInstalled { id } => {
                if let Some((group, mark)) = self.snapshots.on_installed(turn, id)
                    && let Some(partitioned) = partitioned
                {
                    partitioned.oracle.on_installed(group, &mark);
                }
            }
            Event::SnapshotFailed { id } => self.snapshots.on_failed(turn, id),
        }
    }

    fn on_topology(&mut self, topology: Arc<Topology>) {
        if !crate::moves::is_newer(&topology, &self.turn.config.topology) {
            return;
        }
        self.turn.hints.follow(&topology);
        self.turn.leader_order = LeaderOrder::new(&topology);
        self.pings.wake();
        (self.turn.placement, self.turn.config.topology) = (topology.table(), topology);
        self.maybe_become_partitioned();
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.follow_table(&mut self.turn);
        }
        self.elastic.on_topology(&mut self.turn, self.partitioned.as_deref_mut());
    }

    fn on_version_reached(&mut self, id: GroupId, version: ClusterVersion) {
        let leading = |turn: &Turn| turn.groups.get(id).and_then(Group::leading);
        let before = leading(&self.turn);
        cluster_version::on_reached(&mut self.turn, id, version);
        if leading(&self.turn) != before {
            self.on_status_changed(id);
        }
    }

    fn on_request(&mut self, ticket: Ticket, request: Request) {
        let turn = &mut self.turn;
        let (reply, deadline) = (ReplyTo::Local(ticket), turn.request_deadline());
        if !matches!(&request, Request::Propose { payload, .. } if mvcc::is_split(payload)) {
            turn.budget.on_client_event(turn.now);
        }
        match (request, self.partitioned.as_deref_mut()) {
            (Request::Propose { group, payload }, partitioned) => {
                self.writes.route(turn, partitioned, group, Queued { reply, payload, deadline });
            }
            (Request::Read { group }, _) => reads::on_request(turn, group, Reader { ticket, deadline }),
            (Request::Lease { group, lease, kind }, partitioned) => {
                let request = LeaseRequest { reply, lease, kind, deadline };
                self.leases.on_request(turn, partitioned.as_deref(), group, request, None);
            }
            (Request::TransferLeadership { group, to }, _) => membership::transfer_leadership(turn, ticket, group, to),
            (Request::Nominate(node), _) => self.elastic.on_nomination(turn, ticket, node),
            (Request::Reconfigure { group, change }, partitioned) => {
                membership::reconfigure(turn, partitioned.as_deref(), ticket, group, change);
            }
            (Request::ReadPartitions { groups }, Some(partitioned)) => {
                partitioned.oracle.on_read(turn, Reader { ticket, deadline }, groups, None);
            }
            (Request::ReadKeys { groups, keys }, Some(partitioned)) => {
                partitioned.oracle.on_read(turn, Reader { ticket, deadline }, groups, Some(keys));
            }
            (Request::ReadAt { groups, keys, grants }, Some(partitioned)) => {
                let granted = grants.of(&groups);
                let reader = Reader { ticket, deadline };
                partitioned.oracle.on_read_at(turn, reader, groups, keys, grants.revision(), granted);
            }
            (Request::ReadGrants, Some(partitioned)) => {
                partitioned.oracle.on_read_grants(turn, Reader { ticket, deadline });
            }
            (Request::SkipRevisions, Some(partitioned)) => {
                partitioned.oracle.on_skip(turn, Reader { ticket, deadline })
            }
            (Request::Transact(transact), Some(partitioned)) => {
                partitioned.transactions.on_request(turn, ticket, *transact);
            }
            (Request::Transactions(query), Some(partitioned)) => partitioned.transactions.report(turn, ticket, query),
            (Request::EndTransaction(id), Some(partitioned)) => partitioned.transactions.end(turn, ticket, id),
            (
                Request::ReadPartitions { .. }
                | Request::ReadKeys { .. }
                | Request::ReadAt { .. }
                | Request::ReadGrants
                | Request::SkipRevisions
                | Request::Transact(_),
                None,
            ) => {
                turn.reply(ticket, Response::Refused(Refusal::NotLeader(None)));
            }
            (Request::Transactions(_) | Request::EndTransaction(_), None) => {
                turn.reply(ticket, Response::Transactions(Vec::new()));
            }
        }
    }

    fn on_peer_message(&mut self, from: NodeId, message: PeerMessage) {
        let turn = &mut self.turn;
        turn.peers.on_message(turn.now, from);
        match (message, self.partitioned.as_deref_mut()) {
            (PeerMessage::Group(message), _) => self.on_group_message(from, message),
            (PeerMessage::Forward { id, group, payload }, partitioned) => {
                let write = Queued { reply: ReplyTo::Remote(from, id), payload, deadline: turn.request_deadline() };
                self.writes.route(turn, partitioned, group, write);
            }
            (PeerMessage::ForwardReply { id, reply: response }, _) => self.writes.on_reply(turn, from, id, response),
            (PeerMessage::LeaseRequest { id, group, lease, kind }, partitioned) => {
                let request = LeaseRequest::forwarded(turn, from, (id, lease, kind));
                self.leases.on_request(turn, partitioned.as_deref(), group, request, None);
            }
            (PeerMessage::LeaseRequests { promised, requests }, partitioned) => {
                for request in requests {
                    let request = LeaseRequest::forwarded(turn, from, request);
                    self.leases.on_request(turn, partitioned.as_deref(), GroupId::META, request, Some(promised));
                }
            }
            (PeerMessage::LeaseReply { id, reply }, partitioned) => {
                self.leases.on_reply(turn, partitioned, from, id, reply);
            }
            (PeerMessage::LeaseReplies(replies), mut partitioned) => {
                for (id, reply) in replies {
                    self.leases.on_reply(turn, partitioned.as_deref_mut(), from, id, reply);
                }
            }
            (PeerMessage::Understands(version), _) => self.versions.on_announced(turn.now, from, version),
            (PeerMessage::SnapshotChunk { group, to, ballot, id, sequence, mark, chunk, last }, _) => {
                let to = to.unwrap_or(ReplicaId(turn.config.id.0));
                let offered = Incoming::new(id, from, to, ballot, mark, turn.now);
                self.snapshots.on_chunk(turn, group, offered, sequence, chunk, last);
            }
            (PeerMessage::SnapshotAck { id, next }, _) => self.snapshots.on_ack(turn, from, id, next),
            (PeerMessage::SnapshotRefused { id }, _) => self.snapshots.on_refused(turn, from, id),
            (PeerMessage::SnapshotRequest { group, replica }, _) => repair::on_request(turn, from, group, replica),
            (PeerMessage::Report(report), _) => self.elastic.on_report(turn, from, *report),
            (PeerMessage::Ping, _) => turn.send(from, PeerMessage::Pong { reach: self.balance.reach(turn) }),
            (PeerMessage::Pong { reach }, _) => {
                turn.peers.on_response(turn.now, from);
                self.balance.on_pong(turn, from, reach);
            }
            (PeerMessage::Links { unreached, excluded }, _) => {
                self.balance.cores.on_report(turn.now, from, unreached, excluded);
                self.pings.wake();
            }
            (PeerMessage::AppliedRequest { group }, _) => Stalls::on_request(turn, from, group),
            (PeerMessage::AppliedReply { group, applied }, _) => self.stalls.on_reply(turn, from, group, applied),
            // The host has already handled it.
            (PeerMessage::Host(_), _) => {}
            (PeerMessage::Oracle { promised, auth_index, message }, Some(partitioned)) => {
                partitioned.oracle.on_message(turn, from, promised, auth_index, message);
            }
            (PeerMessage::Transaction(message), Some(partitioned)) => {
                partitioned.transactions.on_message(turn, from, message);
            }
            (PeerMessage::Batch(message), _) => {
                if let Some(refusal) = message.refusal() {
                    turn.send(from, PeerMessage::Batch(refusal));
                }
            }
            (PeerMessage::Quiesce(offers), Some(Partitioned { quiescence, colocation, .. })) => {
                quiescence.on_quiesce(turn, colocation, from, offers);
            }
            (PeerMessage::Quiesced { accepted, awake }, Some(Partitioned { quiescence, colocation, .. })) => {
                quiescence.on_quiesced(turn, colocation, from, &accepted, &awake);
            }
            (PeerMessage::Holder(message), Some(partitioned)) => partitioned.on_holder_message(turn, from, message),
            // A cluster with one partition sends none of these.
            (PeerMessage::Oracle { .. } | PeerMessage::Transaction(_), None) => {}
            (PeerMessage::Quiesce(_) | PeerMessage::Quiesced { .. } | PeerMessage::Holder(_), None) => {}
        }
    }

    fn on_group_message(&mut self, from: NodeId, mut message: Message) {
        let turn = &mut self.turn;
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.quiescence.wake_for_message(turn, from, message.group);
        }
        match &mut message.body {
            kernel::Body::AppendReply { .. } => turn.peers.on_response(turn.now, from),
            // Group 0 caches its few entries for long, and each would keep a buffer of the partitions' alive.
            kernel::Body::Append { entries, .. }
                if self.partitioned.is_some() && message.group == GroupId::META && !entries.is_empty() =>
            {
                let copy = |entry: &Entry| Entry { payload: Bytes::copy_from_slice(&entry.payload), ..*entry };
                *entries = entries.iter().map(copy).collect();
            }
            _ => {}
        }
        let Some(group) = turn.groups.touch(message.group) else { return };
        if let kernel::Body::Append { commit, .. } = message.body {
            group.lag.on_commit(commit);
        }
        // The windows of many leaders together may exceed the memory for unapplied entries. They resend these.
        let has_entries = matches!(&message.body, kernel::Body::Append { entries, .. } if !entries.is_empty());
        if has_entries && turn.load.refuses_entries(group.id) {
            return;
        }
        // A known replica may send only through its own node. An unknown one may be a member that we have yet to learn.
        if group.replica.node_of(message.from).is_none_or(|node| node == from) {
            group.replica.step(turn.now, message);
            self.snapshots.on_group_message(group);
            if group.replica.has_lost_entries() {
                self.lost_entries = Some(group.id);
            }
        }
    }

    fn on_peer_connected(&mut self, node: NodeId) {
        let turn = &mut self.turn;
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.quiescence.lose_contact(turn, &partitioned.colocation, node);
            partitioned.lease_copies.resend();
            partitioned.reports.owe(node);
        }
        turn.peers.on_connected(turn.now, node);
        cluster_version::announce(turn, node);
        self.retry_waiting();
    }

    fn on_peer_lost(&mut self, node: NodeId) {
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.quiescence.lose_contact(&mut self.turn, &partitioned.colocation, node);
            partitioned.resend();
        }
        self.turn.peers.on_lost(node);
        self.balance.on_peer_lost(node);
        self.versions.on_peer_lost(node);
        self.leases.on_peer_lost(node);
        self.writes.on_peer_lost(&mut self.turn, node);
    }

    fn on_persisted(&mut self, lsn: Synced<Lsn>) {
        assert!(*lsn.get() < self.next_lsn, "{} was acknowledged but never issued", lsn.get());
        self.turn.budget.on_persisted(self.turn.now, *lsn.get());
        self.turn.groups.update_awake(|group| {
            let is_writing = group.replica.is_writing();
            if is_writing {
                group.replica.persisted(self.turn.now, lsn);
            }
            is_writing
        });
    }

    fn on_applied(&mut self, id: GroupId, index: Index) {
        let Some(group) = self.turn.groups.get_mut(id).filter(|group| index > group.applied) else { return };
        group.on_applied(index, &mut self.turn.effects);
        self.turn.groups.mark_dirty(id);
        self.leases.on_applied(id, index);
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.oracle.on_applied(id, index);
        }
    }

    fn on_tick(&mut self) {
        let turn = &mut self.turn;
        // A deadline that had passed when the last turn ended is no timer.
        if let Some(due) = turn.groups.next_deadline().filter(|due| (self.last_turn..=turn.now).contains(due)) {
            turn.budget.on_timer(turn.now.since(due));
        }
        match self.partitioned.as_deref_mut() {
            Some(Partitioned { quiescence, colocation, .. }) => quiescence.tick_groups(turn, colocation),
            None => turn.groups.tick(turn.now, |_| {}),
        }
        let coordinators = self.partitioned.iter().flat_map(|it| it.transactions.open_coordinators());
        self.leader_changes += u64::from(self.pings.tick(turn, &self.balance, coordinators));
        if self.next_poll <= turn.now {
            self.next_poll = turn.now + POLL_INTERVAL;
            self.poll();
        }
    }

    /// Times out or retries waiting requests, and runs the periodic work of each part.
    fn poll(&mut self) {
        requests::expire(&mut self.turn);
        self.writes.expire(&mut self.turn);
        self.leases.expire(&mut self.turn, self.partitioned.as_deref_mut());
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.expire(&mut self.turn);
        }
        self.writes.abandon(&mut self.turn, self.pings.unresponsive());
        self.retry_waiting();
        cluster_version::announce_to_leaders(&mut self.turn);
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.colocation.reconcile(&mut self.turn);
        }
        self.stalls.poll(&mut self.turn);
        let knows_links = self.pings.knows_links(&self.turn);
        self.balance.poll(&mut self.turn, knows_links);
        self.elastic.poll(&mut self.turn);
        self.snapshots.on_poll(&mut self.turn);
        self.log_retention.on_poll(self.turn.now, &self.turn.groups);
    }

    /// Retries the writes and reads that found no leader.
    fn retry_waiting(&mut self) {
        self.turn.groups.wake_dirty();
        self.writes.retry_parked(&mut self.turn, self.partitioned.as_deref_mut());
        reads::retry(&mut self.turn);
    }

    /// Ends the turn and returns its effects. The records of all groups are persisted together.
    pub fn finish_turn(&mut self, now: Instant) -> Vec<Effect> {
        (self.turn.now, self.last_turn) = (now, now);
        self.turn.budget.maybe_adjust(now);
        self.log_retention.maybe_compact(now, &mut self.turn.groups, &self.turn.peers);
        self.turn.groups.wake_dirty();
        self.versions.raise(&mut self.turn);
        self.start_rounds();
        let mut effects = Vec::new();
        // Serving a group can make it dirty again, as when a new leader proposes parked writes. That is a second batch.
        for _ in 0..BATCHES_MAX {
            if !self.turn.groups.has_dirty() {
                break;
            }
            self.serve_dirty_groups(&mut effects);
            self.start_rounds();
        }
        let turn = &mut self.turn;
        // Nothing is lost if work remains: the next turn continues with it.
        debug_assert!(!turn.groups.has_dirty(), "groups are still dirty after {BATCHES_MAX} batches");
        if let Some(partitioned) = &mut self.partitioned {
            self.leader_changes += u64::from(self.replicas.follow(turn, partitioned, &mut self.snapshots));
            partitioned.finish_turn(turn);
        }
        turn.load = Load::measure(&turn.groups, |group| turn.is_absent(group));
        turn.groups.sleep_if_idle(turn.config.version_max);
        effects.append(&mut turn.effects);
        effects
    }

    /// Starts the rounds of leases, reads, writes and revisions that are due, and advances snapshot transfers.
    fn start_rounds(&mut self) {
        let turn = &mut self.turn;
        self.snapshots.advance(turn);
        self.leases.advance(turn, self.partitioned.as_deref_mut());
        reads::start_rounds(turn);
        self.writes.propose_due(turn, self.partitioned.as_deref_mut());
        if let Some(partitioned) = &mut self.partitioned {
            for (group, write) in partitioned.advance(turn) {
                self.writes.forward(turn, group, write);
            }
        }
    }

    /// Collects the output of all dirty groups as one batch.
    fn serve_dirty_groups(&mut self, effects: &mut Vec<Effect>) {
        let mut batch = std::mem::take(&mut self.batch);
        for id in self.turn.groups.take_dirty() {
            self.serve_group(id, &mut batch);
        }
        let persists = !batch.records.is_empty();
        effects.reserve(usize::from(persists) + batch.sends.len() + batch.rest.len() + self.turn.effects.len());
        if persists {
            self.turn.budget.on_persist(self.turn.now, self.next_lsn);
            effects.push(Effect::Persist(self.next_lsn, std::mem::take(&mut batch.records)));
            self.next_lsn = self.next_lsn.next();
        }
        effects.append(&mut batch.sends);
        effects.append(&mut batch.rest);
        self.batch = batch;
    }

    /// Distributes the [`Ready`] of one replica.
    fn serve_group(&mut self, id: GroupId, batch: &mut Batch) {
        let Some(group) = self.turn.groups.get_mut(id).filter(|group| group.replica.has_ready()) else { return };
        let mut oracle = self.partitioned.as_mut().map(|partitioned| &mut partitioned.oracle);
        let ready = &mut self.ready;
        group.replica.ready_into(self.next_lsn, ready);
        if !ready.records.is_empty() {
            batch.records.push((id, std::mem::take(&mut ready.records)));
        }
        batch.sends.extend(ready.messages.drain(..).filter_map(|mut message| {
            group.limit_acknowledgement(&mut message, self.turn.load, 2 * self.turn.config.apply_backlog_max);
            let node = group.replica.node_of(message.to)?;
            Some(Effect::Send(node, PeerMessage::Group(message)))
        }));
        if !ready.committed.is_empty() {
            if ready.committed.iter().flat_map(|it| it.entries.iter()).any(|entry| !mvcc::is_split(&entry.payload)) {
                self.turn.budget.on_client_event(self.turn.now);
            }
            let mark = group.replica.mark().clone();
            if let Some(oracle) = &mut oracle {
                oracle.on_committed(id, &ready.committed, &mark);
            } else if let Some(allocator) = self.early_allocator.as_mut().filter(|_| id == GroupId::META) {
                decisions(&ready.committed)
                    .for_each(|(index, origin, reserved)| allocator.decided(index, origin, reserved));
            }
            group.apply(&mut ready.committed, mark, &mut batch.rest);
        }
        for done in ready.reads.drain(..) {
            let at = done.at.ok();
            let is_taken = self.leases.take_confirmation(group, done.id, at)
                || oracle.as_mut().is_some_and(|oracle| oracle.take_confirmation(id, done.id, at));
            if !is_taken {
                reads::on_confirmation(group, done.id, at, &mut batch.rest);
            }
        }
        batch.rest.extend(ready.loads.drain(..).map(|load| Effect::Load(id, load)));
        for to in ready.snapshots_to_send.drain(..) {
            self.snapshots.request(group, to, &mut self.turn.effects);
        }
        if ready.status_changed {
            self.on_status_changed(id);
        }
    }

    fn on_status_changed(&mut self, id: GroupId) {
        self.leader_changes += 1;
        self.pings.wake();
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.on_status_changed(&mut self.turn, id);
        }
        membership::complete_transfers(&mut self.turn, id);
        repair::on_status_changed(&mut self.turn, id);
        self.leases.on_status_changed(&self.turn, id);
        reads::on_status_changed(&mut self.turn, id);
        self.retry_waiting();
    }

    /// The latest time at which the host must send [`Event::Tick`].
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        let (turn, partitioned) = (&self.turn, self.partitioned.as_deref());
        let has_waiters = self.writes.has_waiters()
            || self.leases.has_waiters()
            || self.elastic.is_busy()
            || self.snapshots.has_waiters(&turn.peers)
            || partitioned.is_some_and(Partitioned::has_waiters)
            || turn.groups.awake().any(Group::has_waiters);
        let poll = if has_waiters { self.next_poll } else { self.next_poll + IDLE_POLL_DELAY };
        let partitioned = partitioned.and_then(|partitioned| partitioned.next_deadline(turn));
        [turn.groups.next_deadline(), self.leases.next_deadline(), self.pings.next_deadline(), partitioned]
            .into_iter()
            .flatten()
            .fold(poll, Instant::min)
    }

    /// Whether the host must report [`Event::Applied`] at once. If not, it may wait until another event starts a turn.
    #[must_use]
    pub fn waits_for_apply(&self) -> bool {
        let groups = &self.turn.groups;
        self.partitioned.as_ref().is_some_and(|partitioned| partitioned.waits_for_apply(groups))
            || self.leases.waits_for_apply(groups)
            || groups.awake().any(Group::waits_for_apply)
    }

    /// The bytes per second for each kind of the host's background work, or `None` if it is not limited.
    #[must_use]
    pub fn background_share(&self) -> Option<u64> {
        self.turn.budget.share()
    }

    /// Sets the bytes that the host would certainly admit. The leaders on this node decline transactions beyond that.
    pub fn set_spare_bytes(&mut self, bytes: u64) {
        if let Some(partitioned) = &mut self.partitioned {
            partitioned.transactions.space.limit(bytes);
        }
    }

    /// The spare bytes that transactions have used since the last call. The host counts them towards its quota.
    pub fn take_admitted_bytes(&mut self) -> u64 {
        self.partitioned.as_mut().map_or(0, |partitioned| partitioned.transactions.space.take_admitted_bytes())
    }

    /// Checks every invariant that the state of one node can show, and panics if one is violated.
    pub fn check(&self) {
        self.turn.groups.check(self.turn.config.version_max);
        self.writes.check();
        self.leases.check();
    }
}

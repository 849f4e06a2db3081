//! The node thread: collects events, runs a turn of the node, and executes the resulting effects.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use base::{Fault, GroupId, Instant, Lsn, NodeId};
use node::{Effect, Event, Node, PeerMessage};
use placement::Role;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::clock;
use crate::host::applied_events::AppliedEvents;
use crate::host::applier::{Change, Decided};
use crate::host::apply_dispatcher::ApplyDispatcher;
use crate::host::io_thread::IoJob;
use crate::host::log::{Batch, LogWriter};
use crate::host::throttle::Throttle;
use crate::host::timer::Timer;
use crate::metrics::Metrics;
use crate::peer::inbox::Inbox;
use crate::peer::link_meter::LinkMeter;
use crate::peer::transport::Transport;
use crate::shared::damage::Damage;
use crate::shared::locator::SharedLocator;
use crate::shared::mailbox::{Completion, Outbox};
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;

/// How long a removed member keeps running, so that its last responses are delivered.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How often missing replicas of the partitions are published.
const REPLICAS_INTERVAL: Duration = Duration::from_secs(2);
/// How often the replicas that make no progress are published.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before missing replicas are published after a leader change, since hundreds of partitions may follow.
const REPLICAS_AFTER_ELECTION: Duration = Duration::from_millis(100);
/// The minimum interval between two publications of the node's report, unless the topology has changed.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A turn begins once it has this many events, even if more are waiting.
const EVENTS_PER_TURN_MAX: usize = 4096;

/// If the disk took longer than this, peer messages are read before the node checks which peers are unresponsive.
const DISK_STALL_MAX: Duration = Duration::from_millis(20);

/// Holds changes of replicas back until the log has all earlier batches, which may have records of the old replica.
#[derive(Default)]
pub(crate) struct HeldChanges {
    /// The last batch that the node has issued, until it is durable.
    unsynced: Option<Lsn>,
    /// Each change with the batch that it waits for.
    held: VecDeque<(Option<Lsn>, Change)>,
}

impl HeldChanges {
    fn synced(&mut self, lsn: Lsn) {
        for awaited in self.held.iter_mut().map(|(awaited, _)| awaited).chain([&mut self.unsynced]) {
            awaited.take_if(|awaited| *awaited <= lsn);
        }
    }

    fn pop_ready(&mut self) -> Option<Change> {
        self.held
            .front()
            .is_some_and(|(awaited, _)| awaited.is_none())
            .then(|| self.held.pop_front())?
            .map(|held| held.1)
    }
}

pub(crate) struct NodeThread {
    pub(crate) node: Node,
    pub(crate) events: UnboundedReceiver<Vec<Event>>,
    pub(crate) inbox: Rc<Inbox>,
    pub(crate) transport: Transport,
    pub(crate) log: LogWriter,
    /// The turn's records, not yet on disk.
    pub(crate) unwritten: Vec<Batch>,
    pub(crate) apply: ApplyDispatcher,
    pub(crate) applied: Arc<AppliedEvents>,
    pub(crate) io: Sender<IoJob>,
    pub(crate) outbox: Outbox,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) damage: Arc<Damage>,
    pub(crate) quota: Arc<StorageQuota>,
    pub(crate) locator: Arc<SharedLocator>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) link_meter: LinkMeter,
    pub(crate) stop: watch::Receiver<bool>,
    /// When this node learned that it had been removed from the cluster.
    pub(crate) removed: Option<Instant>,
    /// The value of [`Node::leader_changes`] when the leaders were last published.
    pub(crate) leader_changes: Option<u64>,
    /// When the missing replicas are next published.
    pub(crate) replicas_due: Instant,
    /// When the replicas that make no progress are next published.
    pub(crate) progress_due: Instant,
    /// When the node's report is next published.
    pub(crate) report_due: Instant,
    pub(crate) changes: HeldChanges,
    pub(crate) throttle: Arc<Throttle>,
    /// When the node next learns of the background work of other threads, and of its own wait for a CPU.
    pub(crate) throttle_due: Instant,
}

impl NodeThread {
    /// Runs until the node is told to stop.
    pub(crate) async fn run(mut self) -> Result<(), Fault> {
        let mut timer = Timer::new()?;
        let mut events = Vec::new();
        loop {
            let mut first = Vec::new();
            if events.is_empty() {
                timer.set(self.node.next_deadline())?;
                tokio::select! {
                    biased;
                    _ = self.stop.changed() => return Ok(()),
                    () = self.inbox.arrived() => {}
                    taken = self.events.recv() => match taken {
                        Some(batch) => first = batch,
                        None => return Ok(()),
                    },
                    expired = timer.expired() => expired?,
                }
            } else if *self.stop.borrow() {
                return Ok(());
            }
            self.collect(&mut events, first);
            self.turn(&mut events)?;
            self.end_turn(&mut events).await?;
        }
    }

    /// Collects all waiting events for one turn. `Applied` events come first, since others may depend on them.
    fn collect(&mut self, events: &mut Vec<Event>, mut sent: Vec<Event>) {
        while sent.len() < EVENTS_PER_TURN_MAX
            && let Ok(batch) = self.events.try_recv()
        {
            sent.extend(batch);
        }
        // These are taken last, so that they include all that were queued before any of the others was sent.
        self.applied.take(events);
        self.inbox.drain(events);
        events.append(&mut sent);
    }

    /// Finishes the turn on this thread: applies a small command, and writes the log if the disk is fast.
    async fn end_turn(&mut self, events: &mut Vec<Event>) -> Result<(), Fault> {
        if self.unwritten.is_empty() && !self.apply.has_small() {
            return Ok(());
        }
        // Send the messages of the turn first, so that the other members write their logs at the same time.
        tokio::task::yield_now().await;
        let begun = clock::now();
        self.apply.run_small(&mut self.outbox)?;
        if !self.unwritten.is_empty() {
            let batches = std::mem::take(&mut self.unwritten);
            events.extend(self.log.write(batches)?.map(Event::Persisted));
        }
        if !events.is_empty() || clock::now().since(begun) > DISK_STALL_MAX {
            // Read what peers sent meanwhile before the node announces its flush or looks at the clock again. This
            // takes two passes of the runtime: one to notice that sockets are readable, one to read them.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn turn(&mut self, events: &mut Vec<Event>) -> Result<(), Fault> {
        let now = clock::now();
        self.node.set_spare_bytes(if self.damage.has_unwritable() { 0 } else { self.quota.spare_bytes() });
        for event in events.drain(..) {
            match &event {
                Event::Persisted(lsn) => {
                    self.log.written(*lsn.get());
                    self.changes.synced(*lsn.get());
                }
                Event::TopologyChanged(_) | Event::ReplicaChanged { .. } | Event::ConditionChanged(_) => {
                    (self.leader_changes, self.report_due) = (None, now);
                }
                Event::Applied { group, index } => self.apply.applied(*group, *index),
                _ => self.link_meter.on_event(now, &event),
            }
            self.node.handle(now, event);
        }
        if let Some(group) = self.node.group_with_lost_entries() {
            error!(%group, "the leader has had acknowledgements from this member for entries that it lacks");
            return Err(self.transport.mark_outdated());
        }
        if now >= self.throttle_due {
            self.throttle_due = now + node::budget::INTERVAL;
            let work = self.throttle.exchange(now, self.node.background_share());
            self.node.handle(now, Event::BackgroundWork(work));
        }
        if self.node.next_deadline() <= now {
            self.node.handle(now, Event::Tick);
        }
        let effects = self.node.finish_turn(now);
        if let bytes @ 1.. = self.node.take_admitted_bytes() {
            self.quota.sizes.coming(bytes);
        }
        let held_before = self.changes.held.len();
        for effect in effects {
            self.carry_out(now, effect);
        }
        // The batch of this turn may have followed a change among the effects.
        self.changes.held.range_mut(held_before..).for_each(|(awaited, _)| *awaited = self.changes.unsynced);
        while let Some(change) = self.changes.pop_ready() {
            self.apply.flush();
            hand_over(&self.io, IoJob::ChangeReplica(change));
        }
        self.apply.send_to_thread();
        self.transport.flush();
        self.outbox.flush();
        if self.transport.follow_members() {
            self.link_meter.forget(|id| self.transport.was_removed(id));
        }
        self.applied.end_turn(self.node.waits_for_apply(), events);
        self.publish(now)
    }

    fn carry_out(&mut self, now: Instant, effect: Effect) {
        match effect {
            Effect::Persist(lsn, records) => {
                self.changes.unsynced = Some(lsn);
                self.unwritten.push(Batch { lsn, records });
            }
            Effect::Send(to, message) => self.send(now, to, &message),
            Effect::Apply { group, commands, mark } => {
                let since = std::time::Instant::now();
                self.apply.take(Decided { group, commands, mark, since }, self.log.may_wait());
            }
            Effect::Reply(ticket, response) => self.outbox.push(ticket, Completion::Node(response)),
            Effect::Load(group, request) => hand_over(&self.io, IoJob::Load(group, request)),
            Effect::SnapshotOpen(group, id) => hand_over(&self.io, IoJob::SnapshotOpen(group, id)),
            Effect::SnapshotRead(id) => hand_over(&self.io, IoJob::SnapshotRead(id)),
            Effect::SnapshotClose(id) => hand_over(&self.io, IoJob::SnapshotClose(id)),
            Effect::SnapshotWrite { group, id, sequence, chunk } => {
                hand_over(&self.io, IoJob::SnapshotWrite { group, id, sequence, chunk });
            }
            Effect::SnapshotInstall { group, id, mark, replay } => {
                self.apply.flush();
                hand_over(&self.io, IoJob::SnapshotInstall { group, id, mark, replay });
            }
            Effect::SnapshotDiscard(id) => hand_over(&self.io, IoJob::SnapshotDiscard(id)),
            Effect::ChangeReplica { group, change, topology } => {
                self.changes.held.push_back((None, Change { group, kind: change, topology }));
            }
        }
    }

    fn send(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        self.metrics.peer_sent_messages.add(1);
        self.link_meter.on_send(now, to, message);
        self.transport.send(to, message);
    }

    fn publish(&mut self, now: Instant) -> Result<(), Fault> {
        self.metrics.snapshots.set(self.node.snapshot_counts());
        if self.damage.lacks_state() {
            self.damage.set_lacking(self.node.groups_without_state().collect());
        }
        let Some(status) = self.node.cluster_status() else { return Ok(()) };
        let before = self.node_status.look(|before| (before.leader, before.ballot, before.role));
        if before.0 != status.leader || before.1 != status.ballot {
            if status.leader.is_some() && before.0 != status.leader {
                self.metrics.leader_changes.add(1);
            }
            let leader = status.leader.map_or_else(|| String::from("none"), |leader| format!("{:x}", leader.0));
            info!(role = ?status.role, term = status.ballot.round, leader, "leadership");
        }
        self.publish_groups(now);
        self.publish_progress(now);
        self.publish_placement(now);
        let removed = status.removed.map(|_| *self.removed.get_or_insert(now));
        self.node_status.publish(status);
        if removed.is_some_and(|since| now.since(since) >= REMOVAL_GRACE_PERIOD) {
            return Err(self.transport.removal());
        }
        if self.node.may_leave() {
            self.transport.leave();
        }
        Ok(())
    }

    /// Publishes the leaders, and the missing replicas. Only the locator and the copier know of the groups that keys
    /// are not routed to.
    fn publish_groups(&mut self, now: Instant) {
        let (transactions, topology) = (self.node.transaction_counts(), self.node.topology());
        let is_shown = |group: GroupId| group == GroupId::META || topology.role(group) == Role::Live;
        let changes = Some(self.node.leader_changes());
        if std::mem::replace(&mut self.leader_changes, changes) != changes {
            self.locator.observe(&self.node);
            self.node_status.publish_led(self.node.leaders());
            if transactions.is_some() {
                self.node_status.publish_leaders(self.node.leaders().filter(|(group, _)| is_shown(*group)));
            }
            self.replicas_due = self.replicas_due.min(now + REPLICAS_AFTER_ELECTION);
        }
        let Some(transactions) = transactions else { return };
        if now >= self.replicas_due {
            self.replicas_due = now + REPLICAS_INTERVAL;
            let mut missing = self.node.missing_replicas();
            missing.retain(|(group, _)| is_shown(*group));
            self.node_status.publish_missing(missing);
        }
        self.node_status.publish_transactions(transactions);
    }

    /// Publishes long waits, and the replicas that lag or are stuck, and lets the latter try again.
    fn publish_progress(&mut self, now: Instant) {
        if now < self.progress_due {
            return;
        }
        self.progress_due = now + PROGRESS_INTERVAL;
        self.node_status.publish_long_wait(self.node.long_wait(now));
        let mut lagging = self.node.lagging_replicas(now);
        lagging.retain(|group| *group == GroupId::META || self.node.topology().role(*group) == Role::Live);
        self.node_status.publish_lagging(lagging);
        let stalled = self.node.stalled_replicas(now);
        if !stalled.is_empty() {
            self.apply.retry();
        }
        let before = self.node_status.publish_stalled(stalled.clone());
        log_stall_change(&before, &stalled);
    }

    /// Publishes what administrative calls need. Even an idle node has turns, so this needs no timer.
    fn publish_placement(&mut self, now: Instant) {
        if let Some(replica) = self.node.replica(GroupId::META) {
            self.node_status.publish_membership(replica.membership());
        }
        if now >= self.report_due {
            self.report_due = now + REPORT_INTERVAL;
            self.node_status.publish_report(self.node.report());
            self.node_status.publish_unreachable(self.node.unreachable_members());
        }
    }
}

/// The receiving thread is gone only when it failed, which stops the node, or while the process stops.
fn hand_over<T>(to: &Sender<T>, job: T) {
    drop(to.send(job));
}

/// Logs when the first replica gets stuck, and when the last one recovers.
fn log_stall_change(before: &[GroupId], now: &[GroupId]) {
    if before.is_empty() && !now.is_empty() {
        let groups: Vec<u64> = now.iter().map(|group| group.0).collect();
        warn!(
            ?groups,
            "this member cannot apply its log, and gives up leadership; check the disk of its data directory"
        );
    } else if now.is_empty() && !before.is_empty() {
        info!("this member applies its log again");
    }
}

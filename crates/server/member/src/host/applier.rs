//! Runs decided commands on the state machines, and reports the results to clients, watches and the node. The apply
//! thread does this; the node thread may run an inexpensive command, see `apply_dispatcher`. The install thread
//! replaces, adds or removes the state machine of one group while the others continue.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::limits::{DELETE_BYTES_MAX, DELETE_HELD_BYTES_MAX};
use base::{ClusterVersion, Fault, GroupId, Index, Revision};
use kernel::{Mark, Replay};
use mvcc::{AddedRules, Auth, Machine, ScanLimit, Space, View};
use node::moves::ReplicaChange;
use node::{CommittedCommand, Event, KeyStatus, SnapshotId};
use parking_lot::Mutex;
use placement::Topology;
use storage::disk::is_full;
use storage::{Built, DataDir, Pressure};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::access::state::AuthState;
use crate::host::applied_events::AppliedEvents;
use crate::host::maintenance::Maintenance;
use crate::host::replica_files::ReplicaFiles;
use crate::host::topology_follower::TopologyFollower;
use crate::host::usage::ReceivedBytes;
use crate::limits::ClientLimits;
use crate::metrics::Metrics;
use crate::shared::key_waits::KeyWaits;
use crate::shared::mailbox::{Completion, Outbox};
use crate::shared::member_list::MemberList;
use crate::shared::quota::StorageQuota;
use crate::store::{Stores, topology_in};
use crate::watch::Publisher;

/// Enough for the encoded mark of a group with five members.
const MARK_BYTES: usize = 192;
/// How long apply pauses at a time while the engine's flushes catch up.
const STALL_PAUSE: Duration = Duration::from_millis(1);

/// Decided commands of one group, and its position after them.
pub(crate) struct Decided {
    pub(crate) group: GroupId,
    pub(crate) commands: Vec<CommittedCommand>,
    pub(crate) mark: Mark,
    /// When the commands were queued.
    pub(crate) since: Instant,
}

impl Decided {
    /// Adds the next commands of the same group.
    pub(super) fn append(&mut self, more: Self) {
        self.commands.extend(more.commands);
        self.mark = more.mark;
    }
}

/// Commands that are reported to the node together.
pub(crate) struct Round {
    /// The commands that are not applied yet, with one element for each group.
    pub(crate) groups: VecDeque<Decided>,
    /// The events of the other commands.
    pub(crate) events: Vec<Event>,
    /// The commands that cannot be applied, because they need damaged rows.
    pub(crate) blocked: Vec<Decided>,
}

/// A job for the apply thread.
pub(crate) enum ApplyJob {
    /// Run the commands of one turn of the node.
    Apply(Vec<Decided>),
    /// Try again to run the commands that have met damage.
    Retry,
    /// Pass a snapshot to the install thread, once all earlier jobs are done.
    Install(Received),
    /// Pass a change to the install thread, once all earlier jobs are done.
    ChangeReplica(Change),
}

/// A [`node::Effect::ChangeReplica`].
pub(crate) struct Change {
    pub(crate) group: GroupId,
    pub(crate) kind: ReplicaChange,
    pub(crate) topology: Arc<Topology>,
}

/// A snapshot whose rows are durable in a tree of their own.
pub(crate) struct Received {
    pub(crate) group: GroupId,
    pub(crate) id: SnapshotId,
    pub(crate) built: Built,
    pub(crate) mark: Mark,
    /// The entries that its rows still lack.
    pub(crate) replay: Option<Box<Replay>>,
    /// Set before the node learns the result, so the apply thread knows it at the group's next commands.
    pub(crate) is_installed: Arc<OnceLock<bool>>,
}

/// What the state machines use, and what they report to.
pub(crate) struct Dependencies {
    pub(crate) stores: Arc<Stores>,
    pub(crate) data: Arc<DataDir>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) key_waits: Arc<KeyWaits>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) quota: Arc<StorageQuota>,
    pub(crate) limits: Arc<ClientLimits>,
    pub(crate) auth: Arc<AuthState>,
    pub(crate) member_list: Arc<MemberList>,
    pub(crate) applied: Arc<AppliedEvents>,
    pub(crate) follower: TopologyFollower,
    pub(crate) files: ReplicaFiles,
    pub(crate) received: Arc<ReceivedBytes>,
}

/// The state machines of a node.
pub(crate) struct Applier {
    dependencies: Dependencies,
    machines: Mutex<Machines>,
}

struct Machines {
    by_group: BTreeMap<GroupId, Machine>,
    /// Whether the install thread is replacing or deleting the rows of a group.
    is_installing: bool,
}

/// The result of replacing the rows of a group.
enum Replacement {
    Done,
    /// Nothing has changed.
    Failed(Fault),
}

/// The thread that runs a batch.
#[derive(Clone, Copy)]
enum Thread<'a> {
    /// It may wait for the engine, until this signals that the node stops.
    Apply(&'a watch::Receiver<bool>),
    /// It must neither wait nor scan much.
    Node,
}

/// The result of running a batch of commands.
enum Batch {
    /// So many of them are applied.
    Applied(usize),
    /// None is applied, because they have reached the scan limit or met damage.
    Interrupted,
    /// None is applied, because the node stops. The group has no state machine any more, and the next start applies
    /// them from the log.
    Abandoned,
}

impl Applier {
    /// Opens the state machines of all groups.
    pub(crate) fn open(dependencies: Dependencies) -> Result<Self, Fault> {
        let machines = Mutex::new(Machines { by_group: BTreeMap::new(), is_installing: false });
        let applier = Self { dependencies, machines };
        applier.dependencies.stores.each().into_keys().try_for_each(|group| applier.add_group(group))?;
        Ok(applier)
    }

    /// Opens the state machine of a group, before the node starts its replica.
    fn add_group(&self, group: GroupId) -> Result<(), Fault> {
        let dependencies = &self.dependencies;
        let machine = Machine::open(&*dependencies.stores.of(group)?)?;
        dependencies.stores.routing.learn_rules(group, machine.rules())?;
        dependencies.stores.freshness.applied(group, &[], &machine.state());
        dependencies.publisher.applied(group, machine.state().revision, &machine, None);
        dependencies.limits.meters.forget(group);
        // Only the meta group decides alarms, limits, users, members and the cluster version.
        if group == GroupId::META {
            dependencies.limits.publish(machine.limits());
            dependencies.quota.alarmed(machine.alarms());
            dependencies.auth.publish(machine.auth(), machine.is_fenced());
            self.publish_switch(&machine)?;
            dependencies.auth.reached(node::applied_index(machine.mark())?);
            self.publish_import(&machine);
        }
        self.machines.lock().by_group.insert(group, machine);
        Ok(())
    }

    /// How far maintenance of the engine lags behind.
    pub(crate) fn pressure(&self) -> Pressure {
        self.dependencies.stores.engine().write_stall()
    }

    /// Waits until the engine's flushes and compactions can keep up with another write. Breaks if the node stops,
    /// because the flushing thread may be gone.
    pub(crate) fn wait_for_engine(&self, stop: &watch::Receiver<bool>) -> ControlFlow<()> {
        std::thread::sleep(self.dependencies.stores.engine().take_write_delay());
        while self.pressure() == Pressure::Full {
            if *stop.borrow() {
                return ControlFlow::Break(());
            }
            self.dependencies.maintenance.wake();
            std::thread::sleep(STALL_PAUSE);
        }
        ControlFlow::Continue(())
    }

    /// The deleted values that a batch keeps, instead of copying them to history in steps. On a full disk, that is all
    /// that a delete may have: the steps would use up the engine's buffers, and block the compaction that frees space.
    fn held_bytes_max(&self) -> usize {
        if self.dependencies.quota.is_disk_full() || self.dependencies.stores.engine().waits_for_space() {
            return crate::memory::delete_bytes_max().unwrap_or(DELETE_BYTES_MAX);
        }
        DELETE_HELD_BYTES_MAX
    }

    /// Lets the engine catch up between the history copies of a large delete. Breaks if the node stops.
    fn pause_copying(&self, stop: &watch::Receiver<bool>) -> ControlFlow<()> {
        self.dependencies.maintenance.wake();
        self.wait_for_engine(stop)
    }

    /// Runs the commands of each group in one atomic batch and responds to the clients that wait for them. Returns
    /// early after a full batch, and leaves the rest in the round. Breaks if the node stops; nothing may follow then.
    pub(crate) fn apply(
        &self,
        round: &mut Round,
        outbox: &mut Outbox,
        stop: &watch::Receiver<bool>,
    ) -> Result<ControlFlow<()>, Fault> {
        let mut machines = self.machines.lock();
        while let Some(decided) = round.groups.front_mut() {
            let count =
                match self.apply_group(&mut machines, decided, Thread::Apply(stop), outbox, &mut round.events)? {
                    Batch::Applied(count) => count,
                    Batch::Interrupted => {
                        round.blocked.extend(round.groups.pop_front());
                        continue;
                    }
                    Batch::Abandoned => {
                        self.finish_round(Vec::new(), outbox);
                        return Ok(ControlFlow::Break(()));
                    }
                };
            decided.commands.drain(..count);
            if !decided.commands.is_empty() {
                self.finish_round(Vec::new(), outbox);
                return Ok(ControlFlow::Continue(()));
            }
            round.groups.pop_front();
        }
        self.finish_round(std::mem::take(&mut round.events), outbox);
        Ok(ControlFlow::Continue(()))
    }

    /// Like [`Self::apply`], unless the calling thread would have to wait or to scan much. Returns whether it did.
    pub(super) fn try_apply(&self, decided: &Decided, outbox: &mut Outbox) -> Result<bool, Fault> {
        // An installation blocks all writers of the engine while it syncs the new list of tables.
        let Some(mut machines) = self.machines.try_lock().filter(|machines| !machines.is_installing) else {
            return Ok(false);
        };
        let mut events = Vec::new();
        let is_applied = self.pressure() == Pressure::None
            && matches!(
                self.apply_group(&mut machines, decided, Thread::Node, outbox, &mut events)?,
                Batch::Applied(_)
            );
        if is_applied {
            self.finish_round(events, outbox);
        }
        Ok(is_applied)
    }

    #[cfg(test)]
    pub(super) fn is_installing(&self) -> bool {
        self.machines.lock().is_installing
    }

    /// Takes out the state machine of a group, so that no command can run on rows that are being replaced.
    fn suspend(&self, group: GroupId) -> Option<Machine> {
        let mut machines = self.machines.lock();
        machines.is_installing = true;
        machines.by_group.remove(&group)
    }

    /// Makes a received snapshot the group's state, or reports it as failed if the disk is full or the old rows have
    /// damage that no scrub has located. This takes time proportional to the group's rows; other groups continue to
    /// apply. Its earlier commands must be applied or blocked.
    pub(crate) fn install(&self, snapshot: Received, on_full_disk: impl FnOnce()) -> Result<(), Fault> {
        let Received { group, id, built, mark, replay, is_installed } = snapshot;
        let replayed = replay.map_or(Ok(()), |replay| self.dependencies.files.replay_onto(&built, *replay, &mark));
        let replaced = self.suspend(group).expect("a group that receives a snapshot has a state machine");
        let replacement = match replayed {
            Ok(()) => self.replace_rows(group, node::applied_index(replaced.mark())?, built)?,
            Err(fault @ Fault::Io { .. }) if !is_full(&fault) => return Err(fault),
            Err(fault) => Replacement::Failed(fault),
        };
        is_installed.get_or_init(|| matches!(replacement, Replacement::Done));
        let (machine, events) = match replacement {
            Replacement::Done => self.publish_installed(group, id)?,
            Replacement::Failed(fault) => {
                warn!(%group, %fault, "cannot install the snapshot; the leader will send it again");
                if is_full(&fault) {
                    on_full_disk();
                }
                (replaced, vec![Event::SnapshotFailed { id }])
            }
        };
        let mut machines = self.machines.lock();
        machines.by_group.insert(group, machine);
        machines.is_installing = false;
        drop(machines);
        self.dependencies.received.lock().remove(&group);
        // This comes last, because the node responds with further commands and releases reads of the new state.
        self.dependencies.applied.push_and_wake(events);
        Ok(())
    }

    /// Whether work that has failed with this fault can be repeated when there is disk space, or after a repair.
    pub(super) fn is_temporary(&self, fault: &Fault) -> bool {
        is_full(fault) || self.dependencies.stores.engine().is_damage(fault)
    }

    /// Creates, deletes or recovers a replica, and returns the events for the node. All earlier work of the group must
    /// be done. After a [temporary](Self::is_temporary) fault the group has no replica, and the call can be repeated.
    pub(super) fn change_replica(&self, change: &Change) -> Result<Vec<Event>, Fault> {
        let Dependencies { stores, files, publisher, key_waits, .. } = &self.dependencies;
        let group = change.group;
        if self.suspend(group).is_some() {
            if stores.is_live(group) {
                let _between_batches = self.machines.lock();
                publisher.enable_feed();
            }
            stores.remove(group);
            self.dependencies.limits.meters.forget(group);
            publisher.forget(group);
            key_waits.anything();
        }
        let changed = files.change(group, change.kind, &change.topology);
        self.machines.lock().is_installing = false;
        let Some(start) = changed? else { return Ok(vec![Event::ReplicaChanged { group, start: None }]) };
        stores.add_filling(group)?;
        self.add_group(group)?;
        let started = Event::ReplicaChanged { group, start: Some(Box::new(start)) };
        Ok([started].into_iter().chain(loaded_events(group, &*stores.of(group)?.view())?).collect())
    }

    /// Follows the topology in a view of group 0. Returns the event for the node, if the topology is new. The caller
    /// has locked the machines, since watches may switch to the feed.
    fn follow_topology(&self, view: &dyn View) -> Result<Option<Event>, Fault> {
        let Some(topology) = topology_in(view)?.map(Arc::new) else { return Ok(None) };
        self.dependencies.files.note_topology(&topology)?;
        let Dependencies { stores, follower, applied, .. } = &self.dependencies;
        if stores.routing.is_switched_by(&topology) && stores.table().is_none() {
            // This member has missed the start of the first split. The node must have become partitioned by the time
            // that a request is routed to a partition.
            applied.push([Event::TopologyChanged(Arc::clone(&topology))]);
        }
        Ok(follower.follow(&topology)?.then_some(Event::TopologyChanged(topology)))
    }

    /// Replaces the rows of a group and its mark in one durable step. The old ones are `applied` up to there.
    fn replace_rows(&self, group: GroupId, applied: Index, built: Built) -> Result<Replacement, Fault> {
        let (engine, space) = (self.dependencies.stores.engine(), Space::of(group)?);
        // Without other groups the engine switches to the new tree. If that fails, either tree may be current on disk.
        let may_switch = engine.groups().iter().chain([&space]).all(|space| space.is_first());
        // The mark row may be among the damaged ones, but this copy is in memory.
        let is_unchanged =
            || Ok::<_, Fault>(engine.persisted_mark(space)?.unwrap_or_default().position.index <= applied);
        match self.dependencies.maintenance.sweep_lock.exclude(group, || engine.install(built)) {
            Ok(()) => Ok(Replacement::Done),
            Err(fault) if may_switch && is_full(&fault) => Err(fault),
            Err(fault) if self.is_temporary(&fault) && is_unchanged()? => Ok(Replacement::Failed(fault)),
            Err(fault) => Err(fault),
        }
    }

    /// Publishes the state that a snapshot has brought. Returns its state machine, and the events for the node.
    ///
    /// The new rows are visible before this, like those of any batch. Until the freshness has them, reads of several
    /// partitions stay at older revisions, which the snapshot's history serves or rejects as compacted.
    fn publish_installed(&self, group: GroupId, id: SnapshotId) -> Result<(Machine, Vec<Event>), Fault> {
        let store = self.dependencies.stores.of(group)?;
        let machine = Machine::open(&*store)?;
        self.dependencies.limits.meters.forget(group);
        self.publish_auth(group, machine.auth(), machine.is_fenced(), node::applied_index(machine.mark())?);
        self.publish_rules(group, &AddedRules::default(), machine.rules())?;
        // Watches read the changes up to here from the history that came with the snapshot.
        self.dependencies.publisher.applied(group, Revision::default(), &machine, None);
        if group == GroupId::META {
            self.publish_switch(&machine)?;
            self.publish_import(&machine);
        }
        self.dependencies.key_waits.anything();
        self.dependencies.stores.freshness.applied(group, &[], &machine.state());
        self.dependencies.stores.freshness.report_applied();
        // The sweep resumes, and the new mark is a checkpoint.
        self.dependencies.maintenance.wake();
        let (view, version) = (store.view(), machine.cluster_version());
        let mut events = Vec::new();
        if group == GroupId::META {
            self.dependencies.limits.publish(machine.limits());
            self.dependencies.quota.alarmed(machine.alarms());
            self.dependencies.member_list.load(mvcc::members(&*view)?);
            self.dependencies.data.raise_format(version)?;
            self.dependencies.stores.engine().raise_format(version);
            self.dependencies.member_list.reached(version);
            let _between_batches = self.machines.lock();
            events.extend(self.follow_topology(&*view)?);
        }
        events.extend(loaded_events(group, &*view)?);
        events.push(Event::SnapshotInstalled { id });
        Ok((machine, events))
    }

    /// Ends a round, with the machines still locked. The client threads and the node are woken once for all groups.
    fn finish_round(&self, events: Vec<Event>, outbox: &mut Outbox) {
        outbox.flush();
        self.dependencies.stores.freshness.report_applied();
        let is_urgent = |event: &Event| match event {
            Event::ReservationLoaded { import_cursor, .. } => import_cursor.is_none(),
            _ => matches!(event, Event::TopologyChanged(_)),
        };
        match events.iter().any(is_urgent) {
            true => self.dependencies.applied.push_and_wake(events),
            false => self.dependencies.applied.push(events),
        }
        if self.dependencies.stores.engine().wants_maintenance() {
            self.dependencies.maintenance.wake();
        }
    }

    /// Applies one batch.
    fn apply_group(
        &self,
        machines: &mut Machines,
        decided: &Decided,
        thread: Thread<'_>,
        outbox: &mut Outbox,
        events: &mut Vec<Event>,
    ) -> Result<Batch, Fault> {
        let Decided { group, since, .. } = *decided;
        let machine = machines.by_group.get_mut(&group).expect("a group applies nothing while it installs a snapshot");
        let stores = &self.dependencies.stores;
        let store = stores.of(group)?;
        let started = Instant::now();
        let (before, version_before) = (machine.state().revision, machine.cluster_version());
        let (keys_before, was_fenced) = (KeyStatus::of(&machine.state()), machine.is_fenced());
        let is_standby = group == GroupId::META && machine.import().is_some();
        let rules_before = Arc::clone(machine.rules());
        let interrupted = |fault| if stores.engine().is_damage(&fault) { Ok(Batch::Interrupted) } else { Err(fault) };
        let mut apply = match machine.begin(store.view()) {
            Ok(apply) => apply,
            Err(fault) => return interrupted(fault),
        };
        apply.bound_responses(crate::memory::responses_bytes_max());
        apply.move_references();
        // The target of a split learns its version only when it opens.
        let reached = version_before.max(self.dependencies.member_list.cluster_version());
        if matches!(thread, Thread::Apply(_)) && reached >= ClusterVersion::LARGE_DELETES {
            apply.defer_history(self.held_bytes_max());
        }
        // What a target imports is not news.
        let has_waits = || self.dependencies.key_waits.any() && (group == GroupId::META || stores.is_live(group));
        let waited_for = has_waits();
        let is_kept = waited_for || self.dependencies.publisher.is_wanted(group);
        if is_kept {
            apply.keep_changes();
        }
        let meters = &self.dependencies.limits.meters;
        if meters.has_any(group) {
            apply.keep_usage_changes();
        }
        let (mut replies, mut count) = (Vec::new(), 0);
        let mut run = || -> Result<(), Fault> {
            while let Some(task) = decided.commands.get(count).filter(|_| count == 0 || !apply.is_full()) {
                replies.extend(task.reply.zip(apply.command(&task.payload, task.reply.is_some())?));
                count += 1;
            }
            Ok(())
        };
        let result = match thread {
            Thread::Apply(_) => Some(run()),
            Thread::Node => ScanLimit::BRIEF.apply(run),
        };
        match result {
            Some(Ok(())) => {}
            Some(Err(fault)) => return interrupted(fault),
            None => return Ok(Batch::Interrupted),
        }
        let (commands, rest) = decided.commands.split_at(count);
        let mark = commands.last().filter(|_| !rest.is_empty()).map_or(&decided.mark, |last| &last.mark);
        let index = mark.position.index;
        let mut encoded = Vec::with_capacity(MARK_BYTES);
        kernel::wire::encode_mark(mark, &mut encoded);
        let compacted = apply.state().compacted;
        let is_stamped = apply.stamped() == count;
        let (leases, steps, revisions) = (apply.take_lease_changes(), apply.take_txn_steps(), apply.take_revisions());
        let (members_changed, topology_changed) = (apply.members_changed(), apply.topology_changed());
        let version = apply.cluster_version();
        let usage_changes = apply.take_usage_changes();
        let copies = apply.take_history_copies();
        let (batch, changes) = apply.finish(encoded.into());
        self.dependencies.metrics.rows_written.add(batch.rows.len() as u64);
        // Nothing is published before the copies are complete, because the batch may be abandoned until then.
        let commit = || -> Result<ControlFlow<()>, Fault> {
            if version > version_before && group == GroupId::META {
                self.dependencies.data.raise_format(version)?;
                self.dependencies.stores.engine().raise_format(version);
                self.dependencies.member_list.reached(version);
                info!(level = %version, "the cluster version was raised");
            }
            // Publish the auth state before any write made under it becomes visible.
            self.publish_auth(group, machine.auth(), machine.is_fenced(), index);
            if !Arc::ptr_eq(&rules_before, machine.rules()) {
                self.publish_rules(group, &rules_before, machine.rules())?;
            }
            store.write(batch)?;
            Ok(ControlFlow::Continue(()))
        };
        let written = match thread {
            Thread::Apply(stop) if !copies.is_empty() => stores.engine().keeping_sizes(|| {
                let copied = copies.write(&*store, &|| self.pause_copying(stop))?;
                if copied.is_break() { Ok(copied) } else { commit() }
            })?,
            Thread::Apply(_) | Thread::Node => commit()?,
        };
        if written.is_break() {
            // The state machine is ahead of its store.
            machines.by_group.remove(&group);
            return Ok(Batch::Abandoned);
        }
        if group == GroupId::META {
            self.publish_switch(machine)?;
        }
        meters.applied(group, index, machine.state().newest(), usage_changes.as_deref());
        if let Some(first_stamp) = revisions.first().filter(|_| is_stamped) {
            self.dependencies.publisher.stamped(group, &machine.state(), *first_stamp);
        }
        stores.freshness.applied(group, &revisions, &machine.state());
        let is_complete = !machine.has_dropped_changes(before);
        match waited_for && is_complete {
            true => self.dependencies.key_waits.changed(&changes),
            // Requests that registered since the batch began may have read the state before it: wake them all.
            false if has_waits() => self.dependencies.key_waits.anything(),
            false => {}
        }
        self.dependencies.publisher.applied(group, before, machine, (is_kept && is_complete).then_some(changes));
        let keys = KeyStatus::of(&machine.state());
        if keys != keys_before {
            self.publish_key_status(group, keys);
        }
        match (was_fenced, machine.is_fenced()) {
            (false, true) => info!("the cluster is fenced for a switch: writes are refused"),
            (true, false) => info!("the fence is lifted: writes are accepted"),
            (false, false) | (true, true) => {}
        }
        if is_standby {
            self.publish_import(machine);
        }
        if group == GroupId::META {
            self.dependencies.limits.publish(machine.limits());
            self.dependencies.quota.alarmed(machine.alarms());
        }
        self.dependencies.maintenance.compacted(compacted);

        if members_changed {
            self.dependencies.member_list.load(mvcc::members(&*store.view())?);
            // Flushed at once: after a restart the node needs these addresses to reach the others, before it can apply
            // the rest of the log.
            self.dependencies.maintenance.flush();
        }
        let followed = if topology_changed { self.follow_topology(&*store.view())? } else { None };
        let took = started.elapsed();
        self.dependencies.metrics.engine_write.observe(took);
        self.dependencies.metrics.applied_in(took);
        self.dependencies.metrics.commands_applied.add(count as u64);
        self.dependencies.metrics.command_bytes.add(commands.iter().map(|task| task.payload.len() as u64).sum());

        let waited = if replies.is_empty() { Duration::ZERO } else { since.elapsed() };
        for (ticket, outcome) in replies {
            outbox.push(ticket, Completion::Applied(outcome, waited));
        }
        let changed = (!leases.is_empty()).then_some(Event::LeasesChanged { group, changes: leases });
        let stepped = (!steps.is_empty()).then_some(Event::TransactionsChanged { group, steps });
        let is_reloaded =
            is_standby || group == GroupId::META && (keys, machine.is_fenced()) != (keys_before, was_fenced);
        let reloaded = is_reloaded.then(|| Event::reservation_of(group, &*store.view())).transpose()?;
        let changed = followed.into_iter().chain(changed).chain(stepped).chain(reloaded);
        let raised = (version > version_before).then_some(Event::ClusterVersionReached { group, version });
        events.extend(changed.chain(raised).chain(rest.is_empty().then_some(Event::Applied { group, index })));
        Ok(Batch::Applied(count))
    }

    /// Publishes that a split has sealed, reopened or retired a store.
    fn publish_key_status(&self, group: GroupId, keys: KeyStatus) {
        let Dependencies { stores, key_waits, maintenance, .. } = &self.dependencies;
        match keys {
            KeyStatus::Sealed => info!(partition = group.0, "sealed for a split: requests wait until it ends"),
            KeyStatus::Served => {
                info!(partition = group.0, "the split was aborted: requests are served again");
                stores.reopened();
                key_waits.anything();
            }
            KeyStatus::Retired => {
                info!(partition = group.0, "the keys have moved to other partitions; removing the old copy");
                maintenance.wake();
            }
        }
    }

    /// Publishes the import cursor of group 0, and with it what the partitions have applied up to there.
    fn publish_import(&self, meta: &Machine) {
        let Dependencies { stores, publisher, key_waits, .. } = &self.dependencies;
        let (cursor, revision) = (meta.import().map(|import| import.cursor.revision), meta.state().revision);
        match (stores.is_importing(), cursor.is_some()) {
            (false, false) => return,
            (false, true) => {
                info!(%revision, "the cluster is a standby: writes are refused until the import is finished")
            }
            (true, false) => info!(%revision, "the import is finished: writes are accepted"),
            (true, true) => {}
        }
        // Views come first: they must show every revision that is reported as complete.
        stores.imported(cursor);
        stores.freshness.with(|freshness| freshness.imported(cursor));
        publisher.imported(cursor);
        key_waits.anything();
    }

    /// Publishes whether a switch is committed. Watches and waiting requests are woken, so that they end.
    fn publish_switch(&self, meta: &Machine) -> Result<(), Fault> {
        let Dependencies { stores, auth, publisher, key_waits, .. } = &self.dependencies;
        let is_committed =
            meta.is_fenced() && mvcc::Replication::load(&*stores.of(GroupId::META)?.view())?.is_committed;
        if auth.publish_switch(is_committed) {
            info!("the switch is committed: watches and linearizable reads are refused");
            publisher.wake_all();
            key_waits.anything();
        }
        Ok(())
    }

    /// Publishes users and roles. Watches that have lost their permission are cancelled before they receive later
    /// changes.
    fn publish_auth(&self, group: GroupId, auth: &Arc<Auth>, is_fenced: bool, index: Index) {
        if group != GroupId::META {
            return;
        }
        if self.dependencies.auth.publish(auth, is_fenced) {
            self.dependencies.publisher.wake_all();
        }
        self.dependencies.auth.reached(index);
    }

    /// Publishes a store's new partition rules. Watches of the affected keys switch to all partitions before any such
    /// key is written.
    fn publish_rules(&self, group: GroupId, before: &AddedRules, rules: &AddedRules) -> Result<(), Fault> {
        self.dependencies.stores.routing.learn_rules(group, rules)?;
        if group != GroupId::META && !self.dependencies.stores.is_live(group) {
            // A target inherits the rules of its source.
            return Ok(());
        }
        let new = rules.all().iter().skip(before.all().len());
        new.into_iter().try_for_each(|rule| self.dependencies.publisher.reroute(&rule.prefix))
    }
}

/// The events that load the leases, the transactions, the revision reservation and the cluster version of a group's
/// store into the node.
pub(crate) fn loaded_events(group: GroupId, view: &dyn View) -> Result<[Event; 4], Fault> {
    Ok([
        Event::LeasesLoaded { group, leases: mvcc::leases(view)? },
        Event::TransactionsLoaded { group, kept: mvcc::txn_records(view)? },
        Event::reservation_of(group, view)?,
        Event::ClusterVersionReached { group, version: mvcc::cluster_version(view)? },
    ])
}

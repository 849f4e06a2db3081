//! The state machine: applies log entries, and produces one atomic batch of rows and the responses.
//!
//! Invariant: the rows, the state and the caller's mark (its log position) reach the engine in one batch or not at all,
//! so after a crash the entries after the mark are applied again with the same result. A rejected command changes
//! nothing.
//!
//! Group 0 counts its own revisions. In every other group, each write carries its revision (see [`Stamped`]) and
//! cluster-wide commands are rejected. Those groups store no alarms or users, so a host checks both against group 0.
//!
//! [`Apply`] checks each command and passes it to the parts of the batch, each of which owns its state:
//!
//! | part | state |
//! |---|---|
//! | `staged_store` | the rows, the revision, the compaction floor, the split state, and the changes for watches |
//! | `cluster` | alarms, the cluster version, partition rules, users and roles, limits, the fence |
//! | `leases` | the lease changes to report |
//! | `members` | whether the members or the topology have changed |
//! | `import` | the progress of an import |
//! | `txn_table`, `txn_rows` | the records of cross-partition transactions, and their pages |
//! | `txn_queue` | the order and the keys of the open ones |
//!
//! The other modules have no state. Their functions take the parts that they use.
//!
//! [`Stamped`]: crate::Stamped

mod cluster;
mod commits;
mod import;
mod import_leases;
mod kv;
mod lease_copies;
mod leases;
mod members;
mod merge;
mod planted;
mod prepared;
mod refound;
mod restore;
mod split;
mod staged_store;
mod txn_participant;
mod txn_queue;
mod txn_rows;
mod txn_table;

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision, Threshold, limits};
use bytes::Bytes;

use crate::apply::cross_partition::footprint;
use crate::apply::import_plan::LastWritten;
use crate::apply::legacy::batch::BatchPart;
use crate::metadata::auth::Auth;
use crate::metadata::commit_records;
use crate::metadata::import::ImportState;
use crate::metadata::journal::Journal;
use crate::metadata::lease::LeaseChange;
use crate::metadata::limits::LimitSet;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::replication::Replication;
use crate::metadata::reserved_revisions;
use crate::model::alarm::Alarm;
use crate::model::command::{Command, LeaseStep};
use crate::model::import::{Import, ImportChanges, ImportCursor};
use crate::model::outcome::{Change, Outcome, OutcomeResult};
use crate::model::reject::{ReadError, Reject};
use crate::model::replication::ReplicationChange;
use crate::model::response_budget::Budget;
use crate::model::split::{MergeStep, SplitStep};
use crate::model::validate::Limits;
use crate::read::key_counts::Buckets;
use crate::read::usage::Usage;
use crate::store::engine::{Batch, Engine, View};
use crate::store::group_prefix::Space;
use crate::store::history_copies::HistoryCopies;
use crate::store::keys;
use crate::store::state::{State, mark, state};
use cluster::Settings;
use import::Importer;
use leases::Leases;
use members::Members;
use prepared::{HeldBack, Prepared};
use staged_store::{Finished, StagedStore};
use txn_participant::Participant;
pub use txn_participant::{Advanced, TxnStep};
use txn_queue::Queue;
use txn_table::{TxnChanges, TxnTable};
pub use txn_table::{TxnRecords, has_txn_records, txn_records};

/// Higher than any revision that the oracle allocates, and far from integer overflow.
const REVISION_MAX: i64 = 1 << 62;

/// The in-memory state of one group's store, matching what its engine holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    space: Space,
    state: State,
    mark: Option<Bytes>,
    settings: Settings,
    buckets: Buckets,
    txns: TxnTable,
    /// A batch takes it, so it is also empty after one that was dropped.
    queue: Queue,
    prepared: Prepared,
    held_back: HeldBack,
    importer: Importer,
}

impl Machine {
    /// Loads the state from `engine`.
    pub fn open(engine: &dyn Engine) -> Result<Self, Fault> {
        Self::of_view(&*engine.view(), engine.space())
    }

    /// Loads the state from a view of the store of `space`.
    pub fn of_view(view: &dyn View, space: Space) -> Result<Self, Fault> {
        let state = state(view)?;
        let buckets = if state.is_retired() { Buckets::default() } else { Buckets::load(view, state.keys)? };
        let settings = Settings::load(view)?;
        let txns = TxnTable::load(view)?;
        let (prepared, held_back) = (Prepared::load(&txns, &state), HeldBack::load(view, &state)?);
        let (mark, importer) = (mark(view)?, Importer::load(view)?);
        let queue = Queue::load(&txns)?;
        Ok(Self { space, state, mark, settings, buckets, txns, queue, prepared, held_back, importer })
    }

    /// The group that owns the store.
    #[must_use]
    pub fn space(&self) -> Space {
        self.space
    }

    /// The revision, compaction floor and counters after the last finished batch.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// What the caller passed to the last [`Apply::finish`]; none in a fresh store.
    #[must_use]
    pub fn mark(&self) -> Option<Bytes> {
        self.mark.clone()
    }

    /// The active alarms after the last finished batch.
    #[must_use]
    pub fn alarms(&self) -> &[Alarm] {
        self.settings.alarms()
    }

    /// The cluster version after the last finished batch.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.settings.cluster_version()
    }

    /// Users and roles after the last finished batch.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        self.settings.auth()
    }

    /// The partition rules added at run time, after the last finished batch.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        self.settings.rules()
    }

    /// The limits for clients after the last finished batch.
    #[must_use]
    pub fn limits(&self) -> &Arc<LimitSet> {
        self.settings.limits()
    }

    /// Whether the last batch, which began at revision `before`, has omitted changes because too many had to wait for a
    /// prepared transaction, or because it has [deferred history](Apply::defer_history).
    #[must_use]
    pub fn has_dropped_changes(&self, before: Revision) -> bool {
        before < self.held_back.dropped_through.min(self.state.revision)
    }

    /// Whether the fence is set after the last finished batch.
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        self.settings.is_fenced()
    }

    /// The progress of the import after the last finished batch, if the store imports.
    #[must_use]
    pub fn import(&self) -> Option<ImportState> {
        self.importer.state()
    }

    /// Starts a batch. `view` must show everything of the batch before, and nothing else may write but
    /// [`sweep`](crate::sweep) until this one is written.
    pub fn begin(&mut self, view: Box<dyn View>) -> Result<Apply<'_>, Fault> {
        let shown = state(&*view)?;
        assert!(shown == self.state, "the view shows {shown:?}, the machine is at {:?}", self.state);
        let view = self.buckets.over(view);
        Ok(Apply {
            store: StagedStore::new(view, self.cluster_version(), self.space, self.state, self.prepared.clone()),
            settings: self.settings.clone(),
            leases: Leases::default(),
            members: Members::default(),
            importer: self.importer,
            txns: TxnChanges::new(&self.txns),
            queue: if self.queue.is_empty() { Queue::load(&self.txns)? } else { std::mem::take(&mut self.queue) },
            txn_steps: Vec::new(),
            txn_read_bytes_left: txn_participant::READ_BYTES_MAX,
            revisions: Vec::new(),
            stamped: 0,
            has_switched: false,
            response_bytes_left: limits::RESPONSES_BYTES_MAX,
            broken: false,
            machine: self,
        })
    }
}

/// A batch in progress. It has no effect if it is dropped without [`finish`](Self::finish).
pub struct Apply<'a> {
    machine: &'a mut Machine,
    store: StagedStore,
    settings: Settings,
    leases: Leases,
    members: Members,
    importer: Importer,
    txns: TxnChanges,
    queue: Queue,
    txn_steps: Vec<TxnStep>,
    txn_read_bytes_left: usize,
    revisions: Vec<Revision>,
    stamped: usize,
    has_switched: bool,
    /// The bytes of pairs that the responses of this batch may still contain in total.
    response_bytes_left: usize,
    /// A fault left a command half staged.
    broken: bool,
}

impl Apply<'_> {
    /// From now on collects the changes of each command for [`finish`](Self::finish).
    pub fn keep_changes(&mut self) {
        self.store.keep_changes();
    }

    /// Once the batch has deleted more than `held_bytes_max` of values, it leaves out the history rows of further ones,
    /// and [drops its changes](Machine::has_dropped_changes). The caller must take and write the
    /// [copies](Self::take_history_copies). The responses and the resulting store are the same.
    ///
    /// A store that other members compare or receive may do so from [`ClusterVersion::LARGE_DELETES`] on.
    pub fn defer_history(&mut self, held_bytes_max: usize) {
        self.store.rows.defer_history(held_bytes_max);
    }

    /// From now on, a large value that no response or change needs moves to history without being read: the batch has
    /// the [abridged](crate::abridge_row) row of the view. It must then be written to the engine of that view.
    pub const fn move_references(&mut self) {
        self.store.rows.moves_references = true;
    }

    /// The [deferred](Self::defer_history) rows. Call this after the last command, and write them before the batch.
    pub fn take_history_copies(&mut self) -> HistoryCopies {
        self.store.rows.take_history_copies()
    }

    /// From now on collects how each write changes the usage of its key.
    pub fn keep_usage_changes(&mut self) {
        self.store.usage_changes.get_or_insert_default();
    }

    /// Stops collecting the changes of usage, and returns them; `None` if they were not kept.
    pub fn take_usage_changes(&mut self) -> Option<Vec<(Bytes, Usage)>> {
        self.store.usage_changes.take()
    }

    /// The lease changes since the last call, in order, for the component that tracks their expiry.
    pub fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        self.leases.take_changes()
    }

    /// What the entries so far did about transactions over several partitions, since the last call.
    pub fn take_txn_steps(&mut self) -> Vec<TxnStep> {
        std::mem::take(&mut self.txn_steps)
    }

    /// The number of stamped commands so far.
    #[must_use]
    pub const fn stamped(&self) -> usize {
        self.stamped
    }

    /// The revisions of the stamped commands since the last call, whether or not they wrote anything, and the
    /// padding of an old batch. An ordered transaction is issued one for each participant, and uses the last. Each
    /// participant reports its own, so all are reported only when all have prepared.
    pub fn take_revisions(&mut self) -> Vec<Revision> {
        std::mem::take(&mut self.revisions)
    }

    /// Whether any member record changed.
    #[must_use]
    pub fn members_changed(&self) -> bool {
        self.members.members_changed()
    }

    /// Whether the topology was replaced.
    #[must_use]
    pub fn topology_changed(&self) -> bool {
        self.members.topology_changed()
    }

    /// Whether a [switch](SplitStep::switch) has succeeded in this batch, and so has replaced the notes of leases.
    #[must_use]
    pub fn has_switched(&self) -> bool {
        self.has_switched
    }

    /// The progress of the import after the commands so far, if the store imports.
    #[must_use]
    pub fn import(&self) -> Option<ImportState> {
        self.importer.state()
    }

    /// The cluster version after the commands so far.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.settings.cluster_version()
    }

    /// Users and roles after the commands so far.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        self.settings.auth()
    }

    /// Whether the fence is set after the commands so far.
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        self.settings.is_fenced()
    }

    /// The partition rules after the commands so far.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        self.settings.rules()
    }

    /// Limits the remaining responses of this batch to this many bytes of pairs in total, instead of
    /// [`limits::RESPONSES_BYTES_MAX`].
    pub fn bound_responses(&mut self, bytes_max: usize) {
        self.response_bytes_left = bytes_max;
    }

    /// The revision, compaction floor and counters after the commands so far.
    #[must_use]
    pub fn state(&self) -> State {
        *self.store.state()
    }

    /// Whether the batch should end before another command. The size of a command does not show what it needs: every
    /// pair that it replaces or deletes moves to history, and may stay in memory until the batch is written.
    #[must_use]
    pub fn is_full(&self) -> bool {
        Threshold::BatchBytes.is_exceeded_by(self.store.rows.bytes())
    }

    /// Applies one log entry. With `want_outcome` the response is returned; without it, reads inside transactions are
    /// skipped. A response above [`limits::RESPONSE_BYTES_MAX`] becomes [`OutcomeResult::ResponseTooLarge`].
    pub fn command(&mut self, payload: &Bytes, want_outcome: bool) -> Result<Option<Outcome>, Fault> {
        let command =
            Command::decode(payload.clone()).map_err(|error| Fault::corrupt("log entry", error.to_string()))?;
        self.execute(&command, want_outcome)
    }

    /// Applies one command, like [`command`](Self::command) without the bytes.
    pub fn execute(&mut self, command: &Command, want_outcome: bool) -> Result<Option<Outcome>, Fault> {
        assert!(!self.broken, "a batch was continued after a fault");
        let granted = if want_outcome { self.response_bytes_left.min(limits::RESPONSE_BYTES_MAX) } else { 0 };
        let mut budget = if want_outcome { Budget::new(granted) } else { Budget::none() };
        let result = match self.at_its_revision(command, &mut budget) {
            Ok(_) if !budget.is_open() => OutcomeResult::ResponseTooLarge,
            Ok(result) => result,
            Err(ReadError::Reject(reject)) => OutcomeResult::Rejected(reject),
            Err(ReadError::Fault(fault)) => {
                self.broken = true;
                return Err(fault);
            }
        };
        self.response_bytes_left -= granted - budget.left();
        let revision = self.store.state().newest();
        Ok(want_outcome.then_some(Outcome { revision, result }))
    }

    /// Makes the store import from its revision on. It is for a store that no cluster has used.
    ///
    /// `floor` is the compaction floor of the source. If it is above the store's revision, the store must not be read
    /// until the cursor has reached it.
    pub fn begin_import(&mut self, floor: Revision) -> Result<(), Fault> {
        self.importer.begin(&mut self.store, &mut self.settings, floor)
    }

    /// Divides count buckets by bytes at any cluster version. It is for a batch that is in no log.
    pub(crate) const fn bound_buckets(&mut self) {
        self.store.version = ClusterVersion::BUCKETS_BY_BYTES;
    }

    /// See [`Participant::drain_queue`].
    pub(crate) fn drain_queue(&mut self) -> Result<(), Fault> {
        self.participant().drain_queue()
    }

    /// Applies a step of an import without the checks of a command. Returns the cursor after it.
    pub(crate) fn step_import(&mut self, step: &Import) -> Result<ImportCursor, ReadError> {
        self.importer.step(&mut self.store, &mut self.settings, &mut self.leases, step)
    }

    /// See [`Importer::write_unheld`].
    pub(crate) fn import_unheld(&mut self, changes: &ImportChanges, last: &mut LastWritten) -> Result<(), ReadError> {
        self.importer.write_unheld(&mut self.store, changes, last)
    }

    /// Makes the store the first state of a new group, at `revision` and compacted there. `cluster` is the store of
    /// group 0, from after the old group's last commit. `revision` must have been allocated after that commit too, and
    /// to no write.
    ///
    /// # Panics
    /// In group 0.
    pub fn refound(&mut self, cluster: &dyn View, revision: Revision) -> Result<(), Fault> {
        refound::refound(self, cluster, revision)
    }

    /// Ends the batch: what to write to the engine, and the changes if they were kept. The machine is then ahead of the
    /// engine until the batch is written; if that fails the node must stop.
    #[must_use = "the batch has to be written"]
    pub fn finish(self, mark: Bytes) -> (Batch, Vec<Change>) {
        let Self { machine, mut store, settings, importer, mut txns, queue, broken, .. } = self;
        assert!(!broken, "a batch was finished after a fault");
        txns.rows.write_pages(&mut store.rows);
        settings.write_reserve(&mut store.rows, &machine.settings);
        if planted(Defect::MarkApart) {
            planted::write_previous_mark(&mut store.rows, machine.mark());
        } else {
            store.rows.put(Bytes::from_static(keys::MARK), mark.clone());
        }
        let Finished { batch, changes, state, prepared } = store.finish(&machine.state, &mut machine.held_back);
        (machine.state, machine.mark, machine.prepared) = (state, Some(mark), prepared);
        (machine.settings, machine.importer) = (settings, importer);
        machine.buckets.write(&batch);
        machine.txns.write(txns);
        machine.queue = queue;
        if state.is_retired() {
            (machine.buckets, machine.held_back) = Default::default();
        }
        (batch, changes)
    }

    /// Runs a command at its stamped revision, or else at the next revision.
    fn at_its_revision(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        if self.importer.is_importing() && command.is_refused_by_standby() {
            return Err(if self.store.is_receiving() { Reject::Moved } else { Reject::Importing }.into());
        }
        let Command::Stamped(stamped) = command else {
            if !self.machine.space.is_first() && command.needs_revision() {
                return Err(self.out_of_order("writes without a revision").into());
            }
            return self.dispatch(command, budget);
        };
        let revision = stamped.revision;
        if revision <= self.store.state().newest() || revision.0 > REVISION_MAX {
            return Err(self.out_of_order(&format!("has revision {revision}")).into());
        }
        self.revisions.push(revision);
        self.stamped += 1;
        let entered = self.store.enter(revision, 0);
        let result = match self.settings.have_moved(stamped.rules, || stamped.command.needs()) {
            true => Err(Reject::Moved.into()),
            false => self.dispatch(&stamped.command, budget),
        };
        self.store.leave(entered);
        result
    }

    /// The fault for an entry that would break the order of revisions.
    fn out_of_order(&self, what: &str) -> Fault {
        let (group, last) = (self.machine.space.group().0, self.store.state().newest().0);
        let detail = format!(
            "the entry {what}, but the store of group {group} is at {last}: revisions must ascend, up to \
             {REVISION_MAX}; if the other members keep running, replace this one"
        );
        Fault::corrupt("log entry", detail)
    }

    /// Whatever does not fit into the budget is left out of the result.
    fn dispatch(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        command.validate(&Limits::SHARED)?;
        if split::is_sealed_against(&self.store, command) {
            return Err(Reject::Moved.into());
        }
        let command = self.settings.permitted(&self.store.rows, command)?;
        if command.is_about_cluster() && !self.machine.space.is_first() {
            return Err(Reject::NotInFirstGroup.into());
        }
        if self.conflicts_with_queue(command) {
            return Err(Reject::Conflict.into());
        }
        let reserved = self.settings.admit(command)?;
        let before = self.store.progress();
        let result = self.perform(command, budget);
        match &result {
            Ok(_) => self.settings.use_reserve(reserved),
            Err(ReadError::Reject(reject)) => {
                assert_eq!(self.store.progress(), before, "a rejected command had an effect: {reject}")
            }
            Err(ReadError::Fault(_)) => {}
        }
        result
    }

    fn conflicts_with_queue(&self, command: &Command) -> bool {
        if let Command::Settle(record) = command {
            // It waits only for its own transaction, so a popular key cannot starve it.
            return self.queue.may_write(self.store.state().revision_after(), record)
                && !planted(Defect::SettlePassesQueue);
        }
        !self.queue.is_empty()
            && matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_))
            && self.queue.blocks(self.store.state().revision_after(), &footprint(command))
            && !planted(Defect::PutPassesQueue)
    }

    fn perform(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        let Self { store, settings, leases, members, .. } = self;
        Ok(match command {
            Command::Put(put) => OutcomeResult::Put(kv::put(store, put, budget)?),
            Command::DeleteRange(delete) => OutcomeResult::DeleteRange(kv::delete_range(store, delete, budget)?),
            Command::Txn(txn) => OutcomeResult::Txn(kv::txn(store, settings, txn, budget)?),
            Command::Settle(record) => OutcomeResult::Settled(commits::settle(store, settings, record)?),
            Command::Compact(compact) => OutcomeResult::Compact(kv::compact(store, compact)?),
            Command::LeaseGrant(grant) => OutcomeResult::LeaseGrant(leases.grant(&mut store.rows, grant)?),
            Command::LeaseRevoke(revoke) => leases.revoke(store, revoke.id)?,
            Command::LeaseExpire(expire) => OutcomeResult::LeaseExpire(leases.expire(store, expire)?),
            Command::LeaseCheckpoint(checkpoint) => {
                OutcomeResult::LeaseCheckpoint(leases.checkpoint(&mut store.rows, checkpoint)?)
            }
            Command::LeaseStep(step) => self.step_lease(step)?,
            Command::LeaseEndLimit(bytes) => leases::set_end_limit(&mut store.rows, *bytes),
            Command::Transaction(entry) => self.step_transaction(entry)?,
            Command::Alarm(change) => OutcomeResult::Alarm(settings.change_alarm(&mut store.rows, *change)),
            Command::Member(change) => members.change(&mut store.rows, change)?,
            Command::Topology(change) => OutcomeResult::Topology(members.replace_topology(&mut store.rows, change)?),
            Command::Recovery(change, history) => {
                let is_replaced = members.replace_topology(&mut store.rows, change)?;
                if is_replaced {
                    Replication::replace_history(&mut store.rows, *history)?;
                }
                OutcomeResult::Topology(is_replaced)
            }
            Command::ClusterVersion(version) => {
                settings.raise_cluster_version(store, *version)?;
                OutcomeResult::ClusterVersion
            }
            Command::ReserveRevisions(until) => reserved_revisions::reserve(&mut store.rows, *until)?,
            Command::Limit(change) => OutcomeResult::Limit(settings.change_limits(&mut store.rows, change)),
            Command::Replication(change) => OutcomeResult::Replication(match **change {
                ReplicationChange::Restored(source, revision) => restore::confirm(store, source, revision)?,
                _ => settings.change_replication(&mut store.rows, change)?,
            }),
            Command::Journal(append) => OutcomeResult::Journal(Journal::append(&mut store.rows, append)?),
            Command::Auth(change) => {
                settings.change_auth(&mut store.rows, change)?;
                OutcomeResult::Auth
            }
            Command::Import(step) => OutcomeResult::Import(self.step_import(step)?),
            Command::Split(step) => self.step_split(step)?,
            Command::Rule(step) => {
                settings.step_rule(store, step);
                OutcomeResult::Rule
            }
            Command::ByUser(_) | Command::Stamped(_) => panic!("a wrapped command contains another wrapper"),
        })
    }

    fn step_lease(&mut self, step: &LeaseStep) -> Result<OutcomeResult, ReadError> {
        let Self { store, leases, .. } = self;
        Ok(match step {
            LeaseStep::Note(notes) => {
                OutcomeResult::LeaseCheckpoint(lease_copies::note_partitions(&mut store.rows, leases, notes)?)
            }
            LeaseStep::Remove(closed) => {
                OutcomeResult::LeaseExpire(lease_copies::remove_closed(store, leases, closed)?)
            }
            LeaseStep::Revoke(checked) => lease_copies::revoke_checked(store, leases, checked)?,
            // Group 0 has the leases themselves, and no copies.
            LeaseStep::Copy(_) | LeaseStep::End(_) | LeaseStep::Seal(_) | LeaseStep::SealAll(_)
                if store.space().is_first() =>
            {
                return Err(Reject::LeaseNotFound.into());
            }
            LeaseStep::Copy(noted) => {
                OutcomeResult::LeaseCheckpoint(lease_copies::copy(&mut store.rows, leases, noted)?)
            }
            LeaseStep::Seal(noted) => OutcomeResult::LeaseSeal(lease_copies::seal(&mut store.rows, leases, noted)?),
            LeaseStep::SealAll(copies) => OutcomeResult::LeaseSeal(self.participant().seal_copies(copies)?),
            LeaseStep::End(ends) => OutcomeResult::LeaseExpire(self.participant().end_unused_copies(ends)?),
        })
    }

    fn step_transaction(&mut self, entry: &txn::Entry) -> Result<OutcomeResult, Fault> {
        if let txn::Entry::Prepare(part) = entry {
            let revision = self.store.entered().unwrap_or(Revision(0));
            let padding = 1..=i64::from(BatchPart::padding_of(&part.operations));
            self.revisions.extend(padding.map(|offset| Revision(revision.0 + offset)));
            if part.is_ordered() && self.revisions.pop().is_some() {
                let issued = part.txn.participants().iter().rev().zip((0..=revision.0).rev());
                let group = self.machine.space.group();
                let own = issued.filter(|(it, _)| **it == group || planted(Defect::RevisionCountedOnce));
                self.revisions.extend(own.map(|(_, own)| Revision(own)));
            }
        }
        self.participant().apply(entry)?;
        Ok(OutcomeResult::Transaction)
    }

    fn step_split(&mut self, step: &SplitStep) -> Result<OutcomeResult, ReadError> {
        let Self { store, settings, leases, members, importer, .. } = self;
        match step {
            SplitStep::Begin { attempt, rules } => split::begin_copy(store, importer, *attempt, *rules)?,
            SplitStep::Seal { attempt } => split::seal(store, *attempt),
            SplitStep::Reopen { attempt } => split::reopen(store, *attempt),
            SplitStep::Retire | SplitStep::Receive { .. } | SplitStep::Merge(..) if store.space().is_first() => {}
            SplitStep::Retire => split::retire(store, importer)?,
            SplitStep::Receive { floor } => split::receive(store, settings, importer, *floor)?,
            SplitStep::Copy(changes) => importer.copy(store, changes)?,
            SplitStep::Open(opening) => split::open_target(store, settings, leases, importer, opening)?,
            SplitStep::Merge(side, step) => return merge::step(store, settings, leases, importer, *side, step),
            SplitStep::OpenWithRecords { side, opening, records } => {
                let open = match side {
                    Some(side) => SplitStep::Merge(*side, MergeStep::Open(opening.clone())),
                    None => SplitStep::Open(opening.clone()),
                };
                let was_receiving = store.is_receiving();
                let result = self.step_split(&open)?;
                // The records of a drained source are final, so they are valid even if the step has come too early.
                if was_receiving && !planted(Defect::RecordsNotInherited) {
                    commit_records::inherit(&mut self.store.rows, records, opening.revision)?;
                }
                return Ok(result);
            }
            SplitStep::Switch(switch) | SplitStep::Replace { switch, .. } => {
                let (upper, live) = if let SplitStep::Replace { upper, live, .. } = step {
                    (*upper, &live[..])
                } else {
                    (None, &[][..])
                };
                let has_switched = split::switch(store, settings, leases, importer, members, (switch, upper, live))?;
                self.has_switched |= has_switched;
                return Ok(OutcomeResult::Topology(has_switched));
            }
        }
        Ok(OutcomeResult::Split(store.state().split))
    }

    fn participant(&mut self) -> Participant<'_> {
        let Self { machine, txns, queue, txn_steps, txn_read_bytes_left, store, settings, leases, .. } = self;
        Participant {
            table: &machine.txns,
            changes: txns,
            queue,
            steps: txn_steps,
            read_bytes_left: txn_read_bytes_left,
            store,
            settings,
            leases,
        }
    }
}

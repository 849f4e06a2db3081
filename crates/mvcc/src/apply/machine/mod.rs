//! The state machine: applies log entries, and produces one atomic batch of rows and the responses.
//!
//! Invariant: the rows, the state and the caller's mark (its log position) reach the engine in one batch or not at all,
//! so after a crash the entries after the mark are applied again with the same result. A rejected command changes
//! nothing.
//!
//! Group 0 counts its own revisions. In every other group, each write carries its revision (see [`Stamped`]) and
//! cluster-wide commands are rejected. Those groups store no alarms or users, so a host checks both against group 0.
//!
//! [`Stamped`]: crate::Stamped

mod cluster;
mod import;
mod import_leases;
mod lease_copies;
mod leases;
mod members;
mod planted;
mod refound;
mod split;
mod txn_participant;
mod txn_table;

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision, limits};
use bytes::Bytes;

use crate::apply::txn::{Path, check_lease, read_op};
use crate::apply::writer::{Writer, Written};
use crate::metadata::alarm::{self, alarms};
use crate::metadata::auth::Auth;
use crate::metadata::import::{ImportState, import_state};
use crate::metadata::lease::LeaseChange;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::quota_reserve::Reserve;
use crate::metadata::reserved_revisions;
use crate::model::alarm::Alarm;
use crate::model::auth::{Identity, Need};
use crate::model::command::{Command, Compact, DeleteRange, Op, Put, Txn};
use crate::model::outcome::{
    Change, CompactResult, DeleteResult, OpOutcome, OpResult, Outcome, OutcomeResult, PutResult, TxnResult,
};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::model::split::SplitState;
use crate::model::validate::Limits;
use crate::read::key_counts::Buckets;
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::{Batch, Engine, View};
use crate::store::group_prefix::Space;
use crate::store::keys;
use crate::store::staged::Staged;
use crate::store::state::{State, mark, state};
pub use txn_participant::TxnStep;
use txn_participant::{HeldBack, Prepared};
use txn_table::{TxnChanges, TxnTable};
pub use txn_table::{TxnRecords, txn_records};

/// Higher than any revision that the oracle allocates, and far from integer overflow.
const REVISION_MAX: i64 = 1 << 62;

/// The in-memory state of one group's store, matching what its engine holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    space: Space,
    state: State,
    mark: Option<Bytes>,
    alarms: Vec<Alarm>,
    reserve: Reserve,
    versions: VersionHistory,
    auth: Arc<Auth>,
    rules: Arc<AddedRules>,
    buckets: Buckets,
    txns: TxnTable,
    prepared: Prepared,
    held_back: HeldBack,
    import: Option<ImportState>,
}

impl Machine {
    /// Loads the state from `engine`.
    pub fn open(engine: &dyn Engine) -> Result<Self, Fault> {
        Self::of_view(&*engine.view(), engine.space())
    }

    pub(crate) fn of_view(view: &dyn View, space: Space) -> Result<Self, Fault> {
        let state = state(view)?;
        let buckets = if state.is_retired() { Buckets::default() } else { Buckets::load(view, state.keys)? };
        let (alarms, reserve) = (alarms(view)?, Reserve::load(view)?);
        let (versions, auth) = (VersionHistory::load(view)?, Arc::new(Auth::load(view)?));
        let rules = Arc::new(AddedRules::load(view)?);
        let txns = TxnTable::load(view)?;
        let (prepared, held_back) = (Prepared::load(&txns, &state), HeldBack::load(view, &state)?);
        let (mark, import) = (mark(view)?, import_state(view)?);
        Ok(Self {
            space,
            state,
            mark,
            alarms,
            reserve,
            versions,
            auth,
            rules,
            buckets,
            txns,
            prepared,
            held_back,
            import,
        })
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
        &self.alarms
    }

    /// The cluster version after the last finished batch.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.versions.current()
    }

    /// Users and roles after the last finished batch.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The partition rules added at run time, after the last finished batch.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        &self.rules
    }

    /// The progress of the import after the last finished batch, if the store imports.
    #[must_use]
    pub fn import(&self) -> Option<ImportState> {
        self.import
    }

    /// Starts a batch. `view` must show everything of the batch before, and nothing else may write but
    /// [`sweep`](crate::sweep) until this one is written.
    pub fn begin(&mut self, view: Box<dyn View>) -> Result<Apply<'_>, Fault> {
        let shown = state(&*view)?;
        assert!(shown == self.state, "the view shows {shown:?}, the machine is at {:?}", self.state);
        let state = self.state;
        let response_bytes_left = limits::RESPONSES_BYTES_MAX;
        let mut staged = Staged::new(self.buckets.over(view));
        if state.is_retired() {
            staged.hide_keys();
        }
        let (lease_changes, alarms, reserve) = (Vec::new(), self.alarms.clone(), self.reserve);
        let (auth, rules) = (Arc::clone(&self.auth), Arc::clone(&self.rules));
        let (prepared, import) = (self.prepared.clone(), self.import);
        Ok(Apply {
            machine: self,
            staged,
            state,
            // Changes that are held back must be reported later.
            changes: (!prepared.is_empty()).then(Vec::new),
            prepared,
            revisions: Vec::new(),
            stamped: 0,
            txn_steps: Vec::new(),
            txn_changes: TxnChanges::default(),
            lease_changes,
            alarms,
            reserve,
            versions: None,
            auth,
            rules,
            import,
            members_changed: false,
            topology_changed: false,
            has_switched: false,
            stamp: None,
            response_bytes_left,
            broken: false,
        })
    }
}

/// A batch in progress. It has no effect if it is dropped without [`finish`](Self::finish).
pub struct Apply<'a> {
    machine: &'a mut Machine,
    staged: Staged,
    state: State,
    changes: Option<Vec<Change>>,
    prepared: Prepared,
    revisions: Vec<Revision>,
    stamped: usize,
    txn_steps: Vec<TxnStep>,
    txn_changes: TxnChanges,
    lease_changes: Vec<LeaseChange>,
    /// Sorted.
    alarms: Vec<Alarm>,
    reserve: Reserve,
    /// The cluster versions, if a command raised the version.
    versions: Option<VersionHistory>,
    auth: Arc<Auth>,
    rules: Arc<AddedRules>,
    import: Option<ImportState>,
    members_changed: bool,
    topology_changed: bool,
    has_switched: bool,
    /// The revision of the stamped command in progress, and the number of events at it so far.
    stamp: Option<(i64, u32)>,
    /// The bytes of pairs that the responses of this batch may still contain in total.
    response_bytes_left: usize,
    /// A fault left a command half staged.
    broken: bool,
}

impl Apply<'_> {
    /// From now on collects the changes of each command for [`finish`](Self::finish).
    pub fn keep_changes(&mut self) {
        self.changes.get_or_insert_default();
    }

    /// The lease changes since the last call, in order, for the component that tracks their expiry.
    pub fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.lease_changes)
    }

    /// The number of stamped commands so far.
    #[must_use]
    pub const fn stamped(&self) -> usize {
        self.stamped
    }

    /// The revisions of the stamped commands since the last call, whether or not they wrote anything, and the
    /// [padding](txn::Block) after them.
    pub fn take_revisions(&mut self) -> Vec<Revision> {
        std::mem::take(&mut self.revisions)
    }

    /// Whether any member record changed.
    #[must_use]
    pub fn members_changed(&self) -> bool {
        self.members_changed
    }

    /// Whether the topology was replaced.
    #[must_use]
    pub fn topology_changed(&self) -> bool {
        self.topology_changed
    }

    /// The cluster version after the commands so far.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.versions.as_ref().unwrap_or(&self.machine.versions).current()
    }

    /// Users and roles after the commands so far.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The partition rules after the commands so far.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        &self.rules
    }

    /// Limits the remaining responses of this batch to this many bytes of pairs in total, instead of
    /// [`limits::RESPONSES_BYTES_MAX`].
    pub fn bound_responses(&mut self, bytes_max: usize) {
        self.response_bytes_left = bytes_max;
    }

    /// The revision, compaction floor and counters after the commands so far.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Applies one log entry. With `want_outcome` the response is returned; without it, reads inside transactions are
    /// skipped. A response above [`limits::RESPONSE_BYTES_MAX`] becomes [`OutcomeResult::ResponseTooLarge`].
    pub fn command(&mut self, payload: &Bytes, want_outcome: bool) -> Result<Option<Outcome>, Fault> {
        let command = Command::decode(payload.clone())
            .map_err(|error| Fault::Corrupt { place: "log entry".into(), detail: error.to_string() })?;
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
        let revision = self.state.newest();
        Ok(want_outcome.then_some(Outcome { revision, result }))
    }

    /// Runs a command at its stamped revision, or else at the next revision.
    fn at_its_revision(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        if self.import.is_some() && command.is_refused_by_standby() {
            return Err(if self.is_receiving() { Reject::Moved } else { Reject::Importing }.into());
        }
        let Command::Stamped(stamped) = command else {
            if !self.machine.space.is_first() && command.needs_revision() {
                return Err(self.out_of_order("writes without a revision").into());
            }
            return self.dispatch(command, budget);
        };
        let revision = stamped.revision;
        if revision <= self.state.newest() || revision.0 > REVISION_MAX {
            return Err(self.out_of_order(&format!("has revision {revision}")).into());
        }
        self.revisions.push(revision);
        self.stamped += 1;
        self.at(revision, |apply| {
            if apply.have_moved(stamped.rules, || stamped.command.needs()) {
                return Err(Reject::Moved.into());
            }
            apply.dispatch(&stamped.command, budget)
        })
    }

    /// Whether the store imports as the target of a split, rather than as a standby.
    const fn is_receiving(&self) -> bool {
        matches!(self.state.split, SplitState::Receiving(_))
    }

    /// Whether a sender that knew only `known` rules may have routed these keys to the wrong partition.
    fn have_moved(&self, known: u32, needs: impl FnOnce() -> Vec<Need>) -> bool {
        // Most clusters have no such rule.
        known < self.rules.count() && self.rules.have_moved(known, &needs())
    }

    /// The fault for an entry that would break the order of revisions.
    fn out_of_order(&self, what: &str) -> Fault {
        let (group, last) = (self.machine.space.group().0, self.state.newest().0);
        let detail = format!(
            "the entry {what}, but the store of group {group} is at {last}: revisions must ascend, up to \
             {REVISION_MAX}; if the other members keep running, replace this one"
        );
        Fault::Corrupt { place: "log entry".into(), detail }
    }

    /// Whatever does not fit into the budget is left out of the result.
    fn dispatch(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        command.validate(&Limits::SHARED)?;
        if self.is_sealed_against(command) {
            return Err(Reject::Moved.into());
        }
        let command = self.permitted(command)?;
        let reserved = self.admit(command)?;
        let result = self.perform(command, budget)?;
        self.reserve.take(reserved);
        Ok(result)
    }

    /// Checks the sender's permissions and returns the inner command. Commands that members issue are always allowed.
    fn permitted<'a>(&self, command: &'a Command) -> Result<&'a Command, ReadError> {
        let (who, what) = match command {
            Command::ByUser(request) => (Some(&request.identity), &request.command),
            other => (None, other),
        };
        if self.auth.is_enabled() && command.is_of_clients() {
            let carried = who.and_then(|who| self.carry_over(who, what));
            self.auth.check(carried.as_ref().or(who), &what.needs(), &self.staged)?;
        }
        Ok(what)
    }

    /// The identity at the current auth revision, if it is older and the check here is complete. That of a revocation
    /// is not: the lease may have keys in other groups, which were checked under the older permissions.
    fn carry_over(&self, who: &Identity, command: &Command) -> Option<Identity> {
        if who.revision >= self.auth.revision() || self.cluster_version() < ClusterVersion::UNRELATED_AUTH_CHANGES {
            return None;
        }
        let is_revocation = matches!(command, Command::LeaseRevoke(_) | Command::LeaseStep(_));
        let is_complete = !is_revocation || self.auth.user(&who.user).is_some_and(Auth::is_root);
        is_complete.then(|| self.auth.at_current_revision(who.clone()))
    }

    /// Checks the command against the active alarms, and returns how many bytes of the quota reserve it uses.
    fn admit(&self, command: &Command) -> Result<u64, Reject> {
        if command.is_about_cluster() && !self.machine.space.is_first() {
            return Err(Reject::NotInFirstGroup);
        }
        if !alarm::is_out_of_space(&self.alarms) {
            return Ok(0);
        }
        let reserve =
            if self.cluster_version() >= ClusterVersion::RESERVED_SPACE { self.reserve } else { Reserve::NONE };
        reserve.admit(command.space_bytes())
    }

    fn perform(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        Ok(match command {
            Command::Put(put) => OutcomeResult::Put(self.put(put, budget)?),
            Command::DeleteRange(delete) => OutcomeResult::DeleteRange(self.delete_range(delete, budget)?),
            Command::Txn(txn) => OutcomeResult::Txn(self.txn(txn, budget)?),
            Command::Compact(compact) => OutcomeResult::Compact(self.compact(compact)?),
            Command::LeaseGrant(grant) => OutcomeResult::LeaseGrant(self.lease_grant(grant)?),
            Command::LeaseRevoke(revoke) => self.lease_revoke(revoke)?,
            Command::LeaseExpire(expire) => OutcomeResult::LeaseExpire(self.lease_expire(expire)?),
            Command::LeaseCheckpoint(checkpoint) => OutcomeResult::LeaseCheckpoint(self.lease_checkpoint(checkpoint)?),
            Command::LeaseStep(step) => self.lease_step(step)?,
            Command::Transaction(entry) => self.transaction(entry)?,
            Command::Alarm(change) => OutcomeResult::Alarm(self.alarm(*change)),
            Command::Member(change) => self.member(change)?,
            Command::Topology(change) => OutcomeResult::Topology(self.replace_topology(change)?),
            Command::ClusterVersion(version) => self.raise_cluster_version(*version)?,
            Command::ReserveRevisions(until) => reserved_revisions::reserve(&mut self.staged, *until)?,
            Command::Auth(change) => self.change_auth(change)?,
            Command::Import(step) => OutcomeResult::Import(self.step_import(step)?),
            Command::Split(step) => self.step_split(step)?,
            Command::Rule(step) => self.step_rule(step),
            Command::ByUser(_) | Command::Stamped(_) => panic!("a wrapped command contains another wrapper"),
        })
    }

    fn put(&mut self, put: &Put, budget: &mut Budget) -> Result<PutResult, ReadError> {
        check_lease(&self.staged, put)?;
        let mut writer = self.writer();
        let prev_kv = writer.put(put, budget)?;
        let written = writer.finish();
        self.keep(written);
        Ok(PutResult { prev_kv })
    }

    fn delete_range(&mut self, delete: &DeleteRange, budget: &mut Budget) -> Result<DeleteResult, ReadError> {
        let mut bytes_left = limits::DELETE_BYTES_MAX;
        let mut writer = self.writer();
        let result = writer.delete_range(delete, &mut bytes_left, budget)?;
        let written = writer.finish();
        self.keep(written);
        Ok(result)
    }

    fn txn(&mut self, txn: &Txn, budget: &mut Budget) -> Result<TxnResult, ReadError> {
        let path = Path::choose(&self.staged, txn)?;
        path.check(&self.staged, &self.state)?;
        let mut writer = self.writer();
        let result = run(&mut writer, &path, budget)?;
        let written = writer.finish();
        self.keep(written);
        Ok(result)
    }

    /// Only raises the floor: replicas agree on it, and each sweeps at its own pace. The revision of a group above 0
    /// can lag behind that of other groups, so its floor may be above its revision.
    fn compact(&mut self, compact: &Compact) -> Result<CompactResult, Reject> {
        if compact.revision <= self.state.compacted {
            return Err(Reject::Compacted);
        }
        if self.machine.space.is_first() && compact.revision > self.state.revision {
            return Err(Reject::FutureRevision);
        }
        self.state.compacted = compact.revision;
        Ok(CompactResult { compacted: compact.revision })
    }

    fn writer(&mut self) -> Writer<'_> {
        let place = self.stamp.unwrap_or((self.state.revision.0 + 1, 0));
        Writer::new(&mut self.staged, &mut self.state, place, self.changes.is_some())
    }

    fn keep(&mut self, written: Written) {
        if let Some((_, events)) = &mut self.stamp {
            *events = written.events;
        }
        let (Some(changes), Some(change)) = (&mut self.changes, written.change) else { return };
        match changes.last_mut() {
            Some(last) if last.revision == change.revision => last.events.extend(change.events),
            _ => changes.push(change),
        }
    }

    /// Ends the batch: what to write to the engine, and the changes if they were kept. The machine is then ahead of the
    /// engine until the batch is written; if that fails the node must stop.
    #[must_use = "the batch has to be written"]
    pub fn finish(mut self, mark: Bytes) -> (Batch, Vec<Change>) {
        assert!(!self.broken, "a batch was finished after a fault");
        assert!(self.state.revision >= self.machine.state.revision, "the revision went backwards");
        let is_first = self.machine.space.is_first();
        assert!(
            !is_first || self.state.compacted <= self.state.revision,
            "compaction floor {} is above the current revision",
            self.state.compacted
        );
        self.staged.put(Bytes::from_static(keys::STATE), self.state.encode());
        if self.reserve != self.machine.reserve {
            self.reserve.write(&mut self.staged);
        }
        if planted(Defect::MarkApart) {
            planted::write_previous_mark(&mut self);
        } else {
            self.staged.put(Bytes::from_static(keys::MARK), mark.clone());
        }
        self.machine.state = self.state;
        self.machine.mark = Some(mark);
        self.machine.alarms = self.alarms;
        self.machine.reserve = self.reserve;
        self.machine.auth = self.auth;
        self.machine.rules = self.rules;
        self.machine.import = self.import;
        if let Some(versions) = self.versions {
            self.machine.versions = versions;
        }
        let batch = self.staged.into_batch();
        self.machine.buckets.write(&batch);
        let mut changes = self.changes.unwrap_or_default();
        // A transaction that finished in this batch may have written at a lower revision than earlier commands.
        let is_in_order = changes.is_sorted_by_key(|change| change.revision);
        if !(self.prepared.is_empty() && self.machine.held_back.is_empty() && is_in_order) {
            changes = self.machine.held_back.release(changes, self.state.revision);
        }
        self.machine.prepared = self.prepared;
        self.machine.txns.write(self.txn_changes);
        if self.state.is_retired() {
            (self.machine.buckets, self.machine.held_back) = Default::default();
        }
        (batch, changes)
    }
}

/// Runs a checked path. Once the budget is exceeded, reads are skipped and the result is incomplete.
fn run(writer: &mut Writer<'_>, path: &Path<'_>, budget: &mut Budget) -> Result<TxnResult, Fault> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::new();
    for op in path.ops {
        let result = match op {
            Op::Range(range) => {
                if budget.is_open() {
                    responses.push(read_op(writer.view(), &writer.state(), range, budget)?);
                }
                continue;
            }
            Op::Put(put) => match writer.put(put, budget) {
                Ok(prev_kv) => OpResult::Put(PutResult { prev_kv }),
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => panic!("a checked put of {:?} was rejected: {reject}", put.key),
            },
            Op::DeleteRange(delete) => match writer.delete_range(delete, &mut { usize::MAX }, budget) {
                Ok(deleted) => OpResult::DeleteRange(deleted),
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => panic!("a checked delete of {:?} was rejected: {reject}", delete.key),
            },
            Op::Txn(_) => {
                let inner = nested.next().expect("one path for each nested transaction");
                OpResult::Txn(run(writer, inner, budget)?)
            }
            Op::Empty => panic!("an empty operation passed the checks"),
        };
        if budget.is_open() {
            let revision = match result {
                OpResult::Txn(_) => Revision(0),
                _ => writer.state().revision,
            };
            responses.push(OpOutcome { revision, result });
        }
    }
    Ok(TxnResult { succeeded: path.succeeded, responses })
}

//! The state machine: takes log entries, gives one atomic batch of rows and the answers.
//!
//! Invariant: rows, state and the caller's mark reach the engine in one batch or not at all, so after a crash the
//! entries behind the mark are applied again, with the same result. A refused command changes nothing.
//!
//! The first group counts revisions by itself. In every other, whatever writes brings its revision (see [`Stamped`]),
//! and nothing is decided about the cluster: its machine knows no alarms and no users, so a host asks that of group 0.
//!
//! [`Stamped`]: crate::Stamped

mod cluster;
mod lease_copies;
mod leases;
mod planted;
mod txn_participant;

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision, limits};
use bytes::Bytes;

use crate::apply::txn::{Path, check_lease, read_op};
use crate::apply::writer::{Writer, Written};
use crate::metadata::alarm::{self, alarms};
use crate::metadata::auth::Auth;
use crate::metadata::lease::LeaseChange;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::quota_reserve::Reserve;
use crate::metadata::reserved_revisions;
use crate::model::alarm::Alarm;
use crate::model::auth::Need;
use crate::model::command::{Command, Compact, DeleteRange, Op, Put, Txn};
use crate::model::outcome::{
    Change, CompactResult, DeleteResult, OpOutcome, OpResult, Outcome, OutcomeResult, PutResult, TxnResult,
};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::model::validate::Limits;
use crate::read::key_counts::Buckets;
use crate::store::cluster_version::Levels;
use crate::store::engine::{Batch, Engine, View};
use crate::store::group_prefix::Space;
use crate::store::keys;
use crate::store::staged::Staged;
use crate::store::state::{State, mark, state};
use txn_participant::{HeldBack, Prepared};
pub use txn_participant::{TxnRecords, TxnStep, txn_records};

/// More than any clock gives out, and far from where numbers end.
const REVISION_MAX: i64 = 1 << 62;

/// The position of one group's store: what its engine holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    space: Space,
    state: State,
    mark: Option<Bytes>,
    alarms: Vec<Alarm>,
    reserve: Reserve,
    levels: Levels,
    auth: Arc<Auth>,
    rules: Arc<AddedRules>,
    buckets: Buckets,
    prepared: Prepared,
    held_back: HeldBack,
}

impl Machine {
    /// Reads the position off `engine`.
    pub fn open(engine: &dyn Engine) -> Result<Self, Fault> {
        Self::of_view(&*engine.view(), engine.space())
    }

    pub(crate) fn of_view(view: &dyn View, space: Space) -> Result<Self, Fault> {
        let state = state(view)?;
        let buckets = Buckets::load(view, state.keys)?;
        let (alarms, reserve) = (alarms(view)?, Reserve::load(view)?);
        let (levels, auth) = (Levels::load(view)?, Arc::new(Auth::load(view)?));
        let rules = Arc::new(AddedRules::load(view)?);
        let (prepared, held_back) = (Prepared::load(view, &state)?, HeldBack::load(view, &state)?);
        let mark = mark(view)?;
        Ok(Self { space, state, mark, alarms, reserve, levels, auth, rules, buckets, prepared, held_back })
    }

    /// Whose store it is.
    #[must_use]
    pub fn space(&self) -> Space {
        self.space
    }

    /// Clock, floor and counters after the last finished batch.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// What the caller passed to the last [`Apply::finish`]; none in a fresh store.
    #[must_use]
    pub fn mark(&self) -> Option<Bytes> {
        self.mark.clone()
    }

    /// The alarms that are up after the last finished batch.
    #[must_use]
    pub fn alarms(&self) -> &[Alarm] {
        &self.alarms
    }

    /// The cluster level after the last finished batch.
    #[must_use]
    pub fn level(&self) -> ClusterVersion {
        self.levels.now()
    }

    /// Users and roles after the last finished batch.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The rules for where keys lie that were added, after the last finished batch.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        &self.rules
    }

    /// Starts a batch. `view` must show everything of the batch before, and nothing else may write but
    /// [`sweep`](crate::sweep) until this one is written.
    pub fn begin(&mut self, view: Box<dyn View>) -> Result<Apply<'_>, Fault> {
        let shown = state(&*view)?;
        assert!(shown == self.state, "the view shows {shown:?}, the machine is at {:?}", self.state);
        let state = self.state;
        let answers_left = limits::ANSWERS_BYTES_MAX;
        let staged = Staged::new(self.buckets.over(view));
        let (lease_changes, alarms, reserve) = (Vec::new(), self.alarms.clone(), self.reserve);
        let (auth, rules) = (Arc::clone(&self.auth), Arc::clone(&self.rules));
        let prepared = self.prepared.clone();
        Ok(Apply {
            machine: self,
            staged,
            state,
            // Those that are held back are wanted later.
            changes: (!prepared.is_empty()).then(Vec::new),
            prepared,
            revisions: Vec::new(),
            txn_steps: Vec::new(),
            lease_changes,
            alarms,
            reserve,
            levels: None,
            auth,
            rules,
            members_changed: false,
            stamp: None,
            answers_left,
            broken: false,
        })
    }
}

/// A batch in the making. Dropped without [`finish`](Self::finish) it never happened.
pub struct Apply<'a> {
    machine: &'a mut Machine,
    staged: Staged,
    state: State,
    changes: Option<Vec<Change>>,
    prepared: Prepared,
    revisions: Vec<Revision>,
    txn_steps: Vec<TxnStep>,
    lease_changes: Vec<LeaseChange>,
    /// Sorted.
    alarms: Vec<Alarm>,
    reserve: Reserve,
    /// The levels, if a command raised the cluster.
    levels: Option<Levels>,
    auth: Arc<Auth>,
    rules: Arc<AddedRules>,
    members_changed: bool,
    /// The revision that the command under way brought, and the events at it so far.
    stamp: Option<(i64, u32)>,
    /// Bytes of pairs that the answers of this batch may still take together.
    answers_left: usize,
    /// A fault left a command half staged.
    broken: bool,
}

impl Apply<'_> {
    /// From now on collects the changes of each command for [`finish`](Self::finish).
    pub fn keep_changes(&mut self) {
        self.changes.get_or_insert_default();
    }

    /// What happened to leases since the last call, in order; for the clock that decides when they are over.
    pub fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.lease_changes)
    }

    /// The revisions that commands brought since the last call, whether or not they wrote anything.
    pub fn take_revisions(&mut self) -> Vec<Revision> {
        std::mem::take(&mut self.revisions)
    }

    /// Whether anything was written down about members.
    #[must_use]
    pub fn members_changed(&self) -> bool {
        self.members_changed
    }

    /// The cluster level after the commands so far.
    #[must_use]
    pub fn level(&self) -> ClusterVersion {
        self.levels.as_ref().unwrap_or(&self.machine.levels).now()
    }

    /// Users and roles after the commands so far.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The rules for where keys lie, after the commands so far.
    #[must_use]
    pub fn rules(&self) -> &Arc<AddedRules> {
        &self.rules
    }

    /// From now on the answers of this batch may take this many bytes of pairs together, instead of
    /// [`limits::ANSWERS_BYTES_MAX`].
    pub fn bound_answers(&mut self, bytes_max: usize) {
        self.answers_left = bytes_max;
    }

    /// Clock, floor and counters after the commands so far.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Applies one log entry. With `want_outcome` the answer is returned; without it, reads inside transactions are
    /// not even run. An answer above [`limits::ANSWER_BYTES_MAX`] is [`OutcomeResult::AnswerTooLarge`].
    pub fn command(&mut self, payload: &Bytes, want_outcome: bool) -> Result<Option<Outcome>, Fault> {
        let command = Command::decode(payload.clone())
            .map_err(|error| Fault::Corrupt { place: "log entry".into(), detail: error.to_string() })?;
        self.execute(&command, want_outcome)
    }

    /// Applies one command, like [`command`](Self::command) without the bytes.
    pub fn execute(&mut self, command: &Command, want_outcome: bool) -> Result<Option<Outcome>, Fault> {
        assert!(!self.broken, "a batch goes on after a fault");
        let granted = if want_outcome { self.answers_left.min(limits::ANSWER_BYTES_MAX) } else { 0 };
        let mut budget = if want_outcome { Budget::new(granted) } else { Budget::none() };
        let result = match self.at_its_revision(command, &mut budget) {
            Ok(_) if !budget.is_open() => OutcomeResult::AnswerTooLarge,
            Ok(result) => result,
            Err(ReadError::Reject(reject)) => OutcomeResult::Rejected(reject),
            Err(ReadError::Fault(fault)) => {
                self.broken = true;
                return Err(fault);
            }
        };
        self.answers_left -= granted - budget.left();
        let revision = self.state.newest();
        Ok(want_outcome.then_some(Outcome { revision, result }))
    }

    /// Runs a command at the revision that it brings, or at the next one.
    fn at_its_revision(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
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
        self.at(revision, |apply| {
            if apply.have_moved(stamped.rules, || stamped.command.needs()) {
                return Err(Reject::Moved.into());
            }
            apply.dispatch(&stamped.command, budget)
        })
    }

    /// Whether somebody who knows `known` rules may be wrong about where these keys lie.
    fn have_moved(&self, known: u32, needs: impl FnOnce() -> Vec<Need>) -> bool {
        // Most clusters have no such rule.
        known < self.rules.count() && self.rules.have_moved(known, &needs())
    }

    /// The fault for an entry that would break the order of revisions.
    fn out_of_order(&self, what: &str) -> Fault {
        let (group, last) = (self.machine.space.group().0, self.state.newest().0);
        let detail = format!(
            "it {what}, and the store of group {group} is at {last}: revisions must ascend, up to {REVISION_MAX}; if \
             other members go on, replace this one"
        );
        Fault::Corrupt { place: "log entry".into(), detail }
    }

    /// Whatever does not fit into the budget is left out of the result.
    fn dispatch(&mut self, command: &Command, budget: &mut Budget) -> Result<OutcomeResult, ReadError> {
        command.validate(&Limits::SHARED)?;
        let command = self.permitted(command)?;
        let reserved = self.admit(command)?;
        let result = self.perform(command, budget)?;
        self.reserve.take(reserved);
        Ok(result)
    }

    /// What is to be done, if whoever asks for it may have it done now. What a member does by itself is always allowed.
    fn permitted<'a>(&self, command: &'a Command) -> Result<&'a Command, ReadError> {
        let (who, what) = match command {
            Command::ByUser(request) => (Some(&request.identity), &request.command),
            other => (None, other),
        };
        if self.auth.is_enabled() && command.is_of_clients() {
            self.auth.check(who, &what.needs(), &self.staged)?;
        }
        Ok(what)
    }

    /// Whether the command may run under the alarms that are up; how much it takes of the space that is kept for them.
    fn admit(&self, command: &Command) -> Result<u64, Reject> {
        if command.is_about_cluster() && !self.machine.space.is_first() {
            return Err(Reject::NotInFirstGroup);
        }
        if !alarm::is_out_of_space(&self.alarms) {
            return Ok(0);
        }
        let reserve = if self.level() >= ClusterVersion::RESERVED_SPACE { self.reserve } else { Reserve::NONE };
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
            Command::LeaseStep(step) => self.lease_spread(step)?,
            Command::Transaction(entry) => self.transaction(entry)?,
            Command::Alarm(change) => OutcomeResult::Alarm(self.alarm(*change)),
            Command::Member(change) => self.member(change)?,
            Command::ClusterVersion(level) => self.raise_level(*level)?,
            Command::ReserveRevisions(until) => reserved_revisions::reserve(&mut self.staged, *until)?,
            Command::Auth(change) => self.change_auth(change)?,
            Command::Rule(step) => self.step_rule(step),
            Command::ByUser(_) | Command::Stamped(_) => panic!("a command within another one holds a third"),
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
        let mut room = limits::DELETE_BYTES_MAX;
        let mut writer = self.writer();
        let result = writer.delete_range(delete, &mut room, budget)?;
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

    /// Only moves the floor: replicas agree on it, each one sweeps in its own time. The revision of a group above 0
    /// says nothing about others, so its floor may come to lie above.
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
        assert!(!self.broken, "a batch is finished after a fault");
        assert!(self.state.revision >= self.machine.state.revision, "the revision went backwards");
        let is_first = self.machine.space.is_first();
        assert!(
            !is_first || self.state.compacted <= self.state.revision,
            "floor {} above the present",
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
        if let Some(levels) = self.levels {
            self.machine.levels = levels;
        }
        let batch = self.staged.into_batch();
        self.machine.buckets.write(&batch);
        let mut changes = self.changes.unwrap_or_default();
        // A transaction that ended in this batch may have written below what came before its end.
        let is_in_order = changes.is_sorted_by_key(|change| change.revision);
        if !(self.prepared.is_empty() && self.machine.held_back.is_empty() && is_in_order) {
            changes = self.machine.held_back.release(changes, self.state.revision);
        }
        self.machine.prepared = self.prepared;
        (batch, changes)
    }
}

/// Runs a checked path. Once the budget is exceeded reads are left out, and what the result says is of no use.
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
                Err(ReadError::Reject(reject)) => panic!("a checked put of {:?} was refused: {reject}", put.key),
            },
            Op::DeleteRange(delete) => match writer.delete_range(delete, &mut { usize::MAX }, budget) {
                Ok(deleted) => OpResult::DeleteRange(deleted),
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => panic!("a checked delete of {:?} was refused: {reject}", delete.key),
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

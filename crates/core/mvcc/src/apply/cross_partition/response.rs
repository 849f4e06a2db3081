//! Builds the response to a cross-partition transaction by replaying it in a temporary store of the pairs that were
//! read.
//!
//! Invariant: the replay uses the same machine as a single store, so the response is the same. Compares have already
//! been evaluated and are not repeated. The temporary store has no history: a read of a past revision runs in a
//! separate store, whose latest state is what the partitions read at that revision.

use std::collections::{BTreeMap, BTreeSet};

use base::{Fault, Revision, limits};
use bytes::Bytes;

use super::evaluation::{Chosen, Evaluation, choose_branches, lease_of};
use super::part::{failure_of, success_of, whole};
use crate::apply::machine::Machine;
use crate::apply::txn::read_op;
use crate::metadata::lease::Lease;
use crate::model::command::{Command, Op, RangeRequest, Txn};
use crate::model::outcome::{KeyValue, OpResult, Outcome, OutcomeResult, TxnResult};
use crate::model::response_budget::Budget;
use crate::read::key_counts::BucketBuilder;
use crate::store::engine::{Batch, Engine, MemEngine};
use crate::store::keys;
use crate::store::rows::{self, Header};
use crate::store::state::{State, state};

/// Builds the client's response to a command that was applied at `revision`, or was rejected.
///
/// # Errors
/// The evaluations contradict each other.
pub fn build_response(command: &Command, evaluations: &[Evaluation], revision: Revision) -> Result<Outcome, Fault> {
    let result = match choose_branches(evaluations) {
        Ok(chosen) => run(&whole(command), evaluations, &chosen, revision)?,
        Err(reject) => OutcomeResult::Rejected(reject),
    };
    let result = match (command, result) {
        (Command::Txn(_), result) => result,
        (_, OutcomeResult::Txn(mut txn)) => match txn.responses.pop().map(|only| only.result) {
            Some(OpResult::DeleteRange(deleted)) => OutcomeResult::DeleteRange(deleted),
            Some(OpResult::Put(put)) => OutcomeResult::Put(put),
            _ => OutcomeResult::Txn(txn),
        },
        (_, result) => result,
    };
    Ok(Outcome { revision, result })
}

/// Runs what was chosen of a transaction.
fn run(txn: &Txn, evaluations: &[Evaluation], chosen: &Chosen, revision: Revision) -> Result<OutcomeResult, Fault> {
    let mut path = Path { chosen, levels: 0, succeeded: Vec::new() };
    let mut alone = path.choose(txn);
    let mut past = Past { evaluations, stores: BTreeMap::new(), budget: Budget::new(limits::RESPONSE_BYTES_MAX) };
    let mut ranges = Vec::new();
    past.read(&mut alone, &mut ranges)?;
    if !past.budget.is_open() {
        return Ok(OutcomeResult::ResponseTooLarge);
    }
    let engine = store(evaluations.iter().flat_map(|evaluation| &evaluation.pairs), Revision(revision.0 - 1))?;
    engine.write(leases(&alone))?;
    let mut machine = Machine::open(&engine)?;
    let mut apply = machine.begin(engine.view())?;
    apply.bound_responses(past.budget.left());
    let outcome = apply.execute(&Command::Txn(alone), true)?;
    let mut result = outcome.expect("the outcome was requested").result;
    if let OutcomeResult::Txn(result) = &mut result {
        let counted: u64 = evaluations.iter().map(|evaluation| evaluation.counted).sum();
        if let [only] = &mut result.responses[..]
            && let OpResult::DeleteRange(deleted) = &mut only.result
            && counted > 0
        {
            (only.revision, deleted.deleted) = (revision, i64::try_from(counted).unwrap_or(i64::MAX));
        }
        complete(result, &mut path.succeeded.into_iter(), &mut ranges.into_iter());
    }
    Ok(result)
}

/// What runs of a transaction.
struct Path<'a> {
    chosen: &'a Chosen,
    /// The number of nested levels visited so far.
    levels: u32,
    /// Of each level that runs, whether its compares held.
    succeeded: Vec<bool>,
}

impl Path<'_> {
    /// The operations that run, without conditions.
    fn choose(&mut self, txn: &Txn) -> Txn {
        let level = self.levels;
        let succeeded = self.chosen.contains(success_of(level));
        self.succeeded.push(succeeded);
        let mut success = Vec::new();
        for (list, ops) in [(success_of(level), &txn.success), (failure_of(level), &txn.failure)] {
            for op in ops {
                let runs = self.chosen.contains(list);
                match op {
                    Op::Txn(nested) => {
                        self.levels += 1;
                        match runs {
                            true => success.push(Op::Txn(self.choose(nested))),
                            false => self.pass(nested),
                        }
                    }
                    Op::Record(_) => {}
                    op if runs => success.push(op.clone()),
                    _ => {}
                }
            }
        }
        Txn { compares: Vec::new(), success, failure: Vec::new() }
    }

    /// Counts the levels of what does not run.
    fn pass(&mut self, txn: &Txn) {
        for op in txn.success.iter().chain(&txn.failure) {
            if let Op::Txn(nested) = op {
                self.levels += 1;
                self.pass(nested);
            }
        }
    }
}

/// Runs the reads of past revisions.
struct Past<'a> {
    evaluations: &'a [Evaluation],
    stores: BTreeMap<Revision, MemEngine>,
    budget: Budget,
}

impl Past<'_> {
    /// Appends an entry to `results` for each range of `txn`: its result if it reads the past. Such a range is replaced
    /// by a placeholder that returns no pairs.
    fn read(&mut self, txn: &mut Txn, results: &mut Vec<Option<OpResult>>) -> Result<(), Fault> {
        for op in &mut txn.success {
            match op {
                Op::Range(range) if range.revision.0 > 0 => {
                    let revision = std::mem::take(&mut range.revision);
                    results.push(Some(self.range(revision, range)?));
                    range.count_only = true;
                }
                Op::Range(_) => results.push(None),
                Op::Txn(nested) => self.read(nested, results)?,
                Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => {}
            }
        }
        Ok(())
    }

    fn range(&mut self, revision: Revision, range: &RangeRequest) -> Result<OpResult, Fault> {
        if !self.stores.contains_key(&revision) {
            let found = self.evaluations.iter().flat_map(|evaluation| &evaluation.past);
            let pairs = found.filter(|(at, _)| *at == revision).map(|(_, kv)| kv);
            self.stores.insert(revision, store(pairs, revision)?);
        }
        let view = self.stores[&revision].view();
        Ok(read_op(&*view, &state(&*view)?, range, &mut self.budget)?.result)
    }
}

/// Sets `succeeded` at each level, and fills in the results of reads at past revisions.
fn complete(
    result: &mut TxnResult,
    succeeded: &mut impl Iterator<Item = bool>,
    ranges: &mut impl Iterator<Item = Option<OpResult>>,
) {
    result.succeeded = succeeded.next().unwrap_or_default();
    for response in &mut result.responses {
        match &mut response.result {
            OpResult::Txn(nested) => complete(nested, succeeded, ranges),
            OpResult::Range(_) => {
                if let Some(past) = ranges.next().flatten() {
                    response.result = past;
                }
            }
            OpResult::Put(_) | OpResult::DeleteRange(_) => {}
        }
    }
}

/// A store that has these pairs at `revision`.
fn store<'a>(pairs: impl Iterator<Item = &'a KeyValue>, revision: Revision) -> Result<MemEngine, Fault> {
    let pairs: BTreeMap<&Bytes, &KeyValue> = pairs.map(|kv| (&kv.key, kv)).collect();
    let (mut rows, mut bucket_builder) = (BTreeMap::new(), BucketBuilder::default());
    for (key, kv) in &pairs {
        let row = row(kv);
        rows.extend(bucket_builder.take(key, &row));
        rows.insert(keys::current(key).into(), row);
    }
    rows.extend(bucket_builder.finish());
    let state = State { revision, keys: pairs.len() as u64, ..State::FRESH };
    rows.insert(Bytes::from_static(keys::STATE), state.encode());
    let engine = MemEngine::new();
    engine.write(Batch { rows: rows.into_iter().map(|(key, row)| (key, Some(row))).collect() })?;
    Ok(engine)
}

/// Rows for the leases that the puts name. Each partition has already checked that they exist.
fn leases(txn: &Txn) -> Batch {
    let mut ids = BTreeSet::new();
    named_leases(txn, &mut ids);
    let row = |id| (keys::lease(id).into(), Some(Lease { id, instance: 1, ttl_s: 1, ..Lease::default() }.encode()));
    Batch { rows: ids.into_iter().map(row).collect() }
}

fn row(kv: &KeyValue) -> Bytes {
    let (create, modified) = (kv.create_revision.0, kv.mod_revision.0);
    let header = Header { create, modified, version: kv.version, lease: kv.lease, value_at: 0 };
    let mut row = Vec::with_capacity(kv.value.len() + 24);
    rows::write_version(&mut row, &header, &kv.value);
    row.into()
}

fn named_leases(txn: &Txn, leases: &mut BTreeSet<base::LeaseId>) {
    for op in &txn.success {
        leases.extend(lease_of(op));
        if let Op::Txn(nested) = op {
            named_leases(nested, leases);
        }
    }
}

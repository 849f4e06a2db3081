//! The answer to a transaction over several groups: the whole runs once more, in a store made of what was found.
//!
//! Invariant: it is run by the machine that runs transactions in one store, so it is answered like one. Compares are
//! judged already, and are not repeated.

use std::collections::BTreeMap;

use base::{Fault, Revision};
use bytes::Bytes;

use super::evaluation::{Chosen, Evaluation, judge, lease_of};
use super::part::{failure_of, success_of, whole};
use crate::command::{Command, Op, Txn};
use crate::engine::{Batch, Engine, MemEngine};
use crate::key_counts::Cutter;
use crate::keys::{self, Rank};
use crate::lease::Lease;
use crate::machine::Machine;
use crate::outcome::{KeyValue, OpResult, Outcome, OutcomeResult, TxnResult};
use crate::rows::{self, Header};
use crate::state::State;

/// What the client hears of a command that was done at `revision`, or could not be done.
///
/// # Errors
/// The evaluations contradict each other.
pub fn answer(command: &Command, evaluations: &[Evaluation], revision: Revision) -> Result<Outcome, Fault> {
    let result = match judge(evaluations) {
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
    let alone = path.choose(txn);
    let engine = MemEngine::new();
    engine.write(store(&alone, evaluations, revision))?;
    let mut machine = Machine::open(&engine)?;
    let outcome = machine.begin(engine.view())?.execute(&Command::Txn(alone), true)?;
    let mut result = outcome.expect("it was asked for").result;
    if let OutcomeResult::Txn(result) = &mut result {
        let counted: u64 = evaluations.iter().map(|evaluation| evaluation.counted).sum();
        if let [only] = &mut result.responses[..]
            && let OpResult::DeleteRange(deleted) = &mut only.result
            && counted > 0
        {
            (only.revision, deleted.deleted) = (revision, i64::try_from(counted).unwrap_or(i64::MAX));
        }
        mark(result, &mut path.succeeded.into_iter());
    }
    Ok(result)
}

/// What runs of a transaction.
struct Path<'a> {
    chosen: &'a Chosen,
    /// How many levels there were.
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

/// Tells each level whether its compares held.
fn mark(result: &mut TxnResult, succeeded: &mut impl Iterator<Item = bool>) {
    result.succeeded = succeeded.next().unwrap_or_default();
    for response in &mut result.responses {
        if let OpResult::Txn(nested) = &mut response.result {
            mark(nested, succeeded);
        }
    }
}

/// A store with everything that was found, just before the revision.
fn store(txn: &Txn, evaluations: &[Evaluation], revision: Revision) -> Batch {
    let mut rows = BTreeMap::new();
    let mut last_seen = BTreeMap::new();
    for (asked, kv) in evaluations.iter().flat_map(|evaluation| &evaluation.past) {
        rows.insert(keys::history(&kv.key, kv.mod_revision.0, Rank::Version), row(kv));
        let last = last_seen.entry((&kv.key, kv.mod_revision)).or_insert(*asked);
        *last = *asked.max(last);
    }
    for ((key, _), last) in last_seen {
        // No read found this version later on. If the key was there, another version says so.
        rows.insert(keys::history(key, last.0 + 1, Rank::Tombstone), Bytes::from_static(rows::TOMBSTONE));
    }
    let pairs: BTreeMap<&Bytes, &KeyValue> =
        evaluations.iter().flat_map(|evaluation| &evaluation.pairs).map(|kv| (&kv.key, kv)).collect();
    let mut cutter = Cutter::default();
    for (key, kv) in &pairs {
        // A read of the past may need the value of the present version, which the other operations did not.
        let as_read = rows.get(&keys::history(key, kv.mod_revision.0, Rank::Version)).cloned();
        rows.insert(keys::current(key), as_read.unwrap_or_else(|| row(kv)));
        rows.extend(cutter.take(key).map(|(bucket, keys)| (bucket.into(), keys)));
    }
    rows.extend(cutter.finish().map(|(bucket, keys)| (bucket.into(), keys)));
    // Each store has seen that they exist.
    let mut leases = Vec::new();
    named_leases(txn, &mut leases);
    for id in leases {
        rows.insert(keys::lease(id), Lease { id, instance: 1, ttl_s: 1, ..Lease::default() }.encode());
    }
    let state = State { revision: Revision(revision.0 - 1), keys: pairs.len() as u64, ..State::FRESH };
    rows.insert(keys::STATE.to_vec(), state.encode());
    Batch { rows: rows.into_iter().map(|(key, row)| (key.into(), Some(row))).collect() }
}

fn row(kv: &KeyValue) -> Bytes {
    let (create, modified) = (kv.create_revision.0, kv.mod_revision.0);
    let header = Header { create, modified, version: kv.version, lease: kv.lease, value_at: 0 };
    let mut row = Vec::with_capacity(kv.value.len() + 24);
    rows::write_version(&mut row, &header, &kv.value);
    row.into()
}

fn named_leases(txn: &Txn, leases: &mut Vec<base::LeaseId>) {
    for op in &txn.success {
        leases.extend(lease_of(op));
        if let Op::Txn(nested) = op {
            named_leases(nested, leases);
        }
    }
}

//! Builds the response to a cross-partition transaction, by running its chosen operations on the pairs that were read.
//!
//! Invariant: the response is that of a single store. The partitions have evaluated the compares and checked the
//! operations, so neither is repeated.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::{Revision, limits};
use bytes::Bytes;

use super::evaluation::{Chosen, Evaluation, choose_branches};
use super::part::{failure_of, success_of, whole};
use super::reads::{Counted, LATEST, Reads, needed_reads};
use crate::model::command::{Command, DeleteRange, Op, Put, RangeRequest, Txn};
use crate::model::outcome::{
    DeleteResult, KeyValue, OpOutcome, OpResult, Outcome, OutcomeResult, PutResult, RangeResult, TxnResult,
};
use crate::model::response_budget::Budget;
use crate::model::span::Span;
use crate::read::range::{range_of_pairs, stored_bytes};

/// Builds the client's response to a command that was applied at `revision`, or was rejected.
///
/// # Errors
/// The response needs pairs that a vote lacks.
pub fn build_response(
    command: &Command,
    evaluations: &[Evaluation],
    revision: Revision,
) -> Result<Outcome, MissingReads> {
    let chosen = match choose_branches(evaluations) {
        Ok(chosen) => chosen,
        Err(reject) => return Ok(Outcome { revision, result: OutcomeResult::Rejected(reject) }),
    };
    let txn = whole(command);
    let branch = Branch::choose(&txn, &chosen, &mut 0);
    if evaluations.iter().any(|evaluation| evaluation.reads.is_none()) {
        let mut ops = Vec::new();
        branch.add_ops(&mut ops);
        let has_writes = ops.iter().any(|op| !matches!(op, Op::Range(_) | Op::Empty));
        let requests = needed_reads(ops.into_iter());
        if !requests.is_empty() {
            return Err(MissingReads { chosen, requests, revision, has_writes });
        }
    }
    Ok(replay(command, &branch, evaluations.iter().filter_map(|evaluation| evaluation.reads.as_ref()), revision))
}

/// What has to be read before the response to an applied command can be built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingReads {
    chosen: Chosen,
    requests: Vec<RangeRequest>,
    revision: Revision,
    has_writes: bool,
}

impl MissingReads {
    /// Whether the branch that ran has an operation that writes. Otherwise the command has had no effect.
    #[must_use]
    pub const fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// The read-only transaction that reads it.
    #[must_use]
    pub fn txn(&self) -> Txn {
        let read = |request: &RangeRequest| {
            let revision = if request.revision == LATEST { Revision(self.revision.0 - 1) } else { request.revision };
            Op::Range(RangeRequest { revision, ..request.clone() })
        };
        Txn { success: self.requests.iter().map(read).collect(), ..Txn::default() }
    }

    /// Builds the response to `command` from the result of [`Self::txn`].
    #[must_use]
    pub fn build_response(self, command: &Command, read: TxnResult) -> Outcome {
        let ranges = read.responses.into_iter().filter_map(|response| match response.result {
            OpResult::Range(range) => Some(range),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
        });
        let reads = Reads::of_results(&self.requests, ranges.collect());
        let txn = whole(command);
        replay(command, &Branch::choose(&txn, &self.chosen, &mut 0), [&reads].into_iter(), self.revision)
    }
}

fn replay<'a>(
    command: &Command,
    branch: &Branch<'_>,
    reads: impl Iterator<Item = &'a Reads>,
    revision: Revision,
) -> Outcome {
    let mut replay = Replay::new(reads, revision);
    let mut txn = replay.run(branch);
    let result = match command {
        _ if !replay.budget.is_open() => OutcomeResult::ResponseTooLarge,
        Command::Txn(_) => OutcomeResult::Txn(txn),
        _ => match txn.responses.pop().map(|only| only.result) {
            Some(OpResult::DeleteRange(deleted)) => OutcomeResult::DeleteRange(deleted),
            Some(OpResult::Put(put)) => OutcomeResult::Put(put),
            _ => OutcomeResult::Txn(txn),
        },
    };
    Outcome { revision, result }
}

/// The list that runs at one nesting level.
struct Branch<'a> {
    succeeded: bool,
    ops: &'a [Op],
    /// One for each nested transaction among `ops`.
    nested: Vec<Branch<'a>>,
}

impl<'a> Branch<'a> {
    /// `level` is that of `txn`, and afterwards the last one in it.
    fn choose(txn: &'a Txn, chosen: &Chosen, level: &mut u32) -> Self {
        let lists = [(success_of(*level), &txn.success), (failure_of(*level), &txn.failure)];
        let succeeded = chosen.contains(success_of(*level));
        let mut nested = Vec::new();
        for (list, ops) in lists {
            for op in ops {
                let Op::Txn(inner) = op else { continue };
                *level += 1;
                // The levels of a list that does not run are counted too.
                let inner = Self::choose(inner, chosen, level);
                if chosen.contains(list) {
                    nested.push(inner);
                }
            }
        }
        Self { succeeded, ops: if succeeded { &txn.success } else { &txn.failure }, nested }
    }

    /// Appends its operations and those of the nested branches, in order.
    fn add_ops(&self, ops: &mut Vec<&'a Op>) {
        let mut nested = self.nested.iter();
        for op in self.ops {
            match op {
                Op::Txn(_) => nested.next().expect("one branch for each nested transaction").add_ops(ops),
                op => ops.push(op),
            }
        }
    }
}

type Pairs = BTreeMap<Bytes, KeyValue>;

/// The pairs that were read, as the operations so far have left them.
struct Replay {
    revision: Revision,
    has_written: bool,
    latest: Pairs,
    past: BTreeMap<Revision, Pairs>,
    omitted: BTreeMap<Counted, u64>,
    /// See [`Reads::counted`].
    counted: u64,
    budget: Budget,
}

impl Replay {
    fn new<'a>(all: impl Iterator<Item = &'a Reads>, revision: Revision) -> Self {
        let mut replay = Self {
            revision,
            has_written: false,
            latest: Pairs::new(),
            past: BTreeMap::new(),
            omitted: BTreeMap::new(),
            counted: 0,
            budget: Budget::new(limits::RESPONSE_BYTES_MAX),
        };
        for reads in all {
            replay.latest.extend(reads.pairs.iter().map(|kv| (kv.key.clone(), kv.clone())));
            for (at, kv) in &reads.past {
                replay.past.entry(*at).or_default().insert(kv.key.clone(), kv.clone());
            }
            for (range, keys) in &reads.omitted {
                let sum = replay.omitted.entry(range.clone()).or_default();
                *sum = sum.saturating_add(*keys);
            }
            replay.counted = replay.counted.saturating_add(reads.counted);
        }
        replay
    }

    fn run(&mut self, branch: &Branch<'_>) -> TxnResult {
        let mut nested = branch.nested.iter();
        let mut responses = Vec::with_capacity(branch.ops.len());
        for op in branch.ops {
            let result = match op {
                _ if !self.budget.is_open() => break,
                Op::Range(range) => OpResult::Range(self.range(range)),
                Op::Put(put) => OpResult::Put(self.put(put)),
                Op::DeleteRange(delete) => OpResult::DeleteRange(self.delete(delete)),
                Op::Txn(_) => OpResult::Txn(self.run(nested.next().expect("one branch for each nested transaction"))),
                Op::Record(_) | Op::Empty => continue,
            };
            let revision = match result {
                OpResult::Txn(_) => Revision(0),
                _ if self.has_written => self.revision,
                _ => Revision(self.revision.0 - 1),
            };
            responses.push(OpOutcome { revision, result });
        }
        TxnResult { succeeded: branch.succeeded, responses }
    }

    fn range(&mut self, range: &RangeRequest) -> RangeResult {
        let pairs = if range.revision > LATEST { self.past.get(&range.revision) } else { Some(&self.latest) };
        let span = Span::new(&range.key, &range.range_end);
        let mut result = range_of_pairs(range, pairs.into_iter().flat_map(|pairs| within(pairs, &span)));
        result.count = total(result.count, self.omitted(range.revision, &range.key, &range.range_end));
        self.budget.take(result.kvs.iter().map(stored_bytes).sum());
        result
    }

    /// If the previous pair was not read, then no later operation shows the new one.
    fn put(&mut self, put: &Put) -> PutResult {
        self.has_written = true;
        let previous = self.latest.remove(&put.key);
        let created = KeyValue { create_revision: self.revision, ..KeyValue::default() };
        let old = previous.as_ref().unwrap_or(&created);
        let kv = KeyValue {
            key: put.key.clone(),
            value: if put.ignore_value { old.value.clone() } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
            create_revision: old.create_revision,
            mod_revision: self.revision,
            version: old.version.saturating_add(1),
        };
        self.latest.insert(put.key.clone(), kv);
        PutResult { prev_kv: previous.filter(|kv| put.prev_kv && self.budget.take(stored_bytes(kv))) }
    }

    fn delete(&mut self, delete: &DeleteRange) -> DeleteResult {
        let span = Span::new(&delete.key, &delete.range_end);
        let mut prev_kvs: Vec<KeyValue> = within(&self.latest, &span).cloned().collect();
        for kv in &prev_kvs {
            self.latest.remove(&kv.key);
        }
        let unread = self.omitted(LATEST, &delete.key, &delete.range_end).saturating_add(self.counted);
        let deleted = total(prev_kvs.len() as i64, unread);
        self.has_written |= deleted > 0;
        if !delete.prev_kv {
            prev_kvs.clear();
        }
        self.budget.take(prev_kvs.iter().map(stored_bytes).sum());
        DeleteResult { deleted, prev_kvs }
    }

    fn omitted(&self, revision: Revision, key: &Bytes, range_end: &Bytes) -> u64 {
        self.omitted.get(&Counted::new(revision, key, range_end)).copied().unwrap_or(0)
    }
}

fn within<'a>(pairs: &'a Pairs, span: &'a Span) -> impl Iterator<Item = &'a KeyValue> {
    let from = pairs.range::<Bytes, _>((Bound::Included(span.start()), Bound::Unbounded));
    from.map(|(_, kv)| kv).take_while(|kv| span.contains(&kv.key))
}

const fn total(read: i64, unread: u64) -> i64 {
    read.saturating_add_unsigned(unread)
}

//! The invariants of transactions, which must hold whichever node resolves them and however late.
//!
//! | | invariant |
//! |---|---|
//! | A1 | a transaction has the same outcome in every partition, and in every response |
//! | A2 | a request that was reported as not applied is never applied |
//! | O1 | allocated revisions ascend in the log of each partition |
//! | O2 | the revisions of a key ascend |
//! | O3 | a request's revision respects the real-time order of completed requests |
//! | O4 | a request has seen exactly what was written below its revision |
//! | W1 | nothing appears at or below the revision up to which a watch has received all events |
//! | L1 | every transaction terminates once the faults stop |

use std::collections::{BTreeMap, BTreeSet};

use ::txn::{Outcome, TxnId};

use super::store::{PartitionState, Version};

/// What a request has seen in a partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ReadSet {
    request: u8,
    /// It saw what is below.
    below: i64,
    found: BTreeMap<u8, Option<Version>>,
}

/// What clients have observed, and what actually happened.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Ledger {
    /// The highest revision of a complete request.
    complete: i64,
    /// That revision when each request began.
    begun: BTreeMap<u8, i64>,
    requests: BTreeMap<TxnId, u8>,
    ends: BTreeMap<TxnId, Outcome>,
    not_done: BTreeSet<u8>,
    /// Of each partition.
    seen: Vec<Vec<ReadSet>>,
}

impl Ledger {
    pub(super) fn new(partitions: usize) -> Self {
        Self {
            complete: 0,
            begun: BTreeMap::new(),
            requests: BTreeMap::new(),
            ends: BTreeMap::new(),
            not_done: BTreeSet::new(),
            seen: vec![Vec::new(); partitions],
        }
    }

    /// A client begins.
    pub(super) fn begin(&mut self, request: u8, id: Option<TxnId>) {
        self.begun.insert(request, self.complete);
        self.requests.extend(id.map(|id| (id, request)));
    }

    /// The request that a transaction is made for.
    pub(super) fn request_of(&self, id: TxnId) -> u8 {
        self.requests[&id]
    }

    /// Records that a request may be reported as complete. A write must be above every revision that was complete when
    /// it began, and a read must not be below any.
    pub(super) fn complete(&mut self, request: u8, revision: i64, changes: bool) -> Result<(), String> {
        let before = self.begun[&request];
        if revision < before + i64::from(changes) {
            return Err(format!("O3: request {request} is at {revision}, and {before} was complete before it began"));
        }
        self.complete = self.complete.max(revision);
        Ok(())
    }

    /// Records that the client was told that its request was not applied.
    pub(super) fn not_done(&mut self, request: u8) {
        self.not_done.insert(request);
    }

    /// A request of one partition has happened.
    pub(super) fn done(&self, request: u8) -> Result<(), String> {
        if self.not_done.contains(&request) {
            return Err(format!("A2: request {request} was applied, but was reported as not applied"));
        }
        Ok(())
    }

    /// Records a transaction's outcome, as reported to a client or applied by a partition.
    pub(super) fn ended(&mut self, id: TxnId, outcome: &Outcome) -> Result<(), String> {
        let first = self.ends.entry(id).or_insert_with(|| outcome.clone());
        if first != outcome {
            return Err(format!("A1: transaction {id} ended as {first:?}, and as {outcome:?}"));
        }
        Ok(())
    }

    /// A request has read these keys below a revision.
    pub(super) fn saw(&mut self, group: usize, request: u8, below: i64, found: BTreeMap<u8, Option<Version>>) {
        self.seen[group].push(ReadSet { request, below, found });
    }

    /// The state of a partition has changed.
    pub(super) fn check(&self, group: usize, partition_state: &PartitionState) -> Result<(), String> {
        for ReadSet { request, below, found } in &self.seen[group] {
            for (key, version) in found {
                let truth = partition_state.data.below(*key, *below);
                if truth != *version {
                    return Err(format!(
                        "O4: request {request} saw {version:?} for key {key} of partition {group}, and below {below} it is {truth:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

//! What must be true of transactions, whoever ends them and however late.
//!
//! | | what must hold |
//! |---|---|
//! | A1 | a transaction ends the same way in every partition, and as everybody was told |
//! | A2 | what a client was told is not done is not done |
//! | O1 | revisions that were asked for ascend in the log of each partition |
//! | O2 | the revisions of a key ascend |
//! | O3 | a request has a revision that fits to what was complete before it began |
//! | O4 | a request has seen exactly what was written below its revision |
//! | W1 | nothing appears at or below the revision up to which a watch was told everything |
//! | L1 | once messages flow again every transaction ends |

use std::collections::{BTreeMap, BTreeSet};

use ::txn::{Outcome, TxnId};

use super::store::{Shelf, Version};

/// What a request has seen in a partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Seen {
    request: u8,
    /// It saw what is below.
    below: i64,
    found: BTreeMap<u8, Option<Version>>,
}

/// What clients were told, and what happened.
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
    seen: Vec<Vec<Seen>>,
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

    /// The client may hear that its request is done. What changes something is above everything that was complete when
    /// it began, and what reads is not below.
    pub(super) fn complete(&mut self, request: u8, revision: i64, changes: bool) -> Result<(), String> {
        let before = self.begun[&request];
        if revision < before + i64::from(changes) {
            return Err(format!("O3: request {request} is at {revision}, and {before} was complete before it began"));
        }
        self.complete = self.complete.max(revision);
        Ok(())
    }

    /// The client hears that its request has surely not happened.
    pub(super) fn not_done(&mut self, request: u8) {
        self.not_done.insert(request);
    }

    /// A request of one partition has happened.
    pub(super) fn done(&self, request: u8) -> Result<(), String> {
        if self.not_done.contains(&request) {
            return Err(format!("A2: the client heard that request {request} was not done"));
        }
        Ok(())
    }

    /// Somebody was told how a transaction ended, or a partition has ended it.
    pub(super) fn ended(&mut self, id: TxnId, outcome: &Outcome) -> Result<(), String> {
        let first = self.ends.entry(id).or_insert_with(|| outcome.clone());
        if first != outcome {
            return Err(format!("A1: transaction {id} ended as {first:?}, and as {outcome:?}"));
        }
        Ok(())
    }

    /// A request has read these keys below a revision.
    pub(super) fn saw(&mut self, group: usize, request: u8, below: i64, found: BTreeMap<u8, Option<Version>>) {
        self.seen[group].push(Seen { request, below, found });
    }

    /// The state of a partition has changed.
    pub(super) fn check(&self, group: usize, shelf: &Shelf) -> Result<(), String> {
        for Seen { request, below, found } in &self.seen[group] {
            for (key, version) in found {
                let truth = shelf.data.below(*key, *below);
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

//! Evaluates the requests of a batch in order, each on the pairs as its predecessors have left them.
//!
//! Invariant: the result depends only on the votes, and each request gets the evaluations that its partitions would
//! have produced for it alone.

use std::collections::BTreeMap;

use base::Revision;
use base::planted::{Defect, planted};
use bytes::Bytes;

use super::vote::Vote;
use crate::apply::cross_partition::Reads;
use crate::apply::cross_partition::evaluation::{Chosen, Compared, Evaluation, choose_branches};
use crate::apply::cross_partition::part::Part;
use crate::model::command::{Op, Put};
use crate::model::outcome::KeyValue;
use crate::read::compare;

/// A request that runs.
#[derive(Debug)]
pub struct Replayed {
    /// The revision of its writes.
    pub revision: Revision,
    /// One for each of its partitions, for [`build_response`](crate::cross_partition::build_response).
    pub evaluations: Vec<Evaluation>,
    pub(super) chosen: Chosen,
}

type Pairs = BTreeMap<Bytes, KeyValue>;

/// Replays a batch that commits at `first`, from the votes of all its partitions. The result has an item for each slot,
/// which is `None` if the request is skipped. There is no result if a partition has refused the whole batch.
#[must_use]
pub fn replay<'a>(votes: impl IntoIterator<Item = &'a Bytes>, first: Revision) -> Option<Vec<Option<Replayed>>> {
    let votes: Vec<Vote> = votes.into_iter().map(|vote| Vote::decode(vote.clone()).ok()).collect::<Option<_>>()?;
    let mut slots = vec![Vec::new(); usize::from(votes.first()?.size)];
    let mut partitions: Vec<Pairs> = Vec::with_capacity(votes.len());
    for vote in votes {
        for (slot, part) in vote.requests {
            slots.get_mut(usize::from(slot))?.push(part.map(|part| (partitions.len(), part)));
        }
        partitions.push(vote.pairs.into_iter().map(|kv| (kv.key.clone(), kv)).collect());
    }
    let replayed = slots.into_iter().zip(0..).map(|(parts, slot)| {
        let parts: Vec<_> = parts.into_iter().collect::<Option<_>>()?;
        run(&mut partitions, &parts, Revision(first.0.saturating_add(slot)))
    });
    Some(replayed.collect())
}

/// Runs one request. Each part comes with its index in `partitions`.
fn run(partitions: &mut [Pairs], parts: &[(usize, Part)], revision: Revision) -> Option<Replayed> {
    let evaluations: Vec<_> = parts.iter().map(|(index, part)| evaluate(&partitions[*index], part)).collect();
    let chosen = choose_branches(&evaluations).ok()?;
    for (index, part) in parts.iter().filter(|_| !planted(Defect::BatchIgnoresOwnWrites)) {
        for op in part.chosen(&chosen) {
            match op {
                Op::Put(put) => write(&mut partitions[*index], put, revision),
                Op::DeleteRange(delete) => drop(partitions[*index].remove(&delete.key)),
                Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => {}
            }
        }
    }
    Some(Replayed { revision, evaluations, chosen })
}

fn evaluate(pairs: &Pairs, part: &Part) -> Evaluation {
    let compared = part.compares.iter().map(|(number, level, compare)| {
        let kv = pairs.get(&compare.key);
        Compared { number: *number, level: *level, found: kv.is_some(), holds: compare::key_passes(compare, kv) }
    });
    // Of the uses of one key, one that needs the value comes first and is kept.
    let mut keys: Vec<_> = part.operation_keys().collect();
    keys.sort_unstable_by_key(|(key, needs_value)| (*key, !needs_value));
    keys.dedup_by_key(|(key, _)| *key);
    let found = keys.into_iter().filter_map(|(key, needs_value)| {
        let kv = pairs.get(key)?.clone();
        Some(if needs_value { kv } else { KeyValue { value: Bytes::new(), ..kv } })
    });
    let nested_in = part.nested_in.clone();
    let reads = Some(Reads { pairs: found.collect(), ..Reads::default() });
    Evaluation { nested_in, compared: compared.collect(), refused: Vec::new(), reads }
}

fn write(pairs: &mut Pairs, put: &Put, revision: Revision) {
    let created = || KeyValue { key: put.key.clone(), create_revision: revision, ..KeyValue::default() };
    let kv = pairs.entry(put.key.clone()).or_insert_with(created);
    (kv.mod_revision, kv.version) = (revision, kv.version.saturating_add(1));
    (kv.value, kv.lease) = (put.value.clone(), put.lease);
}

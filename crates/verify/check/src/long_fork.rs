//! Property 6: all reads agree on the order in which keys appeared, and that order respects time.
//!
//! Keys are created one by one and never deleted. Of two responses that cover all of them, at any consistency level,
//! one must contain the other; otherwise one saw x without y, and the other y without x (long fork). A response with a
//! key must also contain every key that existed before that key's write was invoked (causal reverse). O(responses *
//! keys).

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Bytes, History, Operation, Workload};
use crate::observed::{Observed, observed, put_keys};
use crate::verdict::{Impossible, Verdict};

/// The operation that created each key.
type Creators<'a> = BTreeMap<&'a Bytes, &'a Operation>;

/// Checks `history`.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let mut judged = 0;
    for workload in &history.header.workloads {
        let Workload::LongFork { prefix } = workload else { continue };
        let creators = creators(history, prefix);
        let mut reads: Vec<(BTreeSet<&Bytes>, u64)> = Vec::new();
        for operation in &history.operations {
            let Some(shown) = observed(operation).filter(|shown| shown.covers(prefix)) else { continue };
            if let Some((reason, others)) = reversed(&shown, prefix, &creators) {
                return Impossible::new(reason, [operation.id].into_iter().chain(others)).into();
            }
            reads.push((shown.with_prefix(prefix).map(|pair| &pair.key).collect(), operation.id));
        }
        reads.sort_by_key(|(keys, id)| (keys.len(), *id));
        for pair in reads.windows(2) {
            let ((fewer, one), (more, two)) = (&pair[0], &pair[1]);
            if let Some(missing) = fewer.difference(more).next() {
                let extra = more.difference(fewer).next().map_or("nothing else".to_owned(), ToString::to_string);
                let reason =
                    format!("one response shows {missing} without {extra}, the other {extra} without {missing}");
                return Impossible::new(reason, [*one, *two]).into();
            }
        }
        judged += reads.len();
    }
    Verdict::Possible { judged }
}

fn creators<'a>(history: &'a History, prefix: &Bytes) -> Creators<'a> {
    let keys = history
        .operations
        .iter()
        .flat_map(|operation| put_keys(operation).into_iter().map(move |key| (key, operation)));
    keys.filter(|(key, _)| key.starts_with(prefix)).collect()
}

/// A key that a response lacks, although it existed before the write of a key in the response was invoked.
fn reversed(shown: &Observed<'_>, prefix: &Bytes, creators: &Creators<'_>) -> Option<(String, [u64; 2])> {
    let creator_of = |pair: &crate::history::KeyValue| {
        creators.get(&pair.key).filter(|creator| creator.revision() == Some(pair.mod_revision))
    };
    let created = shown.with_prefix(prefix).filter_map(|pair| Some((&pair.key, creator_of(pair)?)));
    let (later, requested) = created.max_by_key(|(_, creator)| creator.invoked)?;
    let mut missing = creators.iter().filter(|(key, _)| !shown.pairs.contains_key(&key[..]));
    let (earlier, there) = missing.find(|(_, creator)| creator.returned.is_some_and(|at| at < requested.invoked))?;
    let reason =
        format!("a response shows {later} without {earlier}, which existed before the write of {later} was invoked");
    Some((reason, [requested.id, there.id]))
}

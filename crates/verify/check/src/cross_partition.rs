//! Property 12: a response contains all writes of a transaction or none, whichever partitions hold their keys. An
//! absent key may have been deleted since, which the replay checks.
//!
//! A response is a snapshot that is no older than the latest write in it. A key that an earlier transaction wrote must
//! therefore show that write or a later one. O(n log n); only revisions are compared.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::history::{Bytes, History, Revision};
use crate::observed::{Observed, observed, put_keys};
use crate::verdict::{Impossible, Verdict};

/// The transactions that have written a key, by revision.
type Writers<'a> = BTreeMap<&'a Bytes, BTreeMap<Revision, u64>>;

/// Checks `history`.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let writers = writers(history);
    let mut judged = 0;
    for operation in &history.operations {
        let Some(shown) = observed(operation).filter(|shown| shown.pairs.len() > 1) else { continue };
        if let Some((reason, writer)) = missed(&shown, &writers) {
            return Impossible::new(reason, [operation.id, writer]).into();
        }
        judged += usize::from(shown.pairs.values().any(|pair| writers.contains_key(&pair.key)));
    }
    Verdict::Possible { judged }
}

/// Of the transactions that were acknowledged and write several keys.
fn writers(history: &History) -> Writers<'_> {
    let mut writers = Writers::new();
    for operation in &history.operations {
        let (keys, Some(revision)) = (put_keys(operation), operation.revision()) else { continue };
        for key in keys.iter().filter(|_| keys.len() > 1) {
            writers.entry(key).or_default().insert(revision, operation.id);
        }
    }
    writers
}

/// A write of a transaction that a response misses, though it shows a later moment.
fn missed(shown: &Observed<'_>, writers: &Writers<'_>) -> Option<(String, u64)> {
    let latest = shown.pairs.values().max_by_key(|pair| pair.mod_revision)?;
    shown.pairs.values().find_map(|pair| {
        let later = (Bound::Excluded(pair.mod_revision), Bound::Included(latest.mod_revision));
        let (revision, writer) = writers.get(&pair.key)?.range(later).next()?;
        let reason = format!(
            "a response shows {} as of revision {} together with {} of revision {}, but misses a transaction's write \
             at {revision}",
            pair.key, pair.mod_revision, latest.key, latest.mod_revision
        );
        Some((reason, *writer))
    })
}

//! Loads the current versions of the keys that some logged requests depend on.
//!
//! etcd keeps its index only in memory, so this takes one pass over all events. It holds only the keys in the spans.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use mvcc::{EventKind, KeyValue, Span, bounds_cross};

use crate::database::Database;
use crate::error::Error;

/// The memory for the loaded keys and values.
const KEYS_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Keys(BTreeMap<Bytes, KeyValue>);

impl Keys {
    /// Returns `None` if the keys need too much memory.
    pub(super) fn load(database: &Database, spans: Vec<Span>) -> Result<Option<Self>, Error> {
        let mut keys = BTreeMap::new();
        if spans.is_empty() {
            return Ok(Some(Self(keys)));
        }
        let spans = without_contained(spans);
        let size = |kv: &KeyValue| size_of::<(Bytes, KeyValue)>() + kv.key.len() + kv.value.len();
        let mut bytes = 0;
        for event in database.events() {
            let mvcc::Event { kind, kv, .. } = event?;
            let candidates = &spans[..spans.partition_point(|span| *span.start() <= kv.key)];
            if !candidates.last().is_some_and(|span| span.contains(&kv.key)) {
                continue;
            }
            bytes -= keys.remove(&kv.key).map_or(0, |old| size(&old));
            if kind == EventKind::Put {
                bytes += size(&kv);
                // A copy does not keep the whole page in memory.
                let (key, value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
                keys.insert(key.clone(), KeyValue { key, value, ..kv });
            }
            if bytes > KEYS_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(Self(keys)))
    }

    /// The keys in a span that was passed to [`load`](Self::load).
    pub(super) fn range(&self, span: &Span) -> impl Iterator<Item = &KeyValue> {
        let (start, end) = (Bound::Included(span.start().clone()), span.end().cloned());
        let range = (!bounds_cross(&start, &end)).then(|| self.0.range((start, end)));
        range.into_iter().flatten().map(|(_, kv)| kv)
    }
}

/// Sorts spans so that both their starts and their ends ascend. Of those that start at or before a key, the last one
/// then contains it if any does.
fn without_contained(mut spans: Vec<Span>) -> Vec<Span> {
    fn end(span: &Span) -> (bool, &[u8], bool) {
        match span.end() {
            Bound::Excluded(end) => (false, end, false),
            Bound::Included(end) => (false, end, true),
            Bound::Unbounded => (true, &[], false),
        }
    }
    spans.sort_unstable_by(|left, right| left.start().cmp(right.start()));
    spans.dedup_by(|later, kept| end(later) <= end(kept));
    spans
}

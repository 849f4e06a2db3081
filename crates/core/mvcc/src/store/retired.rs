//! The rows that a store discards when a split retires it: its keys with their history, events, attachments and counts.
//!
//! Invariant: the state machine does not see them from the retirement on, so nothing that it does depends on how many
//! of them the sweep has deleted.

use std::ops::Bound;

use base::Fault;
use bytes::Bytes;

use crate::store::engine::{Scan, View};
use crate::store::{by_kind, group_prefix, keys};

/// The kinds of the discarded rows, in order.
const KINDS: [u8; 5] = [keys::CURRENT, keys::HISTORY, keys::ATTACHMENT, keys::EVENT, keys::BUCKET];

/// Whether this row, of a store or of a shared engine, is about keys, so that a retired store discards it.
#[must_use]
pub fn is_discarded(row_key: &[u8]) -> bool {
    row_key.first().is_some_and(|first| KINDS.contains(&group_prefix::kind(*first)))
}

/// The discarded rows that still exist, from this row key on.
pub(crate) fn discarded(view: &dyn View, first: Bytes) -> Scan<'_> {
    by_kind::scan(Bound::Included(first), Bound::Unbounded, move |kind, from, to| {
        if KINDS.contains(&kind) { view.scan(from, to) } else { by_kind::nothing() }
    })
}

/// A view without the discarded rows.
pub(crate) struct Retired(pub(crate) Box<dyn View>);

impl View for Retired {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if is_discarded(key) { Ok(None) } else { self.0.get(key) }
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        by_kind::scan(
            from,
            to,
            move |kind, from, to| {
                if KINDS.contains(&kind) { by_kind::nothing() } else { self.0.scan(from, to) }
            },
        )
    }
}

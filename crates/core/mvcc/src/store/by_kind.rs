//! Helpers for views that produce each kind of row in a different way. The kind is the first byte of the row key.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::Fault;
use bytes::Bytes;

use crate::store::engine::{Scan, View, bounds_cross};

/// Rows that no store has.
pub(crate) type Rows = BTreeMap<Bytes, Bytes>;

/// The rows between the bounds. `scan_kind` gets bounds that lie within one kind and do not cross.
pub(crate) fn scan<'a>(
    from: Bound<Bytes>,
    to: Bound<Bytes>,
    scan_kind: impl Fn(u8, Bound<Bytes>, Bound<Bytes>) -> Scan<'a> + 'a,
) -> Scan<'a> {
    Box::new((b'a'..=b'z').flat_map(move |kind| {
        let (from, to) = within(kind, &from, &to);
        if bounds_cross(&from, &to) { nothing() } else { scan_kind(kind, from, to) }
    }))
}

/// [`View::get`] by means of [`View::scan`].
pub(crate) fn get(view: &dyn View, key: &[u8]) -> Result<Option<Bytes>, Fault> {
    let key = Bytes::copy_from_slice(key);
    let found = view.scan(Bound::Included(key.clone()), Bound::Included(key)).next();
    found.transpose().map(|row| row.map(|(_, row)| row))
}

pub(crate) fn of(rows: &Rows, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
    Box::new(rows.range::<Bytes, _>((from, to)).map(|(row_key, row)| Ok((row_key.clone(), row.clone()))))
}

pub(crate) fn nothing<'a>() -> Scan<'a> {
    Box::new(std::iter::empty())
}

/// Narrows two bounds to the rows of one kind.
fn within(kind: u8, from: &Bound<Bytes>, to: &Bound<Bytes>) -> (Bound<Bytes>, Bound<Bytes>) {
    let edge = |byte: u8| Bytes::copy_from_slice(&[byte]);
    let from = match from {
        Bound::Included(key) | Bound::Excluded(key) if key.first() >= Some(&kind) => from.clone(),
        _ => Bound::Included(edge(kind)),
    };
    let to = match to {
        Bound::Included(key) | Bound::Excluded(key) if key.first() <= Some(&kind) => to.clone(),
        _ => Bound::Excluded(edge(kind + 1)),
    };
    (from, to)
}

//! Makes a store consistent again after damage has taken some of its rows, and says what those were.
//!
//! Invariant: the current rows are the truth. Whatever is derived from them is rebuilt, and no history remains, because
//! an earlier version whose successor is lost would look current.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};

use base::{Fault, LeaseId, Revision};
use bytes::Bytes;

use crate::model::span::Span;
use crate::read::key_counts::BucketBuilder;
use crate::read::scan;
use crate::store::engine::{Batch, Scan, View};
use crate::store::state::{State, state};
use crate::store::{by_kind, keys, rows};

/// The batch after which the state, the buckets and the attachments match the current rows. The store is then compacted
/// at its revision.
///
/// # Errors
/// A row cannot be read or is malformed.
pub fn recount(view: &dyn View) -> Result<Batch, Fault> {
    let mut changes: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    for (from, to) in [keys::all_attachments(), keys::bucket_bounds(&Span::all())] {
        for row in view.scan(from, to) {
            changes.insert(row?.0, None);
        }
    }
    let mut buckets = BucketBuilder::default();
    let mut state = State { keys: 0, ..state(view)? };
    let (from, to) = keys::current_bounds(&Span::all());
    for found in view.scan(from, to) {
        let (row_key, row) = found?;
        let key = keys::user_key(&row_key);
        let header = rows::read_header(&row)?;
        state.keys += 1;
        // The row of the state may be lost too.
        if header.modified > state.newest().0 {
            (state.revision, state.ahead) = (Revision(header.modified), 0);
        }
        changes.extend(buckets.take(&key, &row).map(|(row_key, row)| (row_key, Some(row))));
        if header.lease != LeaseId(0) {
            changes.insert(keys::attachment(header.lease, &key).into(), Some(Bytes::from_static(rows::ATTACHED)));
        }
    }
    changes.extend(buckets.finish().map(|(row_key, row)| (row_key, Some(row))));
    state.compacted = state.compacted.max(state.revision);
    changes.insert(Bytes::from_static(keys::STATE), Some(state.encode()));
    Ok(Batch { rows: changes.into_iter().collect() })
}

/// Whether the current rows are as many as the state records, and none is newer than it.
///
/// # Errors
/// A row cannot be read or is malformed.
pub fn keys_match_state(view: &dyn View) -> Result<bool, Fault> {
    let state = state(view)?;
    let mut count = 0;
    let (from, to) = keys::current_bounds(&Span::all());
    for found in view.scan(from, to) {
        if rows::read_header(&found?.1)?.modified > state.newest().0 {
            return Ok(false);
        }
        count += 1;
    }
    Ok(count == state.keys || state.is_retired())
}

/// Passes `each` the current rows that a store had at a revision, within a range of their row keys. The revision must
/// not be compacted.
///
/// # Errors
/// A row cannot be read or is malformed, or `each` fails.
pub fn current_rows_at(
    view: &dyn View,
    range: &Range<Bytes>,
    revision: Revision,
    each: &mut dyn FnMut(Bytes, Bytes) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let start = keys::user_key(&range.start);
    let span = match range.end.starts_with(&[keys::CURRENT]) {
        true => Span::Range(start, keys::user_key(&range.end)),
        false => Span::From(start),
    };
    let mut visit = |key: Bytes, row| each(keys::current(&key).into(), row).map(ControlFlow::Continue);
    scan::visit(view, &span, Some(revision.0), &mut visit)
}

/// A store as if it were compacted at its revision, and swept.
///
/// # Errors
/// The state cannot be read.
pub fn without_history(view: Box<dyn View>) -> Result<Box<dyn View>, Fault> {
    let state = state(&*view)?;
    let state = State { compacted: state.compacted.max(state.revision), ..state }.encode();
    Ok(Box::new(WithoutHistory { view, state }))
}

struct WithoutHistory {
    view: Box<dyn View>,
    state: Bytes,
}

impl View for WithoutHistory {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        by_kind::get(self, key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        let replace =
            |(key, row): (Bytes, Bytes)| if key == keys::STATE { (key, self.state.clone()) } else { (key, row) };
        by_kind::scan(from, to, move |kind, from, to| match kind {
            keys::HISTORY | keys::EVENT => by_kind::nothing(),
            _ => Box::new(self.view.scan(from, to).map(move |row| row.map(replace))),
        })
    }

    fn pin(&self) {
        self.view.pin();
    }
}

/// What the rows in a range of a store's row keys hold, for an operator. Rows that [`recount`] rebuilds are left out.
#[must_use]
pub fn describe_rows(range: &Range<Bytes>) -> Vec<String> {
    let has = |kinds: &[u8]| kinds.iter().any(|kind| *range.start < [kind + 1][..] && *range.end > [*kind][..]);
    let key = |bound: &Bytes| {
        let key = bound.strip_prefix(&[keys::CURRENT]).filter(|key| !key.is_empty())?;
        Some((format!("\"{}\"", key.trim_suffix(b"\0").escape_ascii()), key.ends_with(b"\0")))
    };
    let mut found = Vec::new();
    if has(&[keys::CURRENT]) {
        // A bound that ends with a zero byte is the successor of a key.
        let from = match key(&range.start) {
            Some((key, true)) => format!("after {key}"),
            Some((key, false)) => format!("from {key}"),
            None => "from the first".to_owned(),
        };
        let to = match key(&range.end) {
            Some((key, true)) => format!("through {key}"),
            Some((key, false)) => format!("before {key}"),
            None => "through the last".to_owned(),
        };
        found.push(format!("keys {from} {to}"));
    }
    let others: [(&[u8], &str); 5] = [
        (&[keys::HISTORY, keys::EVENT], "earlier revisions"),
        (&[keys::LEASE], "leases"),
        (&[keys::ABOUT_STORE], "settings, such as whether authentication is enabled"),
        (&[keys::ROLE, keys::USER], "users and roles"),
        (&[keys::TRANSACTION], "records of cross-partition transactions"),
    ];
    found.extend(others.into_iter().filter(|(kinds, _)| has(kinds)).map(|(_, what)| what.to_owned()));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Engine as _, Machine, MemEngine, Put};

    #[test]
    fn a_store_that_has_lost_a_key_opens_after_a_recount_and_shows_no_earlier_version() {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).unwrap();
        let mut apply = machine.begin(engine.view()).unwrap();
        for key in ["a", "b", "b"] {
            apply.execute(&Command::Put(Put { key: key.into(), ..Put::default() }), false).unwrap();
        }
        engine.write(apply.finish(Bytes::new()).0).unwrap();
        assert_eq!(keys_match_state(&*engine.view()), Ok(true));
        engine.write(Batch { rows: vec![("cb".into(), None)] }).unwrap();
        assert_eq!(keys_match_state(&*engine.view()), Ok(false));
        engine.write(recount(&*engine.view()).unwrap()).unwrap();
        assert_eq!(Machine::open(&engine).unwrap().state().keys, 1);

        let view = without_history(engine.view()).unwrap();
        let kinds: Vec<u8> = view.scan(Bound::Unbounded, Bound::Unbounded).map(|row| row.unwrap().0[0]).collect();
        assert!(kinds.contains(&keys::CURRENT) && !kinds.contains(&keys::HISTORY), "{kinds:?}");
        assert_eq!(state(&*view).unwrap().compacted.0, 4);
    }

    #[test]
    fn rows_are_described_by_what_they_hold() {
        let describe = |from: &'static str, to: &'static str| describe_rows(&(from.into()..to.into())).join("; ");
        assert_eq!(describe("ca\0", "cd\0"), r#"keys after "a" through "d""#);
        assert_eq!(describe("cx", "hb"), r#"keys from "x" through the last; earlier revisions"#);
        assert_eq!(describe("s1", "s2"), "");
    }
}

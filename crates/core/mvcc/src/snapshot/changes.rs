//! Lists the contents of one store in the order of revisions, as etcd stores them.
//!
//! Invariant: applying the listed events to an empty store yields everything that can be read or watched in the
//! original. The result does not depend on the progress of the sweep.
//!
//! ```text
//! before the floor   the version of each key that is readable at the floor, as a put; sorted in scratch rows
//! from the floor on  the events, as a watch receives them
//! ```

use std::ops::{Bound, ControlFlow};

use base::{Fault, Revision};
use bytes::Bytes;

use crate::model::outcome::{Event, EventKind};
use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::read::history::{EventBudget, EventQuery, events};
use crate::read::scan;
use crate::store::engine::{Batch, Engine, View};
use crate::store::state::state;
use crate::store::{keys, rows};

/// The kind of the scratch rows, `z | mod revision | key`, which no store has.
const SORTED: u8 = b'z';
/// The length of a scratch row's key without the user's key.
const SORTED_PREFIX_BYTES: usize = 1 + 8;
/// The bytes of rows that are written or read at a time.
const BATCH_BYTES: usize = 1 << 20;
/// The number of events that are read at a time.
const PAGE_EVENTS: usize = 4096;

/// The changes of a store, ready to be visited in order.
pub struct Changes {
    view: Box<dyn View>,
    /// The first revision whose events are stored.
    events_from: Revision,
    count: u64,
}

impl Changes {
    /// Sorts the versions that have no event. `scratch` is a copy of the store that is discarded afterwards, because
    /// rows are added to it. `on_sorted` receives the number of keys so far.
    ///
    /// # Errors
    /// The store is corrupt, or `scratch` or `on_sorted` fails.
    pub fn sort(scratch: &dyn Engine, on_sorted: &dyn Fn(u64) -> Result<(), Fault>) -> Result<Self, Fault> {
        let view = scratch.view();
        let floor = state(&*view)?.compacted.0.max(1);
        // A snapshot of several partitions has versions at its floor, but not their events.
        let (from, to) = keys::event_bounds(floor, 0, floor);
        let has_events = view.scan(from, to).next().transpose()?.is_some();
        let events_from = if has_events { floor } else { floor.saturating_add(1) };

        let (mut pending, mut pending_bytes, mut count) = (Batch::default(), 0, 0);
        scan::visit(&*view, &Span::all(), Some(floor), &mut |key, row| {
            let modified = rows::read_header(&row)?.modified;
            if modified < events_from {
                let row_key = Bytes::from([&[SORTED][..], &modified.to_be_bytes(), &key].concat());
                pending_bytes += row_key.len() + row.len();
                pending.rows.push((row_key, Some(Bytes::copy_from_slice(&row))));
                count += 1;
            }
            if pending_bytes >= BATCH_BYTES {
                scratch.write(Batch::joined([std::mem::take(&mut pending)]))?;
                pending_bytes = 0;
            }
            on_sorted(count).map(ControlFlow::Continue)
        })?;
        scratch.write(Batch::joined([pending]))?;

        let (from, to) = keys::event_bounds(events_from, 0, i64::MAX);
        let count = view.scan(from, to).try_fold(count, |count, row| row.map(|_| count + 1))?;
        Ok(Self { view: scratch.view(), events_from: Revision(events_from), count })
    }

    /// The number of events that [`visit`](Self::visit) yields.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Calls `each` for all events, in the order of their revisions. They have no `prev_kv`.
    ///
    /// # Errors
    /// The store is corrupt, or `each` fails.
    pub fn visit(&self, each: &mut dyn FnMut(Event) -> Result<(), Fault>) -> Result<(), Fault> {
        for found in self.view.scan(Bound::Included(Bytes::from_static(&[SORTED])), Bound::Unbounded) {
            let (row_key, row) = found?;
            if row_key.len() < SORTED_PREFIX_BYTES {
                return Err(corrupt(format!("row {row_key:?} is of an unknown kind")));
            }
            let kv = rows::read_version(row_key.slice(SORTED_PREFIX_BYTES..), &row)?;
            each(Event { kind: EventKind::Put, kv, prev_kv: None })?;
        }
        let mut query = EventQuery { span: Span::all(), from: self.events_from, prev_kv: false };
        loop {
            let page =
                match events(&*self.view, &query, EventBudget { events_max: PAGE_EVENTS, bytes_max: BATCH_BYTES }) {
                    Ok(page) => page,
                    Err(ReadError::Fault(fault)) => return Err(fault),
                    Err(ReadError::Reject(reject)) => return Err(corrupt(reject.to_string())),
                };
            page.changes.into_iter().flat_map(|change| change.events).try_for_each(&mut *each)?;
            if page.next > page.current {
                return Ok(());
            }
            query.from = page.next;
        }
    }
}

fn corrupt(detail: String) -> Fault {
    Fault::corrupt("rows of a snapshot", detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::machine::Machine;
    use crate::model::command::{Command, Compact, DeleteRange, Put};
    use crate::store::engine::MemEngine;
    use crate::store::sweep::sweep;

    /// Puts `c`, `b`, `a`, `b`, deletes `a` and puts `d`, at revisions 2 to 7, and compacts at `floor` unless it is 0.
    fn store(floor: i64) -> MemEngine {
        let put = |key: &'static str| Command::Put(Put { key: key.into(), ..Put::default() });
        let delete = Command::DeleteRange(DeleteRange { key: "a".into(), ..DeleteRange::default() });
        let compact = (floor > 0).then(|| Command::Compact(Compact { revision: Revision(floor) }));
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).unwrap();
        let mut apply = machine.begin(engine.view()).unwrap();
        for command in [put("c"), put("b"), put("a"), put("b"), delete, put("d")].into_iter().chain(compact) {
            apply.execute(&command, false).unwrap();
        }
        engine.write(apply.finish(Bytes::new()).0).unwrap();
        engine
    }

    fn check(store: &MemEngine, expected: &str) {
        let changes = Changes::sort(&store.clone(), &|_| Ok(())).unwrap();
        let mut found = Vec::new();
        let mut note = |Event { kind, kv, .. }| {
            let sign = if kind == EventKind::Delete { "-" } else { "" };
            found.push(format!("{sign}{}{}", kv.key.escape_ascii(), kv.mod_revision));
            Ok(())
        };
        changes.visit(&mut note).unwrap();
        assert_eq!((found.join(" ").as_str(), found.len() as u64), (expected, changes.count()));
    }

    #[test]
    fn changes_are_in_the_order_of_revisions_before_and_after_the_sweep() {
        for (floor, expected) in
            [(0, "c2 b3 a4 b5 -a6 d7"), (5, "c2 a4 b5 -a6 d7"), (6, "c2 b5 -a6 d7"), (7, "c2 b5 d7")]
        {
            let store = store(floor);
            check(&store, expected);
            store.write(sweep(&*store.view(), usize::MAX).unwrap().batch).unwrap();
            check(&store, expected);
        }
    }

    #[test]
    fn a_version_at_the_floor_needs_no_event() {
        let store = store(7);
        store.write(Batch { rows: vec![(keys::event(7, 0).into(), None)] }).unwrap();
        check(&store, "c2 b5 d7");
    }
}

//! Reads the stores of several partitions as one store, at one revision.
//!
//! Invariant: a joined view behaves like a single store that received the same writes in revision order. The caller
//! must ensure that each key is written in only one store, and that each store is complete up to the revision. Writes
//! above the revision are not visible.
//!
//! ```text
//! view of the engine ─┬─ store of group 1 ─┐
//!                     ├─ store of group 2 ─┼─► Joined at revision S ─► range, stream, events, hash, read_txn
//!                     └─ store of group 3 ─┘
//! ```
//! Rows are merged in key order. The state has revision S, the highest compaction floor and the latest number of keys.
//! Key counts cannot be merged, since every store has its own buckets; they are summed store by store (see
//! `key_counts`). Leases and the rows that describe a store are passed through unchanged, so a lease with keys in
//! several stores appears once for each.

use std::ops::Bound;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use bytes::Bytes;

use crate::model::reject::{ReadError, Reject};
use crate::store::engine::{Scan, View};
use crate::store::group_prefix::Space;
use crate::store::keys;
use crate::store::staged::Ends;
use crate::store::state::{State, state};

/// The combined latest state of several stores: the highest revision, the highest floor and the total number of keys.
///
/// # Errors
/// The store is corrupt.
pub fn newest(stores: &[Box<dyn View>]) -> Result<State, Fault> {
    let mut joined = State::FRESH;
    for store in stores {
        let state = state(&**store)?;
        joined.revision = joined.revision.max(state.revision);
        joined.compacted = joined.compacted.max(state.compacted);
        joined.keys += state.keys;
    }
    Ok(joined)
}

/// A view of several stores as one, at one revision.
pub struct Joined {
    stores: Vec<Box<dyn View>>,
    state: State,
    /// Some store has writes above the visible revision.
    is_past: bool,
}

impl Joined {
    /// The stores as they were at `revision`.
    ///
    /// # Errors
    /// [`Reject::Compacted`] if the floor of a store is above the revision: a reader that requested no specific
    /// revision retries with a newer one. [`Reject::Moved`] if a store [is not readable](State::check_readable). A
    /// fault if a store is corrupt.
    pub fn new(stores: Vec<Box<dyn View>>, revision: Revision) -> Result<Self, ReadError> {
        let revision = revision.max(State::FRESH.revision);
        let mut joined = State { revision, ..State::FRESH };
        let mut is_past = false;
        for store in &stores {
            let store = state(&**store)?;
            store.check_readable()?;
            if !planted(Defect::FloorUnread) {
                joined.compacted = joined.compacted.max(store.compacted);
            }
            joined.keys += store.keys;
            is_past |= store.newest() > revision;
        }
        if revision < joined.compacted {
            return Err(Reject::Compacted.into());
        }
        Ok(Self { stores, state: joined, is_past })
    }

    /// The stores of some groups that share an engine, out of one view of it.
    ///
    /// # Errors
    /// As [`Joined::new`].
    pub fn of_groups(
        shared: Box<dyn View>,
        groups: impl IntoIterator<Item = Space>,
        revision: Revision,
    ) -> Result<Self, ReadError> {
        let shared: Arc<dyn View> = shared.into();
        Self::new(groups.into_iter().map(|space| space.part_of(&shared)).collect(), revision)
    }
}

impl View for Joined {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if key == keys::STATE {
            return Ok(Some(self.state.encode()));
        }
        self.stores.iter().find_map(|store| store.get(key).transpose()).transpose()
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        if let [only] = &self.stores[..] {
            return only.scan(from, to);
        }
        let stores = self.stores.iter().filter(|store| may_have_rows(&***store, &from, &to));
        merged(stores.map(|store| store.scan(from.clone(), to.clone())))
    }

    fn stores(&self) -> &[Box<dyn View>] {
        &self.stores
    }

    fn shown_at(&self) -> Option<Revision> {
        self.is_past.then_some(self.state.revision)
    }
}

/// False only if a scan would be empty. A short range has no key in most of many stores, and this saves their scans.
pub(crate) fn may_have_rows(store: &dyn View, from: &Bound<Bytes>, to: &Bound<Bytes>) -> bool {
    match (from, to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => true,
        (Bound::Included(first) | Bound::Excluded(first), Bound::Included(last) | Bound::Excluded(last)) => {
            store.may_have_rows(first, last)
        }
    }
}

/// Whether one of the joined stores may have writes above `revision`. If not, its latest rows show that revision.
pub(crate) fn has_changed_since(store: &dyn View, revision: i64) -> Result<bool, Fault> {
    Ok(state(store)?.newest().0 > revision)
}

/// The rows of several scans in one order.
pub(crate) fn merged<'a>(scans: impl IntoIterator<Item = Scan<'a>>) -> Scan<'a> {
    let rows = scans.into_iter().map(|rest| Ends { rest, front: None, back: None }).collect();
    Box::new(Merge { rows, orders: [None, None], fault: None })
}

type Row = Result<(Bytes, Bytes), Fault>;

/// The keys of the rows that come next, each with the number of its store. The last one is next.
type Order = Vec<(Bytes, usize)>;

/// The rows of several stores in key order. Equal keys come once from each store that has them.
struct Merge<'a> {
    rows: Vec<Ends<Scan<'a>>>,
    /// For the front and the back, each built when it is first read.
    orders: [Option<Order>; 2],
    /// A fault encountered while peeking at a row. It is returned next.
    fault: Option<Fault>,
}

impl Merge<'_> {
    fn step(&mut self, backwards: bool) -> Option<Row> {
        let mut order = self.orders[usize::from(backwards)].take().unwrap_or_else(|| {
            let mut order = Order::with_capacity(self.rows.len());
            (0..self.rows.len()).for_each(|store| self.line_up(&mut order, store, backwards));
            order
        });
        let mut next = self.fault.take().map(Err);
        while next.is_none()
            && let Some((_, store)) = order.pop()
        {
            // It is gone if it was the store's last one, and was read from the other end.
            next = self.take(store, backwards);
            if next.is_some() {
                self.line_up(&mut order, store, backwards);
            }
        }
        self.orders[usize::from(backwards)] = Some(order);
        next
    }

    fn take(&mut self, store: usize, backwards: bool) -> Option<Row> {
        let rows = &mut self.rows[store];
        if backwards {
            rows.peek_back()?;
            rows.back.take()
        } else {
            rows.peek()?;
            rows.front.take()
        }
    }

    /// Puts the store's next row where it belongs among those of the others.
    fn line_up(&mut self, order: &mut Order, store: usize, backwards: bool) {
        let rows = &mut self.rows[store];
        let next = match if backwards { rows.peek_back() } else { rows.peek() } {
            None => return,
            Some(Err(fault)) => {
                self.fault = Some(fault.clone());
                return;
            }
            Some(Ok((key, _))) => (key.clone(), store),
        };
        let at = order.partition_point(|other| (*other < next) == backwards);
        order.insert(at, next);
    }
}

impl Iterator for Merge<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        self.step(false)
    }
}

impl DoubleEndedIterator for Merge<'_> {
    fn next_back(&mut self) -> Option<Row> {
        self.step(true)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::engine::{Batch, Engine as _, MemEngine};

    fn key(number: u8) -> Bytes {
        Bytes::copy_from_slice(&[b'c', number])
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn rows_of_all_stores_come_in_order_from_either_end(
            stores in prop::collection::vec(prop::collection::btree_set(0u8..12, 0..8), 0..5),
            ends in prop::collection::vec(any::<bool>(), 1..9),
        ) {
            let mut expected: Vec<_> = (0u8..).zip(&stores)
                .flat_map(|(store, keys)| keys.iter().map(move |number| (key(*number), Bytes::from(vec![store]))))
                .collect();
            expected.sort();
            let views = (0u8..).zip(stores).map(|(store, keys)| {
                let engine = MemEngine::new();
                let rows = keys.into_iter().map(|number| (key(number), Some(Bytes::from(vec![store])))).collect();
                engine.write(Batch { rows }).unwrap();
                engine.view()
            });
            let joined = Joined::new(views.collect(), Revision(1)).unwrap();
            let mut scan = joined.scan(Bound::Included(key(0)), Bound::Unbounded);
            let (mut front, mut back) = (Vec::new(), Vec::new());
            for backwards in ends.iter().cycle() {
                let Some(row) = (if *backwards { scan.next_back() } else { scan.next() }) else { break };
                if *backwards { back.push(row.unwrap()) } else { front.push(row.unwrap()) }
            }
            prop_assert!(scan.next().is_none() && scan.next_back().is_none());
            front.extend(back.into_iter().rev());
            prop_assert_eq!(front, expected);
        }
    }

    /// A store whose rows cannot be read.
    struct Broken;

    impl View for Broken {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Fault> {
            Ok(None)
        }

        fn scan<'a>(&'a self, _: Bound<Bytes>, _: Bound<Bytes>) -> Scan<'a> {
            Box::new([Err(Fault::Refused("no".to_owned()))].into_iter())
        }
    }

    #[test]
    fn a_fault_of_one_store_is_one_of_all() {
        let engine = MemEngine::new();
        engine.write(Batch { rows: vec![(key(1), Some(key(1)))] }).unwrap();
        let joined = Joined::new(vec![engine.view(), Box::new(Broken), engine.view()], Revision(1)).unwrap();
        assert!(joined.scan(Bound::Unbounded, Bound::Unbounded).next().is_some_and(|row| row.is_err()));
        assert!(joined.scan(Bound::Unbounded, Bound::Unbounded).next_back().is_some_and(|row| row.is_err()));
    }
}

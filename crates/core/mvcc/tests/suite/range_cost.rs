//! The cost of a range, in rows read, grows neither with the length of history nor with the keys that it counts.

use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::{Fault, Threshold};
use bytes::Bytes;
use mvcc::{Engine as _, RangeRequest, Scan, View};

use crate::store::{Store, at, put, span};

const KEYS: usize = 50;

/// A view that counts its seeks and the rows that are read from it.
struct Metered {
    view: Box<dyn View>,
    cost: AtomicUsize,
}

impl Metered {
    fn charge(&self) {
        self.cost.fetch_add(1, Ordering::Relaxed);
    }
}

impl View for Metered {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.charge();
        self.view.get(key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        self.charge();
        Box::new(self.view.scan(from, to).inspect(|_| self.charge()))
    }
}

/// Writes every key `versions` times and deletes one. Returns the costs of a range and of a page just before the
/// deletion, and of a range at the revision where each key had its first version.
fn costs(versions: usize) -> [usize; 3] {
    let mut store = Store::new();
    store.apply_all((0..KEYS * versions).map(|number| put(&format!("k{:02}", number % KEYS), "v")));
    let recent = at(store.delete("k07") - 1, span("k", "l"));
    let (page, old) = (RangeRequest { limit: 5, ..recent.clone() }, at(1 + KEYS as i64, span("k", "l")));
    [(recent, versions), (page, versions), (old, 1)].map(|(request, version)| {
        let view = Metered { view: store.engine.view(), cost: AtomicUsize::new(0) };
        let found = mvcc::range(&view, &request).unwrap().result;
        assert_eq!(found.count, KEYS as i64, "{request:?}");
        assert!(found.kvs.iter().all(|kv| kv.version == version as i64), "{request:?}");
        view.cost.into_inner()
    })
}

#[test]
fn a_read_of_the_past_costs_the_same_after_four_times_as_many_writes() {
    let [recent, page, old] = costs(100);
    assert_eq!(costs(400), [recent, page, old]);
    assert!(recent.max(page) < KEYS + 10, "{recent} and {page} rows for {KEYS} keys");
    // It first reads the history of some keys, to find out whether the whole is short.
    let probe = 10 * Threshold::PastEvents.get().isqrt();
    assert!(old < probe + Threshold::PastEvents.get() + 15 * KEYS, "{old} rows for {KEYS} keys");
}

#[test]
fn a_short_range_does_not_read_the_later_changes_of_other_keys() {
    for later_puts in [500, 5_000] {
        let mut store = Store::new();
        store.apply_all((0..11).map(|number| put(&format!("k{number:02}"), "v")));
        let request = at(store.delete("k07") - 1, span("k", "l"));
        store.apply_all((0..later_puts).map(|number| put(&format!("other{number}"), "v")));
        store.delete("k08");
        let view = Metered { view: store.engine.view(), cost: AtomicUsize::new(0) };
        assert_eq!(mvcc::range(&view, &request).unwrap().result.kvs.len(), 11);
        let cost = view.cost.into_inner();
        assert!(cost < 80, "{cost} rows after {later_puts} puts");
    }
}

#[test]
fn a_count_of_most_keys_visits_few_of_them() {
    let mut store = Store::new();
    store.apply_all(["a", "z"].into_iter().map(|key| put(key, "v")));
    store.apply_all((0..2_500).map(|number| put(&format!("k{number:04}"), "v")));
    let view = Metered { view: store.engine.view(), cost: AtomicUsize::new(0) };
    let request = RangeRequest { count_only: true, ..span("k", "l") };
    assert_eq!(mvcc::range(&view, &request).unwrap().result.count, 2_500);
    let cost = view.cost.into_inner();
    assert!(cost < 2 * Threshold::CountedKeys.get() + 20, "{cost} rows");
}

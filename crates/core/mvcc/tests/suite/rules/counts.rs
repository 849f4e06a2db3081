//! Counts of large ranges are exact at every readable revision, and do not visit every key.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::{ClusterVersion, Fault, Prng};
use bytes::Bytes;
use mvcc::{Batch, Command, Engine as _, Machine, RangeRequest, RangeStream, Scan, View};

use crate::store::{Store, at, delete, put, span};

const KEYS: u64 = 12_000;

fn name(number: u64) -> String {
    format!("k{number:05}")
}

/// A store, and which keys it has, now and at the end of each step.
struct Counted {
    store: Store,
    keys: BTreeSet<u64>,
    past: Vec<(i64, BTreeSet<u64>)>,
}

impl Counted {
    /// Writes or deletes a block of keys, or every second or third of them.
    fn step(&mut self, random: &mut Prng) {
        let (from, stride) = (random.below(KEYS), 1 + random.below(3));
        let to = KEYS.min(from + 1 + random.below(8000));
        let block: BTreeSet<u64> = (from..to).step_by(stride as usize).collect();
        if random.below(5) > 1 {
            let (stride, large) = (20 + random.below(50), "v".repeat(50_000));
            self.store
                .apply_all(block.iter().map(|key| put(&name(*key), if key % stride == 0 { &large } else { "v" })));
            self.keys.extend(&block);
        } else if stride == 1 {
            self.store.apply(&delete(&name(from), &name(to)));
            self.keys.retain(|key| !block.contains(key));
        } else {
            self.store.apply_all(block.iter().map(|key| delete(&name(*key), "")));
            self.keys.retain(|key| !block.contains(key));
        }
        self.past.push((self.store.machine.state().revision.0, self.keys.clone()));
    }

    /// Asks for the number of keys in a range, in one of the ways to ask.
    fn check(&self, random: &mut Prng) {
        let (revision, keys) = &self.past[random.below(self.past.len() as u64) as usize];
        let (from, to) = (random.below(KEYS), random.below(KEYS + 1));
        let requested = at(*revision, if to == KEYS { span(&name(from), "\0") } else { span(&name(from), &name(to)) });
        let expected = if from < to { keys.range(from..to).count() as i64 } else { 0 };
        let requested = match random.below(2) {
            0 => RangeRequest { limit: 1 + random.below(100) as i64, ..requested },
            _ => RangeRequest { count_only: true, ..requested },
        };
        let found = self.store.range(&requested).unwrap().result;
        assert_eq!(found.count, expected, "{requested:?}");
        let view = self.store.engine.view();
        let mut stream = RangeStream::open(&*view, requested.clone()).unwrap();
        let mut end = None;
        while let Some(chunk) = stream.chunk(&*view, 10, usize::MAX).unwrap() {
            end = chunk.end;
        }
        assert_eq!(end.unwrap().count, expected, "streamed: {requested:?}");
    }
}

#[test]
fn the_count_is_exact_however_many_keys_come_and_go() {
    for seed in 0..8 {
        let mut random = Prng::new(seed);
        let mut counted = Counted { store: Store::new(), keys: BTreeSet::new(), past: Vec::new() };
        for step in 0..12 {
            // The first seeds never reach the version at which large values begin buckets.
            if seed >= 4 && step == seed - 4 {
                counted.store.apply(&Command::ClusterVersion(ClusterVersion::BUCKETS_BY_BYTES));
            }
            counted.step(&mut random);
            (0..30).for_each(|_| counted.check(&mut random));
        }
        let (buckets, keys) = (buckets(&counted.store), counted.keys.len());
        let buckets_max = 1 + KEYS as usize / if seed >= 4 { 32 } else { 1024 };
        assert!(buckets > keys / 2048 && buckets <= buckets_max, "{buckets} for {keys} keys");
    }
}

fn buckets(store: &Store) -> usize {
    store.engine.rows().iter().filter(|(key, _)| key[0] == mvcc::BUCKET_ROWS).count()
}

/// Adds up the bytes that scans return.
struct Metered(Box<dyn View>, AtomicUsize);

impl View for Metered {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.0.get(key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        // A scan that a limit interrupts has read one more value.
        let bytes = |row: &Result<(Bytes, Bytes), Fault>| row.as_ref().map_or(100_000, |(_, value)| value.len());
        Box::new(self.0.scan(from, to).inspect(move |row| _ = self.1.fetch_add(bytes(row), Ordering::Relaxed)))
    }
}

/// The most values of 100 kB that a count or a first page of some range reads, in a store with 1,000 of them.
fn values_read(store: &Store) -> usize {
    let read = |(from, count_only)| {
        let view = Metered(store.engine.view(), AtomicUsize::new(0));
        let request = RangeRequest { limit: 1, count_only, ..span(&name(from), &name(1000 - from)) };
        assert_eq!(mvcc::range(&view, &request).unwrap().result.count, 1000 - 2 * from as i64);
        view.1.into_inner() / 100_000
    };
    (0..500).flat_map(|from| [(from, false), (from, true)]).map(read).max().unwrap()
}

#[test]
fn a_count_reads_few_large_values_once_they_are_written_at_cluster_version_4() {
    let (mut store, value) = (Store::new(), "v".repeat(100_000));
    let fill = |store: &mut Store| store.apply_all((0..1000).map(|key| put(&name(key), &value)));
    store.apply(&Command::ClusterVersion(ClusterVersion::THIRD));
    fill(&mut store);
    assert_eq!(buckets(&store), 1, "release 0.3 applies the same log");
    store.apply(&Command::ClusterVersion(ClusterVersion::BUCKETS_BY_BYTES));
    fill(&mut store);
    assert!(values_read(&store) <= 50, "{} values", values_read(&store));
}

#[test]
fn large_values_that_come_and_go_leave_no_buckets_behind() {
    let (mut store, value) = (Store::new(), "v".repeat(100_000));
    store.apply(&Command::ClusterVersion(ClusterVersion::BUCKETS_BY_BYTES));
    store.apply_all((0..200).map(|key| put(&name(key), if key % 2 == 0 { "v" } else { &value })));
    assert!(buckets(&store) > 10);
    store.apply_all((1..200).step_by(2).map(|key| delete(&name(key), "")));
    assert_eq!(buckets(&store), 1);
}

#[test]
fn the_last_key_leaves_no_count_behind() {
    let mut store = Store::new();
    store.apply_all((0..5000).map(|key| put(&name(key), "v")));
    store.apply(&delete("\0", "\0"));
    assert!(store.engine.rows().iter().all(|(key, _)| key[0] != b's'));
    store.put("k", "v");
    assert_eq!(store.range(&RangeRequest { count_only: true, ..span("a", "z") }).unwrap().result.count, 1);
}

#[test]
fn a_store_whose_keys_are_not_counted_is_refused() {
    let mut store = Store::new();
    store.put("k", "v");
    store.engine.write(Batch { rows: vec![("s".into(), None)] }).unwrap();
    let Err(Fault::Corrupt { detail, .. }) = Machine::open(&store.engine) else { panic!("a wrong count is taken") };
    assert!(detail.starts_with("1 keys exist and 0 are counted"), "{detail}");
}

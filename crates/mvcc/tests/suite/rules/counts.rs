//! Counts of large ranges are exact at every readable revision, and do not visit every key.

use std::collections::BTreeSet;

use base::{Fault, Prng};
use mvcc::{Batch, Engine as _, Machine, RangeRequest, RangeStream};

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
            self.store.apply_all(block.iter().map(|key| put(&name(*key), "v")));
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
        for _ in 0..12 {
            counted.step(&mut random);
            (0..30).for_each(|_| counted.check(&mut random));
        }
        let rows = counted.store.engine.rows();
        let buckets = rows.iter().filter(|(key, _)| key[0] == b's').count();
        let keys = counted.keys.len();
        assert!(buckets > keys / 2048 && buckets <= 1 + KEYS as usize / 1024, "{buckets} for {keys} keys");
    }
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

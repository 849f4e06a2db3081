//! Tracks the most frequently read and written key prefixes in a fixed-size sketch that is always enabled.
//!
//! This is the space-saving algorithm (Metwally et al., "Efficient computation of frequent and top-k elements in data
//! streams", 2005) with eight-way sets: a prefix without a counter takes over the lowest counter of its set. Only the
//! count since then is reported, so rates are never overestimated; a prefix that is never hot may be missing.
//!
//! Each client thread has its own sketch, so counting does not contend. A request costs one hash, a scan of eight
//! numbers and an addition.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use node::measure::RequestSample;
use parking_lot::Mutex;

use crate::shared::sliding::Sliding;

/// Parts of a key that make its prefix.
const PARTS: usize = 2;
/// Longer prefixes are cut.
const PREFIX_BYTES_MAX: usize = 63;
const SETS: usize = 32;
const WAYS: usize = 8;
/// Keys with large values that each thread remembers.
const LARGEST_KEYS: usize = 16;

/// A key's first two path segments, up to and including the slash: `/registry/pods/` of `/registry/pods/default/web`,
/// `a/` of `a/b`. A key without a slash is its own prefix.
pub(crate) fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    // A leading slash does not end a segment.
    let separators = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    separators.take(PARTS).last().map_or(key, |(at, _)| &key[..=at])
}

#[derive(Debug, Clone, Copy)]
struct Prefix {
    length: u8,
    text: [u8; PREFIX_BYTES_MAX],
}

impl Prefix {
    fn new(prefix: &[u8]) -> Self {
        let mut text = [0; PREFIX_BYTES_MAX];
        text[..prefix.len()].copy_from_slice(prefix);
        Self { length: u8::try_from(prefix.len()).expect("a prefix is short"), text }
    }

    fn as_slice(&self) -> &[u8] {
        &self.text[..usize::from(self.length)]
    }
}

/// Counters that prefixes with similar hashes share.
#[derive(Debug, Clone)]
struct Set {
    /// 0 marks an unused counter.
    hashes: [u64; WAYS],
    counts: [u64; WAYS],
    /// What a counter had when its prefix took it over.
    inherited: [u64; WAYS],
    bytes: [u64; WAYS],
    prefixes: [Prefix; WAYS],
}

/// The counts of the most frequent prefixes.
#[derive(Debug, Default)]
struct Sketch {
    /// Empty until something is counted.
    sets: Vec<Set>,
    total: u64,
}

impl Sketch {
    fn add(&mut self, prefix: &[u8], hash: u64, bytes: u64) {
        if self.sets.is_empty() {
            let empty = Prefix { length: 0, text: [0; PREFIX_BYTES_MAX] };
            let zeros = [0; WAYS];
            let set = Set { hashes: zeros, counts: zeros, inherited: zeros, bytes: zeros, prefixes: [empty; WAYS] };
            self.sets = vec![set; SETS];
        }
        self.total += 1;
        let hash = hash.max(1);
        let set = &mut self.sets[(hash >> 32) as usize % SETS];
        if let Some(way) = set.hashes.iter().position(|known| *known == hash) {
            set.counts[way] += 1;
            set.bytes[way] += bytes;
            return;
        }
        let way = (0..WAYS).min_by_key(|way| set.counts[*way]).expect("a set has counters");
        set.hashes[way] = hash;
        set.inherited[way] = set.counts[way];
        set.counts[way] += 1;
        set.bytes[way] = bytes;
        set.prefixes[way] = Prefix::new(prefix);
    }

    /// Each prefix with what was counted for it, and the bytes.
    fn counted(&self) -> impl Iterator<Item = (&[u8], u64, u64)> {
        let ways = self.sets.iter().flat_map(|set| (0..WAYS).map(move |way| (set, way)));
        let taken = ways.filter(|(set, way)| set.hashes[*way] != 0);
        taken.map(|(set, way)| (set.prefixes[way].as_slice(), set.counts[way] - set.inherited[way], set.bytes[way]))
    }
}

#[derive(Debug, Default)]
struct Counted {
    reads: Sketch,
    writes: Sketch,
}

/// The rates per second of a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Heat {
    /// The reads.
    pub reads: f64,
    /// The writes.
    pub writes: f64,
    /// The bytes written.
    pub written_bytes: f64,
}

/// What one client thread counts.
#[derive(Debug)]
pub struct ThreadHeat {
    hasher: RandomState,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    counted: Sliding<Counted>,
    /// The requests since the last `take_requests`.
    requests: RequestSample,
    /// Keys with the largest values written since the last `take_largest`.
    largest: Vec<(usize, Bytes)>,
    /// The size that a value must exceed to enter `largest`.
    largest_from: usize,
}

impl ThreadHeat {
    /// Counts a read of a key, or of a range that begins with it.
    pub(crate) fn read(&self, key: &[u8], now: Instant) {
        let prefix = prefix_of(key);
        let hash = self.hasher.hash_one(prefix);
        let mut inner = self.inner.lock();
        inner.counted.at(now).reads.add(prefix, hash, 0);
        inner.requests.count(key);
    }

    /// Counts a write of a key, or a delete of a range that begins with it.
    pub(crate) fn written(&self, key: &[u8], value_bytes: usize, now: Instant) {
        let prefix = prefix_of(key);
        let hash = self.hasher.hash_one(prefix);
        let mut inner = self.inner.lock();
        inner.counted.at(now).writes.add(prefix, hash, (key.len() + value_bytes) as u64);
        inner.requests.count(key);
        if value_bytes > inner.largest_from {
            inner.note_large(key, value_bytes);
        }
    }
}

impl Inner {
    fn note_large(&mut self, key: &[u8], bytes: usize) {
        self.largest.retain(|(_, known)| known != key);
        // Copied: the key may be a slice of a much larger buffer.
        self.largest.push((bytes, Bytes::copy_from_slice(key)));
        self.largest.sort_unstable_by(|one, other| other.cmp(one));
        self.largest.truncate(LARGEST_KEYS);
        if self.largest.len() == LARGEST_KEYS {
            self.largest_from = self.largest.last().map_or(0, |(bytes, _)| *bytes);
        }
    }
}

/// What all client threads count.
#[derive(Debug, Default)]
pub struct HotPrefixes(Mutex<Vec<Arc<ThreadHeat>>>);

impl HotPrefixes {
    /// Creates and registers the sketch of a client thread.
    pub fn for_thread(&self) -> Arc<ThreadHeat> {
        let (counted, requests) = (Sliding::new(Instant::now()), RequestSample::default());
        let inner = Inner { counted, requests, largest: Vec::new(), largest_from: 0 };
        let heat = Arc::new(ThreadHeat { hasher: RandomState::new(), inner: Mutex::new(inner) });
        self.0.lock().push(Arc::clone(&heat));
        heat
    }

    /// The rates of recently seen prefixes, and the total rates.
    pub fn rates(&self, now: Instant) -> (BTreeMap<Vec<u8>, Heat>, Heat) {
        let (mut prefixes, mut all) = (BTreeMap::<Vec<u8>, Heat>::new(), Heat::default());
        for thread in &*self.0.lock() {
            for (counted, factor) in thread.inner.lock().counted.rates(now) {
                all.reads += counted.reads.total as f64 * factor;
                all.writes += counted.writes.total as f64 * factor;
                for (prefix, count, _) in counted.reads.counted() {
                    prefixes.entry(prefix.to_vec()).or_default().reads += count as f64 * factor;
                }
                for (prefix, count, bytes) in counted.writes.counted() {
                    let heat = prefixes.entry(prefix.to_vec()).or_default();
                    heat.writes += count as f64 * factor;
                    heat.written_bytes += bytes as f64 * factor;
                }
            }
        }
        (prefixes, all)
    }

    /// A sample of the requests since the last call; see [`RequestSample::take`].
    pub(crate) fn take_requests(&self) -> Vec<(Bytes, u64)> {
        self.0.lock().iter().flat_map(|thread| thread.inner.lock().requests.take()).collect()
    }

    /// Keys whose values were among the largest written since this was last asked.
    pub(crate) fn take_largest(&self) -> Vec<Bytes> {
        let threads = self.0.lock();
        let taken = threads.iter().flat_map(|thread| {
            let mut inner = thread.inner.lock();
            inner.largest_from = 0;
            std::mem::take(&mut inner.largest)
        });
        taken.map(|(_, key)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base::Prng;

    use super::*;

    #[test]
    fn a_prefix_is_the_first_two_parts_of_a_key() {
        for (key, prefix) in [
            ("/registry/pods/default/web-1", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/health", "/registry/"),
            ("services/api/7/address", "services/api/"),
            ("bench/000017", "bench/"),
            ("counter", "counter"),
            ("/", "/"),
            ("", ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
        assert_eq!(prefix_of(&[b'x'; 1000]).len(), PREFIX_BYTES_MAX);
    }

    #[test]
    fn hot_prefixes_are_found_among_many_that_are_not() {
        let (all, now, mut random) = (HotPrefixes::default(), Instant::now(), Prng::new(3));
        let threads = [all.for_thread(), all.for_thread()];
        for number in 0..100_000_u64 {
            let thread = &threads[(number % 2) as usize];
            let key = match random.below(100) {
                0..20 => String::from("hot/first/a"),
                20..30 => String::from("hot/second/b"),
                _ => format!("user{}", random.below(1 << 40)),
            };
            thread.read(key.as_bytes(), now);
        }
        threads[0].written(b"hot/first/x", 89, now);
        let (prefixes, sum) = all.rates(now + Duration::from_secs(5));
        assert!((sum.reads - 20_000.0).abs() < 1.0, "{sum:?}");
        let mut hottest: Vec<_> = prefixes.iter().map(|(prefix, heat)| (heat.reads as u64, &prefix[..])).collect();
        hottest.sort_unstable_by(|one, other| other.cmp(one));
        assert_eq!([hottest[0].1, hottest[1].1], [&b"hot/first/"[..], b"hot/second/"], "{:?}", &hottest[..3]);
        assert!((3900..4100).contains(&hottest[0].0) && (1900..2100).contains(&hottest[1].0), "{:?}", &hottest[..3]);
        assert!(hottest[2].0 < 20, "what came once must not look hot: {:?}", hottest[2]);
        let first = prefixes[&b"hot/first/"[..]];
        assert!((first.writes - 0.2).abs() < 0.01 && (first.written_bytes - 20.0).abs() < 1.0, "{first:?}");
    }

    #[test]
    fn the_largest_values_are_kept_until_taken() {
        let (all, now) = (HotPrefixes::default(), Instant::now());
        let thread = all.for_thread();
        for size in 0..100_usize {
            thread.written(format!("k{size}").as_bytes(), size * 37 % 100, now);
        }
        thread.written(b"k0", 1000, now);
        let largest = all.take_largest();
        assert_eq!((largest.len(), &largest[0][..]), (LARGEST_KEYS, &b"k0"[..]));
        assert!(largest.contains(&Bytes::from("k27")), "27 * 37 % 100 is 99: {largest:?}");
        assert!(all.take_largest().is_empty());
    }
}

//! Samples key sizes across the whole key space, to estimate what uses the disk space.
//!
//! Invariant: the weights of the sampled keys add up to the number of keys. A small store is read completely. In a
//! larger one, neighbouring buckets (see `key_counts`) form groups, and a window of each group represents the rest of
//! it. The cost is bounded whatever is stored.
//!
//! Each of these would distort the sizes:
//!
//! | cause | remedy |
//! |---|---|
//! | large values tend to begin buckets | the first keys of buckets represent only each other |
//! | a large value tends to end a window, by exhausting its budget | that key is omitted |
//! | a window starts at a bucket, and so at the same point of any periodic pattern | windows are long |
//! | directories differ in their sizes | groups end where the keys change most, and those buckets are read first |
//! | a few keys of a window have another mean than all of them | their weights are chosen to give its size |

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use base::{Fault, Prng};
use bytes::Bytes;

use crate::model::span::Span;
use crate::read::key_counts;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;
use crate::store::state::state;

/// What reading a key costs in addition to its size, which bounds the number of small keys that are read.
const ROW_BYTES: u64 = 128;
/// The least that is read of each group, if the budget allows. A window errs by about one of its large values.
const WINDOW_BYTES_MIN: u64 = 96 * 1024;

/// A sampled key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sampled {
    /// The key.
    pub key: Bytes,
    /// Key and value, in the latest version.
    pub bytes: u64,
    /// The number of keys that this one represents, including itself.
    pub stands_for: u64,
}

base::codec!(struct Sampled { key, bytes, stands_for });

/// Samples up to `keys_max` keys, and reads little more than `bytes_max`.
///
/// # Errors
/// [`Fault`] of the engine.
pub fn sample(view: &dyn View, keys_max: usize, bytes_max: u64) -> Result<Vec<Sampled>, Fault> {
    let (buckets, keys_max) = (live_buckets(view)?, keys_max.max(1));
    // Each group needs two keys to represent its size.
    let groups = groups(&buckets, keys_max / 2, bytes_max);
    let is_small = keys_of(&buckets) <= keys_max as u64;
    let keys_each = if is_small { keys_max } else { keys_max / groups.len() };
    let mut sampled = Vec::new();
    read_groups(view, &groups, bytes_max, &mut |group, read| {
        sampled.extend(condense(read, keys_each, &mut group.prng()));
    })?;
    Ok(sampled)
}

/// Estimates where the bytes of the current keys and values are: about `ranges` keys in ascending order, each with the
/// bytes from there to the next. The keys need not exist, so they can be much denser than the windows that are read.
///
/// # Errors
/// [`Fault`] of the engine.
pub fn size_distribution(view: &dyn View, ranges: u64, bytes_max: u64) -> Result<Vec<(Bytes, u64)>, Fault> {
    let (buckets, mut sizes) = (live_buckets(view)?, Vec::new());
    read_groups(view, &groups(&buckets, usize::MAX, bytes_max), bytes_max, &mut |group, read| {
        let (keys, bytes) = (keys_of(group.buckets), bytes_of(&read));
        if read.len() as u64 == keys {
            sizes.extend(read.into_iter().map(|it| (it.key, it.bytes)));
        } else {
            sizes.extend(group.buckets.iter().map(|(start, own)| (start.clone(), own * bytes / keys.max(1))));
        }
    })?;
    sizes.sort_unstable();
    let range_bytes = sizes.iter().map(|(_, bytes)| bytes).sum::<u64>() / ranges.max(1);
    let mut joined: Vec<(Bytes, u64)> = Vec::new();
    for (key, bytes) in sizes {
        match joined.last_mut().filter(|(_, sum)| sum + bytes <= range_bytes) {
            Some((_, sum)) => *sum += bytes,
            None => joined.push((key, bytes)),
        }
    }
    Ok(joined)
}

/// The first possible key of a bucket, and its number of keys.
type Bucket = (Bytes, u64);

fn live_buckets(view: &dyn View) -> Result<Vec<Bucket>, Fault> {
    if state(view)?.is_retired() { Ok(Vec::new()) } else { key_counts::buckets(view) }
}

fn keys_of(buckets: &[Bucket]) -> u64 {
    buckets.iter().map(|(_, keys)| keys).sum()
}

fn bytes_of(sampled: &[Sampled]) -> u64 {
    sampled.iter().map(|it| it.bytes * it.stands_for).sum()
}

/// Consecutive buckets that are sampled together.
struct Group<'a> {
    buckets: &'a [Bucket],
    /// Whether it is one of the buckets that span the most diverse keys, so that no part of it represents the rest.
    is_diverse: bool,
}

/// At most `groups_max` groups, in the order in which they are read.
fn groups(buckets: &[Bucket], groups_max: usize, bytes_max: u64) -> Vec<Group<'_>> {
    // A diverse bucket is a group, and divides another. So the three kinds leave a quarter of the budget spare.
    let windows = usize::try_from(bytes_max / (4 * WINDOW_BYTES_MIN)).unwrap_or(usize::MAX);
    let each_kind = windows.min(groups_max / 3);
    let mut diverse: Vec<usize> = (0..buckets.len()).collect();
    diverse.sort_by_cached_key(|nth| {
        let end = buckets.get(nth + 1).map_or(&[][..], |(next, _)| &next[..]);
        buckets[*nth].0.iter().zip(end).take_while(|(one, other)| one == other).count()
    });
    diverse.truncate(each_kind);
    let even = (0..buckets.len()).step_by(buckets.len().div_ceil(each_kind.max(1)).max(1));
    let edges = diverse.iter().flat_map(|nth| [*nth, nth + 1]).chain(even).chain([buckets.len()]);
    let edges: Vec<usize> = edges.collect::<BTreeSet<_>>().into_iter().collect();
    let first = diverse.iter().map(|nth| Group { buckets: &buckets[*nth..=*nth], is_diverse: true });
    let others = edges.windows(2).filter(|pair| !diverse.contains(&pair[0]));
    first.chain(others.map(|pair| Group { buckets: &buckets[pair[0]..pair[1]], is_diverse: false })).collect()
}

/// Passes what it has read of each group to `each`. The diverse ones may use the spare quarter of the budget.
fn read_groups(
    view: &dyn View,
    groups: &[Group],
    bytes_max: u64,
    each: &mut dyn FnMut(&Group, Vec<Sampled>),
) -> Result<(), Fault> {
    let (mut left, count) = (bytes_max, groups.len() as u64);
    let share = bytes_max / 4 * 3 / count.max(1);
    for (group, later) in groups.iter().zip((0..count).rev()) {
        let allowed = if group.is_diverse { left.saturating_sub(share * later) } else { left / (later + 1) };
        let (read, cost) = group.read(view, allowed.max(share))?;
        left = left.saturating_sub(cost);
        each(group, read);
    }
    Ok(())
}

impl Group<'_> {
    /// The same positions in every partition would miss the same prefixes, but all replicas choose alike.
    fn prng(&self) -> Prng {
        let start = self.buckets.iter().take(1).flat_map(|(start, _)| start.iter());
        Prng::new(start.fold(keys_of(self.buckets), |seed, byte| seed.wrapping_mul(31) ^ u64::from(*byte)))
    }

    /// Reads a window, which starts at the bucket of a random key and wraps around. Returns its keys in ascending
    /// order, and their cost. Its first two keys are always read, and the first does not count against `bytes_max`.
    fn read(&self, view: &dyn View, bytes_max: u64) -> Result<(Vec<Sampled>, u64), Fault> {
        let (keys, buckets) = (keys_of(self.buckets), self.buckets.len() as u64);
        let inner_keys = keys.saturating_sub(buckets);
        let (chosen, mut passed) = (self.prng().below(inner_keys.max(1)), 0);
        let has_chosen = |(_, keys): &Bucket| {
            passed += keys.saturating_sub(1);
            passed > chosen
        };
        let (before, after) = self.buckets.split_at(self.buckets.iter().position(has_chosen).unwrap_or(0));
        let (mut firsts, mut inner) = (Vec::<Sampled>::new(), Vec::new());
        let (mut cost, mut is_spent) = (0, false);
        for (start, keys) in after.iter().chain(before) {
            let mut position = 0;
            scan::visit_headers(view, &Span::From(start.clone()), None, &mut |key, row| {
                let bytes = (key.len() + rows::whole_bytes(&row) - rows::read_header(&row)?.value_at) as u64;
                cost += bytes + ROW_BYTES;
                is_spent = firsts.first().is_some_and(|first| cost - first.bytes > bytes_max);
                let kind = if position == 0 { &mut firsts } else { &mut inner };
                if !is_spent || kind.is_empty() {
                    // A copy, so that a sample does not keep blocks of the engine in memory.
                    kind.push(Sampled { key: Bytes::copy_from_slice(&key), bytes, stands_for: 0 });
                }
                position += 1;
                Ok(if is_spent || position >= *keys { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            if is_spent {
                break;
            }
        }
        share_out(&mut firsts, buckets);
        share_out(&mut inner, inner_keys);
        inner.append(&mut firsts);
        inner.sort_by(|one, other| one.key.cmp(&other.key));
        Ok((inner, cost))
    }
}

/// Lets the sampled keys represent this many. The remainder is spread evenly, so that it favours no prefix.
fn share_out(sampled: &mut [Sampled], keys: u64) {
    let count = sampled.len() as u64;
    for (at, sampled) in (0..).zip(sampled) {
        sampled.stands_for = (at + 1) * keys / count - at * keys / count;
    }
}

/// Replaces the keys by at most `keys_max` that represent as many keys and, if they can, as many bytes.
fn condense(read: Vec<Sampled>, keys_max: usize, prng: &mut Prng) -> Vec<Sampled> {
    if read.len() <= keys_max {
        return read;
    }
    let mut chosen = Vec::new();
    for stretch in read.chunks(read.len().div_ceil((keys_max / 2).max(1))) {
        let (keys, bytes) = (stretch.iter().map(|it| it.stands_for).sum::<u64>(), bytes_of(stretch));
        let (smaller, larger): (Vec<_>, Vec<_>) = stretch.iter().partition(|it| it.bytes * keys <= bytes);
        let mut choose = |among: &[&Sampled]| among[prng.below(among.len() as u64) as usize].clone();
        // Some key is at most as large as the mean.
        let small = choose(&smaller);
        if larger.is_empty() || keys_max < 2 {
            chosen.push(Sampled { stands_for: keys, ..small });
            continue;
        }
        let large = choose(&larger);
        // The weights are rounded at random, so that the errors of the stretches cancel out.
        let difference = large.bytes - small.bytes;
        let large_keys = (bytes - keys * small.bytes + prng.below(difference)) / difference;
        chosen
            .extend([Sampled { stands_for: keys - large_keys, ..small }, Sampled { stands_for: large_keys, ..large }]);
    }
    chosen.retain(|it| it.stands_for > 0);
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Engine, Machine, MemEngine, Put};

    /// A store with so many keys `a/…` of 10 bytes and `b/…` of 1000.
    fn store(small: usize, large: usize) -> MemEngine {
        store_of(
            (0..small).map(|at| (format!("a/{at:06}"), 10)).chain((0..large).map(|at| (format!("b/{at:06}"), 1000))),
        )
    }

    /// A store with these keys and sizes of values.
    fn store_of(keys: impl Iterator<Item = (String, usize)>) -> MemEngine {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("an empty store");
        let mut apply = machine.begin(engine.view()).expect("a view");
        // Below this version, no bucket begins at a large value.
        apply
            .command(&Command::ClusterVersion(base::ClusterVersion::BUCKETS_BY_BYTES).encode(), false)
            .expect("raised");
        for (key, bytes) in keys {
            let put = Put { key: key.into(), value: vec![7; bytes].into(), ..Put::default() };
            apply.command(&Command::Put(put).encode(), false).expect("a put");
        }
        let (batch, _) = apply.finish(Bytes::new());
        engine.write(batch).expect("in memory");
        engine
    }

    fn sums(sampled: &[Sampled], prefix: &str) -> (u64, u64) {
        let of_prefix = sampled.iter().filter(|sampled| sampled.key.starts_with(prefix.as_bytes()));
        of_prefix.fold((0, 0), |(keys, bytes), one| (keys + one.stands_for, bytes + one.stands_for * one.bytes))
    }

    #[test]
    fn a_small_store_is_sampled_completely() {
        assert_eq!(sample(&*MemEngine::new().view(), 10, 1 << 20), Ok(vec![]));
        let found = sample(&*store(30, 10).view(), 100, 1 << 20).expect("in memory");
        assert_eq!((found.len(), sums(&found, "a/").0, sums(&found, "b/").0), (40, 30, 10));
        assert!(sums(&found, "b/").1 > 10_000);
    }

    #[test]
    fn a_large_store_is_estimated_and_every_key_is_represented() {
        let engine = store(9000, 9000);
        for keys_max in [1, 7, 100, 2000] {
            let found = sample(&*engine.view(), keys_max, 1 << 20).expect("in memory");
            assert!(found.len() <= keys_max, "{} of {keys_max}", found.len());
            assert_eq!(sums(&found, "").0, 18_000, "{keys_max}");
        }
        let found = sample(&*engine.view(), 100, 1 << 20).expect("in memory");
        let (keys, bytes) = sums(&found, "b/");
        assert!((7000..11_000).contains(&keys) && bytes > 7_000_000, "{keys} keys, {bytes} bytes");
    }

    /// The size of the value of each key.
    type Sizes = fn(usize, &mut Prng) -> usize;

    #[test]
    fn sizes_are_estimated_within_a_tenth_although_large_values_begin_buckets() {
        let shapes: [(&str, usize, Sizes); 5] = [
            ("periodic", 40_000, |at, _| if at % 5 == 0 { 8000 } else { 1000 }),
            ("mixed", 40_000, |_, prng| if prng.below(5) == 0 { 8000 } else { 1000 }),
            ("skewed", 40_000, |_, prng| 1000 + (prng.below(1000) * prng.below(1000) * 7 / 1000) as usize),
            ("directories", 90_000, |at, _| [50, 8000, 50, 50, 2000, 50, 50, 50, 50][at / 10_000]),
            ("rare", 10_000, |_, prng| if prng.below(1000) == 0 { 1_000_000 } else { 100 }),
        ];
        let mut errors = Vec::new();
        for (name, count, sizes) in shapes {
            let mut prng = Prng::new(1);
            let pair = |at| (format!("{}/{at:06}", at / 10_000), sizes(at, &mut prng));
            let pairs: Vec<_> = (0..count).map(pair).collect();
            let bytes: u64 = pairs.iter().map(|(key, bytes)| (key.len() + bytes) as u64).sum();
            let engine = store_of(pairs.into_iter());
            // With the first limits, there are more buckets than keys in the sample, as in a large store.
            for (keys_max, bytes_max) in [(120, 16 << 20), (4096, 16 << 20), (4096, 64 << 20)] {
                let found = sample(&*engine.view(), keys_max, bytes_max).expect("in memory");
                assert_eq!(sums(&found, "").0, count as u64, "{name}");
                errors.push((name, keys_max, bytes_max >> 20, sums(&found, "").1 * 100 / bytes));
            }
            let sizes = size_distribution(&*engine.view(), 2048, 16 << 20).expect("in memory");
            errors.push((name, 0, 16, sizes.iter().map(|(_, bytes)| bytes).sum::<u64>() * 100 / bytes));
        }
        assert!(errors.iter().all(|(.., percent)| (90..110).contains(percent)), "{errors:?}");
    }

    #[test]
    fn a_distribution_is_exact_for_a_small_store_and_has_every_bucket_of_a_large_one() {
        let check = |engine: &MemEngine, ranges, bytes_max| {
            size_distribution(&*engine.view(), ranges, bytes_max).expect("in memory")
        };
        assert_eq!(check(&MemEngine::new(), 10, 1 << 20), []);
        let expected = [("a/000000", 3 * 18), ("b/000000", 1008), ("b/000001", 1008)];
        assert_eq!(check(&store(3, 2), 10, 1 << 20), expected.map(|(key, bytes)| (key.into(), bytes)));

        let engine = store(20_000, 0);
        let sizes = check(&engine, 1000, 10_000);
        assert_eq!(sizes.len(), key_counts::buckets(&*engine.view()).expect("in memory").len());
        assert_eq!(sizes.iter().map(|(_, bytes)| bytes).sum::<u64>(), 20_000 * 18);
    }

    #[test]
    fn a_sample_reads_a_bounded_number_of_bytes() {
        let found = sample(&*store(0, 100).view(), 1000, 20_000).expect("in memory");
        assert!((15..25).contains(&found.len()), "{}", found.len());
        assert_eq!(sums(&found, "").0, 100);
    }

    #[test]
    fn prefixes_that_share_a_bucket_get_their_own_weights() {
        let small = (0..8).flat_map(|prefix| (0..375).map(move |at| format!("p{prefix}/{at}")));
        let engine = store_of(small.chain((0..30_000).map(|at| format!("users/{at}"))).map(|key| (key, 10)));
        // The smaller budget suffices only for the buckets with several prefixes.
        for bytes_max in [64 << 20, 2 << 20] {
            let found = sample(&*engine.view(), 4096, bytes_max).expect("in memory");
            let estimates: Vec<_> = (0..8).map(|prefix| sums(&found, &format!("p{prefix}/")).0).collect();
            assert!(estimates.iter().all(|keys| keys.abs_diff(375) < 30), "{bytes_max}: {estimates:?}");
            assert!(sums(&found, "users/").0.abs_diff(30_000) < 30, "{bytes_max}: {:?}", sums(&found, "users/"));
        }
    }
}

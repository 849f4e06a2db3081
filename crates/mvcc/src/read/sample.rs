//! Samples key sizes across the whole key space, to estimate what uses the disk space.
//!
//! Invariant: the weights of the sampled keys add up to the number of keys. A small store is read completely. In a
//! larger one, every key of a bucket (see `key_counts`) is equally likely to be chosen, which requires reading the
//! bucket. The cost is bounded whatever is stored: the buckets that span the most diverse keys are read first, and once
//! the budget is spent, the first keys of each other bucket represent the rest of it.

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

/// Samples about `keys_max` keys, and reads little more than `bytes_max`.
///
/// # Errors
/// [`Fault`] of the engine.
pub fn sample(view: &dyn View, keys_max: usize, bytes_max: u64) -> Result<Vec<Sampled>, Fault> {
    if state(view)?.is_retired() {
        return Ok(Vec::new());
    }
    let buckets = key_counts::buckets(view)?;
    let all: u64 = buckets.iter().map(|(_, keys)| keys).sum();
    let keys_max = keys_max.max(1);
    // A small store is one group. With more buckets than samples, neighbours form a group.
    let together = if all <= keys_max as u64 { buckets.len() } else { buckets.len().div_ceil(keys_max) };
    let groups = groups(&buckets, together.max(1));
    let count = groups.len().max(1) as u64;
    // Half of the budget is reserved in equal shares, so that every group gets a sample.
    let (keys_each, share) = (keys_max as u64 / count, bytes_max / 2 / count);
    let mut spare = bytes_max - share * count;
    let mut sampled = Vec::new();
    for group in groups {
        let size = keys_each.min(group.keys);
        let among = if spare > 0 { group.keys } else { size };
        let (found, bytes) = choose(view, &group, size, among, share + spare)?;
        spare = spare.saturating_sub(bytes.saturating_sub(share));
        sampled.extend(found);
    }
    Ok(sampled)
}

/// Consecutive buckets that are sampled together.
struct Group {
    start: Bytes,
    keys: u64,
    /// The length of a prefix that all its keys share.
    shared_bytes: usize,
}

/// Groups of `together` buckets, those with the shortest common prefix first.
fn groups(buckets: &[(Bytes, u64)], together: usize) -> Vec<Group> {
    let group = |(number, members): (usize, &[(Bytes, u64)])| {
        let start = members[0].0.clone();
        let end = buckets.get((number + 1) * together).map_or(&[][..], |(next, _)| &next[..]);
        let shared_bytes = start.iter().zip(end).take_while(|(one, other)| one == other).count();
        Group { start, keys: members.iter().map(|(_, keys)| keys).sum(), shared_bytes }
    };
    let mut groups: Vec<_> = buckets.chunks(together).enumerate().map(group).collect();
    groups.sort_by_key(|group| group.shared_bytes);
    groups
}

/// Chooses `size` of the first `among` keys of a group, one at random from each of `size` equal stretches. If
/// `bytes_max` is reached first, it returns fewer, but at least one. Also returns the cost of what it has read.
fn choose(view: &dyn View, group: &Group, size: u64, among: u64, bytes_max: u64) -> Result<(Vec<Sampled>, u64), Fault> {
    let (mut found, mut bytes, mut position) = (Vec::new(), 0, 0);
    let (mut prng, mut chosen) = (Prng::new(0), 0);
    scan::visit(view, &Span::From(group.start.clone()), None, &mut |key, row| {
        if position == 0 {
            // The same positions in every partition would miss the same prefixes.
            prng = Prng::new(key.iter().fold(group.keys, |seed, byte| seed.wrapping_mul(31) ^ u64::from(*byte)));
        }
        let stretch = found.len() as u64;
        let (from, to) = (stretch * among / size, (stretch + 1) * among / size);
        if position == from {
            chosen = from + prng.below(to - from);
        }
        let pair_bytes = (key.len() + row.len() - rows::read_header(&row)?.value_at) as u64;
        bytes += pair_bytes + ROW_BYTES;
        if position == chosen || bytes >= bytes_max && found.is_empty() {
            found.push(Sampled { key, bytes: pair_bytes, stands_for: 0 });
        }
        position += 1;
        let is_enough = found.len() as u64 >= size || bytes >= bytes_max;
        Ok(if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    // Dividing like this spreads the remainder evenly, so that it favours no prefix.
    let count = found.len() as u64;
    for (at, sampled) in (0..).zip(&mut found) {
        sampled.stands_for = (at + 1) * group.keys / count - at * group.keys / count;
    }
    Ok((found, bytes))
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

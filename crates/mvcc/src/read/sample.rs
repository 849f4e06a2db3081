//! Samples key sizes across the whole key space, to estimate what uses the disk space.
//!
//! Invariant: the weights of the sampled keys add up to the number of keys. A small store is read completely. In a
//! larger one, the first keys of each bucket (see `key_counts`) represent the rest of it, so the cost is bounded
//! whatever is stored.

use std::ops::ControlFlow;

use base::Fault;
use bytes::Bytes;

use crate::model::span::Span;
use crate::read::key_counts;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;
use crate::store::state::state;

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
    if all <= keys_max as u64 {
        return first_keys(view, Bytes::new(), all, keys_max, bytes_max);
    }
    // With more buckets than samples, one bucket also represents its neighbours.
    let together = buckets.len().div_ceil(keys_max.max(1));
    let groups = buckets.len().div_ceil(together);
    let (keys_each, bytes_each) = (keys_max / groups, bytes_max / groups as u64);
    let mut sampled = Vec::new();
    for group in buckets.chunks(together) {
        let keys = group.iter().map(|(_, keys)| keys).sum();
        // Sample only within the first bucket, so that no key of the next group is included.
        let sample_size = keys_each.min(usize::try_from(group[0].1).unwrap_or(usize::MAX));
        sampled.extend(first_keys(view, group[0].0.clone(), keys, sample_size, bytes_each)?);
    }
    Ok(sampled)
}

/// The first `keys_max` keys from `start` on, at least one, which together represent `keys` keys.
fn first_keys(
    view: &dyn View,
    start: Bytes,
    keys: u64,
    keys_max: usize,
    bytes_max: u64,
) -> Result<Vec<Sampled>, Fault> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    scan::visit(view, &Span::From(start), None, &mut |key, row| {
        let size = (key.len() + row.len() - rows::read_header(&row)?.value_at) as u64;
        bytes += size;
        found.push(Sampled { key, bytes: size, stands_for: 0 });
        let is_enough = found.len() >= keys_max || bytes >= bytes_max;
        Ok(if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    let (each, rest) = (keys.checked_div(found.len() as u64).unwrap_or(0), keys.checked_rem(found.len() as u64));
    for (at, sampled) in (0..).zip(&mut found) {
        sampled.stands_for = each + u64::from(at < rest.unwrap_or(0));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Engine, Machine, MemEngine, Put};

    /// A store with so many keys `a/…` of 10 bytes and `b/…` of 1000.
    fn store(small: usize, large: usize) -> MemEngine {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("an empty store");
        let keys =
            (0..small).map(|at| (format!("a/{at:06}"), 10)).chain((0..large).map(|at| (format!("b/{at:06}"), 1000)));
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
    fn a_small_store_is_looked_at_as_a_whole() {
        assert_eq!(sample(&*MemEngine::new().view(), 10, 1 << 20), Ok(vec![]));
        let found = sample(&*store(30, 10).view(), 100, 1 << 20).expect("in memory");
        assert_eq!((found.len(), sums(&found, "a/").0, sums(&found, "b/").0), (40, 30, 10));
        assert!(sums(&found, "b/").1 > 10_000);
    }

    #[test]
    fn a_large_one_is_estimated_and_every_key_is_stood_for() {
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
    fn what_is_read_has_a_bound_in_bytes() {
        let found = sample(&*store(0, 100).view(), 1000, 20_000).expect("in memory");
        assert!((15..25).contains(&found.len()), "{}", found.len());
        assert_eq!(sums(&found, "").0, 100);
    }
}

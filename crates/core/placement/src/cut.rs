//! Chooses the keys at which a split divides a sample of data or of requests.
//!
//! Invariant: each side gets between 30 and 70 % of the sample. Within that, the bound is the start of the outermost
//! directory, so that directories, and with them most lists and transactions, stay in one partition.

use base::codec;
use bytes::Bytes;

use crate::lane::ordered_name;
use crate::partition::PARTITIONS_MAX;

/// The longest key at which a partition can be split.
pub const BOUND_BYTES_MAX: usize = 1024;
const SHARE_PERCENT_MIN: u128 = 30;
/// A bound that was chosen for earlier requests must leave this much of the later ones on each side.
const LATER_SHARE_PERCENT_MIN: u128 = 15;
/// Fewer requests say nothing about their distribution.
const REQUESTS_MIN: usize = 32;

/// Where a partition can be split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Cut {
    /// The upper partition starts at this key.
    At(Bytes),
    /// Nowhere, because one key or one lane of jobs has too much of the sample.
    OneKey,
    /// Nowhere, because the requests move through the keys in order, and would soon be on one side of any bound.
    Appends,
    /// The sample is too small.
    Unknown,
}

codec!(enum Cut {
    0 => At(key),
    1 => OneKey,
    2 => Appends,
    3 => Unknown,
});

/// One step in the division of a partition into several ranges: the largest range so far is cut in two.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Halving {
    /// The size of that range.
    pub bytes: u64,
    /// The first key of its upper part.
    pub bound: Bytes,
}

codec!(struct Halving { bytes, bound });

impl Cut {
    /// Divides sampled keys, each with the amount that it represents.
    #[must_use]
    pub fn of_data(sample: &[(Bytes, u64)]) -> Self {
        let mut names: Vec<_> = sample.iter().map(|(key, amount)| (ordered_name(key), u128::from(*amount))).collect();
        names.sort_unstable();
        let (total, mut below) = (names.iter().map(|(_, amount)| amount).sum::<u128>(), 0);
        let candidates = names.windows(2).filter_map(|pair| {
            let ((lower, amount), (upper, _)) = (&pair[0], &pair[1]);
            below += amount;
            let shared = lower.iter().zip(upper.iter()).take_while(|(one, other)| one == other).count();
            if !is_even(below, total, SHARE_PERCENT_MIN) || shared >= upper.len().min(BOUND_BYTES_MAX) {
                return None;
            }
            let slash = upper[shared..upper.len().min(BOUND_BYTES_MAX)].iter().position(|byte| *byte == b'/');
            let depth = upper[..shared].split(|byte| *byte == b'/').count();
            Some(((depth, below.abs_diff(total - below)), &upper[..=shared + slash.unwrap_or(0)]))
        });
        match candidates.min() {
            Some((_, bound)) => Self::At(Bytes::copy_from_slice(bound)),
            None if sample.is_empty() => Self::Unknown,
            None => Self::OneKey,
        }
    }

    /// Divides the keys of sampled requests, oldest first, each with the number of requests that it represents.
    #[must_use]
    pub fn of_requests(sample: &[(Bytes, u64)]) -> Self {
        if sample.len() < REQUESTS_MIN {
            return Self::Unknown;
        }
        let (earlier, later) = sample.split_at(sample.len() / 2);
        let cut = Self::of_data(earlier);
        let Self::At(bound) = &cut else { return cut };
        let sum = |is_counted: &dyn Fn(&[u8]) -> bool| {
            later.iter().filter(|(key, _)| is_counted(&ordered_name(key))).map(|(_, count)| u128::from(*count)).sum()
        };
        if is_even(sum(&|name| *name < **bound), sum(&|_| true), LATER_SHARE_PERCENT_MIN) { cut } else { Self::Appends }
    }
}

impl Halving {
    /// The steps that divide a sample of data, until no range can be divided or there are [`PARTITIONS_MAX`]. Their
    /// sizes descend, so the steps above any size are those that leave no divisible range above it.
    pub fn steps(sample: Vec<(Bytes, u64)>) -> impl Iterator<Item = Self> {
        let sized = |keys: Vec<(Bytes, u64)>| (keys.iter().map(|(_, bytes)| bytes).sum::<u64>(), keys);
        let mut ranges = vec![sized(sample)];
        let next = move || loop {
            let (bytes, largest) = ranges.pop()?;
            let Cut::At(bound) = Cut::of_data(&largest) else { continue };
            let (lower, upper) = largest.into_iter().partition(|(key, _)| *ordered_name(key) < *bound);
            ranges.extend([lower, upper].map(sized));
            ranges.sort_by_key(|(bytes, _)| *bytes);
            return Some(Self { bytes, bound });
        };
        std::iter::from_fn(next).take(usize::from(PARTITIONS_MAX) - 1)
    }
}

fn is_even(part: u128, total: u128, percent_min: u128) -> bool {
    100 * part.min(total - part) >= percent_min * total
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(keys: impl IntoIterator<Item = String>) -> Vec<(Bytes, u64)> {
        keys.into_iter().map(|key| (key.into(), 1)).collect()
    }

    fn check(directories: &[(&str, usize)]) -> Cut {
        let keys = directories.iter().flat_map(|(prefix, count)| (0..*count).map(move |n| format!("{prefix}{n:02}/x")));
        Cut::of_data(&sample(keys))
    }

    #[test]
    fn a_bound_starts_the_outermost_directory_that_divides_evenly_enough() {
        assert_eq!(check(&[("/r/leases/", 35), ("/r/pods/", 65)]), Cut::At("/r/pods/".into()));
        assert_eq!(check(&[("/r/leases/", 20), ("/r/pods/", 80)]), Cut::At("/r/pods/30/".into()));
        assert_eq!(Cut::of_data(&sample((0..100).map(|n| format!("key{n:02}-long")))), Cut::At("key5".into()));
    }

    #[test]
    fn a_large_key_or_lane_is_not_divided() {
        assert_eq!(Cut::of_data(&[("a".into(), 10), ("b".into(), 80), ("c".into(), 10)]), Cut::OneKey);
        assert_eq!(check(&[("sinew-jobs/@m%2F/", 90), ("z/", 10)]), Cut::OneKey);
        assert_eq!(check(&[("sinew-jobs/@m%2F/", 50), ("n/", 50)]), Cut::At("n/".into()));
        assert_eq!(check(&[(&"k".repeat(BOUND_BYTES_MAX), 100)]), Cut::OneKey);
        assert_eq!(check(&[]), Cut::Unknown);
    }

    #[test]
    fn the_largest_range_that_can_be_divided_is_halved_next() {
        let sample = [("a", 40), ("b/1", 12), ("b/2", 13), ("c/1", 15), ("c/2", 20)];
        let steps = Halving::steps(sample.map(|(key, bytes)| (key.into(), bytes)).into());
        let expected = [(100, "b/"), (60, "c/"), (35, "c/2"), (25, "b/2")];
        assert_eq!(steps.collect::<Vec<_>>(), expected.map(|(bytes, key)| Halving { bytes, bound: key.into() }));
    }

    #[test]
    fn requests_are_divided_unless_they_name_one_key_or_move_in_order() {
        let check =
            |count: u64, key: fn(u64) -> u64| Cut::of_requests(&sample((0..count).map(|n| format!("{:03}", key(n)))));
        assert_eq!(check(200, |n| n * 37 % 100), Cut::At("05".into()));
        assert_eq!(check(200, |n| if n % 10 == 0 { n } else { 100 }), Cut::OneKey);
        assert_eq!([check(200, |n| n), check(200, |n| 999 - n)], [Cut::Appends, Cut::Appends]);
        assert_eq!(check(20, |n| n * 37 % 100), Cut::Unknown);
    }
}

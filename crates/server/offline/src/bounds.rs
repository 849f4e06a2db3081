//! Derives the ranges of a restored cluster from the keys of its snapshot.
//!
//! Invariant: the bounds depend only on the file, so all members that are restored from it agree on them.

use base::Fault;
use bytes::Bytes;
use placement::admin::BOUND_BYTES_MAX;
use placement::{Auto, Halving, PARTITIONS_MAX, PartitionMap};
use procedures::backup::Layout;

use crate::input::{Format, Input, read, visit_etcd};
use crate::progress::Progress;

/// The most keys in a sample: at least 64 for each partition.
const SAMPLED_MAX: usize = 128 * PARTITIONS_MAX as usize;

/// Keys at even distances in the bytes of a file, each with the bytes since the one before.
#[derive(Default)]
struct Sample {
    keys: Vec<(Bytes, u64)>,
    distance: u64,
    passed: u64,
}

impl Sample {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.passed += (key.len() + value.len()) as u64;
        if self.passed < self.distance {
            return;
        }
        self.keys
            .push((Bytes::copy_from_slice(&key[..key.len().min(BOUND_BYTES_MAX)]), std::mem::take(&mut self.passed)));
        if self.keys.len() == SAMPLED_MAX {
            self.keys = self.keys.chunks(2).map(|pair| (pair[1].0.clone(), pair[0].1 + pair[1].1)).collect();
            self.distance = size(&self.keys) / self.keys.len() as u64;
        }
    }

    /// Halves the largest range until there are `count_min`, none above `bytes_max`, or none that can be divided.
    fn bounds(self, count_min: usize, bytes_max: u64) -> Vec<Bytes> {
        let steps = Halving::steps(self.keys).zip(1..);
        let needed = steps.take_while(|(step, count)| *count < count_min || step.bytes > bytes_max);
        let mut bounds: Vec<_> = needed.map(|(step, _)| step.bound).collect();
        bounds.sort_unstable();
        bounds
    }
}

fn size(keys: &[(Bytes, u64)]) -> u64 {
    keys.iter().map(|(_, bytes)| bytes).sum()
}

impl Input {
    /// The layout with automatic splits for this input. An ordered cluster keeps its bounds, and any cluster its own
    /// settings instead of `auto`. Otherwise it gets as many ranges as it had partitions, or more if those are large.
    ///
    /// # Errors
    /// As for [`summary`](crate::summary).
    pub fn automatic_layout(&self, auto: Auto, progress: &dyn Progress) -> Result<Layout, Fault> {
        let saved = self.origin().layout;
        let (auto, step, mut sample) = (saved.auto().unwrap_or(auto), ("Choosing bounds", progress), Sample::default());
        let bounds = match (&self.format, saved.map().splits()) {
            (_, [only]) if saved.map().is_ordered() => only.division.bounds().to_vec(),
            (format, _) => {
                match format {
                    Format::Sinew(_) => read(&self.path, step, |row_key, row| {
                        row_key.strip_prefix(&[mvcc::CURRENT_ROWS]).into_iter().for_each(|key| sample.add(key, &row));
                        Ok(())
                    })
                    .map(drop),
                    Format::Etcd(source) => visit_etcd(source, step, |event| {
                        sample.add(&event.kv.key, &event.kv.value);
                        Ok(())
                    }),
                }?;
                sample.bounds(saved.map().partitions().len(), auto.split_bytes)
            }
        };
        Ok(Layout::automatic(PartitionMap::ordered(bounds).expect("each bound divides another range"), auto))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: u32, count_min: usize, bytes_max: u64) -> Vec<Bytes> {
        let mut sample = Sample::default();
        (0..keys).for_each(|number| sample.add(format!("{}/{number:06}", number * 4 / keys).as_bytes(), b"va"));
        assert!(sample.keys.len() < SAMPLED_MAX);
        sample.bounds(count_min, bytes_max)
    }

    #[test]
    fn ranges_are_even_and_as_many_as_their_number_or_their_size_requires() {
        assert_eq!(check(100_000, 4, u64::MAX), ["1/", "2/", "3/"]);
        assert_eq!(check(100_000, 1, 600_000), ["2/"]);
        assert_eq!(check(100_000, 1, 1).len() + 1, usize::from(PARTITIONS_MAX));
        assert_eq!([check(1, 4, 1).len(), check(0, 4, 1).len(), check(1000, 1, u64::MAX).len()], [0; 3]);
    }
}

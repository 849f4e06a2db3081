//! Measures what the planner needs to split, merge and remove partitions. The hosts call it about once a second, and
//! pass the result on in [`Usage`](crate::Usage).
//!
//! Invariant: the work of a call is bounded whatever is stored, and without [`placement::Auto`] no key is read. Sizes
//! come from samples of the local replicas. Load comes from the member's own clients, wherever their keys are.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Instant, Prng, Revision};
use bytes::Bytes;
use mvcc::{State, View};
use placement::admin::BOUND_BYTES_MAX;
use placement::{Auto, Cut, Halving, Measure, Measures, PARTITIONS_MAX, PartitionMap, Role, Topology};

/// The resolution of a sample of one partition: enough for as many ranges as a cluster can have partitions.
const SAMPLED_RANGES: u64 = 8 * PARTITIONS_MAX as u64;
/// How much is read for a sample. With less, the error of a size could exceed a tenth.
const SAMPLED_BYTES_MAX: u64 = 16 << 20;
/// One call samples no further partition after this many, or after it has read this much.
const SAMPLES_PER_CALL_MAX: usize = 8;
const BYTES_PER_CALL_MAX: u64 = 32 << 20;
/// A partition that is written to is sampled again after this time for every [`BYTES_PER_AGE`] that a sample reads, or
/// once its number of keys has changed by itself divided by [`KEYS_CHANGE_DIVISOR`].
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);
const BYTES_PER_AGE: u64 = 4 << 20;
const KEYS_CHANGE_DIVISOR: u64 = 8;
/// The most keys in a [`RequestSample`].
const REQUEST_KEYS_MAX: usize = 32;

/// The keys of some requests, in order, which stand for all that were counted.
#[derive(Debug)]
pub struct RequestSample {
    keys: Vec<Bytes>,
    count: u64,
    /// The mean distance between kept requests, and the count at which the next one is kept.
    stride: u64,
    next: u64,
    prng: Prng,
}

impl Default for RequestSample {
    fn default() -> Self {
        Self { keys: Vec::new(), count: 0, stride: 1, next: 0, prng: Prng::new(0) }
    }
}

impl RequestSample {
    /// Counts a request for a key, or for a range that starts there.
    pub fn count(&mut self, key: &[u8]) {
        self.count += 1;
        if self.count < self.next {
            return;
        }
        if self.keys.len() == REQUEST_KEYS_MAX {
            self.keys = self.keys.chunks(2).map(|pair| pair[self.prng.below(2) as usize].clone()).collect();
            self.stride *= 2;
        }
        self.keys.push(Bytes::copy_from_slice(&key[..key.len().min(BOUND_BYTES_MAX)]));
        // A fixed distance would see only one key of a periodic pattern.
        self.next = self.count + 1 + self.prng.below(2 * self.stride - 1);
    }

    /// Returns each kept key with the number of requests that it stands for, and starts again.
    pub fn take(&mut self) -> Vec<(Bytes, u64)> {
        let (keys, count) = (std::mem::take(&mut self.keys), std::mem::take(&mut self.count));
        (self.stride, self.next) = (1, 0);
        let kept = keys.len() as u64;
        keys.into_iter().zip(0..).map(|(key, at)| (key, (at + 1) * count / kept - at * count / kept)).collect()
    }
}

/// The last sample of a partition.
#[derive(Debug)]
struct Sampled {
    at: Instant,
    revision: Revision,
    keys: u64,
    measure: Measure,
    halvings: Vec<Halving>,
}

impl Sampled {
    /// About how much was read for it.
    fn cost_bytes(&self) -> u64 {
        self.measure.amount.min(SAMPLED_BYTES_MAX)
    }

    fn age_max(&self) -> Duration {
        SAMPLE_AGE_MAX * (self.cost_bytes() / BYTES_PER_AGE).max(1) as u32
    }
}

/// The measurements of one member.
#[derive(Debug, Default)]
pub struct Meter {
    data: BTreeMap<GroupId, Sampled>,
    /// The sampled requests of the last [`Auto::load_window`], oldest first.
    requests: VecDeque<(Instant, Bytes, u64)>,
}

impl Meter {
    /// Measures the local `replicas`, of which only those of live partitions must be complete. `requests` are the
    /// results of [`RequestSample::take`] since the last call.
    ///
    /// # Errors
    /// A store cannot be read.
    pub fn measure(
        &mut self,
        now: Instant,
        (topology, map): (&Topology, &PartitionMap),
        replicas: Vec<(GroupId, Box<dyn View>)>,
        requests: Vec<(Bytes, u64)>,
    ) -> Result<Measures, Fault> {
        let (mut live, mut unused) = (BTreeMap::new(), Vec::new());
        for (group, view) in replicas {
            let state = mvcc::state(&*view)?;
            if !state.is_retired() {
                // A standby cannot split, so the planner gets no measures from it.
                let is_measured = topology.role(group) == Role::Live && mvcc::import_state(&*view)?.is_none();
                live.extend(is_measured.then_some((group, (state, view))));
            } else if group != GroupId::META && (!mvcc::has_txn_records(&*view)? || planted(Defect::RemovedWithRecords))
            {
                unused.push(group);
            }
        }
        let Some(auto) = topology.auto else {
            *self = Self::default();
            return Ok(Measures { unused, ..Measures::default() });
        };
        live.retain(|group, _| *group != GroupId::META || !map.has_several());
        let added_max = usize::from(PARTITIONS_MAX).saturating_sub(map.partitions().len());
        Ok(Measures {
            data: self.measure_data(now, &live, added_max)?,
            halvings: self.largest_halvings(added_max),
            load: self.measure_load(now, &auto, map, requests),
            unused,
            ..Measures::default()
        })
    }

    fn measure_data(
        &mut self,
        now: Instant,
        live: &BTreeMap<GroupId, (State, Box<dyn View>)>,
        halvings_max: usize,
    ) -> Result<BTreeMap<GroupId, Measure>, Fault> {
        self.data.retain(|group, _| live.contains_key(group));
        let is_outdated = |last: &Sampled, state: &State| {
            last.keys.abs_diff(state.keys) > last.keys / KEYS_CHANGE_DIVISOR
                || last.revision != state.revision && now.since(last.at) >= last.age_max()
        };
        let due =
            live.iter().filter(|(group, (state, _))| self.data.get(group).is_none_or(|it| is_outdated(it, state)));
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|(group, _)| self.data.get(group).map(|last| last.at));
        let mut read_bytes = 0;
        for (group, (state, view)) in due.into_iter().take(SAMPLES_PER_CALL_MAX) {
            let sample = mvcc::size_distribution(&**view, SAMPLED_RANGES, SAMPLED_BYTES_MAX)?;
            let measure = Measure { amount: sample.iter().map(|(_, bytes)| bytes).sum(), cut: Cut::of_data(&sample) };
            let halvings = Halving::steps(sample).take(halvings_max).collect();
            let sampled = Sampled { at: now, revision: state.revision, keys: state.keys, measure, halvings };
            read_bytes += sampled.cost_bytes();
            self.data.insert(*group, sampled);
            if read_bytes >= BYTES_PER_CALL_MAX {
                break;
            }
        }
        Ok(self.data.iter().map(|(group, last)| (*group, last.measure.clone())).collect())
    }

    /// The halvings of the `count` largest ranges. They do not depend on the thresholds or on the number of nodes, so
    /// the planner has them at once when those change.
    fn largest_halvings(&self, count: usize) -> BTreeMap<GroupId, Vec<Halving>> {
        let all = self.data.iter().flat_map(|(group, last)| last.halvings.iter().map(move |step| (*group, step)));
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, step)| Reverse(step.bytes));
        let mut largest = BTreeMap::<_, Vec<_>>::new();
        all.into_iter().take(count).for_each(|(group, step)| largest.entry(group).or_default().push(step.clone()));
        largest
    }

    /// The requests are routed again each time, so that a new partition is measured as soon as it exists.
    fn measure_load(
        &mut self,
        now: Instant,
        auto: &Auto,
        map: &PartitionMap,
        requests: Vec<(Bytes, u64)>,
    ) -> BTreeMap<GroupId, Measure> {
        let window = auto.load_window();
        self.requests.extend(requests.into_iter().map(|(key, count)| (now, key, count)));
        self.requests.drain(..self.requests.partition_point(|(at, ..)| now.since(*at) >= window));
        let mut samples = BTreeMap::<GroupId, Vec<_>>::new();
        for (_, key, count) in &self.requests {
            samples.entry(map.partition_of(key).group()).or_default().push((key.clone(), *count));
        }
        let measure = |sample: &[(Bytes, u64)]| {
            let count: u64 = sample.iter().map(|(_, count)| count).sum();
            Measure { amount: count / window.as_secs(), cut: Cut::of_requests(sample) }
        };
        samples.iter().map(|(group, sample)| (*group, measure(sample))).filter(|(_, it)| it.amount > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_of_requests_is_bounded_and_stands_for_all_of_them_in_order() {
        let mut sample = RequestSample::default();
        // Two keys alternate, as in a transaction that is repeated.
        (0..100_000_u32).for_each(|n| sample.count(&[&n.to_be_bytes()[..], &[(n % 2) as u8]].concat()));
        let taken = sample.take();
        assert!((REQUEST_KEYS_MAX / 2..=REQUEST_KEYS_MAX).contains(&taken.len()) && taken.is_sorted_by_key(|it| &it.0));
        assert_eq!(taken.iter().map(|(_, count)| count).sum::<u64>(), 100_000);
        assert!([0, 1].iter().all(|last| taken.iter().filter(|(key, _)| key[4] == *last).count() >= 4), "{taken:?}");
        assert!(sample.take().is_empty());
    }
}

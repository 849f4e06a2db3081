//! Ranges of keys: merges, automatic splits and merges, and the removal of retired groups.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, NodeId, Prng};
use bytes::Bytes;
use placement::admin::{Finding, Obstacle, Refusal, Remedy};
use placement::{Auto, Cut, Factor, Halving, Measure, Measures, PartitionId, PartitionMap, Role, WEIGHT};

use crate::fake::{Fake, MIB};
use crate::growth::{finish, map};

const AUTO: Auto =
    Auto { split_bytes: 512 * MIB, split_rate: 1000, spread_bytes: MIB, merge_after: Duration::from_secs(10) };

/// A cluster whose copiers always succeed, with keys that have sizes and rates of requests.
struct Ranges {
    fake: Fake,
    keys: BTreeMap<Bytes, (u64, u64)>,
    /// Whether requests arrive in the order of their keys.
    are_appends: bool,
    /// Whether the nodes report halvings, as they do from cluster version 5 on.
    has_halvings: bool,
    /// The bytes that splits and merges have copied.
    copied_bytes: u64,
}

fn key(number: u64) -> Bytes {
    format!("key{number:04}").into()
}

impl Ranges {
    /// One partition with 1,000 idle keys of this size.
    fn new(nodes: usize, factor: Factor, key_bytes: u64) -> Self {
        let keys = (0..1000).map(|number| (key(number), (key_bytes, 0))).collect();
        let fake = Fake::settled(&vec![""; nodes], 1, factor);
        let mut ranges = Self { fake, keys, are_appends: false, has_halvings: true, copied_bytes: 0 };
        ranges.measure();
        ranges
    }

    fn automatic(nodes: usize, factor: Factor, key_bytes: u64) -> Self {
        let mut ranges = Self::new(nodes, factor, key_bytes);
        ranges.fake.change(|cluster| cluster.automate(Some(AUTO), None));
        ranges.measure();
        ranges
    }

    fn map(&self) -> PartitionMap {
        map(1, &[]).with_splits(&self.fake.topology.splits).unwrap()
    }

    fn count(&self) -> usize {
        self.map().partitions().len()
    }

    fn measure(&mut self) {
        let (map, mut measures) = (self.map(), Measures::default());
        let mut held: BTreeMap<_, Vec<_>> = map.partitions().map(|partition| (partition.group(), Vec::new())).collect();
        self.keys.iter().for_each(|pair| held.entry(map.partition_of(pair.0).group()).or_default().push(pair));
        let steps_max = if self.fake.topology.auto.is_some() { 256 / held.len() } else { 0 };
        for (group, keys) in held {
            let data: Vec<_> = keys.iter().map(|(key, (bytes, _))| (Bytes::clone(key), *bytes)).collect();
            let load: Vec<_> = keys.iter().map(|(key, (_, rate))| (Bytes::clone(key), *rate)).collect();
            let sum = |sample: &[(Bytes, u64)]| sample.iter().map(|(_, amount)| amount).sum();
            let cut = Cut::of_requests(&vec![load.clone(); if self.are_appends { 1 } else { 2 }].concat());
            measures.data.insert(group, Measure { amount: sum(&data), cut: Cut::of_data(&data) });
            measures.load.insert(group, Measure { amount: sum(&load), cut });
            if self.has_halvings {
                measures.halvings.insert(group, Halving::steps(data).take(steps_max).collect());
            }
        }
        let topology = &self.fake.topology;
        measures.unused = topology.rows.keys().copied().filter(|it| topology.role(*it) == Role::Retired).collect();
        self.fake.measures = Some(measures);
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.fake.run(1);
            if let Some(attempt) = self.fake.topology.attempt() {
                let (sources, map) = (self.fake.topology.attempted().unwrap().sources, self.map());
                let copied = self.keys.iter().filter(|(key, _)| sources.contains(&map.partition_of(key)));
                self.copied_bytes += copied.map(|(_, (bytes, _))| bytes).sum::<u64>();
                self.fake.store(self.fake.topology.switched(attempt.number).unwrap());
            }
            self.measure();
        }
    }

    /// Runs until nothing has changed for a minute.
    #[track_caller]
    fn settle(&mut self) {
        for _ in 0..20 {
            let version = self.fake.topology.version;
            self.run(60);
            if self.fake.topology.version == version {
                return;
            }
        }
        panic!("the planner never rests: {:?}", self.fake.topology);
    }

    fn split_at(&mut self, number: u64) {
        self.fake.change(|cluster| cluster.split_at(&map(1, &[]), &[key(number)], None));
        finish(&mut self.fake);
    }

    fn merge(&self, pair: [u16; 2]) -> Result<placement::Topology, Refusal> {
        self.fake.cluster().merge(&map(1, &[]), pair.map(PartitionId))
    }

    /// How often the average byte has been copied.
    fn copies(&self) -> f64 {
        self.copied_bytes as f64 / self.keys.values().map(|(bytes, _)| bytes).sum::<u64>() as f64
    }

    /// The bytes on each node.
    fn bytes(&self) -> Vec<u64> {
        let data = &self.fake.measures.as_ref().unwrap().data;
        let held = |node: &NodeId| self.fake.topology.replicas_on(*node).map(|(group, _)| data[&group].amount).sum();
        self.fake.topology.nodes.keys().map(held).collect()
    }

    fn finding(&self) -> Option<Finding> {
        self.fake.cluster().automatic_advice().map(|advice| advice.finding)
    }
}

#[test]
fn only_adjacent_ranges_are_merged_and_never_the_last_two() {
    let mut ranges = Ranges::new(3, Factor::Three, 1);
    [500, 250].into_iter().for_each(|number| ranges.split_at(number));
    assert_eq!(ranges.merge([3, 2]), Err(Refusal::NotAdjacent(PartitionId(3), PartitionId(2))));
    assert_eq!(ranges.merge([3, 3]), Err(Refusal::NotAdjacent(PartitionId(3), PartitionId(3))));
    assert_eq!(ranges.merge([1, 2]), Err(Refusal::Replaced(PartitionId(1))));
    assert_eq!(ranges.merge([2, 9]), Err(Refusal::NoSuchPartition(PartitionId(9))));

    // They come from different splits.
    ranges.fake.store(ranges.merge([2, 4]).unwrap());
    finish(&mut ranges.fake);
    assert_eq!([249, 250, 999].map(|number| ranges.map().partition_of(&key(number)).0), [3, 5, 5]);
    assert_eq!(ranges.merge([4, 2]).unwrap().growth, None, "a repetition changes nothing");
    assert_eq!(ranges.merge([3, 5]), Err(Refusal::LastPartitions));
}

#[test]
fn a_merge_needs_disk_space_for_both_sources_but_no_quota() {
    let mut ranges = Ranges::new(3, Factor::Three, 1);
    [500, 250].into_iter().for_each(|number| ranges.split_at(number));
    ranges.settle();
    ranges.fake.set_bytes(400 * MIB);
    ranges.fake.nodes.values_mut().for_each(|node| node.quota_bytes = 1500 * MIB);
    assert!(ranges.merge([3, 4]).is_ok());
    ranges.fake.nodes.values_mut().for_each(|node| node.free_bytes = Some(700 * MIB));
    let refusal = ranges.merge([3, 4]).unwrap_err();
    assert_matches!(refusal, Refusal::Split(Obstacle::Disk { .. }));
}

#[test]
fn two_hundred_splits_and_merges_leave_nothing_in_the_topology() {
    check_topology_after(200);
}

fn check_topology_after(splits_and_merges: u32) {
    let (mut ranges, mut random) = (Ranges::new(3, Factor::Three, 1), Prng::new(7));
    [500, 250].into_iter().for_each(|number| ranges.split_at(number));
    ranges.settle();
    let size = ranges.fake.topology.encode().len();
    while ranges.fake.topology.epoch < splits_and_merges + 2 {
        ranges.split_at(random.below(1000));
        let pairs: Vec<_> = ranges.fake.topology.neighbours().collect();
        if pairs.len() > 2 {
            ranges.fake.store(ranges.merge(pairs[random.below(3) as usize].map(|partition| partition.0)).unwrap());
            finish(&mut ranges.fake);
        }
        ranges.measure();
    }
    ranges.settle();
    let topology = &ranges.fake.topology;
    assert_eq!((topology.rows.len(), topology.splits.len(), topology.replacements.len()), (3, 1, 1));
    // Only the numbers are larger.
    assert!(topology.encode().len() < size + 40, "{size} bytes have become {}", topology.encode().len());
    assert!(topology.is_removed(GroupId(100)));
}

#[test]
fn data_spreads_over_nodes_that_join_and_merges_again_when_it_is_deleted() {
    let mut ranges = Ranges::automatic(3, Factor::Three, 100_000);
    ranges.settle();
    assert_eq!(ranges.count(), 1, "every node holds everything");
    for _ in 0..3 {
        ranges.fake.join("", WEIGHT);
    }
    ranges.fake.run(2);
    assert!(ranges.fake.cluster().may_split_automatically());
    ranges.settle();
    assert!(!ranges.fake.cluster().may_split_automatically());
    let bytes = ranges.bytes();
    assert!(bytes.iter().all(|bytes| (35_000_000..65_000_000).contains(bytes)), "{bytes:?}");
    assert_eq!((ranges.copies(), ranges.fake.topology.merges), (1.0, 0));

    ranges.keys.retain(|name, _| *name < key(2));
    ranges.settle();
    assert_eq!((ranges.count(), ranges.fake.topology.rows.len()), (2, 2));
}

#[test]
fn partitions_are_split_by_size_at_any_number_of_nodes_and_each_key_is_copied_once() {
    for (key_bytes, count) in [(MIB / 2, 1), (3 * MIB / 2, 4), (15 * MIB, 40)] {
        let mut ranges = Ranges::automatic(1, Factor::One, key_bytes);
        ranges.settle();
        let sizes: Vec<_> = ranges.fake.measures.as_ref().unwrap().data.values().map(|it| it.amount).collect();
        assert!((count..2 * count).contains(&ranges.count()), "{sizes:?}");
        assert!(sizes.iter().all(|bytes| *bytes <= AUTO.split_bytes), "{sizes:?}");
        assert_eq!(ranges.copies(), if count == 1 { 0.0 } else { 1.0 });
    }
}

#[test]
fn a_split_leaves_a_margin_for_estimates_that_are_too_low() {
    let mut ranges = Ranges::automatic(1, Factor::One, 2 * MIB);
    ranges.run(2);
    ranges.keys.values_mut().for_each(|(bytes, _)| *bytes += *bytes / 5);
    ranges.settle();
    assert_eq!((ranges.count(), ranges.fake.topology.attempts), (8, 1));
}

#[test]
fn a_split_has_bounds_for_the_nodes_that_are_still_joining() {
    let mut ranges = Ranges::automatic(3, Factor::Three, 100_000);
    let joining: Vec<_> = (0..9).map(|_| ranges.fake.join("", WEIGHT)).collect();
    joining[1..].iter().for_each(|node| ranges.fake.node(node.0).is_reporting = false);
    ranges.run(20);
    assert_eq!(ranges.copies(), 1.0);
    joining.iter().for_each(|node| ranges.fake.node(node.0).is_reporting = true);
    ranges.settle();
    assert!((12..=24).contains(&ranges.count()), "{}", ranges.count());
    assert_eq!(ranges.copies(), 1.0);
}

#[test]
fn a_split_for_load_also_has_the_bounds_for_size() {
    let mut ranges = Ranges::automatic(6, Factor::Three, 3 * MIB);
    ranges.keys.extend([2000, 2001].map(|number| (key(number), (0, 900))));
    ranges.measure();
    ranges.settle();
    assert_ne!(ranges.map().partition_of(&key(2000)), ranges.map().partition_of(&key(2001)));
    assert_eq!(ranges.copies(), 1.0);
}

#[test]
fn without_halvings_in_the_reports_a_split_has_one_bound() {
    let mut ranges = Ranges { has_halvings: false, ..Ranges::automatic(1, Factor::One, 2 * MIB) };
    ranges.measure();
    ranges.settle();
    assert_eq!((ranges.count(), ranges.copies()), (4, 2.0));
}

#[test]
fn a_split_stays_within_its_partition_and_the_limit_of_partitions() {
    let mut ranges = Ranges::new(1, Factor::One, 1);
    let bounds: Vec<_> = (1..250).map(key).collect();
    ranges.fake.change(|cluster| cluster.split_at(&map(1, &[]), &bounds, None));
    finish(&mut ranges.fake);
    ranges.keys.values_mut().for_each(|(bytes, _)| *bytes = 10 * MIB);
    ranges.measure();
    let measures = ranges.fake.measures.as_mut().unwrap();
    let bytes = measures.data[&GroupId(250)].amount;
    let steps = [7, 300, 300].into_iter().chain(400..420).map(|number| Halving { bytes, bound: key(number) });
    measures.halvings.insert(GroupId(250), steps.collect());
    ranges.fake.change(|cluster| cluster.automate(Some(AUTO), None));
    ranges.fake.run(1);
    let growth = ranges.fake.topology.growth.clone().unwrap();
    assert!(growth.division.bounds().iter().all(|bound| *bound >= key(300)), "{growth:?}");
    finish(&mut ranges.fake);
    assert!((255..=256).contains(&ranges.count()), "{}", ranges.count());
}

#[test]
fn sizes_that_vary_by_a_third_cause_no_oscillation() {
    let (mut ranges, mut random) = (Ranges::automatic(6, Factor::Three, 100_000), Prng::new(3));
    let mut vary = |ranges: &mut Ranges| {
        for _ in 0..30 {
            let factors: Vec<_> = (0..10).map(|_| 85 + random.below(31)).collect();
            ranges.keys.values_mut().enumerate().for_each(|(nth, (bytes, _))| *bytes = 1000 * factors[nth / 100]);
            ranges.run(15);
        }
        (ranges.fake.topology.epoch, ranges.fake.copies)
    };
    let settled = vary(&mut ranges);
    assert_eq!((vary(&mut ranges), ranges.fake.topology.merges), (settled, 0));
}

#[test]
fn load_splits_a_small_cluster_unless_it_is_on_one_key_or_appends() {
    let check = |rate: fn(usize) -> u64, are_appends| {
        let mut ranges = Ranges { are_appends, ..Ranges::automatic(6, Factor::Three, 1) };
        ranges.keys.values_mut().enumerate().for_each(|(nth, (_, requests))| *requests = rate(nth));
        ranges.settle();
        (ranges.count(), ranges.finding())
    };
    assert_eq!(check(|_| 12, false), (8, None));
    assert_eq!(check(|nth| if nth == 7 { 12_000 } else { 0 }, false), (1, Some(Finding::HotKey(PartitionId(0)))));
    assert_eq!(check(|_| 12, true), (1, Some(Finding::Appends(PartitionId(0)))));
    assert_eq!(check(|_| 0, false), (1, Some(Finding::LittleData(MIB))));
}

#[test]
fn busy_keys_are_spread_over_all_nodes_although_others_have_the_data() {
    let mut ranges = Ranges::automatic(6, Factor::Three, 100_000);
    ranges.settle();
    ranges.keys.extend((2000..2100).map(|number| (key(number), (1, 120))));
    ranges.settle();
    let load = &ranges.fake.measures.as_ref().unwrap().load;
    for node in ranges.fake.nodes.keys() {
        let rate: u64 = ranges.fake.topology.replicas_on(*node).map(|(group, _)| load[&group].amount).sum();
        assert!((4000..8000).contains(&rate), "{node} has replicas with {rate} requests per second");
    }
    assert!(ranges.bytes().iter().all(|bytes| (35_000_000..65_000_000).contains(bytes)), "{:?}", ranges.bytes());
}

#[test]
fn status_explains_why_nothing_is_split_under_factor_all() {
    let mut ranges = Ranges::automatic(6, Factor::All, 100_000);
    ranges.settle();
    let advice = ranges.fake.cluster().automatic_advice().unwrap();
    assert_eq!((ranges.count(), advice.finding, advice.remedy), (1, Finding::FactorAll(6), Remedy::FactorThree));
}

#[test]
fn at_the_limit_of_partitions_status_says_so() {
    let mut ranges = Ranges::new(1, Factor::One, 1);
    (1..256).for_each(|number| ranges.split_at(number));
    ranges.keys.values_mut().for_each(|(bytes, _)| *bytes = MIB);
    ranges.fake.change(|cluster| cluster.automate(Some(Auto { merge_after: Duration::from_secs(999), ..AUTO }), None));
    ranges.run(30);
    assert_matches!(ranges.finding(), Some(Finding::AtLimit(_)));
    assert_eq!(ranges.count(), 256);
}

#[test]
fn a_split_that_keeps_failing_uses_few_attempts() {
    let mut ranges = Ranges::automatic(1, Factor::One, 2 * MIB);
    for _ in 0..3600 {
        ranges.fake.run(1);
        if let Some(next) = ranges.fake.topology.aborted(ranges.fake.topology.attempts, "no space") {
            ranges.fake.store(next);
        }
    }
    assert!((6..30).contains(&ranges.fake.topology.attempts), "{} attempts", ranges.fake.topology.attempts);
}

#[test]
fn the_planner_stores_a_first_topology_with_bounds_at_once() {
    let first = placement::Topology::first([NodeId(1)], &map(1, &[]), None, Some(AUTO)).unwrap();
    let mut planner = placement::Planner::new(NodeId(1), crate::fake::TIMING, base::Instant(0));
    assert_eq!(planner.plan(base::Instant(0), &first, &[]), Some(first.next()));
}

#[test]
fn a_pause_and_off_freeze_the_layout_and_hashing_is_refused_while_on() {
    let mut ranges = Ranges::automatic(6, Factor::Three, 100_000);
    assert_eq!(ranges.fake.cluster().grow(&map(1, &[]), 4, &[], None), Err(Refusal::Automatic));
    ranges.fake.change(|cluster| Ok(cluster.pause(true)));
    ranges.settle();
    ranges.fake.change(|cluster| cluster.automate(None, None));
    ranges.fake.change(|cluster| Ok(cluster.pause(false)));
    ranges.settle();
    assert_eq!(ranges.count(), 1);
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_year_of_splits_and_merges_leaves_nothing_in_the_topology() {
        check_topology_after(365 * 24);
    }
}

//! Finds out whether more partitions would help, and which command creates them. With automatic splits, it finds out
//! why the planner does not create them.
//!
//! Invariant: the cluster would accept the command now. A small or idle cluster gets no advice about its data or load.

use std::collections::BTreeMap;
use std::fmt;

use super::cluster::Cluster;
use super::growth::live_count;
use crate::cut::Cut;
use crate::layout::{Excess, Obstacle, Ranges, is_serving, replica_count};
use crate::map::PartitionMap;
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::{Rule, Split, leading_parts, part_count};
use crate::topology::Factor;

/// Less data than this is not worth spreading.
const DATA_BYTES_MIN: f64 = 8.0 * 1024.0 * 1024.0;
/// Fewer requests per second than this are not worth spreading.
const REQUEST_RATE_MIN: f64 = 500.0;
/// With few partitions, one of them has most of something only above this multiple of an even share.
const SKEW_MIN: f64 = 1.5;
/// The number of partitions for each node that lets the planner balance them well.
const PARTITIONS_PER_NODE: usize = 8;
/// The number of partitions over which one directory is spread.
const SPLIT_TARGETS: u16 = 8;

/// What is known about the keys of a cluster.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Workload {
    /// A sample of the stored keys, each with the bytes that it represents.
    pub sample: Vec<(Vec<u8>, u64)>,
    /// The requests per second of the busiest prefixes and keys, in the whole cluster. A prefix ends with a slash.
    pub hot_prefixes: BTreeMap<Vec<u8>, f64>,
    /// All requests per second, including those of other prefixes.
    pub request_rate: f64,
}

/// A recommendation for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advice {
    /// What is wrong.
    pub finding: Finding,
    /// What helps. Its text is the command.
    pub remedy: Remedy,
}

/// A reason for more partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// Some nodes cannot vote in any partition.
    SpareNodes {
        /// The serving nodes.
        nodes: usize,
        /// The most nodes that the partitions can use.
        usable: usize,
    },
    /// This partition has this percentage of the data.
    Large(PartitionId, u8),
    /// This partition serves this percentage of the requests.
    Busy(PartitionId, u8),
    /// This partition is not split, because one key or one lane of jobs has most of its data.
    LargeKey(PartitionId),
    /// This partition is not split, because one key or one lane of jobs gets most of its requests.
    HotKey(PartitionId),
    /// This partition is not split, because its requests move through its keys in order.
    Appends(PartitionId),
    /// This partition is not split, because the cluster has [`PARTITIONS_MAX`].
    AtLimit(PartitionId),
    /// A partition is not split for this reason.
    Blocked(PartitionId, Obstacle),
    /// Partitions are not split for the sake of this many nodes, because each holds all of them.
    FactorAll(usize),
    /// Partitions are not split for the sake of the nodes, because the data is less than this many bytes.
    LittleData(u64),
}

/// A request for more partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Remedy {
    /// [`Cluster::grow`] to this number.
    Grow(u16, Option<Rule>),
    /// [`Cluster::split`] into this number.
    Split(Rule, u16),
    /// [`Cluster::automate`] with the defaults.
    Auto,
    /// A replication factor of three.
    FactorThree,
    /// A lower minimum of data for spreading.
    SpreadLessData,
    /// The finding says what helps, and no single command does.
    Other,
}

/// Keys, each with the bytes or the requests per second that it represents.
type Weights<'a> = Vec<(&'a [u8], f64)>;

impl Cluster {
    /// Whether [`Self::advice`] could find anything. If not, the workload need not be measured.
    #[must_use]
    pub fn may_need_advice(&self, map: &PartitionMap) -> bool {
        let is_manual = self.topology.growth.is_none() && self.topology.auto.is_none();
        is_manual && (map.has_several() || self.spare_nodes(map).is_some())
    }

    /// Whether the planner is about to make another split, or has yet to measure the partitions.
    #[must_use]
    pub fn may_split_automatically(&self) -> bool {
        let can_split = |ranges: Ranges| {
            ranges.excesses().into_iter().any(|(partition, _, cut)| {
                let Cut::At(key) = cut else { return false };
                ranges.split(partition, key).is_some_and(|split| self.check_sources(&self.topology, &split).is_ok())
            })
        };
        let is_on = self.topology.auto.is_some() && !self.topology.is_paused;
        is_on && Ranges::of(&self.topology, &self.observed()).is_none_or(can_split)
    }

    /// Why the planner does not make a split that would help, if it splits by itself.
    #[must_use]
    pub fn automatic_advice(&self) -> Option<Advice> {
        let observed = self.observed();
        let ranges = Ranges::of(&self.topology, &observed).filter(|_| self.topology.growth.is_none())?;
        let hindrance = |(partition, excess, cut): (PartitionId, Excess, &Cut)| match (excess, cut) {
            (_, Cut::At(_)) if ranges.count() >= PARTITIONS_MAX => Some(Finding::AtLimit(partition)),
            (_, Cut::At(key)) => {
                let obstacle = self.check_sources(&self.topology, &ranges.split(partition, key)?).err()?;
                Some(Finding::Blocked(partition, obstacle))
            }
            (Excess::Size | Excess::Share, Cut::OneKey) => Some(Finding::LargeKey(partition)),
            (Excess::Load, Cut::OneKey) => Some(Finding::HotKey(partition)),
            (_, Cut::Appends) => Some(Finding::Appends(partition)),
            (_, Cut::Unknown) => None,
        };
        if let Some(finding) = ranges.excesses().into_iter().find_map(hindrance) {
            return Some(Advice { finding, remedy: Remedy::Other });
        }
        let (auto, nodes) = (self.topology.auto?, ranges.nodes());
        match self.topology.factor.unwrap_or(Factor::All) {
            Factor::All if nodes > 3 => {
                Some(Advice { finding: Finding::FactorAll(nodes), remedy: Remedy::FactorThree })
            }
            factor if nodes > factor.count()? * usize::from(ranges.count()) && ranges.bytes() < auto.spread_bytes => {
                Some(Advice { finding: Finding::LittleData(auto.spread_bytes), remedy: Remedy::SpreadLessData })
            }
            Factor::One | Factor::Three | Factor::Five | Factor::All => None,
        }
    }

    /// The most useful request for more partitions, if any would help. `map` is the cluster's current map.
    #[must_use]
    pub fn advice(&self, map: &PartitionMap, workload: &Workload) -> Option<Advice> {
        if !self.may_need_advice(map) {
            return None;
        }
        let data: Weights = workload.sample.iter().map(|(key, bytes)| (&key[..], *bytes as f64)).collect();
        let (load, bytes) = (workload.load(), sum(&data));
        let large = (bytes >= DATA_BYTES_MIN).then(|| skew(map, &data, bytes)).flatten();
        let is_busy = workload.request_rate >= REQUEST_RATE_MIN;
        let busy = is_busy.then(|| skew(map, &load, workload.request_rate)).flatten();

        let mut candidates = Vec::new();
        if let Some(finding @ Finding::SpareNodes { nodes, .. }) = self.spare_nodes(map) {
            let count = live_count(map);
            let limit = (nodes * PARTITIONS_PER_NODE).min(PARTITIONS_MAX.into());
            let to = count << (limit / usize::from(count)).max(2).ilog2();
            // One directory would otherwise end up in one of the new partitions.
            let rule = large.iter().chain(&busy).find_map(|skew| dividing_rule(skew.directory?, &skew.keys));
            candidates.extend([rule, None].map(|rule| Advice { finding, remedy: Remedy::Grow(to, rule) }));
        }
        if map.has_several() {
            candidates.extend(large.and_then(|skew| skew.advice(map, Finding::Large)));
            candidates.extend(busy.and_then(|skew| skew.advice(map, Finding::Busy)));
        }
        // Hashing would make ranges and watches of ordered keys more expensive, and cannot be undone.
        if map.is_ordered() || !map.has_several() {
            return candidates.first().map(|advice| Advice { finding: advice.finding, remedy: Remedy::Auto });
        }
        candidates.into_iter().find(|advice| match &advice.remedy {
            Remedy::Grow(to, rule) => self.grow(map, *to, rule.as_slice(), None).is_ok(),
            Remedy::Split(rule, into) => self.split(map, rule, *into, None).is_ok(),
            Remedy::Auto | Remedy::FactorThree | Remedy::SpreadLessData | Remedy::Other => true,
        })
    }

    fn spare_nodes(&self, map: &PartitionMap) -> Option<Finding> {
        let usable = replica_count(&self.topology)? * map.partitions().len();
        let nodes = self.topology.nodes.values().filter(|record| is_serving(record) && record.has_started).count();
        (nodes > usable).then_some(Finding::SpareNodes { nodes, usable })
    }
}

impl Workload {
    /// The requests of each prefix, divided evenly among its sampled keys.
    fn load(&self) -> Weights<'_> {
        let mut keys_of: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
        for (key, _) in &self.sample {
            let directories = (1..=u8::MAX).map_while(|parts| leading_parts(key, parts));
            let hot = directories.filter(|directory| self.hot_prefixes.contains_key(*directory)).last();
            if let Some(prefix) = hot {
                keys_of.entry(prefix).or_default().push(key);
            }
        }
        let mut load = Weights::new();
        for (prefix, rate) in &self.hot_prefixes {
            let keys = keys_of.remove(&prefix[..]).unwrap_or_else(|| vec![prefix]);
            load.extend(keys.iter().map(|key| (*key, rate / keys.len() as f64)));
        }
        load
    }
}

/// A partition with most of the weight.
struct Skew<'a> {
    partition: PartitionId,
    percent: u8,
    keys: Weights<'a>,
    /// The directory, or the key without one, that has most of the partition's weight.
    directory: Option<&'a [u8]>,
}

fn skew<'a>(map: &PartitionMap, weights: &Weights<'a>, total: f64) -> Option<Skew<'a>> {
    let (partition, weight) = majority(weights, |key| map.partition_of(key))?;
    let share = weight / total.max(weight);
    if share <= 0.5 || (map.has_several() && share * f64::from(live_count(map)) <= SKEW_MIN) {
        return None;
    }
    let keys: Weights = weights.iter().copied().filter(|(key, _)| map.partition_of(key) == partition).collect();
    let directory = majority(&keys, |key| map.directory_of(key).unwrap_or(key)).map(|(directory, _)| directory);
    Some(Skew { partition, percent: (100.0 * share).round() as u8, keys, directory })
}

impl Skew<'_> {
    fn advice(&self, map: &PartitionMap, finding: fn(PartitionId, u8) -> Finding) -> Option<Advice> {
        let count = live_count(map);
        let remedy = match self.directory {
            Some(it) => Remedy::Split(dividing_rule(it, &self.keys)?, SPLIT_TARGETS.min(PARTITIONS_MAX - count)),
            None => Remedy::Grow(2 * count, None),
        };
        Some(Advice { finding: finding(self.partition, self.percent), remedy })
    }
}

/// The rule that spreads most of the weight of a directory, and as few other keys as possible. `None` if one key has
/// most of it, or if the rule cannot be typed.
fn dividing_rule<'a>(mut directory: &'a [u8], keys: &Weights<'a>) -> Option<Rule> {
    loop {
        let inside: Weights = keys.iter().copied().filter(|(key, _)| key.starts_with(directory)).collect();
        let parts = u8::try_from(part_count(directory) + 1).ok().filter(|_| directory.ends_with(b"/"))?;
        match majority(&inside, |key| leading_parts(key, parts).unwrap_or(key)) {
            Some((child, _)) if child.len() > directory.len() => directory = child,
            Some(_) => return None,
            None => {
                let is_flat = inside.iter().all(|(key, _)| leading_parts(key, parts).is_none());
                let text = std::str::from_utf8(directory).ok()?;
                let is_typable = !text.starts_with('-') && !text.contains(|c: char| c.is_control() || ",'".contains(c));
                let split = if is_flat { Split::Keys } else { Split::Parts(parts) };
                return Rule::new(directory, split).ok().filter(|_| is_typable);
            }
        }
    }
}

/// The group of keys that has more than half of the weight, and its weight.
fn majority<'a, G: Ord>(weights: &Weights<'a>, group_of: impl Fn(&'a [u8]) -> G) -> Option<(G, f64)> {
    let mut groups: BTreeMap<G, f64> = BTreeMap::new();
    for (key, weight) in weights {
        *groups.entry(group_of(key)).or_default() += weight;
    }
    let half = sum(weights) / 2.0;
    groups.into_iter().find(|(_, weight)| *weight > half)
}

fn sum(weights: &Weights) -> f64 {
    weights.iter().map(|(_, weight)| weight).sum()
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SpareNodes { nodes, usable } => {
                write!(out, "the cluster has {nodes} nodes, but its partitions can use only {usable}")
            }
            Self::Large(partition, percent) => write!(out, "partition {partition} holds {percent}% of the data"),
            Self::Busy(partition, percent) => write!(out, "partition {partition} serves {percent}% of the requests"),
            Self::LargeKey(partition) => write!(
                out,
                "partition {partition} is not split, because one key or lane of jobs has most of its data: use \
                 several keys, a queue with a shorter --keep, or a new job or queue with several lanes"
            ),
            Self::HotKey(partition) => write!(
                out,
                "partition {partition} is not split, because one key or lane of jobs gets most of its requests: find it \
                 with `sinew top`, and use several keys, or serializable reads"
            ),
            Self::Appends(partition) => write!(
                out,
                "partition {partition} is not split, because most of its requests append keys in order, and would go \
                 to one of the new partitions: begin those keys with a part that varies, such as a client's name"
            ),
            Self::AtLimit(partition) => write!(
                out,
                "partition {partition} is not split, because the cluster has reached the limit of {PARTITIONS_MAX}: \
                 let others merge with a higher --split-bytes or a shorter --merge-after in `sinew partition auto`"
            ),
            Self::Blocked(partition, obstacle) => write!(out, "partition {partition} is not split: {obstacle}"),
            Self::FactorAll(nodes) => write!(
                out,
                "with replication factor all, each of the {nodes} nodes holds every partition, so splits would spread \
                 neither data nor writes"
            ),
            Self::LittleData(bytes) => {
                write!(out, "some nodes hold no partition, because the data is below the minimum of {bytes} bytes")
            }
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |rule: &Rule| {
            let text = rule.to_string();
            let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/=-_.:".contains(letter));
            if is_plain { text } else { format!("'{text}'") }
        };
        match self {
            Self::Grow(to, None) => write!(out, "sinew partition grow --to {to}"),
            Self::Grow(to, Some(rule)) => write!(out, "sinew partition grow --to {to} --rule {}", quoted(rule)),
            Self::Split(rule, into) => write!(out, "sinew partition split --rule {} --into {into}", quoted(rule)),
            Self::Auto => out.write_str("sinew partition auto"),
            Self::FactorThree => out.write_str("sinew node set --replication-factor 3"),
            Self::SpreadLessData => out.write_str("sinew partition auto --spread-bytes 0"),
            Self::Other => Ok(()),
        }
    }
}

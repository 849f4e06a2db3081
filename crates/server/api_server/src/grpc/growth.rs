//! Validates the requests of `sinew.v1.Nodes/Grow`, and describes their plans. [`placement::admin`] decides them.

use std::time::Duration;

use api::sinew::v1 as pb;
use bytes::Bytes;
use member::errors::Error;
use pb::grow_request::Action;
use placement::admin::{Cluster, Refusal};
use placement::{Auto, BadRule, Factor, PARTITIONS_MAX, PartitionId, PartitionMap, Rule, Topology};

use super::node_list::{parse_factor, settings};

/// Messages and the log show this much of a key.
const SHOWN_BYTES_MAX: usize = 100;

/// A valid request.
pub(super) enum GrowthRequest {
    Grow {
        to: u16,
        rules: Vec<Rule>,
        factor: Option<Factor>,
    },
    Split {
        rule: Rule,
        into: u16,
        factor: Option<Factor>,
    },
    SplitAt {
        keys: Vec<Bytes>,
        factor: Option<Factor>,
    },
    Merge([PartitionId; 2]),
    /// Without settings, it ends automatic splits.
    Auto {
        settings: Option<pb::AutoSettings>,
        factor: Option<Factor>,
    },
    Cancel,
}

impl GrowthRequest {
    pub(super) fn parse(request: &pb::GrowRequest) -> Result<Self, Error> {
        let factor = parse_factor(request.replication_factor.as_deref())?;
        let rules: Result<Vec<Rule>, BadRule> = request.rules.iter().map(|text| text.parse()).collect();
        let rules = rules.map_err(|bad| Error::invalid(format!("sinew: {bad}")))?;
        let count = |count: u32| {
            let valid = u16::try_from(count).ok().filter(|count| (1..=PARTITIONS_MAX).contains(count));
            valid.ok_or_else(|| {
                Error::invalid(format!("sinew: invalid number of partitions {count}: use 1 to {PARTITIONS_MAX}"))
            })
        };
        match (request.action.clone(), &rules[..]) {
            (Some(Action::To(to)), _) => Ok(Self::Grow { to: count(to)?, rules, factor }),
            (Some(Action::Into(into)), [rule]) => Ok(Self::Split { rule: rule.clone(), into: count(into)?, factor }),
            (Some(Action::Into(_)), _) => Err(Error::invalid("sinew: a split needs exactly one rule")),
            (Some(Action::At(key)), []) => Ok(Self::SplitAt { keys: vec![key], factor }),
            (Some(Action::AtKeys(pb::SplitKeys { keys })), []) => {
                count(u32::try_from(keys.len() + 1).unwrap_or(u32::MAX))?;
                if keys.is_empty() {
                    return Err(Error::invalid("sinew: a split needs at least one key"));
                }
                Ok(Self::SplitAt { keys, factor })
            }
            (Some(Action::At(_) | Action::AtKeys(_)), _) => {
                Err(Error::invalid("sinew: a split at a key takes no rule"))
            }
            (Some(Action::Merge(pb::MergePartitions { one, other })), []) if factor.is_none() => {
                let number = |number: u32| {
                    let missing = |_| Error::not_found(format!("sinew: the cluster has no partition {number}"));
                    u16::try_from(number).map(PartitionId).map_err(missing)
                };
                Ok(Self::Merge([number(one)?, number(other)?]))
            }
            (Some(Action::Merge(_)), _) => Err(Error::invalid("sinew: a merge takes no rule and no factor")),
            (Some(Action::Auto(settings)), []) => Ok(Self::Auto { settings: Some(settings), factor }),
            (Some(Action::AutoOff(_)), []) => Ok(Self::Auto { settings: None, factor }),
            (Some(Action::Auto(_) | Action::AutoOff(_)), _) => {
                Err(Error::invalid("sinew: automatic splits take no rule"))
            }
            (Some(Action::Cancel(_)), []) if factor.is_none() => Ok(Self::Cancel),
            (Some(Action::Cancel(_)), _) => Err(Error::invalid("sinew: a cancellation takes no rule and no factor")),
            (None, _) => Err(Error::invalid("sinew: the request names no number of partitions")),
        }
    }

    /// What it does, in the imperative.
    pub(super) fn action(&self) -> String {
        match self {
            Self::Grow { to, .. } => format!("grow to {to} partitions"),
            Self::Split { rule, .. } => format!("split by {rule}"),
            Self::SplitAt { keys, .. } => match &keys[..] {
                [key] => format!("split at \"{}\"", key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii()),
                keys => format!("split at {} keys", keys.len()),
            },
            Self::Merge([one, other]) => format!("merge partitions {one} and {other}"),
            Self::Auto { settings: Some(_), .. } => String::from("split and merge automatically"),
            Self::Auto { settings: None, .. } => String::from("end automatic splits and merges"),
            Self::Cancel => String::from("cancel the growth"),
        }
    }

    /// Whether it only stops something.
    pub(super) const fn is_cancellation(&self) -> bool {
        matches!(self, Self::Cancel | Self::Auto { settings: None, .. })
    }

    /// The next topology, and its description.
    pub(super) fn decide(
        &self,
        cluster: &Cluster,
        map: &PartitionMap,
    ) -> Result<(Topology, pb::GrowResponse), Refusal> {
        let next = match self {
            Self::Grow { to, rules, factor } => cluster.grow(map, *to, rules, *factor),
            Self::Split { rule, into, factor } => cluster.split(map, rule, *into, *factor),
            Self::SplitAt { keys, factor } => cluster.split_at(map, keys, *factor),
            Self::Merge(pair) => cluster.merge(map, *pair),
            Self::Auto { settings, factor } => {
                cluster.automate(settings.map(|it| changed(cluster.topology.auto.unwrap_or_default(), it)), *factor)
            }
            Self::Cancel => cluster.cancel_growth(),
        }?;
        let map = map.with_splits(&next.splits)?;
        let partitions = map.partitions().len() as u32;
        let mut response = pb::GrowResponse {
            version: next.version,
            partitions,
            goal: partitions,
            splits: Vec::new(),
            settings: Some(settings(&next)),
            hashes_ranges: false,
        };
        // A request that is already fulfilled leaves another one's growth as it is.
        let is_own = |growth: &&placement::Growth| match self {
            Self::SplitAt { keys, .. } => {
                let bounds = growth.division.bounds();
                !bounds.is_empty() && bounds.iter().all(|bound| keys.contains(bound))
            }
            Self::Merge(pair) => growth.is_merge() && pair.iter().all(|it| growth.pending.contains(it)),
            Self::Auto { .. } => false,
            Self::Grow { .. } | Self::Split { .. } | Self::Cancel => true,
        };
        if let Some(growth) = next.growth.as_ref().filter(is_own) {
            response.goal = growth.goal.into();
            let is_range = |source| map.range_of(source).is_some_and(|range| map.placement_of(&range.start).is_none());
            response.hashes_ranges = !growth.division.is_ordered() && growth.pending.iter().copied().any(is_range);
            for (source, bytes) in growth.pending.iter().zip(cluster.partition_bytes(&growth.pending)) {
                let targets = growth.targets_per_split.into();
                response.splits.push(pb::PlannedSplit { partition: source.0.into(), targets, bytes });
            }
        }
        Ok((next, response))
    }
}

/// The settings with those that a request gives.
fn changed(auto: Auto, given: pb::AutoSettings) -> Auto {
    Auto {
        split_bytes: given.split_bytes.unwrap_or(auto.split_bytes),
        split_rate: given.split_rate.unwrap_or(auto.split_rate),
        spread_bytes: given.spread_bytes.unwrap_or(auto.spread_bytes),
        merge_after: given.merge_after_ms.map_or(auto.merge_after, Duration::from_millis),
    }
}

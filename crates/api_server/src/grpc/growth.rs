//! Validates the requests of `sinew.v1.Nodes/Grow`, and describes their plans. [`placement::admin`] decides them.

use api::sinew::v1 as pb;
use bytes::Bytes;
use member::errors::Error;
use pb::grow_request::Action;
use placement::admin::{Cluster, Refusal};
use placement::{BadRule, Factor, PARTITIONS_MAX, PartitionMap, Rule, Topology};

use super::node_list::{parse_factor, settings};

/// Messages and the log show this much of a key.
const SHOWN_BYTES_MAX: usize = 100;

/// A valid request.
pub(super) enum GrowthRequest {
    Grow { to: u16, rules: Vec<Rule>, factor: Option<Factor> },
    Split { rule: Rule, into: u16, factor: Option<Factor> },
    SplitAt { key: Bytes, factor: Option<Factor> },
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
            (Some(Action::At(key)), []) => Ok(Self::SplitAt { key, factor }),
            (Some(Action::At(_)), _) => Err(Error::invalid("sinew: a split at a key takes no rule")),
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
            Self::SplitAt { key, .. } => {
                format!("split at \"{}\"", key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii())
            }
            Self::Cancel => String::from("cancel the growth"),
        }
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
            Self::SplitAt { key, factor } => cluster.split_at(map, key, *factor),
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
        if let Some(growth) = &next.growth {
            response.goal = growth.goal.into();
            let is_range = |source| map.range_of(source).is_some_and(|range| map.placement_of(&range.start).is_none());
            response.hashes_ranges =
                growth.division.bounds().is_empty() && growth.pending.iter().copied().any(is_range);
            for (source, bytes) in growth.pending.iter().zip(cluster.partition_bytes(&growth.pending)) {
                let targets = growth.targets_per_split.into();
                response.splits.push(pb::PlannedSplit { partition: source.0.into(), targets, bytes });
            }
        }
        Ok((next, response))
    }
}

//! Requests the splits and merges that `layout::ranges` finds, one at a time, as an operator would.
//!
//! Invariant: a request is made only if it can start at once, and is dropped if it keeps failing. So a partition that
//! cannot be split delays no other for long. Its next request waits ever longer, since attempts use up group numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;

use crate::cut::Cut;
use crate::layout::{Observed, Ranges, place_targets};
use crate::partition::PartitionId;
use crate::topology::{Growth, Topology};

/// How often the measures are examined. Nodes report them no more often.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// A request without an attempt for this long is dropped.
const STALLED_MAX: Duration = Duration::from_secs(30);
/// The pause after a dropped request doubles with each of them, up to this many times.
const DOUBLINGS_MAX: u32 = 12;
/// No request is made while this many retired groups await their removal.
const RETIRED_MAX: usize = 128;

/// The timers of automatic splits and merges.
#[derive(Debug, Default)]
pub(super) struct Automation {
    reviewed_at: Option<Instant>,
    /// Since when each pair of neighbours could have been merged.
    mergeable: BTreeMap<[PartitionId; 2], Instant>,
    /// The number of the last attempt, and since when the pending request has had no other.
    stalled: Option<(u64, Instant)>,
    /// How many requests with each of these sources were dropped, and when the next one may be made.
    dropped: BTreeMap<PartitionId, (u32, Instant)>,
}

impl Automation {
    /// Adds the next request to the topology, if one is due.
    pub(super) fn maybe_request(&mut self, now: Instant, topology: &mut Topology, observed: &Observed) {
        let Some(auto) = topology.auto.filter(|_| !topology.is_paused) else { return *self = Self::default() };
        if self.reviewed_at.is_some_and(|at| now.since(at) < REVIEW_INTERVAL) {
            return;
        }
        self.reviewed_at = Some(now);
        self.drop_stalled(now, topology);
        let Some(ranges) = Ranges::of(topology, observed) else { return };
        let since = |pair| (pair, self.mergeable.get(&pair).copied().unwrap_or(now));
        self.mergeable = ranges.mergeable().into_iter().map(since).collect();
        let has_too_many_retired = topology.rows.len() >= usize::from(ranges.count()) + RETIRED_MAX;
        if topology.growth.is_some() || has_too_many_retired {
            return;
        }
        let splits = ranges.excesses().into_iter().filter_map(|(partition, _, cut)| match cut {
            Cut::At(key) => ranges.split(partition, key),
            Cut::OneKey | Cut::Appends | Cut::Unknown => None,
        });
        let due = self.mergeable.iter().filter(|(_, since)| now.since(**since) >= auto.merge_after);
        let mut requests = splits.chain(due.map(|(pair, _)| Growth::merge(ranges.count() - 1, *pair)));
        let is_ready = |source: &PartitionId| {
            observed.leader(source.group()).is_some() && self.dropped.get(source).is_none_or(|(_, at)| now >= *at)
        };
        let can_start = |growth: &Growth| {
            growth.pending.iter().all(is_ready)
                && place_targets(topology, observed, &growth.pending, growth.targets_per_split).is_ok()
        };
        let request = requests.find(can_start);
        topology.growth = request;
    }

    fn drop_stalled(&mut self, now: Instant, topology: &mut Topology) {
        let is_stalled = topology.growth.as_ref().is_some_and(|growth| growth.attempt.is_none());
        self.stalled.take_if(|(attempt, _)| !is_stalled || *attempt != topology.attempts);
        if is_stalled && now.since(self.stalled.get_or_insert((topology.attempts, now)).1) >= STALLED_MAX {
            for source in topology.growth.take().into_iter().flat_map(|growth| growth.pending) {
                let count = self.dropped.get(&source).map_or(0, |(count, _)| DOUBLINGS_MAX.min(count + 1));
                self.dropped.insert(source, (count, now + STALLED_MAX * (1 << count)));
            }
            self.dropped.retain(|source, _| !topology.is_removed(source.group()));
            self.stalled = None;
        }
    }
}

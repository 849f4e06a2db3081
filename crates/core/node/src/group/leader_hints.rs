//! The leaders of the partitions that this node does not hold, as they have reported themselves.
//!
//! A new leader reports to all peers. Reports can be lost, so a node that uses a hint also *searches* for a while: it
//! requests a report from every peer, and then from a few in turn once per heartbeat interval. `partitioned::holders`
//! sends the messages.
//!
//! Invariant: a hint only chooses the receiver of a message that is resent until it has a response, so a wrong hint
//! costs only time. A node that uses no hint sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Ballot, GroupId, Instant, NodeId};
use placement::Topology;

use crate::peer_liveness::PEERS_PER_ROUND;

/// How long a search continues after the last use of a hint. It exceeds the longest resend timeout of a coordinator.
const SEARCH_DURATION: Duration = Duration::from_secs(3);
/// The limit on the validity of a report. It is well below the time for which transaction records are kept.
const VALIDITY_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
struct Hint {
    ballot: Ballot,
    reported_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Search {
    since: Instant,
    until: Instant,
    next_round: Instant,
    /// The requests of all earlier rounds.
    requests: usize,
}

/// The last known leader of each partition that another node leads. The node uses only those of absent partitions.
#[derive(Debug)]
pub(crate) struct LeaderHints {
    hints: BTreeMap<GroupId, Hint>,
    changes: u64,
    search: Option<Search>,
    /// How long a report shows that its partitions have a leader.
    validity: Duration,
}

impl LeaderHints {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        Self { hints: BTreeMap::new(), changes: 0, search: None, validity: election_timeout.min(VALIDITY_MAX) }
    }

    /// The ballot of the last known leader of a partition.
    pub(crate) fn ballot(&self, partition: GroupId) -> Option<Ballot> {
        self.hints.get(&partition).map(|hint| hint.ballot)
    }

    /// The ballots of all known leaders.
    pub(crate) fn ballots(&self) -> impl Iterator<Item = (GroupId, Ballot)> {
        self.hints.iter().map(|(partition, hint)| (*partition, hint.ballot))
    }

    /// How often a partition has got a new leader.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Whether the leader of a partition has reported recently. This is meaningful only during a search.
    pub(crate) fn is_current(&self, now: Instant, partition: GroupId) -> bool {
        self.hints.get(&partition).is_some_and(|hint| now < hint.reported_at + self.validity)
    }

    /// Records a report, and returns whether the partition has a new leader. The highest ballot wins, also after a
    /// recovery, which starts above all earlier ones.
    pub(crate) fn on_report(&mut self, now: Instant, partition: GroupId, ballot: Ballot) -> bool {
        let known = self.ballot(partition);
        if known <= Some(ballot) {
            self.hints.insert(partition, Hint { ballot, reported_at: now });
        }
        let is_new = known < Some(ballot);
        self.changes += u64::from(is_new);
        is_new
    }

    /// Forgets the groups that have been removed.
    pub(crate) fn follow(&mut self, topology: &Topology) {
        self.hints.retain(|group, _| !topology.is_removed(*group));
    }

    /// Starts or extends the search.
    pub(crate) fn search(&mut self, now: Instant) {
        let until = now + SEARCH_DURATION;
        let running = self.search.filter(|search| now < search.until);
        let new = Search { since: now, until, next_round: now, requests: 0 };
        self.search = Some(Search { until, ..running.unwrap_or(new) });
    }

    /// Whether the current search has lasted for at least `duration`.
    pub(crate) fn has_searched_for(&self, now: Instant, duration: Duration) -> bool {
        self.search.is_some_and(|search| now >= search.since + duration)
    }

    /// The peers from which reports must be requested now. The next round is then due after `interval`.
    pub(crate) fn take_due_round(
        &mut self,
        now: Instant,
        interval: Duration,
        peers: impl Iterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        self.search.take_if(|search| now >= search.until);
        let Some(search) = self.search.as_mut().filter(|search| now >= search.next_round) else { return Vec::new() };
        let mut peers: Vec<_> = peers.collect();
        // Each peer has its turn well before its last report expires.
        let rounds = (self.validity.as_micros() * 3 / 4 / interval.as_micros().max(1)).max(1) as usize;
        let first = search.requests.checked_rem(peers.len()).unwrap_or(0);
        peers.rotate_left(first);
        if search.requests > 0 {
            peers.truncate(PEERS_PER_ROUND.max(peers.len().div_ceil(rounds)));
        }
        (search.next_round, search.requests) = (now + interval, search.requests + peers.len());
        peers
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.search.map(|search| search.next_round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_queries_a_few_peers_in_each_round_and_each_before_its_report_expires() {
        let interval = Duration::from_millis(100);
        for (peers, timeout_intervals, per_round) in [(5, 10, 5), (49, 10, 8), (49, 5, 17)] {
            let (mut hints, mut requested_at) = (LeaderHints::new(interval * timeout_intervals), BTreeMap::new());
            for round in 0..100 {
                let now = Instant(0) + interval * round;
                hints.search(now);
                let due = hints.take_due_round(now, interval, (0..peers).map(NodeId));
                assert_eq!(due.len() as u64, if round == 0 { peers } else { per_round });
                requested_at.extend(due.into_iter().map(|peer| (peer, round)));
                assert!(requested_at.values().all(|at| round - at < timeout_intervals - 1), "{requested_at:?}");
            }
        }
    }
}

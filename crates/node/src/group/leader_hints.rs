//! The leaders of the partitions that this node does not hold, as they have reported themselves.
//!
//! A new leader reports to all peers. Reports can be lost, so a node that uses a hint also *searches* for a while: it
//! requests a report from every peer once per heartbeat interval. `partitioned::holders` sends the messages.
//!
//! Invariant: a hint only chooses the receiver of a message that is resent until it has a response, so a wrong hint
//! costs only time. A node that uses no hint sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Ballot, GroupId, Instant};
use placement::Topology;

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
        self.search = Some(Search { until, ..running.unwrap_or(Search { since: now, until, next_round: now }) });
    }

    /// Whether the current search has lasted for at least `duration`.
    pub(crate) fn has_searched_for(&self, now: Instant, duration: Duration) -> bool {
        self.search.is_some_and(|search| now >= search.since + duration)
    }

    /// Whether reports must be requested now. The next round is then due after `interval`.
    pub(crate) fn take_due_round(&mut self, now: Instant, interval: Duration) -> bool {
        self.search.take_if(|search| now >= search.until);
        let Some(search) = self.search.as_mut().filter(|search| now >= search.next_round) else { return false };
        search.next_round = now + interval;
        true
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.search.map(|search| search.next_round)
    }
}

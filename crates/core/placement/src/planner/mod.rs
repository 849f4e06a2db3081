//! The planner, which runs on the leader of group 0 and turns the nodes' reports into the next topology.
//!
//! Invariant: all that safety depends on is in the topology. The planner remembers only reports and the times at which
//! it first saw something, so a new planner waits longer but decides nothing else. A proposal may be lost: it is made
//! again.
//!
//! - `nodes`: the life cycle of a node's record.
//! - `orders`: the steps from a partition's members to its target, and their throttle.
//! - `leaders`, `load`: the preferred leaders, by count and by load.
//! - `attempts`: the start of each split or merge, `auto`: which ones to make, and `retired`: the removal of their
//!   sources.
//! - `members`: the membership of group 0.

mod attempts;
mod auto;
mod leaders;
mod load;
mod members;
mod nodes;
mod orders;
mod retired;

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Instant, NodeId};

use crate::layout::{Observed, retarget};
use crate::report::Report;
use crate::topology::{Replica, Topology};
use attempts::Attempts;
use auto::Automation;
use load::Load;
use orders::Orders;
use retired::Retired;

/// A node is silent after this time without a report, or after two election timeouts if that is longer.
const SILENCE_MIN: Duration = Duration::from_secs(3);
/// How often targets and leaders are chosen again while only sizes and loads change.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long a running node stays in group 0 once it could be taken out. It finishes its clients' requests meanwhile.
const DEPARTURE_DELAY: Duration = Duration::from_secs(1);

/// The durations that the planner takes from its node.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The election timeout.
    pub election_timeout: Duration,
    /// How long a demoted replica stays a learner, so that it learns the outcomes of its clients' writes.
    pub request_timeout: Duration,
}

/// Decides the next topology. It lives as long as its node leads group 0.
#[derive(Debug)]
pub struct Planner {
    leader: NodeId,
    inbox: Inbox,
    /// For each node that has not started, the first version that this planner saw with its record.
    admitted: BTreeMap<NodeId, u64>,
    orders: Orders,
    attempts: Attempts,
    automation: Automation,
    retired: Retired,
    load: Load,
    /// When the targets and leaders were last found to need no change, and under which conditions.
    reviewed: Option<(Instant, Conditions)>,
    /// Since when a running node could have been taken out of group 0.
    departure: Option<Instant>,
    /// The node that is to become the leader of group 0, and when it was nominated.
    nomination: Option<(NodeId, Instant)>,
    request_timeout: Duration,
}

/// What the targets and the preferred leaders depend on, apart from sizes and loads.
#[derive(PartialEq, Eq, Debug)]
struct Conditions {
    version: u64,
    /// The live nodes, and whether each is healthy.
    nodes: Vec<(NodeId, bool)>,
}

/// The last report of each node, with the time of its arrival.
#[derive(Debug)]
struct Inbox {
    started: Instant,
    silence: Duration,
    reports: BTreeMap<NodeId, (Instant, Report)>,
}

impl Planner {
    /// A planner on the node `leader`, which has no reports yet.
    #[must_use]
    pub fn new(leader: NodeId, timing: Timing, now: Instant) -> Self {
        let silence = SILENCE_MIN.max(2 * timing.election_timeout);
        Self {
            leader,
            inbox: Inbox { started: now, silence, reports: BTreeMap::new() },
            admitted: BTreeMap::new(),
            orders: Orders::new(timing.request_timeout),
            attempts: Attempts::default(),
            automation: Automation::default(),
            retired: Retired::new(timing.request_timeout),
            load: Load::new(now),
            reviewed: None,
            departure: None,
            nomination: None,
            request_timeout: timing.request_timeout,
        }
    }

    /// Gives a node an additional vote in group 0 for one request timeout, so that the leadership can be transferred to
    /// it. If it then leads, its own planner keeps it and demotes another voter.
    pub const fn nominate(&mut self, now: Instant, node: NodeId) {
        self.nomination = Some((node, now));
    }

    /// Records the report of a node. The planner's own node reports too.
    pub fn on_report(&mut self, now: Instant, from: NodeId, report: Report) {
        self.inbox.reports.insert(from, (now, report));
    }

    /// The next topology, if anything is to change.
    ///
    /// `members` is the committed membership of group 0, and no change of it may be in progress. With several
    /// partitions, the topology must have its rows.
    pub fn plan(&mut self, now: Instant, topology: &Topology, members: &[Replica]) -> Option<Topology> {
        if !topology.is_managed {
            return None;
        }
        self.inbox.reports.retain(|node, _| topology.nodes.contains_key(node));
        let observed = self.inbox.observe(now);
        let mut next = topology.clone();
        record_memberships(&mut next, &observed);
        nodes::record_reports(&mut next, members, &observed, &mut self.admitted);
        self.orders.observe(now, topology);
        self.load.observe(now, topology, &observed);
        if self.inbox.is_complete(now, topology) {
            nodes::mark_dead(&mut next, &observed, |node| self.inbox.is_overdue(now, node, topology.grace_period));
            self.retired.remove_unused(now, &mut next, &observed);
            self.automation.maybe_request(now, &mut next, &observed);
            attempts::abort_if_damaged(&mut next, &observed);
            self.attempts.maybe_start(now, &mut next, &observed);
            let conditions = Conditions::of(topology, &observed);
            let is_current =
                |(at, then): &(Instant, Conditions)| now.since(*at) < REVIEW_INTERVAL && *then == conditions;
            if !self.reviewed.as_ref().is_some_and(is_current) || next != *topology {
                retarget(&mut next, &observed);
                leaders::choose(now, &mut next, &observed, self.leader, &self.load);
                self.reviewed = (next == *topology).then_some((now, conditions));
            }
            self.orders.give(now, &mut next, &observed);
            nodes::complete_removals(&mut next, members, &observed);
        }
        (next != *topology || topology.has_unstored_layout()).then(|| {
            next.version += 1;
            // The memberships in `next` come from reports, so a malformed one can violate this. In a release build, the
            // panic would then stop one leader after the other.
            debug_assert_eq!(topology.violation_by(&next), None, "the planner has changed {topology:?}");
            next
        })
    }

    /// The next membership of group 0, if it is to change. It may demote this node, which then hands over first.
    pub fn next_members(&mut self, now: Instant, topology: &Topology, members: &[Replica]) -> Option<Vec<Replica>> {
        if !topology.is_managed {
            return None;
        }
        self.nomination.take_if(|(_, since)| now.since(*since) >= self.request_timeout);
        let nominee = self.nomination.map(|(node, _)| node);
        members::add_learners(topology, members).or_else(|| {
            let observed = self.inbox.is_complete(now, topology).then(|| self.inbox.observe(now))?;
            let remaining = members::remove_learners(topology, members, &observed);
            let has_departure = remaining.as_ref().is_some_and(|remaining| {
                members.iter().any(|member| !remaining.contains(member) && observed.is_live(member.node))
            });
            self.departure = has_departure.then(|| self.departure.unwrap_or(now));
            remaining
                .filter(|_| self.departure.is_none_or(|since| now.since(since) >= DEPARTURE_DELAY))
                .or_else(|| members::change_voters(topology, members, &observed, self.leader, nominee))
        })
    }
}

impl Conditions {
    fn of(topology: &Topology, observed: &Observed) -> Self {
        let health = |node: &NodeId| Some((*node, observed.report(*node)?.is_healthy));
        Self { version: topology.version, nodes: topology.nodes.keys().filter_map(health).collect() }
    }
}

impl Inbox {
    fn observe(&self, now: Instant) -> Observed<'_> {
        let recent = self.reports.iter().filter(|(_, (received, _))| now.since(*received) < self.silence);
        Observed::new(recent.map(|(node, (_, report))| (*node, report)))
    }

    /// Whether every node has reported or has had the time to. Until then, zones, sizes and silence are unknown.
    fn is_complete(&self, now: Instant, topology: &Topology) -> bool {
        let mut expected = topology.nodes.iter().filter(|(_, record)| record.has_started && !record.is_dead);
        now.since(self.started) >= self.silence || expected.all(|(node, _)| self.reports.contains_key(node))
    }

    /// Whether this planner has had no report from a node for `period`.
    fn is_overdue(&self, now: Instant, node: NodeId, period: Duration) -> bool {
        let last = self.reports.get(&node).map_or(self.started, |(received, _)| *received);
        now.since(last) >= period.max(self.silence)
    }
}

fn record_memberships(topology: &mut Topology, observed: &Observed) {
    for (partition, row) in &mut topology.rows {
        if let Some((index, members)) = observed.leader(*partition).and_then(|it| it.report.membership.as_ref()) {
            row.on_report(*index, members);
        }
    }
}

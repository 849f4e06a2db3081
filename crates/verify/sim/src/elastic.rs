//! The script of an elastic run, as plain data: three nodes grow to six in three zones, lose a zone, and shrink to
//! three again.
//!
//! Invariant: every subset of a script is a valid script, so a failing run can be shrunk. The only node that other
//! faults may damage permanently is in the zone that is lost, and is among those that are removed.

use std::time::Duration;

use base::{GroupId, NodeId, Prng};
use placement::Factor;

use crate::counters::Counter;
use crate::random::{between, log_uniform, percent, pick, shuffle};

/// The number of zones, which is also the number of founders.
pub(crate) const ZONES: u64 = 3;
/// The number of nodes after the growth.
pub(crate) const GROWN_NODES: u64 = 2 * ZONES;

/// A task of the administrator of a managed cluster. Tasks start in order, and none waits for the resulting moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task {
    /// `sinew serve --join`.
    Join(NodeId),
    /// `etcdctl member add --learner`.
    AddLearner(NodeId),
    /// `etcdctl member promote`.
    Promote(NodeId),
    /// `sinew node drain`.
    Drain(NodeId),
    /// `sinew node drain --cancel`.
    CancelDrain(NodeId),
    /// `sinew node remove`.
    Remove(NodeId),
    /// `etcdctl member remove`.
    RemoveAtOnce(NodeId),
    /// `sinew node set --replication-factor`.
    SetFactor(Factor),
    /// `sinew node set --grace-period`.
    SetGracePeriod(Duration),
    /// `sinew node pause` or `resume`.
    SetPaused(bool),
    /// All machines of a zone lose power, as soon as every group can do without them.
    LoseZone {
        /// The zone.
        zone: u64,
        /// The time until they restart; `None` if they never do.
        down_us: Option<u64>,
    },
    /// The majority of this partition is destroyed, as soon as group 0 can do without those nodes. Their removal and
    /// the recoveries follow as further tasks.
    LoseMajority(GroupId),
    /// `sinew partition recover --unsafe`.
    Recover(GroupId),
}

impl Task {
    /// Whether clients must not notice it.
    pub(crate) const fn is_planned(self) -> bool {
        !matches!(self, Self::RemoveAtOnce(_) | Self::LoseZone { .. } | Self::LoseMajority(_) | Self::Recover(_))
    }
}

/// A step of a move, at which [`Fault::CrashInMove`](crate::Fault::CrashInMove) crashes the node that takes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MoveStep {
    /// The planner orders a new learner.
    OrderLearner,
    /// The planner orders other voters.
    OrderVoters,
    /// The planner orders the removal of a replica.
    OrderRemoval,
    /// The leader of a partition adds a learner.
    AddLearner,
    /// The leader of a partition changes its voters.
    ChangeVoters,
    /// The leader of a partition removes a replica.
    RemoveReplica,
    /// The leader of group 0 changes its voters.
    ChangeMetaVoters,
    /// A node is about to list a new replica.
    BeforeListing,
    /// A node has listed a new replica, but not opened it.
    AfterListing,
    /// A node has stopped an old replica, but still lists it.
    BeforeUnlisting,
    /// A node no longer lists an old replica, but still has its log and its rows.
    AfterUnlisting,
    /// A node has deleted the log of an old replica, but not its rows.
    AfterLogDeletion,
}

impl MoveStep {
    /// All steps.
    pub const ALL: &[Self] = &[
        Self::OrderLearner,
        Self::OrderVoters,
        Self::OrderRemoval,
        Self::AddLearner,
        Self::ChangeVoters,
        Self::RemoveReplica,
        Self::ChangeMetaVoters,
        Self::BeforeListing,
        Self::AfterListing,
        Self::BeforeUnlisting,
        Self::AfterUnlisting,
        Self::AfterLogDeletion,
    ];

    /// The counter of the crashes at this step.
    #[must_use]
    pub const fn counter(self) -> Counter {
        match self {
            Self::OrderLearner => Counter::CrashesOrderingLearners,
            Self::OrderVoters => Counter::CrashesOrderingVoters,
            Self::OrderRemoval => Counter::CrashesOrderingRemovals,
            Self::AddLearner => Counter::CrashesAddingLearners,
            Self::ChangeVoters => Counter::CrashesChangingVoters,
            Self::RemoveReplica => Counter::CrashesRemovingReplicas,
            Self::ChangeMetaVoters => Counter::CrashesChangingMetaVoters,
            Self::BeforeListing => Counter::CrashesBeforeListing,
            Self::AfterListing => Counter::CrashesAfterListing,
            Self::BeforeUnlisting => Counter::CrashesBeforeUnlisting,
            Self::AfterUnlisting => Counter::CrashesAfterUnlisting,
            Self::AfterLogDeletion => Counter::CrashesAfterLogDeletion,
        }
    }
}

/// The zone of a node.
pub(crate) const fn zone_of(node: NodeId) -> u64 {
    (node.0 - 1) % ZONES
}

/// The tasks of a run with their times in microseconds, from `start` until before `end`. The zone of `victim` is lost;
/// without one, every change is planned.
pub(crate) fn script(
    prng: &mut Prng,
    founded: Option<Factor>,
    victim: Option<NodeId>,
    (start, end): (u64, u64),
) -> Vec<(u64, Task)> {
    let at = |percent: u64| start + (end - start) * percent / 100;
    let grace_us = between(prng, 2_000_000, 4_000_000);
    let mut tasks = vec![(start, Task::SetGracePeriod(Duration::from_micros(grace_us)))];
    tasks.extend((ZONES + 1..GROWN_NODES).map(|node| (between(prng, start, at(8)), Task::Join(NodeId(node)))));
    let last = NodeId(GROWN_NODES);
    if percent(prng, 25) {
        tasks.extend([(at(8), Task::AddLearner(last)), (at(15), Task::Promote(last))]);
    } else {
        tasks.push((between(prng, start, at(8)), Task::Join(last)));
    }
    let (from, node) = (between(prng, start, at(20)), NodeId(between(prng, 1, ZONES)));
    let factors: &[Factor] = if victim.is_some() { &[Factor::Five, Factor::All] } else { &[Factor::One, Factor::All] };
    let detour = match prng.below(5) {
        0 => Some((Task::SetPaused(true), Task::SetPaused(false))),
        1 | 2 => Some((Task::Drain(node), Task::CancelDrain(node))),
        3 => Some((Task::SetFactor(*pick(prng, factors)), Task::SetFactor(Factor::Three))),
        _ => None,
    };
    if let Some((away, back)) = detour {
        let until = if percent(prng, 50) { at(40) } else { from + log_uniform(prng, 1, at(20) - start + 1) };
        tasks.extend([(from, away), (until, back)]);
    }
    if founded.is_some_and(|factor| factor != Factor::Three) {
        tasks.push((at(30), Task::SetFactor(Factor::Three)));
    }
    // One node of each zone leaves, unless a zone is lost permanently.
    let mut leaving: Vec<NodeId> = (1..=ZONES).map(|node| NodeId(node + ZONES * prng.below(2))).collect();
    let mut lost = Vec::new();
    if let Some(victim) = victim {
        let zone = zone_of(victim);
        let down_us = percent(prng, 50).then(|| grace_us + between(prng, 500_000, 4_000_000));
        tasks.push((between(prng, at(45), at(55)), Task::LoseZone { zone, down_us }));
        leaving[zone as usize] = victim;
        if down_us.is_none() {
            lost = vec![NodeId(zone + 1), NodeId(zone + 1 + ZONES)];
            leaving = vec![leaving[(zone as usize + 1) % ZONES as usize]];
        }
    }
    tasks.extend(lost.into_iter().map(|node| (at(70), *pick(prng, &[Task::Remove(node), Task::RemoveAtOnce(node)]))));
    shuffle(prng, &mut leaving);
    for node in leaving {
        tasks.extend(percent(prng, 50).then(|| (between(prng, at(60), at(70)), Task::Drain(node))));
        tasks.push((between(prng, at(71), at(80)), Task::Remove(node)));
    }
    tasks.sort_by_key(|(at, _)| *at);
    tasks
}

//! The replicas that wait for a snapshot from this node, and the order in which they get one.
//!
//! Group 0 goes first. Apart from that, the receiving nodes take turns, and each node's groups are served in the order
//! of their requests. A node that refused or stalled a transfer is *on probation* until it has installed a snapshot: it
//! is offered nothing during a backoff, and all such nodes together get one slot while a healthy node is waiting.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId, ReplicaId, limits};

/// The backoff after the first failure. It doubles with each further one.
const BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A node that needs no snapshot is forgotten this long after its last backoff.
const PROBATION_MAX: Duration = Duration::from_secs(30);

/// A replica that needs a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Waiter {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
}

/// The unfinished transfers to one node.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct InProgress {
    /// These occupy a slot of this node.
    pub(super) streaming: usize,
    /// These occupy only a slot of the receiver.
    pub(super) installing: usize,
    /// Whether the node has stopped storing the chunks of one of them.
    pub(super) is_stalled: bool,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    destinations: BTreeMap<NodeId, Destination>,
    /// The number of transfers started so far.
    started: u64,
}

#[derive(Debug, Default)]
struct Destination {
    waiting: VecDeque<Waiter>,
    /// The number of the last transfer to this node.
    last_started: u64,
    /// Set while the node is on probation.
    backoff: Option<Backoff>,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    duration: Duration,
    until: Instant,
}

impl Queue {
    /// Adds a replica, unless it is waiting already.
    pub(super) fn push(&mut self, waiter: Waiter) {
        let waiting = &mut self.destinations.entry(waiter.node).or_default().waiting;
        if waiting.contains(&waiter) {
            return;
        }
        if waiter.group == GroupId::META { waiting.push_front(waiter) } else { waiting.push_back(waiter) }
    }

    /// Removes the replicas that no longer need a snapshot.
    pub(super) fn retain(&mut self, now: Instant, is_needed: impl Fn(&Waiter) -> bool) {
        self.destinations.retain(|_, destination| {
            destination.waiting.retain(&is_needed);
            let is_on_probation = destination.backoff.is_some_and(|backoff| now < backoff.until + PROBATION_MAX);
            is_on_probation || !destination.waiting.is_empty()
        });
    }

    /// The replica that should get the next free slot, among those that respond to their leader.
    pub(super) fn next(
        &self,
        now: Instant,
        in_progress: &BTreeMap<NodeId, InProgress>,
        responds: impl Fn(&Waiter) -> bool,
    ) -> Option<Waiter> {
        let to = |node: NodeId| in_progress.get(&node).copied().unwrap_or_default();
        let first = |destination: &Destination| destination.waiting.iter().copied().find(&responds);
        let is_healthy_waiting = self.destinations.values().any(|it| it.backoff.is_none() && first(it).is_some());
        let has_probation_slot =
            self.destinations.iter().any(|(node, it)| it.backoff.is_some() && to(*node).streaming > 0);
        let may_receive = |node: NodeId, destination: &Destination| {
            let InProgress { streaming, installing, is_stalled } = to(node);
            // A further offer would only be refused, or stall too.
            let is_full = is_stalled || streaming + installing >= limits::SNAPSHOTS_RECEIVING_MAX;
            let is_held_back = |backoff: Backoff| now < backoff.until || is_healthy_waiting && has_probation_slot;
            (!is_full || planted(Defect::SnapshotsSentUnbounded)) && !destination.backoff.is_some_and(is_held_back)
        };
        self.destinations
            .iter()
            .filter(|(node, destination)| may_receive(**node, destination))
            .filter_map(|(_, destination)| Some((first(destination)?, destination.last_started)))
            .min_by_key(|(waiter, last_started)| {
                (waiter.group != GroupId::META, to(waiter.node).streaming, *last_started)
            })
            .map(|(waiter, _)| waiter)
    }

    /// Removes a replica whose transfer starts.
    pub(super) fn on_started(&mut self, waiter: Waiter) {
        self.started += 1;
        let destination = self.destinations.entry(waiter.node).or_default();
        destination.waiting.retain(|other| *other != waiter);
        destination.last_started = self.started;
    }

    /// A transfer to `node` was refused or has stalled. Failures during one backoff count as one.
    pub(super) fn on_failed(&mut self, now: Instant, node: NodeId) {
        let backoff = &mut self.destinations.entry(node).or_default().backoff;
        let duration = match *backoff {
            Some(last) if now < last.until => return,
            Some(last) => (last.duration * 2).min(BACKOFF_MAX),
            None => BACKOFF,
        };
        *backoff = Some(Backoff { duration, until: now + duration });
    }

    /// `node` has installed a snapshot, so it works and has a free slot.
    pub(super) fn on_installed(&mut self, node: NodeId) {
        if let Some(destination) = self.destinations.get_mut(&node) {
            destination.backoff = None;
        }
    }

    /// The number of waiting replicas on each node that has any.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (NodeId, usize)> {
        self.destinations.iter().map(|(node, it)| (*node, it.waiting.len())).filter(|(_, count)| *count > 0)
    }
}

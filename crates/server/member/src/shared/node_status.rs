//! The node's status, published by the node thread and read by all other threads.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::sinew::v1::LongWait;
use base::{GroupId, NodeId};
use kernel::{Membership, Status};
use node::{TxnCounts, TxnWait};
use parking_lot::Mutex;
use placement::Report;

use crate::shared::leadership::Leadership;

/// A member counts as unreachable after this long. A restart or an election takes less.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// How long a long wait is reported. Waiting requests time out, so a single sample would often miss a lasting conflict.
const LONG_WAIT_RETENTION: Duration = Duration::from_secs(10);

/// The latest published status of the meta group.
#[derive(Debug)]
pub struct NodeStatus {
    me: NodeId,
    status: Mutex<Status>,
    /// The members of the meta group. `status` shows clients other roles if the cluster is managed.
    membership: Mutex<Arc<Membership>>,
    report: Mutex<Arc<Report>>,
    /// Whether this node is a learner. Kept beside the status, because every request reads it.
    is_learner: AtomicBool,
    /// Whether a leader is known.
    pub leadership: Leadership,
    /// The groups that this node leads, in any role.
    led: Mutex<Vec<GroupId>>,
    /// Who leads group 0 and each live partition, where there are several.
    leaders: Mutex<Vec<(GroupId, Option<NodeId>)>>,
    /// Unresponsive or lagging replicas of the groups that this node leads, if there are several groups.
    missing: Mutex<Vec<(GroupId, NodeId)>>,
    /// The groups whose replicas on this node stay behind their leaders.
    lagging: Mutex<Vec<GroupId>>,
    /// The groups whose state machines are stuck.
    stalled: Mutex<Vec<GroupId>>,
    /// Since when each member is unreachable.
    unreachable: Mutex<BTreeMap<NodeId, Instant>>,
    /// Transaction counts, if there are several partitions.
    transactions: Mutex<Option<TxnCounts>>,
    /// The longest recent wait, and when it was observed.
    long_wait: Mutex<Option<(Instant, TxnWait)>>,
    /// Whether a peer has connected to this member since it started.
    was_dialled: AtomicBool,
    address_problem: Mutex<Option<String>>,
}

impl NodeStatus {
    /// Starts with the status from before the node's first turn.
    pub fn new(me: NodeId, status: Status) -> Self {
        let is_learner = AtomicBool::new(learns(&status, me));
        let leadership = Leadership::new(status.leader.is_some());
        let (leaders, transactions) = (Mutex::default(), Mutex::default());
        Self {
            me,
            membership: Mutex::new(Arc::new(status.membership.clone())),
            report: Mutex::default(),
            status: Mutex::new(status),
            is_learner,
            leadership,
            led: Mutex::default(),
            leaders,
            missing: Mutex::default(),
            lagging: Mutex::default(),
            stalled: Mutex::default(),
            unreachable: Mutex::default(),
            transactions,
            long_wait: Mutex::default(),
            was_dialled: AtomicBool::new(false),
            address_problem: Mutex::default(),
        }
    }

    pub(crate) fn publish(&self, status: Status) {
        self.is_learner.store(learns(&status, self.me), Ordering::Relaxed);
        let is_led = status.leader.is_some();
        let before = std::mem::replace(&mut *self.status.lock(), status);
        if before.leader.is_some() != is_led {
            self.leadership.set_known(is_led);
        }
    }

    /// Publishes the membership of the meta group, if it has changed.
    pub(crate) fn publish_membership(&self, membership: &Membership) {
        let mut published = self.membership.lock();
        if **published != *membership {
            *published = Arc::new(membership.clone());
        }
    }

    /// The members of the meta group, with their real roles.
    pub fn meta_membership(&self) -> Arc<Membership> {
        Arc::clone(&self.membership.lock())
    }

    pub(crate) fn publish_report(&self, report: Report) {
        *self.report.lock() = Arc::new(report);
    }

    /// The latest published [`node::Node::report`].
    pub fn report(&self) -> Arc<Report> {
        Arc::clone(&self.report.lock())
    }

    /// Publishes which of these groups this node leads.
    pub(crate) fn publish_led(&self, leaders: impl Iterator<Item = (GroupId, Option<NodeId>)>) {
        *self.led.lock() = leaders.filter(|(_, leader)| *leader == Some(self.me)).map(|(group, _)| group).collect();
    }

    /// The groups that this node leads, including group 0, the targets of a split and retired partitions.
    pub(crate) fn led(&self) -> Vec<GroupId> {
        self.led.lock().clone()
    }

    /// Publishes the leader of each group.
    pub(crate) fn publish_leaders(&self, leaders: impl Iterator<Item = (GroupId, Option<NodeId>)>) {
        *self.leaders.lock() = leaders.collect();
    }

    /// The leader of group 0 and of each live partition that has a replica here; empty with one partition.
    pub fn leaders(&self) -> Vec<(GroupId, Option<NodeId>)> {
        self.leaders.lock().clone()
    }

    /// The partitions of which no leader is known.
    pub fn leaderless(&self) -> BTreeSet<GroupId> {
        let leaders = self.leaders.lock();
        leaders
            .iter()
            .filter(|(group, leader)| *group != GroupId::META && leader.is_none())
            .map(|(group, _)| *group)
            .collect()
    }

    pub(crate) fn publish_missing(&self, missing: Vec<(GroupId, NodeId)>) {
        *self.missing.lock() = missing;
    }

    /// The members whose replicas are missing in a group led here.
    pub fn missing_in(&self, group: GroupId) -> Vec<NodeId> {
        self.missing.lock().iter().filter(|(found, _)| *found == group).map(|(_, node)| *node).collect()
    }

    /// The partitions led here that lack a replica.
    pub fn under_replicated(&self) -> BTreeSet<GroupId> {
        self.missing.lock().iter().map(|(group, _)| *group).filter(|group| *group != GroupId::META).collect()
    }

    /// Like [`Self::under_replicated`], but ignores members that are also missing from the meta group.
    pub fn under_replicated_alone(&self) -> BTreeSet<GroupId> {
        let missing = self.missing.lock();
        missing.iter().filter(|(_, node)| !missing.contains(&(GroupId::META, *node))).map(|(group, _)| *group).collect()
    }

    pub(crate) fn publish_unreachable(&self, members: impl Iterator<Item = NodeId>) {
        let mut known = self.unreachable.lock();
        *known = members.map(|id| (id, known.get(&id).copied().unwrap_or_else(Instant::now))).collect();
    }

    /// The members that this one has been unable to reach for a while, whether they are down or cut off.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let known = self.unreachable.lock();
        known.iter().filter(|(_, since)| since.elapsed() >= UNREACHABLE_AFTER).map(|(id, _)| *id).collect()
    }

    pub(crate) fn publish_lagging(&self, lagging: Vec<GroupId>) {
        *self.lagging.lock() = lagging;
    }

    /// The groups in which this member has stayed behind the leader, so that strong reads and watches wait here.
    pub fn lagging(&self) -> BTreeSet<GroupId> {
        self.lagging.lock().iter().copied().collect()
    }

    /// Returns the groups that were published before.
    pub(crate) fn publish_stalled(&self, stalled: Vec<GroupId>) -> Vec<GroupId> {
        std::mem::replace(&mut self.stalled.lock(), stalled)
    }

    /// The groups of which this member has entries that it does not apply.
    pub fn stalled(&self) -> Vec<GroupId> {
        self.stalled.lock().clone()
    }

    pub(crate) fn publish_transactions(&self, counts: TxnCounts) {
        *self.transactions.lock() = Some(counts);
    }

    /// The counts of cross-partition transactions.
    pub fn transactions(&self) -> Option<TxnCounts> {
        *self.transactions.lock()
    }

    pub(crate) fn publish_long_wait(&self, current: Option<TxnWait>) {
        let mut longest = self.long_wait.lock();
        longest.take_if(|(observed, _)| observed.elapsed() >= LONG_WAIT_RETENTION);
        if let Some(current) = current
            && longest.as_ref().is_none_or(|(_, longest)| longest.duration <= current.duration)
        {
            *longest = Some((Instant::now(), current));
        }
    }

    /// The longest recent wait for conflicting transactions. Show its key only to users who may read it.
    pub fn long_wait(&self) -> Option<LongWait> {
        let (_, TxnWait { group, key, duration }) = self.long_wait.lock().clone()?;
        let wait_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Some(LongWait { partition: group.0, key: key.unwrap_or_default(), wait_ms })
    }

    /// Records that a peer has connected to this member, so that its registered address works.
    pub(crate) fn dialled(&self) {
        self.was_dialled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_dialled(&self) -> bool {
        self.was_dialled.load(Ordering::Relaxed)
    }

    pub(crate) fn publish_address_problem(&self, problem: Option<String>) {
        *self.address_problem.lock() = problem;
    }

    /// The message for a member that is not at its registered address.
    pub fn address_problem(&self) -> Option<String> {
        self.address_problem.lock().clone().filter(|_| !self.was_dialled())
    }

    /// Whether this node is a learner.
    pub fn is_learner(&self) -> bool {
        self.is_learner.load(Ordering::Relaxed)
    }

    /// A copy of the latest status.
    pub fn get(&self) -> Status {
        self.status.lock().clone()
    }

    /// Whether a leader of group 0 is known.
    pub fn has_leader(&self) -> bool {
        self.look(|status| status.leader.is_some())
    }

    /// Runs `look` on the status without copying it.
    pub fn look<T>(&self, look: impl FnOnce(&Status) -> T) -> T {
        look(&self.status.lock())
    }
}

/// Whether a node is a voter or a learner.
pub(crate) fn is_in(status: &Status, id: NodeId) -> bool {
    status.membership.nodes.values().any(|node| *node == id)
}

/// Whether a member votes.
pub fn votes(status: &Status, id: NodeId) -> bool {
    let membership = &status.membership;
    membership.all_voters().any(|replica| membership.nodes.get(&replica) == Some(&id))
}

/// Whether a member is a learner.
pub fn learns(status: &Status, id: NodeId) -> bool {
    let membership = &status.membership;
    membership.learners.iter().any(|replica| membership.nodes.get(replica) == Some(&id))
}

/// Whether a member cannot yet replace a voter: it is a learner, or its promotion is under way and still needs a
/// majority of the old voters.
pub fn is_becoming_voter(status: &Status, id: NodeId) -> bool {
    let membership = &status.membership;
    let voted = membership.outgoing.iter().any(|replica| membership.nodes.get(replica) == Some(&id));
    learns(status, id) || (membership.is_joint() && !voted)
}

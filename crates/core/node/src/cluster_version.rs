//! Raises the cluster version: members announce the highest version that they support, and leaders propose it. See
//! [`ClusterVersion`] and decision 0074.
//!
//! The leader of group 0 proposes the first of these versions that is above the current one:
//!
//! 1. its own, if the cluster is [unused](crate::group::Founding) and a majority of the voters has announced it;
//! 2. the highest that every member, including learners, has announced in the last few seconds. A member that is down
//!    therefore blocks an upgrade, because it may restart with the old release;
//! 3. [`ClusterVersion::BASELINE`], which every peer supports.
//!
//! Partitions follow the version that their leader has applied in group 0.
//!
//! Invariant: no leader of this release serves below the baseline (`Group::is_ready`), and no command enters a log
//! unless all nodes can apply it ([`mvcc::since`]).

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{ClusterVersion, GroupId, Instant, NodeId};

use crate::group::Group;
use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// How long an announcement is valid. Members repeat theirs about once a second while the cluster version is lower.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(3);
/// An announcement counts only if it was repeated at least this much later on the same connection. A message can still
/// arrive after its sender has exited, and the next process may be an older release.
const REPEATED_AFTER: Duration = Duration::from_millis(500);

/// The versions that other members have announced.
#[derive(Debug, Default)]
pub(crate) struct PeerVersions {
    /// Those since the last connection to each member was lost.
    current: BTreeMap<NodeId, Announcement>,
    /// The last of each member. It is the first message on a connection, so a leader has those of its voters.
    latest: BTreeMap<NodeId, ClusterVersion>,
}

#[derive(Clone, Copy, Debug)]
struct Announcement {
    version: ClusterVersion,
    first: Instant,
    last: Instant,
}

impl PeerVersions {
    pub(crate) fn on_announced(&mut self, now: Instant, from: NodeId, version: ClusterVersion) {
        let known = self.current.entry(from).or_insert(Announcement { version, first: now, last: now });
        *known = Announcement { version: version.min(known.version), last: now, ..*known };
        self.latest.insert(from, version);
    }

    /// The member announces its version again when it reconnects.
    pub(crate) fn on_peer_lost(&mut self, node: NodeId) {
        self.current.remove(&node);
    }

    /// Proposes a higher version in each group that this node leads, where one is possible.
    pub(crate) fn raise(&self, turn: &mut Turn) {
        let is_lower = |group: &&Group| group.may_propose_version() && group.version < turn.config.version_max;
        let mut raises = Vec::new();
        for group in turn.groups.awake().filter(is_lower) {
            let version = match group.id {
                GroupId::META => self.version_of_cluster(turn, group),
                _ => self.version_of_partition(turn, group),
            };
            if version > group.version || group.founding.is_unused() {
                raises.push((group.id, version));
            }
        }
        for (id, version) in raises {
            let group = turn.groups.touch(id).expect("listed above");
            if version > group.version {
                group.propose_version(turn.now, version);
            } else {
                group.founding.end();
            }
        }
    }

    /// The version to which group 0 can be raised.
    fn version_of_cluster(&self, turn: &Turn, meta: &Group) -> ClusterVersion {
        let own = turn.config.version_max;
        let membership = meta.replica.membership();
        let supports_own = |node| node == turn.config.id || self.latest.get(&node).is_some_and(|it| *it >= own);
        if is_unused(turn, meta) && membership.has_quorum_on(supports_own) {
            return own;
        }
        // A member that is being removed still receives new entries.
        if membership.index > meta.applied {
            return ClusterVersion::BASELINE;
        }
        self.supported_by_all(turn, membership.nodes.values().copied())
    }

    /// The version to which a partition can be raised. Group 0 goes first: a leader of release 0.6 there may still
    /// accept members that support less than the baseline.
    fn version_of_partition(&self, turn: &Turn, partition: &Group) -> ClusterVersion {
        let Some(meta) = turn.groups.get(GroupId::META) else { return partition.version };
        let membership = partition.replica.membership();
        if membership.index > partition.applied {
            return meta.version.min(ClusterVersion::BASELINE);
        }
        // A partition may need the vote of a member that group 0 has removed, and so did not wait for.
        let is_removed = |node: &NodeId| !meta.replica.membership().nodes.values().any(|member| member == node);
        let removed = membership.nodes.values().copied().filter(is_removed);
        meta.version.min(self.supported_by_all(turn, removed))
    }

    /// The highest version that this node and these members support.
    fn supported_by_all(&self, turn: &Turn, members: impl Iterator<Item = NodeId>) -> ClusterVersion {
        let own = turn.config.version_max;
        let silent = if planted(Defect::SilentMembersAgree) { own } else { ClusterVersion::BASELINE };
        let others = members.filter(|node| *node != turn.config.id);
        let lowest = others.map(|node| self.of(turn.now, node).unwrap_or(silent)).fold(own, Ord::min);
        lowest.max(ClusterVersion::BASELINE)
    }

    /// The version that a member supports, if its announcement is valid.
    fn of(&self, now: Instant, node: NodeId) -> Option<ClusterVersion> {
        let Announcement { version, first, last } = *self.current.get(&node)?;
        (now.since(last) < ANNOUNCEMENT_TTL && last.since(first) >= REPEATED_AFTER).then_some(version)
    }
}

/// Whether the log of group 0 proves that no client has written since the cluster was founded or restored.
fn is_unused(turn: &Turn, meta: &Group) -> bool {
    if planted(Defect::UsedClusterRaised) {
        return true;
    }
    // An older release could issue revisions to the partitions with nothing but its epoch start in group 0.
    if turn.config.has_several_partitions() { meta.founding.is_first_epoch() } else { meta.founding.is_unused() }
}

/// Announces the version that this node supports. It is the first message on every connection.
pub(crate) fn announce(turn: &mut Turn, to: NodeId) {
    turn.send(to, PeerMessage::Understands(turn.config.version_max));
}

/// Repeats the announcement to the leader of each group whose version is lower.
pub(crate) fn announce_to_leaders(turn: &mut Turn) {
    let lower = turn.groups.iter().filter(|group| group.version < turn.config.version_max);
    let leaders = lower.filter_map(|group| group.remote_leader(turn.config.id));
    for leader in leaders.filter(|leader| turn.peers.is_connected(*leader)).collect::<Vec<_>>() {
        announce(turn, leader);
    }
}

/// The state machine of a group has reached a version.
pub(crate) fn on_reached(turn: &mut Turn, id: GroupId, version: ClusterVersion) {
    let Some(group) = turn.groups.touch(id) else { return };
    group.version = version;
    if version >= ClusterVersion::CONDITIONAL_COMMITS {
        group.replica.enable_conditional_commits();
    }
    if version >= turn.config.version_max {
        group.founding.end();
    }
    if id == GroupId::META {
        turn.groups.raise_supported(version);
    }
}

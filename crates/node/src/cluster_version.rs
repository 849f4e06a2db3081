//! Raises the cluster version: members announce the highest version that they support, and the leader proposes it.
//!
//! Invariant: a version is proposed only if every member of the group, including learners, announced support for it in
//! the last few seconds. A member that is down therefore blocks the upgrade, because it may restart with the old
//! release. In a managed cluster, a partition may move to any node, so it follows the version of group 0, which has all
//! nodes as members. See [`ClusterVersion`].
//!
//! Nothing newer than its receiver leaves a node: `group` checks each command against [`mvcc::Command::since`] as it
//! enters the log, and each message is checked here against [`PeerMessage::since`].

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{ClusterVersion, GroupId, Instant, NodeId};
use bytes::Bytes;
use kernel::{Body, Message};
use mvcc::cross_partition::batch::is_batch;

use crate::protocol::{
    BatchMessage, Effect, ForwardResult, HolderMessage, LeaseReply, LeaseRequestKind, OracleMessage, PeerMessage,
};
use crate::revision_oracle::Authorization;
use crate::turn::Turn;

/// How long an announcement is valid. Members repeat theirs about once a second while the cluster version is lower.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(3);
/// An announcement counts only if it was repeated at least this much later on the same connection. A message can still
/// arrive after its sender has exited, and the next process may be an older release.
const REPEATED_AFTER: Duration = Duration::from_millis(500);

/// The versions that other members have announced.
#[derive(Debug, Default)]
pub(crate) struct PeerVersions(BTreeMap<NodeId, Announcement>);

#[derive(Clone, Copy, Debug)]
struct Announcement {
    version: ClusterVersion,
    first: Instant,
    last: Instant,
}

impl PeerVersions {
    pub(crate) fn on_announced(&mut self, now: Instant, from: NodeId, version: ClusterVersion) {
        let known = self.0.entry(from).or_insert(Announcement { version, first: now, last: now });
        *known = Announcement { version: version.min(known.version), last: now, ..*known };
    }

    /// The member announces its version again when it reconnects.
    pub(crate) fn on_peer_lost(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Raises each group that this node leads to the highest version that all its members support.
    pub(crate) fn raise(&self, turn: &mut Turn) {
        let (now, me, version_max) = (turn.now, turn.config.id, turn.config.version_max);
        let is_managed = turn.config.topology.is_managed;
        // Every node supports this version, whether or not it has announced that.
        let known = match turn.groups.get(GroupId::META).filter(|_| is_managed) {
            Some(meta) => meta.version.max(turn.config.topology.since()),
            None => ClusterVersion::FIRST,
        };
        turn.groups.update_awake(|group| {
            let is_raising = group.version_proposed_at.is_some_and(|index| index > group.applied);
            if group.version >= version_max || group.leading().is_none() || is_raising {
                return false;
            }
            let membership = group.replica.membership();
            // A member that is being removed still receives new entries.
            if membership.index > group.applied {
                return false;
            }
            let others = membership.nodes.values().filter(|node| **node != me);
            let silent = if planted(Defect::SilentMembersAgree) { version_max } else { known };
            let supported = match is_managed && group.id != GroupId::META {
                true => known,
                false => others.map(|node| self.of(now, *node).unwrap_or(silent)).fold(version_max, Ord::min),
            };
            if supported <= group.version {
                return false;
            }
            group.propose_version(now, supported);
            true
        });
    }

    /// Drops the messages that their receiver may be unable to decode, as if they were lost. Its announcement counts at
    /// once, because a response must not wait until this node has applied the version that its request needed.
    pub(crate) fn drop_unsupported(&self, turn: &Turn, effects: &mut Vec<Effect>) {
        let supported = turn.groups.supported();
        if supported < ClusterVersion::LATEST {
            let of = |node: NodeId| self.0.get(&node).map_or(supported, |announced| announced.version.max(supported));
            effects.retain(|effect| !matches!(effect, Effect::Send(to, message) if message.since() > of(*to)));
        }
    }

    /// The version that a member supports, if its announcement is valid.
    fn of(&self, now: Instant, node: NodeId) -> Option<ClusterVersion> {
        let Announcement { version, first, last } = *self.0.get(&node)?;
        (now.since(last) < ANNOUNCEMENT_TTL && last.since(first) >= REPEATED_AFTER).then_some(version)
    }
}

/// Announces the version that this node supports. It is the first message on every connection.
pub(crate) fn announce(turn: &mut Turn, to: NodeId) {
    // Release 0.1 announces nothing.
    if turn.config.version_max > ClusterVersion::FIRST {
        turn.send(to, PeerMessage::Understands(turn.config.version_max));
    }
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
    if let Some(group) = turn.groups.get_mut(id) {
        group.version = version;
    }
    update_supported(turn);
}

/// Raises the version that all nodes are known to support: that of group 0, or that of the cluster's data directories,
/// which an older release cannot open. A new cluster uses it before its groups have raised their versions.
pub(crate) fn update_supported(turn: &mut Turn) {
    // A new topology raises the directory's format while the node runs.
    let of_topology = if turn.config.topology.is_managed || turn.placement.is_some() {
        turn.config.topology.since()
    } else if turn.config.leader_policy().is_some() {
        ClusterVersion::PARTITIONS
    } else {
        ClusterVersion::FIRST
    };
    let format = turn.config.data_format.max(of_topology);
    let reached = turn.groups.get(GroupId::META).map_or(format, |meta| meta.version);
    turn.groups.raise_supported(format.max(reached));
}

impl PeerMessage {
    /// The lowest cluster version whose members can decode it. The log entries in a group's messages do not count: they
    /// were checked when they were proposed.
    #[must_use]
    pub fn since(&self) -> ClusterVersion {
        match self {
            Self::Group(Message { body: Body::FetchMark { .. } | Body::FetchMarkReply { .. }, .. }) => {
                ClusterVersion::REPAIRS
            }
            Self::Group(Message { body: Body::Reminder { .. }, .. }) => ClusterVersion::DAMAGE_CHECKS,
            Self::Group(_)
            | Self::ForwardReply { reply: ForwardResult::Accepted { .. } | ForwardResult::Refused(_), .. }
            | Self::SnapshotChunk { to: None, .. }
            | Self::SnapshotAck { .. }
            | Self::SnapshotRefused { .. }
            | Self::LeaseRequest { kind: LeaseRequestKind::KeepAlive | LeaseRequestKind::TimeToLive, .. }
            | Self::LeaseReply { reply: LeaseReply::Times(_) | LeaseReply::NotFound | LeaseReply::Refused(_), .. }
            // Release 0.1 decodes these as the refusal of a snapshot, and ignores them.
            | Self::Understands(_)
            | Self::Host(_) => ClusterVersion::FIRST,
            Self::Forward { payload, .. } => forwarded_since(payload),
            Self::Transaction(message) if is_ordered(message) => ClusterVersion::ORDERED_TRANSACTIONS,
            Self::Transaction(txn::Message::Propose(_, txn::Entry::Prepare(part))) => part_since(&part.operations),
            Self::ForwardReply { reply: ForwardResult::UsersChanged, .. }
            | Self::LeaseRequest { kind: LeaseRequestKind::EnsureCopy { .. } | LeaseRequestKind::WaitUntilEnded, .. }
            | Self::LeaseReply { reply: LeaseReply::Noted(_), .. }
            | Self::Transaction(_)
            | Self::Quiesce(_)
            | Self::Quiesced { .. } => ClusterVersion::PARTITIONS,
            Self::Oracle { message, .. } => match message {
                OracleMessage::Allocate { .. }
                | OracleMessage::Time { .. }
                | OracleMessage::Settle { .. }
                | OracleMessage::Settled { .. } => ClusterVersion::PARTITIONS,
                OracleMessage::AllocateFor { .. } | OracleMessage::Grants { .. } => ClusterVersion::GRANTS,
                OracleMessage::Request { names, .. } if !names.is_empty() => ClusterVersion::ORDERED_TRANSACTIONS,
                OracleMessage::Ordered { .. } => ClusterVersion::ORDERED_TRANSACTIONS,
                OracleMessage::Request { .. }
                | OracleMessage::Confirmed { .. }
                | OracleMessage::Unconfirmed { .. }
                | OracleMessage::Probe { .. }
                | OracleMessage::Promise { .. } => ClusterVersion::REQUESTER_CONFIRMS,
            },
            Self::Batch(BatchMessage::Request { parts, .. }) => {
                parts.iter().map(|(_, part)| part_since(part)).fold(ClusterVersion::TRANSACTION_BATCHES, Ord::max)
            }
            Self::Batch(BatchMessage::Response { .. }) => ClusterVersion::TRANSACTION_BATCHES,
            Self::LeaseRequest {
                kind: LeaseRequestKind::SubmitCopy { .. } | LeaseRequestKind::WaitUntilDeleted, ..
            } => ClusterVersion::OVERLAPPING_LEASE_STEPS,
            Self::Holder(HolderMessage::Declined(_)) => ClusterVersion::ORDERED_TRANSACTIONS,
            Self::SnapshotRequest { .. } => ClusterVersion::REPAIRS,
            Self::AppliedRequest { .. } | Self::AppliedReply { .. } => ClusterVersion::STUCK_LEADERS,
            Self::Links { .. } => ClusterVersion::REACH_OF_ALL,
            Self::Ping | Self::Pong { .. } => ClusterVersion::PINGS,
            Self::Report(report) if report.measures.as_ref().is_some_and(|it| !it.disk_bytes.is_empty()) => {
                ClusterVersion::DISK_SIZES
            }
            Self::Report(report) if report.measures.as_ref().is_some_and(|it| !it.halvings.is_empty()) => {
                ClusterVersion::SEVERAL_BOUNDS
            }
            Self::Report(report) if report.measures.is_some() => ClusterVersion::KEY_RANGES,
            Self::SnapshotChunk { to: Some(_), .. } | Self::Holder(_) | Self::Report(_) => ClusterVersion::TOPOLOGY,
        }
    }
}

/// Whether only ordered transactions have such a message.
fn is_ordered(message: &txn::Message) -> bool {
    match message {
        txn::Message::Propose(_, txn::Entry::Prepare(part)) => part.is_ordered(),
        txn::Message::Response(_, _, txn::Response::Prepared(vote)) => vote.kind != txn::VoteKind::Locking,
        txn::Message::Remind(..) => true,
        txn::Message::Propose(..) | txn::Message::Inquire(..) | txn::Message::Response(..) => false,
    }
}

/// The cluster version of a command that may be marked as authorized.
pub(crate) fn forwarded_since(payload: &Bytes) -> ClusterVersion {
    let (mark, command) = split_mark(payload);
    mark.max(mvcc::since(&command))
}

/// The cluster version of a transaction's operations in one partition, which may be marked as authorized.
fn part_since(operations: &Bytes) -> ClusterVersion {
    let (mark, part) = split_mark(operations);
    mark.max(if is_batch(&part) { ClusterVersion::TRANSACTION_BATCHES } else { ClusterVersion::PARTITIONS })
}

/// The cluster version of a payload's mark, and the payload without it.
fn split_mark(payload: &Bytes) -> (ClusterVersion, Bytes) {
    match Authorization::split(payload) {
        (Some(mark), rest) if mark.unchecked_bytes() > 0 => (ClusterVersion::ORDERED_TRANSACTIONS, rest),
        (Some(mark), rest) if mark.has_names() => (ClusterVersion::UNRELATED_AUTH_CHANGES, rest),
        (Some(_), rest) => (ClusterVersion::PARTITIONS, rest),
        (None, rest) => (ClusterVersion::FIRST, rest),
    }
}

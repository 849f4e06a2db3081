//! Keeps members whose release is too old out of the cluster. See docs/upgrading.md.
//!
//! Invariant: a peer that has announced such a release gets no vote and no call connection, and its requests are
//! dropped. This member stops only if it is still below the baseline and those peers leave no majority, so one
//! forgotten member does not stop an upgraded cluster.

use std::collections::BTreeMap;

use base::{ClusterVersion, Fault, GroupId, NodeId};
use kernel::{Body, Message};
use node::PeerMessage;
use tracing::error;

use crate::peer::context::Shared;
use crate::shared::member_list::meets_baseline;

/// The standing of each peer, by its last announcement.
pub(crate) type Standings = BTreeMap<NodeId, Standing>;

/// How the version that a peer supports relates to this member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    Accepted,
    /// It is below the cluster version. It only receives the log of group 0, in which the raise makes it stop with an
    /// explanation. The handshake cannot refuse it, because that carries no version.
    Outdated,
    /// It is below the baseline. Only announcements are exchanged with it, which show when it has been upgraded.
    Unsupported,
}

/// Whether a message may be sent to this peer.
pub(crate) fn may_send(shared: &Shared, to: NodeId, message: &PeerMessage) -> bool {
    shared.standings.borrow().get(&to) != Some(&Standing::Unsupported) || matches!(message, PeerMessage::Understands(_))
}

/// Whether a message from this peer may be processed. Its announcement is among the first on each connection.
pub(crate) fn may_receive(shared: &Shared, id: NodeId, name: &str, message: &PeerMessage) -> bool {
    if let PeerMessage::Understands(supported) = message {
        on_announced(shared, id, name, *supported);
    }
    shared.standings.borrow().get(&id).is_none_or(|standing| standing.permits(message))
}

/// Refuses a call connection with a peer that is known to be too old.
pub(crate) fn check_calls(shared: &Shared, id: NodeId) -> Result<(), String> {
    match shared.standings.borrow().get(&id) {
        None | Some(Standing::Accepted) => Ok(()),
        Some(Standing::Outdated | Standing::Unsupported) => {
            Err(format!("member {:x} must be upgraded to Sinew {}", id.0, ClusterVersion::LATEST.release()))
        }
    }
}

impl Standing {
    fn of(supported: ClusterVersion, cluster_version: ClusterVersion) -> Self {
        if !meets_baseline(supported) {
            Self::Unsupported
        } else if supported < cluster_version {
            Self::Outdated
        } else {
            Self::Accepted
        }
    }

    /// Whether a message from such a peer is processed.
    fn permits(self, message: &PeerMessage) -> bool {
        match self {
            Self::Accepted => true,
            Self::Outdated => matches!(
                message,
                PeerMessage::Understands(_)
                    | PeerMessage::Group(Message { group: GroupId::META, body: Body::AppendReply { .. }, .. })
                    | PeerMessage::SnapshotAck { .. }
                    | PeerMessage::SnapshotRefused { .. }
                    | PeerMessage::SnapshotRequest { group: GroupId::META, .. }
            ),
            Self::Unsupported => false,
        }
    }
}

/// Records an announcement, and reports a peer that it shows to be too old.
fn on_announced(shared: &Shared, id: NodeId, name: &str, supported: ClusterVersion) {
    shared.member_list.record_support(id, supported);
    // After a crash, the replica is behind the format until it has applied its log again.
    let version = shared.member_list.cluster_version().max(shared.data_format);
    let standing = Standing::of(supported, version);
    if shared.standings.borrow_mut().insert(id, standing) == Some(standing) {
        return;
    }
    let [theirs, previous, own] =
        [supported, ClusterVersion::PREVIOUS, ClusterVersion::LATEST].map(ClusterVersion::release);
    let problem = match standing {
        Standing::Accepted => return,
        Standing::Unsupported if must_stop(shared, version) => {
            let reason = format!(
                "member {name} runs Sinew {theirs}, but a rolling upgrade to {own} must start from {previous}. Upgrade \
                 all members to {previous} first, or stop all members and start them with {own}. This member's data \
                 directory still has format {version}"
            );
            return shared.failure.fail("peer", Fault::Refused(reason));
        }
        Standing::Unsupported => format!("which cannot be a peer of {own}"),
        Standing::Outdated => format!("but the cluster has version {version}"),
    };
    let reason = format!("member {name} runs Sinew {theirs}, {problem}: start it with {own}, or remove it");
    error!(peer = %name, id = %format_args!("{:x}", id.0), %reason, "peer refused");
}

/// At the baseline, no release of the unsupported peers can open this member's directory, so it waits for them.
fn must_stop(shared: &Shared, format: ClusterVersion) -> bool {
    let standings = shared.standings.borrow();
    let may_vote = |node| standings.get(&node) != Some(&Standing::Unsupported);
    !meets_baseline(format) && !shared.node_status.meta_membership().has_quorum_on(may_vote)
}

#[cfg(test)]
mod tests {
    use base::{Ballot, Index, ReplicaId};
    use node::SnapshotId;

    use super::*;

    #[test]
    fn a_peer_must_support_the_baseline_and_the_cluster_version() {
        let of = |supported, cluster| Standing::of(ClusterVersion(supported), ClusterVersion(cluster));
        assert_eq!([of(5, 1), of(5, 5), of(5, 6), of(5, 7)], [Standing::Unsupported; 4]);
        assert_eq!([of(6, 1), of(6, 6), of(7, 6), of(7, 7), of(8, 7)], [Standing::Accepted; 5]);
        assert_eq!(of(6, 7), Standing::Outdated);
    }

    #[test]
    fn an_outdated_peer_can_receive_a_snapshot_but_neither_lead_nor_write() {
        let (protocol, group, from, to) = (kernel::Protocol::Raft, GroupId::META, ReplicaId(1), ReplicaId(2));
        let body = Body::FetchLog { from: Index(1) };
        let campaign = PeerMessage::Group(Message { protocol, group, from, to, ballot: Ballot::ZERO, body });
        let write = PeerMessage::Forward { id: 1, group, payload: bytes::Bytes::new() };
        let messages = [campaign, write, PeerMessage::SnapshotAck { id: SnapshotId(1), next: 1 }];
        let permitted = |standing: Standing| messages.each_ref().map(|message| standing.permits(message));
        assert_eq!(permitted(Standing::Accepted), [true; 3]);
        assert_eq!(permitted(Standing::Outdated), [false, false, true]);
        assert_eq!(permitted(Standing::Unsupported), [false; 3]);
    }
}

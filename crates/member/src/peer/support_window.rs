//! Keeps members of releases before the previous one out of the cluster. See docs/upgrading.md.
//!
//! Invariant: once a peer is known to run such a release, no message is exchanged with it, except announcements of
//! versions. The cluster version is therefore not raised, and the older release can still open this member's directory.
//! This member stops only if those peers leave no majority, so one forgotten member does not stop an upgraded cluster.

use base::{ClusterVersion, Fault, NodeId};
use node::PeerMessage;
use tracing::error;

use crate::peer::context::Shared;

/// Whether a message may be sent to this peer.
pub(crate) fn may_send(shared: &Shared, to: NodeId, message: &PeerMessage) -> bool {
    !shared.too_old.borrow().contains(&to) || matches!(message, PeerMessage::Understands(_))
}

/// Whether a message from this peer may be processed. `has_starts` is whether the peer has sent its starts on this
/// connection, which every release after 0.1 does first.
pub(crate) fn may_receive(
    shared: &Shared,
    (id, name): (NodeId, &str),
    has_starts: bool,
    message: &PeerMessage,
) -> bool {
    let supported = match message {
        PeerMessage::Understands(version) => *version,
        _ if has_starts => return !shared.too_old.borrow().contains(&id),
        _ => ClusterVersion::FIRST,
    };
    shared.member_list.record_support(id, supported);
    let mut too_old = shared.too_old.borrow_mut();
    // Every member has announced the current cluster version.
    if supported.max(shared.member_list.cluster_version()) >= ClusterVersion::PREVIOUS {
        too_old.remove(&id);
        return true;
    }
    if too_old.insert(id) {
        let [theirs, previous, own] =
            [supported, ClusterVersion::PREVIOUS, ClusterVersion::LATEST].map(ClusterVersion::release);
        let reason = format!(
            "member {name} runs Sinew {theirs}, but a rolling upgrade to {own} must start from {previous}. Upgrade all \
             members to {previous} first, or stop all members and start them with {own}. This member's data directory \
             can still be used with Sinew {theirs}"
        );
        if shared.node_status.meta_membership().has_quorum_on(|node| !too_old.contains(&node)) {
            error!(peer = %name, id = %format_args!("{:x}", id.0), %reason, "peer refused");
        } else {
            shared.failure.fail("peer", Fault::Refused(reason));
        }
    }
    false
}

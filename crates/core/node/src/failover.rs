//! Replaces the leaders on a node whose process has stopped, without waiting for the election timeout. Leadership
//! transfers to that node are aborted, because they too would block writes for that long.
//!
//! Invariant: only timers change. A pre-vote still needs a majority that has lost its leader, so one node that is
//! mistaken deposes nobody. Each refused connection repeats the pre-vote, since the others may have noticed later.

use base::{GroupId, NodeId};

use crate::partitioned::Partitioned;
use crate::turn::Turn;

pub(crate) fn on_peer_stopped(turn: &mut Turn, partitioned: Option<&Partitioned>, node: NodeId) {
    // A peer that has moved to another address is reached on its own connection.
    if turn.peers.is_connected(node) {
        return;
    }
    turn.peers.on_stopped(node);
    turn.groups.update_all(|group| group.replica.forget_leader(turn.now, node));
    turn.groups.update_all(|group| group.replica.abort_transfer_to(node));
    if let Some(meta) = turn.groups.touch(GroupId::META).filter(|meta| meta.replica.ballot().node == node) {
        let members = meta.replica.membership();
        let voters = members.all_voters().filter_map(|voter| members.nodes.get(&voter));
        // The later ones campaign only if the log of the first is behind.
        let order = |node: NodeId| (turn.leader_order.outlying.contains(&node), node);
        let earlier = voters.filter(|voter| order(**voter) < order(turn.config.id));
        let rank = earlier.filter(|voter| turn.peers.is_connected(**voter)).count();
        meta.replica.campaign_early(turn.now, rank as u32);
    }
    if let Some(Partitioned { quiescence, colocation, .. }) = partitioned {
        quiescence.replace_leaders(turn, colocation, node);
    }
}

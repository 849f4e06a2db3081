//! Changes the members of the groups that this node leads, as the planner has decided.
//!
//! A leader that is to lose its vote first transfers the group to a voter that stays. That pauses writes for one round
//! trip, whereas a leader that steps down may leave the group without one for an election timeout.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Ballot, GroupId, Index};
use placement::Replica;

use crate::moves;
use crate::turn::Turn;

#[derive(Debug, Default)]
pub(super) struct Orders {
    /// The ballot in which each group was last transferred. An attempt that fails blocks writes, so there is only one.
    transferred: BTreeMap<GroupId, Ballot>,
}

impl Orders {
    /// Starts the open orders of the partitions that this node leads.
    pub(super) fn carry_out(&mut self, turn: &mut Turn) {
        self.transferred.retain(|id, _| turn.groups.get(*id).is_some());
        for (id, row) in &Arc::clone(&turn.config.topology).rows {
            let led = turn.groups.get(*id).filter(|group| group.leading().is_some());
            if let Some(order) = led.and_then(|group| moves::open_order(row, &group.replica)) {
                self.change_members(turn, *id, order);
            }
        }
    }

    /// Takes the next step towards the membership `next`. The caller repeats it while it is refused: a learner has to
    /// catch up, or a transfer or another change is in progress.
    pub(super) fn change_members(&mut self, turn: &mut Turn, id: GroupId, next: &[Replica]) {
        let (now, me) = (turn.now, turn.config.id);
        let preferred = turn.config.topology.rows.get(&id).map(|row| row.leader);
        let Some(group) = turn.groups.touch(id) else { return };
        let stays = |node| next.iter().any(|member| member.node == node && member.is_voter);
        let ballot = group.replica.ballot();
        if !stays(me) && self.transferred.get(&id) != Some(&ballot) {
            let is_eligible = |node| stays(node) && turn.peers.is_alive(now, node);
            let outlying = &turn.leader_order.outlying;
            let successor = (group.successor(Index(1), |node| Some(node) == preferred && is_eligible(node)))
                .or_else(|| group.successor(Index(1), |node| !outlying.contains(&node) && is_eligible(node)))
                .or_else(|| group.successor(Index(1), is_eligible));
            if let Some(successor) = successor {
                if group.replica.transfer_leadership(now, successor).is_ok() {
                    self.transferred.insert(id, ballot);
                }
                return;
            }
        }
        let _ = moves::change_members(now, &mut group.replica, next);
    }
}

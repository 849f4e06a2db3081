//! Detects state machines that are stuck, and transfers their groups to the voters that have applied most.
//!
//! A stuck leader still sends heartbeats, so no election replaces it. A hanging disk can block every thread that reads
//! the engine, so this uses only messages between nodes, and nothing that the stuck node would have to apply.
//!
//! Invariant: a successor has applied more than the leader, so a command that blocks all replicas moves no leadership.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Index, Instant, NodeId};

use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// How long a stuck leader collects responses before it chooses its successor.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The search for the successors of stuck leaders.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The highest applied index in the responses of this round, with its sender.
    best: BTreeMap<GroupId, (Index, NodeId)>,
    next_round: Instant,
}

impl Stalls {
    /// Sets [`Turn::is_stalled`]. When a round ends, starts the transfers, and queries the voters again.
    pub(crate) fn poll(&mut self, turn: &mut Turn) {
        let mut is_stalled = false;
        let mut led = Vec::new();
        turn.groups.for_each_awake(|group| {
            if group.stall.check(turn.now, group.applied, group.handed) {
                is_stalled = true;
                if group.leads() {
                    led.push(group.id);
                }
            }
        });
        turn.is_stalled = is_stalled;
        if turn.now < self.next_round {
            return;
        }
        let best = std::mem::take(&mut self.best);
        for id in led {
            if let Some(&(applied, node)) = best.get(&id) {
                maybe_resign(turn, id, applied, node);
            }
            query_voters(turn, id);
            self.next_round = turn.now + RESPONSE_TIMEOUT;
        }
    }

    /// Reports this node's applied index to a stuck leader, unless the replica could not take over.
    pub(crate) fn on_request(turn: &mut Turn, from: NodeId, id: GroupId) {
        if let Some(group) = turn.groups.get(id).filter(|group| !group.replica.lacks_state()) {
            turn.send(from, PeerMessage::AppliedReply { group: id, applied: group.applied });
        }
    }

    pub(crate) fn on_reply(&mut self, turn: &Turn, from: NodeId, id: GroupId, applied: Index) {
        if turn.groups.get(id).is_some() {
            let best = self.best.entry(id).or_insert((applied, from));
            *best = (applied, from).max(*best);
        }
    }
}

fn query_voters(turn: &mut Turn, id: GroupId) {
    let Some(members) = turn.groups.get(id).map(|group| group.replica.membership()) else { return };
    let voters = members.voters.iter().filter_map(|voter| members.nodes.get(voter).copied());
    for node in voters.filter(|node| *node != turn.config.id).collect::<Vec<_>>() {
        turn.send(node, PeerMessage::AppliedRequest { group: id });
    }
}

/// Transfers a group to `node`, if that has applied more. Group 0 goes too, or a colocated partition would return.
fn maybe_resign(turn: &mut Turn, id: GroupId, applied: Index, node: NodeId) {
    if turn.groups.get(id).is_none_or(|group| applied <= group.applied) {
        return;
    }
    for id in [GroupId::META, id] {
        if let Some(group) = turn.groups.touch(id)
            && let Some(successor) = group.transfer_target(Some(node), &turn.leader_order.outlying, |_| true)
        {
            // It is refused if another node leads or another transfer is in progress. The next round retries.
            let _ = group.replica.resign(turn.now, successor);
        }
    }
}

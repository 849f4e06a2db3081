//! Transfers the groups whose state machines are stuck or damaged to other voters.
//!
//! Such a leader still sends heartbeats, so no election replaces it. A hanging disk can block every thread that reads
//! the engine, so this uses only messages between nodes, and nothing that the stuck node would have to apply.
//!
//! Invariant: the successor of a stuck leader has applied more, and that of a damaged one needs no repair. So a command
//! that blocks all replicas moves no leadership, and neither does damage to all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Index, Instant, NodeId};

use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// How long a leader collects responses before it chooses its successor.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The applied index of each voter that has responded.
type Responses = BTreeMap<NodeId, Index>;

/// The search for the successors of stuck and damaged leaders.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// Those of this round.
    responses: BTreeMap<GroupId, Responses>,
    next_round: Instant,
}

impl Stalls {
    /// Sets [`Turn::is_stalled`]. When a round ends, starts the transfers, and queries the voters again.
    pub(crate) fn poll(&mut self, turn: &mut Turn) {
        let mut is_stalled = false;
        let mut led = Vec::new();
        turn.groups.for_each_awake(|group| {
            let is_stuck = group.stall.check(turn.now, group.applied, group.handed);
            is_stalled |= is_stuck;
            if group.leads() && (is_stuck || group.replica.is_damaged()) {
                led.push((group.id, is_stuck));
            }
        });
        turn.is_stalled = is_stalled;
        if turn.now < self.next_round {
            return;
        }
        let all = std::mem::take(&mut self.responses);
        for (id, is_stuck) in led {
            if let Some(responses) = all.get(&id)
                && !maybe_resign_for_repair(turn, id, responses)
                && is_stuck
            {
                maybe_resign(turn, id, responses);
            }
            query_voters(turn, id);
            self.next_round = turn.now + RESPONSE_TIMEOUT;
        }
    }

    /// Reports this node's applied index to a leader, unless the replica could not take over.
    pub(crate) fn on_request(turn: &mut Turn, from: NodeId, id: GroupId) {
        if let Some(group) = turn.groups.get(id).filter(|group| !group.replica.lacks_state()) {
            turn.send(from, PeerMessage::AppliedReply { group: id, applied: group.applied });
        }
    }

    pub(crate) fn on_reply(&mut self, turn: &Turn, from: NodeId, id: GroupId, applied: Index) {
        if turn.groups.get(id).is_some() {
            self.responses.entry(id).or_default().insert(from, applied);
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

/// Transfers a damaged group to a voter that can send it a snapshot. Returns whether a transfer has begun.
fn maybe_resign_for_repair(turn: &mut Turn, id: GroupId, responses: &Responses) -> bool {
    let Some(group) = turn.groups.touch(id).filter(|group| group.replica.is_damaged()) else { return false };
    let successor = group.successor(group.replica.base_index(), |node| responses.contains_key(&node));
    successor.is_some_and(|successor| group.replica.resign(turn.now, successor).is_ok())
}

/// Transfers a stuck group to the voter that has applied most, if that is more. Group 0 goes too, or a colocated
/// partition would return.
fn maybe_resign(turn: &mut Turn, id: GroupId, responses: &Responses) {
    let Some((&applied, &node)) = responses.iter().map(|(node, applied)| (applied, node)).max() else { return };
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

//! Repairs the replicas that are [damaged](kernel::Replica::is_damaged) or [lack their
//! state](kernel::Replica::lacks_state), with snapshots from their leaders (decision 0052).
//!
//! Invariant: a damaged replica is replaced only by a complete state that has applied at least as much. Until then it
//! stays in use, so a repair needs no agreement with other nodes.
//!
//! A request for a snapshot may be lost, and the leader may change, so it is repeated until the transfer begins.

use std::collections::BTreeSet;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Index, Instant, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::{Entry, Mark, Replay};
use mvcc::{Engine, Machine};

use crate::group::Group;
use crate::protocol::{Effect, PeerMessage};
use crate::turn::Turn;

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// For this long after a request, a leader assumes that its sender still needs the repair.
const REQUEST_LIFETIME: Duration = Duration::from_secs(1);

/// Advances a received snapshot in `store` to `mark`, before it is installed. `load` reads the group's log, as for
/// [`Replay::next_commands`].
///
/// # Errors
/// The log or the store cannot be read, or a write failed.
pub fn replay_onto(
    store: &dyn Engine,
    mut replay: Replay,
    mark: &Mark,
    load: impl Fn(Index, Index) -> Result<Vec<Entry>, Fault>,
) -> Result<(), Fault> {
    let mut row = Vec::new();
    kernel::wire::encode_mark(mark, &mut row);
    let row = Bytes::from(row);
    let mut machine = Machine::open(store)?;
    while let Some(commands) = replay.next_commands(&load)? {
        let mut commands = commands.iter().peekable();
        loop {
            let mut apply = machine.begin(store.view())?;
            for command in commands.by_ref() {
                if !planted(Defect::RepairWithoutReplay) {
                    apply.command(command, false)?;
                }
                if apply.is_full() {
                    break;
                }
            }
            store.write(apply.finish(row.clone()).0)?;
            if commands.peek().is_none() {
                break;
            }
        }
    }
    Ok(())
}

#[derive(Debug, Default)]
pub(super) struct Repairs {
    next_request: Instant,
}

impl Repairs {
    pub(super) fn on_poll(&mut self, turn: &mut Turn) {
        if turn.now < self.next_request {
            return;
        }
        self.next_request = turn.now + REQUEST_INTERVAL;
        turn.groups.for_each_awake(|group| {
            group.repair_requests.retain(|_, at| turn.now.since(*at) < REQUEST_LIFETIME);
            turn.effects.extend(request(group, turn.config.id));
        });
    }
}

/// Requests a repair from a new leader at once. Otherwise that could pass the leadership back to this replica.
pub(crate) fn on_status_changed(turn: &mut Turn, id: GroupId) {
    turn.effects.extend(turn.groups.get(id).and_then(|group| request(group, turn.config.id)));
}

/// The request for a snapshot, if the replica on this node needs one and has a leader.
fn request(group: &Group, me: NodeId) -> Option<Effect> {
    if !group.replica.needs_repair() || group.incoming.as_ref().is_some_and(|it| it.ballot == group.replica.ballot()) {
        return None;
    }
    let request = PeerMessage::SnapshotRequest { group: group.id, replica: group.replica.replica_id() };
    Some(Effect::Send(group.remote_leader(me)?, request))
}

/// The host has lost rows of these groups, and of no other.
pub(crate) fn on_damage(turn: &mut Turn, damaged: &BTreeSet<GroupId>) {
    turn.groups.update_all(|group| {
        let was_damaged = group.replica.is_damaged();
        group.replica.set_damaged(damaged.contains(&group.id));
        group.replica.is_damaged() != was_damaged
    });
}

/// A leader that has applied nothing or is damaged has no state to send, and waits for the request to be repeated.
pub(crate) fn on_request(turn: &mut Turn, from: NodeId, group: GroupId, replica: ReplicaId) {
    let Some(group) = turn.groups.touch(group).filter(|group| group.replica.node_of(replica) == Some(from)) else {
        return;
    };
    group.repair_requests.insert(replica, turn.now);
    if group.applied > Index(0) && !group.replica.is_damaged() {
        group.replica.snapshot_requested(turn.now, replica);
    }
}

//! Requests that change the members or the leader of a group. The rules are in `group::membership` and
//! `group::leader_transfer`.

use base::{GroupId, NodeId};
use kernel::Refusal;

use crate::group::Transfer;
use crate::partitioned::Partitioned;
use crate::protocol::{Effect, Reconfiguration, Response, Ticket};
use crate::turn::Turn;

/// Starts a membership change, if this node leads. The response `Done` means that the change has started; it is
/// complete when the status shows it.
pub(crate) fn reconfigure(
    turn: &mut Turn,
    partitioned: Option<&Partitioned>,
    ticket: Ticket,
    id: GroupId,
    change: Reconfiguration,
) {
    // The planner would undo the change.
    if turn.config.topology.is_managed {
        return turn.reply(ticket, Response::Refused(Refusal::BadMembership));
    }
    let must_wait = |node| partitioned.is_some_and(|parts| !parts.colocation.may_promote(&turn.groups, node));
    let is_early = id == GroupId::META && matches!(change, Reconfiguration::Promote(node) if must_wait(node));
    let started = match turn.groups.touch(id) {
        Some(_) if is_early => Err(Refusal::MembershipBusy),
        Some(group) => group.reconfigure(turn.now, turn.config.id, change),
        None => Err(Refusal::NotLeader(None)),
    };
    turn.reply(ticket, started.map_or_else(Response::Refused, |()| Response::Done));
}

/// Starts a leadership transfer. The client gets its response when another node leads.
pub(crate) fn transfer_leadership(turn: &mut Turn, ticket: Ticket, id: GroupId, to: Option<NodeId>) {
    let deadline = turn.request_deadline();
    let Some(group) = turn.groups.touch(id) else {
        return turn.reply(ticket, Response::Refused(Refusal::NotLeader(None)));
    };
    let target = group.transfer_target(to, &turn.leader_order.outlying, |node| turn.peers.is_connected(node));
    let target = target.ok_or(Refusal::BadMembership);
    let started = target.and_then(|target| match group.stall.is_stuck(turn.now, group.applied) {
        true => group.replica.resign(turn.now, target),
        false => group.replica.transfer_leadership(turn.now, target),
    });
    match started {
        Ok(()) => group.transfers.push(Transfer { ticket, deadline }),
        Err(refusal) => turn.reply(ticket, Response::Refused(refusal)),
    }
}

/// Responds to the clients that wait for a transfer, if another node leads the group.
pub(crate) fn complete_transfers(turn: &mut Turn, id: GroupId) {
    if let Some(group) = turn.groups.get_mut(id).filter(|group| group.remote_leader(turn.config.id).is_some()) {
        turn.effects.extend(group.transfers.drain(..).map(|transfer| Effect::Reply(transfer.ticket, Response::Done)));
    }
}

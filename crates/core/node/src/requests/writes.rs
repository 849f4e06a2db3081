//! The path of a client's write into the log: proposed here, forwarded to the leader, or parked until one is known.
//!
//! Invariant: a write is proposed again only after proof that it is not in the log, so it is executed at most once.

use std::collections::BTreeSet;

use base::{ClusterVersion, GroupId, NodeId, limits};
use kernel::Refusal;

use crate::forward::{Forwarded, Forwards};
use crate::group::{LocalWrite, Queued};
use crate::partitioned::{Partitioned, Write};
use crate::protocol::{ForwardResult, PeerMessage, ReplyTo, Response, Uncertainty};
use crate::revision_oracle::split_authorized;
use crate::turn::Turn;

/// Routes writes, and tracks those of local clients that were forwarded to a leader.
#[derive(Debug)]
pub(crate) struct Writes {
    forwards: Forwards<LocalWrite>,
}

impl Writes {
    pub(crate) fn new(seed: u64) -> Self {
        Self { forwards: Forwards::new(seed) }
    }

    /// Queues a write for this leader's log, forwards it, or parks it. None of these has an effect yet, so a write may
    /// be routed again.
    pub(crate) fn route(&mut self, turn: &mut Turn, partitioned: Option<&mut Partitioned>, id: GroupId, write: Queued) {
        let Some(group) = turn.groups.touch(id) else {
            return turn.effects.push(write.reply.refused(Refusal::NotLeader(None)));
        };
        // A parked or forwarded write stays in memory until its response, even if its client has disconnected.
        let unstamped = partitioned.as_ref().map_or(0, |partitioned| partitioned.oracle.waiting_bytes());
        let held = self.forwards.bytes() + unstamped + group.parked_bytes();
        if turn.load.refuses_writes(id)
            || group.is_behind(turn.config.apply_backlog_max)
            || held > limits::UNCOMMITTED_BYTES_MAX
        {
            return turn.effects.push(write.reply.refused(Refusal::Overloaded));
        }
        if !group.leads() {
            return self.forward(turn, id, write);
        }
        let stamping = partitioned.filter(|all| id != GroupId::META && !all.oracle.is_bypassed_by(&write.payload));
        let Some(Partitioned { transactions, oracle, .. }) = stamping else {
            return group.enqueue(turn.now, write);
        };
        // While the oracle is unreachable, the write waits on its client's node, where it is certainly not applied.
        if matches!(write.reply, ReplyTo::Remote(..)) && !turn.can_reach_oracle() {
            return turn.effects.push(write.reply.refused(Refusal::NotReady));
        }
        transactions.admit_write(turn.now, oracle, id, Write::Client(write));
    }

    /// Forwards a local client's write to the leader, or parks it. A write that another node forwarded is refused.
    pub(crate) fn forward(&mut self, turn: &mut Turn, id: GroupId, write: Queued) {
        let Queued { reply, payload, deadline } = write;
        // An older leader would close the connection, and the outcome would be unknown.
        let supported = turn.groups.supported();
        let is_supported =
            supported >= ClusterVersion::LATEST || mvcc::since(&split_authorized(&payload).1) <= supported;
        let group = turn.groups.get_mut(id);
        let leader = group.as_ref().and_then(|group| group.remote_leader(turn.config.id));
        let (ReplyTo::Local(ticket), Some(group)) = (reply, group) else {
            return turn.effects.push(reply.refused(Refusal::NotLeader(leader)));
        };
        let Some(node) = leader.filter(|leader| is_supported && turn.peers.is_connected(*leader)) else {
            group.park(LocalWrite { ticket, payload, deadline });
            return turn.groups.mark_dirty(id);
        };
        // The payload is kept so that it can be resent after a refusal, which proves that it was not applied.
        let request = LocalWrite { ticket, payload: payload.clone(), deadline };
        let forward = self.forwards.add(Forwarded { group: id, node, deadline, bytes: payload.len(), request });
        turn.send(node, PeerMessage::Forward { id: forward, group: id, payload });
    }

    /// Proposes the queued writes of each group whose next round is due.
    pub(crate) fn propose_due(&mut self, turn: &mut Turn, mut partitioned: Option<&mut Partitioned>) {
        let mut returned = Vec::new();
        turn.groups.update_awake(|group| {
            let writes = group.take_due_writes(turn.now);
            let has_writes = !writes.is_empty();
            for write in writes {
                if let Some(partitioned) = &mut partitioned {
                    partitioned.oracle.on_proposing(&write.payload);
                }
                let unproposed = group.propose_write(turn.now, write.payload.clone(), write, &mut turn.effects);
                returned.extend(unproposed.map(|write| (group.id, write)));
            }
            has_writes
        });
        for (id, write) in returned {
            self.forward(turn, id, write);
        }
    }

    /// Handles the leader's response to a forwarded write.
    pub(crate) fn on_reply(&mut self, turn: &mut Turn, from: NodeId, id: u64, reply: ForwardResult) {
        let Some(Forwarded { group, request, .. }) = self.forwards.take(id, from) else { return };
        let LocalWrite { ticket, deadline, .. } = request;
        let unknown = Response::Unknown(Uncertainty::LeaderFailed);
        let group = turn.groups.touch(group);
        match reply {
            ForwardResult::Accepted { index, origin } => {
                // Otherwise the replica is deleted, the entry committed before this response arrived, or its position
                // belongs to another command.
                if !group.is_some_and(|it| index > it.handed && it.proposals.add(index, origin, ticket, deadline)) {
                    turn.reply(ticket, unknown);
                }
            }
            ForwardResult::Refused(Refusal::NotLeader(_) | Refusal::NotReady) => match group {
                // Not applied: retry when a leader is elected, or at the next poll.
                Some(group) => group.park(request),
                None => turn.reply(ticket, Response::Refused(Refusal::NotLeader(None))),
            },
            ForwardResult::UsersChanged => turn.reply(ticket, Response::UsersChanged),
            ForwardResult::Refused(refusal) => turn.reply(ticket, Response::Refused(refusal)),
        }
    }

    /// Routes all parked writes again.
    pub(crate) fn retry_parked(&mut self, turn: &mut Turn, mut partitioned: Option<&mut Partitioned>) {
        let mut parked = Vec::new();
        turn.groups.for_each_awake(|group| parked.extend(group.unpark().into_iter().map(|write| (group.id, write))));
        for (id, LocalWrite { ticket, payload, deadline }) in parked {
            let write = Queued { reply: ReplyTo::Local(ticket), payload, deadline };
            self.route(turn, partitioned.as_deref_mut(), id, write);
        }
    }

    pub(crate) fn on_peer_lost(&mut self, turn: &mut Turn, node: NodeId) {
        for forwarded in self.forwards.lost(node) {
            turn.reply(forwarded.request.ticket, Response::Unknown(Uncertainty::ConnectionLost));
        }
    }

    /// Responds to the writes that were forwarded to an unresponsive node, once their group has another leader.
    pub(crate) fn abandon(&mut self, turn: &mut Turn, unresponsive: &BTreeSet<NodeId>) {
        let has_leader = |group| turn.groups.leader(group).is_some_and(|leader| !unresponsive.contains(&leader));
        let abandoned = self.forwards.take_where(|write| unresponsive.contains(&write.node) && has_leader(write.group));
        for forwarded in abandoned {
            turn.reply(forwarded.request.ticket, Response::Unknown(Uncertainty::LeaderFailed));
        }
    }

    /// Responds to the forwarded writes whose deadline has passed.
    pub(crate) fn expire(&mut self, turn: &mut Turn) {
        for forwarded in self.forwards.expire(turn.now) {
            turn.reply(forwarded.request.ticket, Response::Unknown(Uncertainty::Timeout));
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.forwards.is_empty()
    }

    pub(crate) fn check(&self) {
        self.forwards.check();
    }
}

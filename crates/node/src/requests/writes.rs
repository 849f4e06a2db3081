//! The way of a client's write into the log: proposed here, handed to the leader, or parked until a leader is known.
//!
//! Invariant: a write is proposed again only after proof that it was not in the log, so it is executed at most once.

use base::{GroupId, Instant, NodeId, limits};
use bytes::Bytes;
use kernel::Refusal;

use crate::group::{self, Group, LocalWrite, Queued};
use crate::node::Node;
use crate::partitioned::oracle_driver::Write;
use crate::protocol::effect::{Effect, ReplyTo, Response, Uncertainty};
use crate::protocol::wire::{ForwardAnswer, PeerMessage};
use crate::requests::forward::Forwarded;

/// Puts a command into the log of this leader and notes who waits for it, or says why not.
pub(crate) fn propose(
    group: &mut Group,
    now: Instant,
    payload: Bytes,
    reply: ReplyTo,
    deadline: Instant,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let (index, origin) = group.replica.propose(now, payload)?;
    group.proposed(index);
    match reply {
        ReplyTo::Local(ticket) => {
            let added = group.proposals.add(index, origin, ticket, deadline);
            assert!(added, "the kernel gave {index}@{origin} away twice");
        }
        ReplyTo::Remote(node, id) => {
            // Sent after the append of this turn, on the same connection: it is there before the index can be applied.
            let answer = ForwardAnswer::Accepted { index, origin };
            effects.push(Effect::Send(node, PeerMessage::ForwardReply { id, answer }));
        }
    }
    Ok(())
}

impl Node {
    /// Proposes here, hands the command to the leader, or parks it until a leader is known. In all three cases nothing
    /// has happened yet, so the choice may be repeated.
    pub(crate) fn route_write(&mut self, now: Instant, id: GroupId, reply: ReplyTo, payload: Bytes, deadline: Instant) {
        let backlog_max = self.config.apply_backlog_max;
        let is_full = self.load.refuses_writes(id);
        let has_clock = self.clock.is_some();
        let forwarded = self.forwards.bytes() + self.bytes_without_revision();
        let Some(group) = self.touch(id) else {
            self.effects.push(group::refused(reply, Refusal::NotLeader(None)));
            return;
        };
        // What is parked or with the leader stays in memory until it is answered, also when its client has gone.
        let held = forwarded + group.parked_bytes();
        if is_full || group.is_behind(backlog_max) || held > limits::UNCOMMITTED_BYTES_MAX {
            self.effects.push(group::refused(reply, Refusal::Overloaded));
            return;
        }
        if group.leads() {
            let queued = Queued { reply, payload, deadline };
            if id == GroupId::META || !has_clock {
                return group.enqueue(now, queued);
            }
            // Without a clock the command is safer where its client is.
            if matches!(reply, ReplyTo::Remote(..)) && !self.can_ask_clock() {
                self.effects.push(group::refused(reply, Refusal::NotReady));
                return;
            }
            return self.write_in_partition(now, id, Write::Client(queued));
        }
        self.reroute(id, reply, payload, deadline);
    }

    /// Hands a write that cannot be proposed here to the leader, or parks it.
    pub(crate) fn reroute(&mut self, id: GroupId, reply: ReplyTo, payload: Bytes, deadline: Instant) {
        let group = self.groups.get_mut(&id).expect("routed to a known group");
        let leader = group.remote_leader(self.config.id);
        let ReplyTo::Local(ticket) = reply else {
            self.effects.push(group::refused(reply, Refusal::NotLeader(leader)));
            return;
        };
        match leader.filter(|leader| self.connected.contains_key(leader)) {
            Some(node) => {
                // Kept so that it can be sent again after a refusal, which is proof that nothing was done.
                let request = LocalWrite { ticket, payload: payload.clone(), deadline };
                let forwarded = Forwarded { group: id, node, deadline, bytes: payload.len(), request };
                let forward = self.forwards.add(forwarded);
                self.effects.push(Effect::Send(node, PeerMessage::Forward { id: forward, group: id, payload }));
            }
            None => {
                let group = self.touch(id).expect("routed to a known group");
                group.park(LocalWrite { ticket, payload, deadline });
            }
        }
    }

    /// Proposes the writes whose round it is.
    pub(crate) fn propose_due_writes(&mut self, now: Instant) {
        let mut refused = Vec::new();
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            for Queued { reply, payload, deadline } in group.take_due_writes(now) {
                if let Some(clock) = self.clock.as_mut().filter(|_| mvcc::changes_users(&payload)) {
                    clock.auth.changing();
                }
                match propose(group, now, payload.clone(), reply, deadline, &mut self.effects) {
                    Ok(()) => {}
                    // Not the leader any more: the write goes to the new leader.
                    Err(Refusal::NotLeader(_) | Refusal::NotReady) => refused.push((*id, reply, payload, deadline)),
                    Err(refusal) => self.effects.push(group::refused(reply, refusal)),
                }
                self.dirty.insert(*id);
            }
        }
        for (id, reply, payload, deadline) in refused {
            self.reroute(id, reply, payload, deadline);
        }
    }

    pub(crate) fn on_forward_reply(&mut self, from: NodeId, id: u64, answer: ForwardAnswer) {
        let Some(Forwarded { group, request, .. }) = self.forwards.take(id, from) else { return };
        let LocalWrite { ticket, deadline, .. } = request;
        self.dirty.insert(group);
        let group = self.groups.get_mut(&group).expect("forwarded for a known group");
        match answer {
            ForwardAnswer::Accepted { index, origin }
                if index > group.handed && group.proposals.add(index, origin, ticket, deadline) => {}
            // Decided before we knew that it was ours, or a place that is another command's: the outcome cannot be
            // told.
            ForwardAnswer::Accepted { .. } => {
                self.effects.push(Effect::Reply(ticket, Response::Unknown(Uncertainty::LeaderFailed)));
            }
            // Surely not done: try again when a leader shows up, at the latest at the next look at the waiters.
            ForwardAnswer::Refused(Refusal::NotLeader(_) | Refusal::NotReady) => {
                group.park(request);
            }
            ForwardAnswer::UsersChanged => self.effects.push(Effect::Reply(ticket, Response::UsersChanged)),
            ForwardAnswer::Refused(refusal) => self.effects.push(Effect::Reply(ticket, Response::Refused(refusal))),
        }
    }
}

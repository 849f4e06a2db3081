//! The state of leases: the leader's timers decide when a lease has expired, and a log entry then deletes it.
//!
//! - `timers`: the remaining time of each lease.
//! - `rounds`: renewals, queries and expiries, batched behind one leadership confirmation at a time.
//!
//! All leases belong to group 0. `requests::leases` drives this module, and `partitioned::lease_copies` handles leases
//! with keys in several partitions.

mod planted;
mod rounds;
mod timers;

use base::limits::LEASE_BATCH_MAX;
use base::planted::{Defect, planted};
use base::{ClusterVersion, GroupId, Instant, LeaseId, NodeId};
use kernel::Refusal;

use crate::protocol::{Effect, LeaseReply, LeaseRequestKind, PeerMessage, ReplyTo, Response};
use crate::turn::Turn;
pub(crate) use rounds::{Confirmation, FinishedRound, Leases, checkpoint, expiry};
pub use timers::lease_ttl_min_s;

/// The response to a request for a copy in a partition that this node does not hold, or that is retired.
pub(crate) const NOT_HERE: LeaseReply = LeaseReply::Refused(Refusal::NotLeader(None));

/// A response joins the message to its node if that is among this many last effects.
const JOINED_EFFECTS_MAX: usize = 64;

/// A lease request that waits for its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseRequest {
    pub(crate) reply: ReplyTo,
    pub(crate) lease: LeaseId,
    pub(crate) kind: LeaseRequestKind,
    pub(crate) deadline: Instant,
}

impl LeaseRequest {
    /// A request that another node has just forwarded.
    pub(crate) fn forwarded(turn: &Turn, from: NodeId, (id, lease, kind): (u64, LeaseId, LeaseRequestKind)) -> Self {
        Self { reply: ReplyTo::Remote(from, id), lease, kind, deadline: turn.request_deadline() }
    }

    /// Whether it asks for a copy in a partition that a split has replaced. The host must route its write again.
    pub(crate) fn is_for_retired(&self, turn: &Turn) -> bool {
        self.kind.wanted_copy().is_some_and(|(partition, _)| turn.is_retired(partition))
    }

    /// Sends the response to the client, or to the node that forwarded the request.
    pub(crate) fn respond(self, turn: &mut Turn, reply: LeaseReply) {
        let ticket = match self.reply {
            ReplyTo::Local(ticket) => ticket,
            ReplyTo::Remote(node, id) => return send_reply(turn, node, id, reply),
        };
        let response = match reply {
            LeaseReply::Times(times) => Response::Lease(Some(times)),
            LeaseReply::NotFound => Response::Lease(None),
            LeaseReply::Refused(refusal) => Response::Refused(refusal),
            // A correct leader sends this only for a copy, and `lease_copies` handles that case.
            LeaseReply::Noted(_) => Response::Refused(Refusal::NotLeader(None)),
        };
        turn.reply(ticket, response);
    }
}

/// Whether lease requests and their responses are sent in batches.
pub(crate) fn sends_batches(turn: &Turn) -> bool {
    turn.groups.get(GroupId::META).is_some_and(|meta| meta.version >= ClusterVersion::BATCHED_REQUESTS)
}

fn send_reply(turn: &mut Turn, node: NodeId, id: u64, reply: LeaseReply) {
    if !sends_batches(turn) {
        return turn.send(node, PeerMessage::LeaseReply { id, reply });
    }
    for effect in turn.effects.iter_mut().rev().take(JOINED_EFFECTS_MAX) {
        if let Effect::Send(to, PeerMessage::LeaseReplies(replies)) = effect
            && *to == node
            && replies.len() < LEASE_BATCH_MAX
        {
            return replies.push((id, reply));
        }
    }
    turn.send(node, PeerMessage::LeaseReplies(vec![(id, reply)]));
}

impl LeaseRequestKind {
    /// Whether the leader of group 0 must confirm its leadership first. `is_open`: it has the lease, which is not
    /// closing.
    ///
    /// The number of a copy comes from a committed note, and an outdated one is as harmless as a delayed copy. But a
    /// deposed leader may lack a grant, so it must not report that a lease does not exist.
    #[must_use]
    pub fn needs_confirmation(self, is_open: impl FnOnce() -> bool) -> bool {
        self.wanted_copy().is_none() || !(is_open() || planted(Defect::UnconfirmedNotFound))
    }

    /// For a request for a copy: its partition, and the number that it must exceed.
    #[must_use]
    pub const fn wanted_copy(self) -> Option<(GroupId, u64)> {
        match self {
            Self::EnsureCopy { partition, newer_than } => Some((partition, newer_than)),
            Self::SubmitCopy { partition } => Some((partition, 0)),
            Self::KeepAlive | Self::TimeToLive | Self::WaitUntilEnded | Self::WaitUntilDeleted => None,
        }
    }
}

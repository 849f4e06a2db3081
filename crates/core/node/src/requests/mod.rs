//! The handlers of client requests, whether they arrive from a local client or are forwarded by another node.
//!
//! - `writes`: proposes a write, forwards it to the leader, or parks it until a leader is known.
//! - `reads`: confirms leadership for linearizable reads.
//! - `leases`: renewals and other lease requests, and the expiry of leases.
//! - `membership`: membership changes and leadership transfers.
//!
//! Cross-partition reads and transactions are handled in `partitioned`.
//!
//! Invariant: each request of a local client gets exactly one response.

mod leases;
pub(crate) mod membership;
pub(crate) mod reads;
mod writes;

pub(crate) use leases::LeaseRequests;
pub(crate) use writes::Writes;

use crate::turn::Turn;

/// Responds to the requests that wait in a group and whose deadline has passed.
pub(crate) fn expire(turn: &mut Turn) {
    let is_reachable = |node| node == turn.config.id || turn.peers.is_alive(turn.now, node);
    turn.groups.wake_dirty();
    turn.groups.for_each_awake(|group| group.expire(turn.now, is_reachable, &mut turn.effects));
}

//! Snapshot transfers between nodes, for replicas that are too far behind for the log.
//!
//! - `send`: passes the host's chunks to the peer.
//! - `queue`: which replica gets the next snapshot.
//! - `receive`: passes the peer's chunks to the host, and installs the result.
//! - `repair`: requests snapshots for replicas whose state is damaged or lost.
//! - `rate`: their share of the budget for background work.
//!
//! Invariant: a node sends at most [`SNAPSHOTS_SENDING_MAX`](base::limits::SNAPSHOTS_SENDING_MAX) snapshots at a time,
//! and receives or installs at most [`SNAPSHOTS_RECEIVING_MAX`](base::limits::SNAPSHOTS_RECEIVING_MAX). Each side
//! enforces its own bound, so neither depends on the release of the other.
//!
//! The state of a transfer belongs to its group; see `group::snapshot_flow_control`. Events only update that state.
//! Whatever needs a slot or a share of the rate happens in [`Transfers::advance`].

mod queue;
mod rate;
mod receive;
pub(crate) mod repair;
mod send;

use base::{GroupId, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::Mark;

use crate::group::{Group, Incoming};
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, SnapshotId};
use crate::turn::Turn;
use rate::RateLimit;
use receive::Receiver;
use repair::Repairs;
use send::Sender;

/// The snapshot transfers of a node, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotCounts {
    /// Snapshots that are being sent.
    pub sending: usize,
    /// Snapshots that are being received or installed.
    pub receiving: usize,
    /// Replicas that wait for a snapshot from this node.
    pub waiting: usize,
}

/// The limits that the transfers of all groups share.
#[derive(Debug)]
pub(crate) struct Transfers {
    sender: Sender,
    receiver: Receiver,
    repairs: Repairs,
    rate: RateLimit,
    /// Whether [`Transfers::advance`] may have work. Most turns have none, and must not visit every group.
    is_due: bool,
    counts: SnapshotCounts,
}

impl Transfers {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            sender: Sender::new(seed),
            receiver: Receiver::default(),
            repairs: Repairs::default(),
            rate: RateLimit::default(),
            is_due: false,
            counts: SnapshotCounts::default(),
        }
    }

    /// Queues a snapshot for a replica of a group that this node leads.
    pub(crate) fn request(&mut self, group: &mut Group, to: ReplicaId, effects: &mut Vec<Effect>) {
        self.is_due = true;
        self.sender.request(group, to, effects);
    }

    /// The group's replica has handled a message, which may have reported that a snapshot is installed.
    pub(crate) fn on_group_message(&mut self, group: &Group) {
        self.is_due |= group.outgoing.values().any(|outgoing| send::has_caught_up(&group.replica, outgoing));
    }

    pub(crate) fn on_opened(&mut self, turn: &mut Turn, id: SnapshotId, mark: Mark) {
        self.is_due = true;
        send::on_opened(turn, id, mark);
    }

    pub(crate) fn on_chunk_read(&mut self, turn: &mut Turn, id: SnapshotId, chunk: Bytes, last: bool) {
        self.is_due = true;
        send::on_chunk_read(turn, &mut self.rate, id, chunk, last);
    }

    pub(crate) fn on_ack(&mut self, turn: &mut Turn, from: NodeId, id: SnapshotId, next: u64) {
        self.is_due = true;
        self.sender.on_ack(turn, from, id, next);
    }

    pub(crate) fn on_refused(&mut self, turn: &mut Turn, from: NodeId, id: SnapshotId) {
        self.is_due = true;
        self.sender.on_refused(turn, from, id);
    }

    /// Handles a chunk from a peer. `offered` becomes the group's incoming transfer if this chunk starts one.
    pub(crate) fn on_chunk(
        &mut self,
        turn: &mut Turn,
        group: GroupId,
        offered: Incoming,
        sequence: u64,
        chunk: Bytes,
        last: bool,
    ) {
        if self.receiver.admit(turn, group, offered, sequence) {
            self.is_due = true;
            receive::on_chunk(turn, &mut self.rate, group, sequence, chunk, last);
        }
    }

    pub(crate) fn on_written(&mut self, turn: &mut Turn, id: SnapshotId, sequence: u64) {
        self.is_due = true;
        receive::on_written(turn, id, sequence);
    }

    /// Moves the group to the installed snapshot. Returns the group and the mark of its state.
    pub(crate) fn on_installed(&mut self, turn: &mut Turn, id: SnapshotId) -> Option<(GroupId, Mark)> {
        self.is_due = true;
        receive::on_installed(turn, id)
    }

    /// The host has abandoned an outgoing or incoming snapshot.
    pub(crate) fn on_failed(&mut self, turn: &mut Turn, id: SnapshotId) {
        self.is_due = true;
        self.sender.abort(turn, id);
        receive::on_failed(turn, id);
    }

    /// Ends the transfers of a group that is dropped, in both directions.
    pub(crate) fn end_all(&mut self, group: &Group, effects: &mut Vec<Effect>) {
        self.is_due = true;
        effects.extend(group.outgoing.values().filter_map(send::close));
        receive::end(group, effects);
    }

    /// Time has passed, so timeouts and backoffs may have expired.
    pub(crate) fn on_poll(&mut self, turn: &mut Turn) {
        self.is_due = true;
        self.repairs.on_poll(turn);
    }

    /// Continues, ends and starts transfers, as far as the limits allow.
    pub(crate) fn advance(&mut self, turn: &mut Turn) {
        if !std::mem::take(&mut self.is_due) {
            return;
        }
        // Decided once for all transfers, so that the first ones cannot starve the others.
        let may_continue = self.rate.allows(turn.now);
        receive::advance(turn, may_continue);
        self.sender.advance(turn, &mut self.rate, may_continue);
        self.counts = SnapshotCounts {
            sending: send::count(&turn.groups),
            receiving: receive::count(&turn.groups),
            waiting: self.sender.waiting().map(|(_, count)| count).sum(),
        };
    }

    /// Whether a transfer could start without a further event, so that the node must poll.
    pub(crate) fn has_waiters(&self, peers: &Peers) -> bool {
        self.sender.waiting().any(|(node, _)| peers.is_connected(node))
    }

    /// As of the end of the last turn.
    pub(crate) const fn counts(&self) -> SnapshotCounts {
        self.counts
    }
}

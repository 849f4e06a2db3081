//! The share of the [budget](crate::budget) that all snapshot transfers of a node spend, in both directions.
//!
//! The size of a chunk is known only after it is read or received, so the transfers may overdraw their share. The
//! overdraft is at most one window for each transfer, and no transfer continues before it is repaid.

use base::{GroupId, Instant};
use placement::Intent;

use crate::budget::Bucket;
use crate::turn::Turn;

#[derive(Debug, Default)]
pub(super) struct RateLimit(Bucket);

impl RateLimit {
    /// Whether transfers may continue now.
    pub(super) fn allows(&self, now: Instant) -> bool {
        self.0.delay(now).is_zero()
    }

    /// Counts a chunk that was sent or received.
    pub(super) fn charge(&mut self, turn: &Turn, is_repair: bool, bytes: usize) {
        self.0.charge(turn.now, bytes as u64, turn.budget.snapshot_share(is_repair));
    }
}

/// Whether a snapshot restores redundancy: it is for a voter, for group 0, which every node needs, or for a partition
/// that has lost a replica.
pub(super) fn is_repair(turn: &Turn, group: GroupId, is_for_voter: bool) -> bool {
    let topology = &turn.config.topology;
    let is_alive = |node: &_| topology.nodes.get(node).is_some_and(|it| !it.is_dead && it.intent != Intent::Remove);
    let is_degraded = topology
        .rows
        .get(&group)
        .is_some_and(|row| row.voters().filter(is_alive).count() < row.voters().count().max(row.target.len()));
    group == GroupId::META || is_for_voter || is_degraded
}

//! The receiving side of snapshot transfers: has the host store the peer's chunks, and then install them.
//!
//! Invariant: a snapshot replaces the state only if all its chunks are stored, the replica still needs it, and its log
//! has a durable record.
//!
//! A transfer occupies a slot from its first chunk until it is installed, because its rows take disk space for that
//! long. An offer that finds no slot is refused, and the leader repeats it. The rate limit delays acknowledgements,
//! which slows down senders of any release.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, limits};
use bytes::Bytes;
use kernel::Mark;

use super::rate::{RateLimit, is_repair};
use crate::group::{Group, Groups, Incoming};
use crate::protocol::{Effect, PeerMessage, SnapshotId};
use crate::turn::Turn;

/// How long a slot is reserved for group 0 after its snapshot found none. This exceeds a sender's longest backoff.
const RESERVATION: Duration = Duration::from_secs(2);

/// Admits the transfers to this node.
#[derive(Debug, Default)]
pub(super) struct Receiver {
    /// Until then partitions leave one slot free. Otherwise their leaders could keep the leader of group 0 waiting.
    reserved_until: Instant,
}

impl Receiver {
    /// Whether a chunk belongs to the group's incoming transfer, or starts one. Refuses any other chunk.
    pub(super) fn admit(&mut self, turn: &mut Turn, id: GroupId, offered: Incoming, sequence: u64) -> bool {
        // A snapshot for an earlier replica on this node would give the new one the ballot of a leader that still
        // counts the earlier one as a voter.
        let is_meant =
            |group: &&mut Group| group.replica.replica_id() == offered.to || planted(Defect::SnapshotForNode);
        let Some(group) = turn.groups.touch(id).filter(is_meant) else {
            turn.send(offered.from, PeerMessage::SnapshotRefused { id: offered.id });
            return false;
        };
        let current = group.incoming.as_ref();
        if current.is_some_and(|current| current.id == offered.id) {
            return true;
        }
        let stays = current.is_some_and(|current| current.installing || current.ballot > offered.ballot);
        let (is_wanted, has_slot) = (group.replica.wants_snapshot(&offered.mark), current.is_some());
        if sequence != 0 || stays || !is_wanted || !(has_slot || self.claim_slot(turn, id)) {
            turn.send(offered.from, PeerMessage::SnapshotRefused { id: offered.id });
            return false;
        }
        let replaced = turn.groups.touch(id).and_then(|group| {
            group.replica.snapshot_offered();
            group.incoming.replace(offered)
        });
        assert!(
            replaced.as_ref().is_none_or(|it| !it.installing),
            "a snapshot of {id} is replaced during its installation"
        );
        turn.effects.extend(replaced.map(|replaced| Effect::SnapshotDiscard(replaced.id)));
        true
    }

    /// Whether a group may start to receive. If necessary, transfers that are unlikely to finish are dropped.
    fn claim_slot(&mut self, turn: &mut Turn, id: GroupId) -> bool {
        let is_reserved = id != GroupId::META && turn.now < self.reserved_until;
        let slots = limits::SNAPSHOTS_RECEIVING_MAX - usize::from(is_reserved);
        while count(&turn.groups) >= slots && evict_stalled(turn) {}
        let is_free = count(&turn.groups) < slots || planted(Defect::SnapshotsReceivedUnbounded);
        if id == GroupId::META {
            self.reserved_until = if is_free { turn.now } else { turn.now + RESERVATION };
        }
        is_free
    }
}

/// Handles a chunk of the group's incoming transfer.
pub(super) fn on_chunk(turn: &mut Turn, rate: &mut RateLimit, group: GroupId, sequence: u64, chunk: Bytes, last: bool) {
    let Some(incoming) = turn.groups.get_mut(group).and_then(|group| group.incoming.as_mut()) else { return };
    if incoming.accept(sequence, last, turn.now) {
        let (id, is_voter) = (incoming.id, incoming.mark.membership.is_voter(incoming.to));
        turn.budget.on_chunk(turn.now, chunk.len() as u64);
        rate.charge(turn, is_repair(turn, group, is_voter), chunk.len());
        turn.effects.push(Effect::SnapshotWrite { group, id, sequence, chunk });
    } else {
        turn.effects.push(acknowledge(incoming));
    }
}

pub(super) fn on_written(turn: &mut Turn, id: SnapshotId, sequence: u64) {
    if let Some(incoming) = turn.groups.find_mut(receives(id)).and_then(|group| group.incoming.as_mut()) {
        incoming.stored(sequence);
    }
}

/// Discards abandoned transfers. If `may_continue` is set, acknowledges the stored chunks, and has the host install or
/// discard the snapshots that are complete.
pub(super) fn advance(turn: &mut Turn, may_continue: bool) {
    turn.groups.for_each_awake(|group| {
        if let Some(incoming) = group.incoming.take_if(|incoming| incoming.is_abandoned(turn.now)) {
            turn.effects.push(Effect::SnapshotDiscard(incoming.id));
        }
        let Some(incoming) = group.incoming.as_mut().filter(|_| may_continue && group.replica.may_install()) else {
            return;
        };
        if !incoming.acknowledge_stored() {
            return;
        }
        turn.effects.push(acknowledge(incoming));
        if !incoming.is_complete() {
            return;
        }
        assert!(!incoming.installing, "a snapshot of {} is installed twice", group.id);
        let id = incoming.id;
        let is_news = incoming.mark.position.index > group.handed || group.replica.is_damaged();
        if !is_news || !group.replica.wants_snapshot(&incoming.mark) {
            turn.effects.push(Effect::Send(incoming.from, PeerMessage::SnapshotRefused { id }));
            turn.effects.push(Effect::SnapshotDiscard(id));
            group.incoming = None;
            return;
        }
        incoming.mark = group.replica.mark_to_install(incoming.mark.clone());
        let replay = group.replica.replay_after(&incoming.mark).map(Box::new);
        let mark = match replay {
            Some(_) => group.replica.mark_to_install(group.replica.mark().clone()),
            None => incoming.mark.clone(),
        };
        turn.effects.push(Effect::SnapshotInstall { group: group.id, id, mark, replay });
        incoming.installing = true;
        group.replica.snapshot_installing(true);
    });
}

/// Moves the group to the installed snapshot. Returns the group and the mark of its state.
pub(super) fn on_installed(turn: &mut Turn, id: SnapshotId) -> Option<(GroupId, Mark)> {
    let group = turn.groups.find_mut(receives(id))?;
    let Incoming { ballot, mark, .. } = group.incoming.take()?;
    group.on_installed(turn.now, ballot, mark, &mut turn.effects);
    let mark = group.replica.mark().clone();
    let group = group.id;
    turn.groups.mark_dirty(group);
    Some((group, mark))
}

pub(super) fn on_failed(turn: &mut Turn, id: SnapshotId) {
    let Some(group) = turn.groups.find_mut(receives(id)) else { return };
    let Some(incoming) = group.incoming.take() else { return };
    group.replica.snapshot_installing(false);
    let group = group.id;
    turn.groups.mark_dirty(group);
    turn.send(incoming.from, PeerMessage::SnapshotRefused { id });
    // The failure may be that of an earlier attempt with the same id, and then the host still has this one.
    turn.effects.push(Effect::SnapshotDiscard(id));
}

/// Ends the transfer to a replica that is deleted. The host completes an installation before the deletion.
pub(super) fn end(group: &Group, effects: &mut Vec<Effect>) {
    let Some(incoming) = &group.incoming else { return };
    effects.push(Effect::Send(incoming.from, PeerMessage::SnapshotRefused { id: incoming.id }));
    effects.extend((!incoming.installing).then_some(Effect::SnapshotDiscard(incoming.id)));
}

/// The number of occupied slots.
pub(super) fn count(groups: &Groups) -> usize {
    groups.iter().filter(|group| group.incoming.is_some()).count()
}

/// Drops one transfer whose sender is silent or deposed, or that the log has overtaken. Returns whether there was one.
fn evict_stalled(turn: &mut Turn) -> bool {
    let is_stalled = |group: &Group| {
        group.incoming.as_ref().filter(|incoming| !incoming.installing).is_some_and(|incoming| {
            incoming.is_stalled(turn.now)
                || incoming.ballot < group.replica.ballot()
                || !group.replica.wants_snapshot(&incoming.mark)
        })
    };
    let Some(incoming) = turn.groups.find_mut(is_stalled).and_then(|group| group.incoming.take()) else { return false };
    turn.effects.push(Effect::SnapshotDiscard(incoming.id));
    turn.send(incoming.from, PeerMessage::SnapshotRefused { id: incoming.id });
    true
}

fn acknowledge(incoming: &Incoming) -> Effect {
    Effect::Send(incoming.from, PeerMessage::SnapshotAck { id: incoming.id, next: incoming.next() })
}

fn receives(id: SnapshotId) -> impl Fn(&Group) -> bool {
    move |group| group.incoming.as_ref().is_some_and(|incoming| incoming.id == id)
}

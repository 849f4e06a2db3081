//! Linearizable reads of one group. The reads of a round share one leadership confirmation; `group::reads` holds them.

use base::{GroupId, Index};
use kernel::{ReadId, Refusal};

use crate::group::{Group, Reader};
use crate::protocol::{Effect, Response};
use crate::turn::Turn;

pub(crate) fn on_request(turn: &mut Turn, id: GroupId, reader: Reader) {
    let Some(group) = turn.groups.touch(id) else {
        return turn.reply(reader.ticket, Response::Refused(Refusal::NotLeader(None)));
    };
    group.reads.arrive(reader);
    group.read_pace.wait(turn.now);
}

/// Requests a leadership confirmation in each group whose next round of reads is due.
pub(crate) fn start_rounds(turn: &mut Turn) {
    let now = turn.now;
    turn.groups.update_awake(|group| {
        if !group.reads.is_confirming() {
            group.read_pace.finish(now);
        }
        // Reads without a due time were just refused by the kernel, and wait for `retry`.
        if !group.reads.has_arrived() || group.read_pace.due().is_none_or(|due| now < due) {
            return false;
        }
        let Some(read) = group.confirm_leadership(now, &mut turn.next_read) else {
            group.read_pace.start(now, 0);
            return false;
        };
        let readers = group.reads.take_arrived();
        group.read_pace.start(now, readers.len());
        group.reads.confirming(read, readers);
        true
    });
}

/// Handles the result of a confirmation: the read index, or `None` if it failed. Failed reads wait for [`retry`].
pub(crate) fn on_confirmation(group: &mut Group, read: ReadId, at: Option<Index>, effects: &mut Vec<Effect>) {
    let Some(at) = at else { return group.reads.failed(read) };
    effects.extend(group.reads.confirmed(read, at, group.applied).into_iter().map(Reader::ready));
}

/// A read index may name an entry that is lost with its leader. The reads that wait for one then wait for [`retry`].
pub(crate) fn on_status_changed(turn: &mut Turn, id: GroupId) {
    if let Some(group) = turn.groups.get_mut(id) {
        group.reads.on_leader_changed(group.replica.commit_index());
    }
}

/// Schedules another round for the reads whose confirmation was refused or failed.
pub(crate) fn retry(turn: &mut Turn) {
    turn.groups.update_awake(|group| {
        let has_reads = group.reads.has_arrived();
        if has_reads {
            group.read_pace.wait(turn.now);
        }
        has_reads
    });
}

//! Invariant I10: everything that a message promises must be durable at its sender when it is sent, whether or not a
//! crash follows.

use base::{Ballot, Index};
use kernel::{Body, Entry, LogImage, Message, Protocol};

use crate::disk::Disk;

/// Describes a promise in `message` that would not survive a power failure. `commit` is the sender's commit index.
///
/// A promise that a higher one has overtaken is no longer visible on the disk and need not be.
pub(crate) fn broken_promise(disk: &Disk, commit: Index, message: &Message) -> Option<String> {
    let durable = &disk.durable;
    // A log that does not reach the state machine's mark is replaced by it at the next start.
    let held = durable.last().max(disk.flushed.position.index);
    let (promised, ballot) = (durable.promised, message.ballot);
    let is_overtaken = promised > ballot;
    let is_kept = match &message.body {
        Body::Elect { .. } => promised >= ballot,
        Body::ElectReply { granted: true, accepted, suffix, .. } => {
            is_overtaken || (promised == ballot && durable.accepted == *accepted && shows(durable, &suffix.entries))
        }
        Body::FetchLogReply { entries, .. } => is_overtaken || (promised == ballot && shows(durable, entries)),
        Body::AppendReply { ok: true, matched, .. } => {
            let accepted = *matched <= commit || is_accepted(message.protocol, durable, *matched, ballot);
            is_overtaken || (promised == ballot && held >= *matched && accepted)
        }
        Body::AppendReply { ok: false, promised: reported, .. }
        | Body::ElectReply { granted: false, promised: reported, .. }
        | Body::PreVoteReply { promised: reported, .. } => promised >= *reported,
        Body::SnapshotInstalled { position } => {
            // A damaged replica that has applied the snapshot's entries itself keeps them in its log.
            let is_kept = durable.log.get(&position.index).is_some_and(|entry| entry.position() == *position);
            durable.base.index >= position.index || is_kept && disk.flushed.position.index >= position.index
        }
        Body::PreVote { .. }
        | Body::FetchLog { .. }
        | Body::Append { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexReply { .. }
        | Body::TimeoutNow { .. }
        | Body::FetchMark { .. }
        | Body::FetchMarkReply { .. }
        | Body::Reminder { .. }
        | Body::Removed { .. } => true,
    };
    (!is_kept).then(|| {
        let from = message.from.0;
        let last = durable.last();
        format!("I10: host {from} promises what is not durable (that is {promised}, log to {last}): {:?}", message.body)
    })
}

/// Whether the durable log contains the entries that a vote reports.
fn shows(durable: &LogImage, entries: &[Entry]) -> bool {
    entries.iter().all(|entry| entry.index <= durable.base.index || durable.log.get(&entry.index) == Some(entry))
}

/// Whether the entry was durably accepted in `ballot`, for the protocols that record this.
fn is_accepted(protocol: Protocol, durable: &LogImage, matched: Index, ballot: Ballot) -> bool {
    match protocol {
        Protocol::Raft | Protocol::Zab => true,
        Protocol::MultiPaxos => durable.log.get(&matched).is_some_and(|entry| entry.stamp == ballot),
        Protocol::PaxosRaft => durable.accepted == ballot,
    }
}

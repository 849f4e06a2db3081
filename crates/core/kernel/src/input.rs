//! Validates an incoming message before it is interpreted. Anything may arrive: a message from before a restart, from a
//! removed replica or from another protocol, or bytes that happened to decode.

use base::{Ballot, Index};

use crate::entry::Entry;
use crate::message::{Body, Message};
use crate::replica::Replica;

/// Counting cannot reach rounds, indexes or confirmation numbers above this. Rejecting them keeps one corrupt message
/// from exhausting a counter, and sums from overflowing.
const COUNTER_MAX: u64 = 1 << 62;

impl Replica {
    /// Whether the message is for this replica and consistent in itself.
    pub(crate) fn is_plausible(&self, message: &Message) -> bool {
        message.group == self.config.group
            && message.protocol == self.config.protocol
            && message.to == self.id()
            && message.from != self.id()
            && countable(message.ballot)
            && body_is_plausible(message.ballot, &message.body)
    }
}

fn countable(ballot: Ballot) -> bool {
    ballot.round < COUNTER_MAX
}

fn reachable(index: Index) -> bool {
    index.0 < COUNTER_MAX
}

fn body_is_plausible(ballot: Ballot, body: &Body) -> bool {
    match body {
        Body::PreVote { last, commit, membership, .. } | Body::Elect { last, commit, membership, .. } => {
            last.stamp < ballot && reachable(last.index) && reachable(*commit) && reachable(*membership)
        }
        Body::PreVoteReply { promised, .. } => countable(*promised),
        Body::ElectReply { promised, last, suffix, .. } => {
            countable(*promised)
                && reachable(last.index)
                && reachable(suffix.from)
                && are_consecutive(ballot, suffix.from, &suffix.entries)
        }
        Body::FetchLog { from } => reachable(*from),
        Body::FetchLogReply { from, entries } => reachable(*from) && are_consecutive(ballot, *from, entries),
        Body::Append { prev, entries, commit, sync_index, confirm_seq, .. } => {
            prev.stamp <= ballot
                && reachable(prev.index)
                && reachable(*commit)
                && reachable(*sync_index)
                && *confirm_seq < COUNTER_MAX
                && are_consecutive(ballot, prev.index.next(), entries)
        }
        Body::AppendReply { matched, hint, promised, confirm_seq, .. } => {
            reachable(*matched) && reachable(hint.index) && countable(*promised) && *confirm_seq < COUNTER_MAX
        }
        Body::ReadIndex { .. } => true,
        Body::ReadIndexReply { at, .. } => at.is_ok_and(reachable) || at.is_err(),
        Body::TimeoutNow { last } => reachable(last.index),
        Body::SnapshotInstalled { position } | Body::FetchMark { base: position } => reachable(position.index),
        Body::Removed { index } | Body::Reminder { matched: index } => reachable(*index),
        Body::FetchMarkReply { mark } => {
            reachable(mark.position.index) && mark.membership.index <= mark.position.index && mark.membership.is_sound()
        }
    }
}

/// Entries follow each other from `first` on without a gap, and none is younger than the leader that sends it.
fn are_consecutive(ballot: Ballot, first: Index, entries: &[Entry]) -> bool {
    let mut next = first;
    entries.iter().all(|entry| {
        let follows = entry.index == next;
        next = next.next();
        follows && entry.origin <= entry.stamp && entry.stamp <= ballot && reachable(entry.index)
    })
}

//! Multi-Paxos over a log (Lamport, "The part-time parliament", 1998, and "Paxos made simple", 2001; for the log
//! structure, Howard and Mortier, "Paxos vs Raft", 2020).
//!
//! Every slot of the log is one instance of Paxos. A promise covers all slots at once, so prepare is `Elect` and a
//! promise is a vote that carries what the voter accepted: its entries after the candidate's commit index. For each
//! slot the candidate takes the entry with the highest stamp, stamps it with its own ballot and proposes it again. An
//! append means "accept these in my ballot", whatever stamps its entries carry.
//!
//! Why nothing chosen is lost: if a value is chosen in slot i, every later quorum of votes contains a replica that
//! accepted it there, or something of a higher ballot, and by induction over ballots that is the same value. This
//! depends on three things that Raft does differently, and that must not be mixed with Raft's rules:
//! - *Slots are overwritten one by one and the suffix stays* ([`accept`]). Truncating at the first conflict revokes
//!   acceptances: F holds x and y, y is chosen by F and G; a leader whose first append holds only x makes F forget y.
//! - *Logs are merged by slot*, never adopted whole: after restamping, "best last stamp" does not mean "has all".
//! - *Stamps at or below the commit index are never compared*: they differ between replicas that agree.
//!
//! In-order acceptance is kept nevertheless: a follower acknowledges index i only if every slot from its commit index
//! up to i carries the leader's ballot, and a log has no holes. So a vote is one contiguous run of entries.
//!
//! Unlike the textbook: one ballot for all slots, no holes and so no no-op fillers, an
//! [`EntryKind::EpochStart`](crate::EntryKind::EpochStart) at the start of every ballot, and no separate learners: the
//! commit index replaces them. Not implemented: a record that changes stamps without their payloads. What a new leader
//! restamps is rewritten in full; that is at most what was undecided.
//!
//! The cost: votes carry entries, so a candidate that lags costs time, and undecided entries of a dead leader are
//! committed by its successor more often than in Raft. The benefit: any replica that reaches a quorum can lead, however
//! far it lags, unless what it lacks is no longer in the voters' memory; then it gets no vote and waits for a leader's
//! snapshot.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{Ballot, Index, ReplicaId};

use super::{AcceptPlan, AppendView, Claim, Grant, LogPlan, LogView, Vote, suffix_after};
use crate::entry::Position;

/// Votes for any candidate above the promise, if the entries that it lacks can be sent.
pub(super) fn grant(me: &LogView<'_>, claim: &Claim) -> Grant {
    suffix_after(me.log, claim.commit)
}

/// Phase 1b to 2a: for each undecided slot the entry of the highest stamp, proposed again under `ballot`. Own entries
/// count like a vote. Logs have no holes, so the log ends before the first slot that no voter has.
pub(super) fn build_log(me: &LogView<'_>, votes: &BTreeMap<ReplicaId, &Vote>, ballot: Ballot) -> LogPlan {
    if planted(Defect::PaxosWholeLog) {
        return super::planted::whole_log(me, votes);
    }
    let first = me.commit.next();
    let mut own = me.log.iter_from(first);
    let mut adopt = Vec::new();
    for index in (first.0..).map(Index) {
        let mine = own.next();
        let known = mine.into_iter().chain(votes.values().filter_map(|vote| vote.at(index)));
        // Equal stamps mean equal entries: which of them is taken does not matter.
        let highest = known.max_by_key(|entry| match planted(Defect::IgnoreHighestStamp) {
            false => entry.stamp,
            true => super::planted::inverted(entry.stamp),
        });
        let Some(mut highest) = highest.cloned() else { break };
        if planted(Defect::NoOpFill) && mine.is_none() {
            super::planted::make_no_op(&mut highest, ballot);
        }
        adopt.push(highest);
    }
    LogPlan { keep_to: me.log.last(), adopt, restamp_from: Some(first), accepted: None, fetch_from: None }
}

/// Phase 2b. The slots from the commit index up to the verified point carry the leader's ballot: they are its. An
/// append must connect there; it overwrites slot by slot.
pub(super) fn accept(me: &LogView<'_>, append: &AppendView<'_>) -> AcceptPlan {
    let verified = me.log.stamped_until(me.commit.next(), append.ballot);
    let prev = append.prev.index;
    if prev > verified {
        // The leader's own ballot as the stamp means that the logs match here without a comparison.
        return AcceptPlan::Reject { hint: Position { index: verified, stamp: append.ballot } };
    }
    let end = Index(prev.0 + append.entries.len() as u64);
    let skip = usize::try_from(verified.min(end).0 - prev.0).expect("no more than there are entries");
    let matched = end.max(verified);
    // Past the log that the leader was elected with, older acceptances are irrelevant: none of its voters had one
    // there, so nothing was chosen. They are truncated, so that the log ends where the leader's does.
    let is_stale_tail = matched >= append.sync_index && me.log.last() > matched;
    let mut truncate_from = is_stale_tail.then(|| matched.next());
    if planted(Defect::PaxosTruncates) && verified < end.min(me.log.last()) {
        truncate_from = Some(verified.max(prev).next());
    }
    AcceptPlan::Write { truncate_from, skip, restamp: Some(append.ballot), accepted: None, matched }
}

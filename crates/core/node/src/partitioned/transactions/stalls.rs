//! Keeps the ends of leases from waiting for a *stalled* transaction: one that stays open, usually because another of
//! its partitions is lost.
//!
//! The end of leases blocks only their keys, but all of them wait if one does, and a joint end also keeps its records
//! open in its other partitions. So a partition with a stalled transaction refuses joint ends. The leader of group 0
//! then ends the leases in each partition separately, and here with a plain write: the state machine skips the leases
//! that open transactions use.
//!
//! Invariant: a plain end is still ordered by revision with every transaction that uses its keys. One that prepares
//! later has a higher revision and sees the end. One that has finished earlier committed below it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, Part, choose_branches};
use mvcc::{Command, LeaseInstance, LeaseStep, Reject};
use txn::{Entry, Footprint, Prepare, Progress, Record, Response, Txn, Vote, VoteKind};

use super::Transactions;
use super::site::Site;
use crate::partitioned::oracle_driver::{OracleDriver, Write};
use crate::revision_oracle::split_authorized;
use crate::turn::Turn;

/// For how many election timeouts the end of a lease waits for a partition without a leader, or for a transaction.
pub(crate) const ELECTIONS_AWAITED: u32 = 4;

impl Site {
    /// Whether the partition has a stalled transaction.
    pub(super) fn is_stalled(&self) -> bool {
        self.last_stall.is_some_and(|id| self.known.open.contains_key(&id))
    }

    /// The refusal of a joint end beside a stalled locking record, where no prepare can enter the log. Without it, the
    /// leader of group 0 would repeat that end for as long as the stall lasts, and begin no other.
    ///
    /// This vote is in no log. The abort is still safe with decision records, because only the coordinator can propose
    /// a commit to them, and it ignores the vote once it has.
    pub(super) fn unlogged_refusal(&self, part: &Prepare) -> Option<Response> {
        let has_locking = self.is_stalled() && !self.participant.has_ordered();
        let is_refused = has_locking && !part.txn.acceptors().is_empty() && is_joint_end(part);
        let vote = Vote { revision: part.txn.begin, evaluation: Bytes::new(), kind: VoteKind::Abort };
        is_refused.then_some(Response::Prepared(vote))
    }

    /// Keeps transactions out of the queue behind the records that have been open for `age_max`. Returns the
    /// ends of leases to veto, because they may be waiting there for a stalled one.
    fn contain_stalls(&mut self, now: Instant, age_max: Duration) -> Vec<Txn> {
        let is_stalled = self.is_stalled();
        let mut ends = Vec::new();
        for (id, (since, record)) in &self.known.open {
            if now >= *since + age_max {
                self.participant.mark_stalled(*id);
            }
            if is_stalled
                && let Record { txn, vote: None, progress: Progress::Open { operations, .. } } = &**record
                && Part::decode(operations.clone()).is_ok_and(|part| !part.ends().is_empty())
            {
                ends.push(txn.clone());
            }
        }
        ends
    }
}

impl Transactions {
    /// Finds the stalled transactions of the partitions that this node leads, and admits the ends that wait for them
    /// again.
    pub(crate) fn detect_stalls(&mut self, turn: &mut Turn, oracle: &mut OracleDriver) {
        let (now, timeout) = (turn.now, ELECTIONS_AWAITED * turn.peers.silence_max);
        for group in self.active.clone() {
            let Some(site) = self.sites.get_mut(&group).filter(|site| site.leads()) else { continue };
            let was_stalled = site.is_stalled();
            let old = site.known.open.iter().find(|(_, (since, _))| now >= *since + timeout);
            let old = old.filter(|_| !planted(Defect::EndWaitsForStalled));
            site.last_stall = old.map(|(txn, _)| *txn);
            if site.participant.has_ordered() {
                for txn in site.contain_stalls(now, turn.peers.silence_max) {
                    self.append(turn, group, Entry::Veto(txn));
                }
                continue;
            }
            if was_stalled || site.last_stall.is_none() {
                continue;
            }
            // An end waits for a locking record with the whole partition, and so does every later write.
            for write in site.participant.take_writes(is_end) {
                oracle.release(&write);
                self.admit_write(now, oracle, group, write);
            }
        }
    }

    /// Removes and returns the partitions that have refused a joint end of this node.
    pub(crate) fn take_stalled(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.stalled)
    }
}

/// Whether a write ends leases in one partition.
pub(super) fn is_end(write: &Write) -> bool {
    ends(write).is_some()
}

/// The copies of leases that a write ends, if it is such a write.
pub(super) fn ends(write: &Write) -> Option<Vec<LeaseInstance>> {
    let payload = match write {
        Write::Client(queued) => &queued.payload,
        Write::Internal(payload) => payload,
        Write::Prepare(_) => return None,
    };
    // The mark of a client's write fails to decode at its first byte.
    if let Ok(Command::LeaseStep(LeaseStep::End(ends))) = Command::decode(payload.clone()) { Some(ends) } else { None }
}

/// Replaces the part of a joint end by one that uses no keys and votes against its transaction.
pub(super) fn refuse_joint_end(part: &mut Prepare) {
    if is_joint_end(part) {
        part.footprint = Footprint::default();
        part.operations = Part::unauthorized().encode();
    }
}

/// The partitions whose votes come from [`refuse_joint_end`] or [`Site::unlogged_refusal`]. A joint end has no
/// client that could lose a permission.
pub(super) fn refusing(votes: &BTreeMap<GroupId, Vote>) -> Vec<GroupId> {
    let is_refusal = |vote: &Vote| {
        if vote.kind == VoteKind::Abort && vote.evaluation.is_empty() {
            return true;
        }
        let evaluation = Evaluation::decode(vote.evaluation.clone());
        evaluation.is_ok_and(|evaluation| choose_branches([&evaluation]) == Err(Reject::OldAuthRevision))
    };
    votes.iter().filter(|(_, vote)| is_refusal(vote)).map(|(group, _)| *group).collect()
}

fn is_joint_end(part: &Prepare) -> bool {
    let is_from_client = split_authorized(&part.operations).0.is_some();
    !is_from_client && Part::decode(part.operations.clone()).is_ok_and(|part| !part.ends().is_empty())
}

//! What the results of applied entries mean to clients and to the history.
//!
//! Invariant Q13: a plain end skips only a lease that an open record uses.

use base::Revision;
use mvcc::{Need, OutcomeResult, Reject, SplitState, TxnStep};
use txn::{Entry, Footprint, Outcome, Progress, Record, Span, VoteKind};

use super::clients::request_of;
use super::replica::{Replica, pairs_at};
use super::requests::{START, copy_in, index_of};
use super::world::State;
use super::{Config, Situation};
use crate::split::store::fault;

impl State {
    pub(super) fn on_written(
        &mut self,
        config: &Config,
        request: usize,
        at: Revision,
        result: &OutcomeResult,
    ) -> Result<(), String> {
        match result {
            OutcomeResult::Rejected(Reject::Conflict) => {
                self.see(true, Situation::Conflict);
                self.begin(config, request, None)
            }
            OutcomeResult::LeaseExpire(0) => {
                if self.has_copy(config, request, false)? {
                    self.see(true, Situation::EndSkipped);
                    self.check_skipped(config, request)?;
                }
                self.pending.remove(&request);
                Ok(())
            }
            // No client gets this count. It includes a lease without keys that an earlier record is about to end.
            OutcomeResult::LeaseExpire(_) => {
                self.pending.remove(&request);
                self.history.execute(request, at)
            }
            _ => self.respond(config, request, at, result),
        }
    }

    /// Checks that an open record may attach a key to the lease of a plain end, or uses one of its keys.
    fn check_skipped(&self, config: &Config, request: usize) -> Result<(), String> {
        let group = *config.requests[request].parts.keys().next().expect("an end has a partition");
        let replica = &self.leaders[index_of(group)].replica;
        let lease = copy_in(group).id;
        let pairs = pairs_at(&replica.store, replica.store.state().newest())?;
        let exclusive = pairs.into_iter().filter(|kv| kv.lease == lease).map(|kv| Span::Key(kv.key));
        let leased = Footprint::writing(exclusive);
        for record in replica.open() {
            let needs = config.requests[request_of(record.txn.id)].parts[&group].needs();
            let attaches = needs.iter().any(|need| matches!(need, Need::Attached(_, id) if *id == lease));
            if attaches || record.footprint().is_some_and(|keys| keys.conflicts(&leased)) {
                return Ok(());
            }
        }
        Err(format!("Q13: request {request} skips a lease that no record of {group} uses"))
    }

    /// Whether a participant of the request has a copy of its lease, sealed or not.
    fn has_copy(&self, config: &Config, request: usize, is_sealed: bool) -> Result<bool, String> {
        for group in config.requests[request].parts.keys() {
            let copies = mvcc::leases(&*self.leaders[index_of(*group)].replica.store.view()).map_err(fault)?;
            if copies.iter().any(|copy| copy.is_sealed == is_sealed) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a reject has a cause that the single store lacks: a split, a compaction, or an ending lease.
    pub(super) fn has_local_cause(&mut self, config: &Config, request: usize, reject: Reject) -> Result<bool, String> {
        let parts = &config.requests[request].parts;
        let states: Vec<_> = parts.keys().map(|group| self.leaders[index_of(*group)].replica.store.state()).collect();
        Ok(match reject {
            Reject::Moved => states.iter().any(|state| state.split != SplitState::Unused),
            Reject::Compacted => states.iter().any(|state| state.compacted > START),
            Reject::LeaseNotFound => {
                self.see(self.has_copy(config, request, true)?, Situation::LeaseSealed);
                let ends = self.txns.values().filter(|txn| config.requests[request_of(txn.id)].is_end());
                ends.flat_map(txn::Txn::participants).any(|group| parts.contains_key(group))
            }
            _ => false,
        })
    }

    pub(super) fn on_step(&mut self, config: &Config, before: &Replica, step: &TxnStep) -> Result<(), String> {
        self.see(step.is_paused, Situation::Paused);
        self.see(step.floor > before.known.floor, Situation::Forgotten);
        for record in step.record.iter().chain(&step.advanced) {
            self.see_record(config, before, &step.entry, record);
            let Some(outcome) = record.decided() else { continue };
            if self.history.outcomes.get(&record.txn.id) != Some(&outcome) {
                self.history.decide(record.txn.id, &outcome)?;
            }
            if let Outcome::Committed { revision, .. } = outcome {
                self.history.execute(request_of(record.txn.id), revision)?;
            }
        }
        Ok(())
    }

    fn see_record(&mut self, config: &Config, before: &Replica, entry: &Entry, record: &Record) {
        let id = record.txn.id;
        let held_locks = before.open().any(|old| old.txn.id == id && old.position().is_none());
        self.see(held_locks && matches!(record.outcome(), Some(Outcome::Committed { .. })), Situation::LocksCommit);
        self.see(held_locks && record.outcome() == Some(&Outcome::Aborted), Situation::LocksAbort);
        let queued = before.known.records.get(&id).filter(|old| old.position().is_some());
        let was_unvoted = queued.is_some_and(|old| old.vote.is_none());
        let has_vote = record.vote.is_some();
        let is_sealed = matches!(before.store.state().split, SplitState::Sealed(..));
        let has_written = queued.is_some() && matches!(record.outcome(), Some(Outcome::Committed { .. }));
        self.see(was_unvoted && has_vote, Situation::DelayedVote);
        self.see(was_unvoted && has_vote && is_sealed, Situation::VoteAfterSeal);
        self.see(was_unvoted && !has_vote && matches!(entry, Entry::Veto(_)), Situation::VetoedInQueue);
        self.see(has_written && is_sealed, Situation::WriteAfterSeal);
        let Progress::Open { footprint, operations, position: Some(position) } = &record.progress else { return };
        self.see(position.branch.is_some(), Situation::DelayedWrite);
        self.see(record.vote.as_ref().is_some_and(|vote| vote.kind == VoteKind::Incomplete), Situation::IncompleteVote);
        self.see(!has_vote && config.requests[request_of(id)].is_end(), Situation::EndWaits);
        let (Entry::Prepare(part), None) = (entry, queued) else { return };
        let conflicts = before.open().filter_map(|earlier| earlier.footprint()).any(|keys| keys.conflicts(footprint));
        self.see(has_vote && conflicts, Situation::EarlyVote);
        self.see(*operations != part.operations, Situation::Narrowed);
        let mut revisions = self.leaders.iter().filter_map(|leader| leader.replica.known.records.get(&id)?.open_at());
        let differs = revisions.any(|revision| revision != position.revision);
        self.see(differs, Situation::RevisionsDiffer);
    }
}

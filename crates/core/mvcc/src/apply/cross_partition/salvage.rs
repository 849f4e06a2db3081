//! A view of single replicas of the partitions without partial transactions, for a snapshot or a recovery when there is
//! no majority to finish the open transactions.
//!
//! Invariant: a transaction that the stores have a record of is visible completely or not at all. Nothing is written.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use txn::{Entry, Outcome, Record, Txn};

use super::decision::decide;
use crate::apply::machine::{Machine, TxnRecords, txn_records};
use crate::metadata::import::import_state;
use crate::metadata::split::without_split;
use crate::model::command::Command;
use crate::model::reject::ReadError;
use crate::read::multi_partition::Joined;
use crate::store::engine::View;
use crate::store::group_prefix::Space;
use crate::store::staged::Staged;
use crate::store::state::{State, state};

/// The partitions in a view of their engine, with all open transactions ended, at the highest revision that shows no
/// transaction in part. Group 0 and the `retired` sources of splits contribute only what they know about
/// transactions. A partition that is sealed for an unfinished split is read like any other.
///
/// # Errors
/// The store is corrupt, or one of the `partitions` is retired or is the incomplete target of a split.
pub fn salvage(shared: &Arc<dyn View>, partitions: &[GroupId], retired: &[GroupId]) -> Result<Joined, Fault> {
    let engines = |groups: &[GroupId]| groups.iter().map(|group| (*group, Arc::clone(shared))).collect();
    salvage_from(shared, &engines(partitions), &engines(retired))
}

/// Like [`salvage`], with each group in a view of the engine that holds it; `cluster` has group 0. A transaction keeps
/// its writes in these partitions even if it had others in a partition that is not among them.
///
/// # Errors
/// As [`salvage`].
pub fn salvage_from(
    cluster: &Arc<dyn View>,
    engines: &BTreeMap<GroupId, Arc<dyn View>>,
    retired: &BTreeMap<GroupId, Arc<dyn View>>,
) -> Result<Joined, Fault> {
    let read = |(group, engine): (&GroupId, _)| Ok((*group, txn_records(&*Space::of(*group)?.part_of(engine))?));
    let groups = [(&GroupId::META, cluster)].into_iter().chain(retired).chain(engines);
    let kept = RecordsByGroup(groups.map(read).collect::<Result<_, Fault>>()?);
    let (mut stores, mut newest, mut floor) = (Vec::new(), State::FRESH.revision, State::FRESH.revision);
    // On a standby, a transaction has no record, and is whole up to the revision that every partition has imported.
    let mut imported = Revision(i64::MAX);
    for (group, here) in kept.0.iter().filter(|(group, _)| engines.contains_key(group)) {
        // Newest first, so that no record gets to vote on outcomes that were only chosen here.
        let ends = here.open_newest_first().map(|record| {
            let outcome = if record.vote.is_some() { kept.outcome(&record.txn) } else { Outcome::Aborted };
            Entry::Finish(record.txn.clone(), outcome)
        });
        let store = without_split(after(&engines[group], Space::of(*group)?, ends)?)?;
        let state = state(&*store)?;
        if state.check_readable().is_err() {
            return Err(Fault::Refused(format!(
                "this replica of partition {} lacks its keys because of a split: use the data of a member that has \
                 applied the whole split",
                group.0
            )));
        }
        (newest, floor) = (newest.max(state.revision), floor.max(state.compacted));
        if import_state(&*store)?.is_some() {
            imported = imported.min(state.revision);
        }
        stores.push(store);
    }
    let revision = kept.first_torn(|group| engines.contains_key(group)).map_or(newest, |torn| Revision(torn.0 - 1));
    Joined::new(stores, revision.min(imported).max(floor)).map_err(|error| match error {
        ReadError::Fault(fault) => fault,
        ReadError::Reject(reject) => unreachable!("a revision at or above all floors was rejected: {reject}"),
    })
}

/// A store as it would be after these entries.
fn after(shared: &Arc<dyn View>, space: Space, entries: impl Iterator<Item = Entry>) -> Result<Box<dyn View>, Fault> {
    let mut machine = Machine::of_view(&*space.part_of(shared), space)?;
    let mut apply = machine.begin(space.part_of(shared))?;
    for entry in entries {
        apply.execute(&Command::Transaction(entry), false)?;
    }
    apply.drain_queue()?;
    Ok(Box::new(Staged::with(space.part_of(shared), apply.finish(Bytes::new()).0)))
}

/// What each partition keeps about transactions.
struct RecordsByGroup(BTreeMap<GroupId, TxnRecords>);

impl RecordsByGroup {
    fn record(&self, group: GroupId, txn: &Txn) -> Option<&Record> {
        let records = &self.0.get(&group)?.records;
        records.binary_search_by_key(&txn.id, |record| record.txn.id).ok().map(|at| &records[at])
    }

    /// How a transaction ends: as it did anywhere, else as recovery would decide if there were no other replicas.
    fn outcome(&self, txn: &Txn) -> Outcome {
        let closed = txn.participants().iter().find_map(|group| self.record(*group, txn)?.decided());
        let decided = || {
            let voted = self.voted(txn)?;
            if txn.acceptors().is_empty() { Some(voted) } else { self.accepted(txn) }
        };
        closed.or_else(decided).unwrap_or(Outcome::Aborted)
    }

    /// The commit that follows from the votes, if all are here.
    fn voted(&self, txn: &Txn) -> Option<Outcome> {
        let vote = |group: &GroupId| Some((*group, self.record(*group, txn)?.vote.clone()?));
        let votes = txn.participants().iter().map(vote).collect::<Option<_>>()?;
        let revision = txn::coordinator::commit_revision(&votes)?;
        Some(Outcome::Committed { revision, branch: decide(votes.values())? })
    }

    /// What a decision record has accepted in the highest attempt.
    fn accepted(&self, txn: &Txn) -> Option<Outcome> {
        let accepted = txn.acceptors().iter().filter_map(|group| {
            let decisions = &self.0.get(group)?.decisions;
            decisions[decisions.binary_search_by_key(&txn.id, |decision| decision.txn.id).ok()?].accepted.as_ref()
        });
        accepted.max_by_key(|(attempt, _)| *attempt).map(|(_, outcome)| outcome.clone())
    }

    /// The lowest revision of a transaction that one partition has committed, and whose vote a live one lacks. The
    /// targets of a retired one have all its commits, however far its own replica lags.
    fn first_torn(&self, is_live: impl Fn(&GroupId) -> bool) -> Option<Revision> {
        let torn = |record: &Record| {
            let Some(Outcome::Committed { revision, .. }) = record.decided() else { return None };
            let lacks_vote = |group: &GroupId| match self.record(*group, &record.txn) {
                Some(there) => there.vote.is_none() && there.outcome().is_none(),
                None => self.0.get(group).is_some_and(|there| record.txn.begin > there.floor),
            };
            record.txn.participants().iter().any(|group| is_live(group) && lacks_vote(group)).then_some(revision)
        };
        self.0.values().flat_map(|here| &here.records).filter_map(torn).min()
    }
}

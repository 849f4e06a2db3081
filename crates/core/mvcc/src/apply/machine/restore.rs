//! Applies the command with which a leader starts a restored cluster (decision 0075).
//!
//! Invariant: every replica that continues has the leader's data and the same row, whether or not it had a row before.

use base::Revision;

use super::staged_store::StagedStore;
use crate::metadata::replication::Replication;
use crate::metadata::replication::restore::Restore;
use crate::model::reject::{ReadError, Reject};
use crate::model::split::SplitState;

/// Checks the source of group 0, and raises its revision. Returns false if the command is late, and has no effect.
pub(super) fn confirm(store: &mut StagedStore, source: u32, revision: Option<Revision>) -> Result<bool, ReadError> {
    let own = Restore::load(&store.rows)?;
    if own.is_some_and(|own| own.is_confirmed) || Replication::load(&store.rows)?.history.is_some() {
        return Ok(false);
    }
    // The restore of release 0.6 writes no row.
    if let Some(own) = own {
        own.check_source(source)?;
    }
    // The targets of a split continue at the revision of their sealed source.
    if matches!(store.state().split, SplitState::Sealed(..)) {
        return Err(Reject::Moved.into());
    }
    if let Some(revision) = revision
        && !store.state().is_retired()
    {
        store.raise_revision(revision);
        store.raise_compaction_floor(revision);
    }
    store.rows.write(Restore { source, revision, is_confirmed: true }.batch().rows);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use base::{Fault, HistoryId};
    use bytes::Bytes;

    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};
    use crate::{Command, Machine, OutcomeResult, ReplicationChange, state};

    /// A store at revision 1 that was restored from `source`, if there is one.
    fn restored(source: Option<u32>) -> MemEngine {
        let engine = MemEngine::new();
        if let Some(source) = source {
            engine.write(Restore { source, revision: Some(Revision(1)), is_confirmed: false }.batch()).unwrap();
        }
        engine
    }

    /// Returns whether the change was accepted, and the revision and the compaction floor after it.
    fn check(engine: &MemEngine, change: ReplicationChange) -> Result<(bool, i64, i64), Fault> {
        let mut machine = Machine::open(engine)?;
        let mut apply = machine.begin(engine.view())?;
        let outcome = apply.execute(&Command::Replication(Box::new(change)), true)?.unwrap();
        engine.write(apply.finish(Bytes::new()).0)?;
        let state = state(&*engine.view())?;
        Ok((outcome.result == OutcomeResult::Replication(true), state.revision.0, state.compacted.0))
    }

    fn raise(source: u32, revision: i64) -> ReplicationChange {
        ReplicationChange::Restored(source, Some(Revision(revision)))
    }

    #[test]
    fn the_first_command_raises_the_revision_alike_with_and_without_a_row() {
        for engine in [restored(Some(7)), restored(None)] {
            assert_eq!(check(&engine, raise(7, 500)), Ok((true, 500, 500)));
            assert_eq!(check(&engine, raise(8, 900)), Ok((false, 500, 500)));
            let confirmed = Restore { source: 7, revision: Some(Revision(500)), is_confirmed: true };
            assert_eq!(Restore::load(&*engine.view()), Ok(Some(confirmed)));
        }
    }

    #[test]
    fn no_revision_is_lowered_or_raised_without_a_request_or_after_the_history_id() {
        assert_matches!(check(&restored(Some(7)), raise(7, -5)), Ok((true, 1, ..=0)));
        assert_matches!(check(&restored(Some(7)), ReplicationChange::Restored(7, None)), Ok((true, 1, ..=0)));
        let serving = restored(Some(7));
        check(&serving, ReplicationChange::History(HistoryId::new(1).unwrap())).unwrap();
        assert_matches!(check(&serving, raise(8, 500)), Ok((false, 1, ..=0)));
    }

    #[test]
    fn a_store_from_another_source_stops() {
        assert_matches!(check(&restored(Some(7)), raise(8, 500)), Err(Fault::Refused(_)));
    }
}

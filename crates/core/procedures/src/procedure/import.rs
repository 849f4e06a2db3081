//! An import into several partitions (docs/decisions/0025-import.md).
//!
//! ```text
//! changes   holders check ─► group 0 records ─► every partition applies ─► group 0 advances its cursor
//! finish    group 0 freezes ─► group 0 notes the partitions of each lease ─► every partition opens ─► group 0 finishes
//! ```
//!
//! Invariant: every partition has reached the cursor of group 0, and is ahead of it by at most the recorded changes.
//! Any member can therefore complete an interrupted step without the source, and no revision is left half imported.

use std::collections::BTreeMap;

use base::limits::IMPORT_LEASES_MAX;
use base::planted::planted;
use base::{Defect, GroupId, LeaseId, Revision};
use futures_util::future::join_all;
use mvcc::{Command, Identity, Import, ImportChanges, ImportCursor, ImportState, Outcome, OutcomeResult, Reject};

use super::host::WriteHost;
use super::partition_write::propose_step;
use super::query::{Query, Response};
use super::scatter::{execute, scatter};
use crate::host::{Failure, HostError, Member};

/// Whether the cluster is still a standby: the local replica of group 0 may not have applied the finish yet.
pub(super) async fn is_standby<H: WriteHost>(host: &H) -> Result<bool, H::Error> {
    host.catch_up().await?;
    Ok(host.is_importing())
}

/// Executes [`Import::Changes`] for a user.
pub(super) async fn import_changes<H: WriteHost>(
    host: &H,
    changes: &ImportChanges,
    identity: Option<&Identity>,
) -> Result<Outcome, H::Error> {
    outcome(host, Importer { host, identity }.import(changes).await)
}

/// Executes [`Import::Finish`] for a user.
pub(super) async fn finish_import<H: WriteHost>(
    host: &H,
    revision: Revision,
    identity: Option<&Identity>,
) -> Result<Outcome, H::Error> {
    outcome(host, Importer { host, identity }.finish(revision).await)
}

/// Why a step did not succeed.
enum Stop<E> {
    Rejected(Reject),
    Failed(E),
}

type Step<T, H> = Result<T, Stop<<H as Member>::Error>>;

impl<E: HostError> Stop<E> {
    /// After an earlier step was applied, an error must not claim that nothing was.
    fn after_progress(self) -> Self {
        match self {
            Self::Failed(error) if !error.is_unknown() => Self::Failed(Failure::Incomplete.into()),
            stop @ (Self::Failed(_) | Self::Rejected(_)) => stop,
        }
    }
}

struct Importer<'a, H> {
    host: &'a H,
    identity: Option<&'a Identity>,
}

impl<H: WriteHost> Importer<'_, H> {
    async fn import(&self, changes: &ImportChanges) -> Step<ImportCursor, H> {
        self.host.catch_up().await.map_err(Stop::Failed)?;
        let cursor = self.complete_recorded().await?;
        if cursor != changes.from {
            return Ok(cursor);
        }
        if self.read_cluster()?.0.is_frozen() {
            return Err(Stop::Rejected(Reject::ImportFrozen));
        }
        // Recorded changes cannot be withdrawn, so no partition may reject them.
        let checks: Vec<_> = self.split(changes).into_iter().map(|(group, part)| self.check(group, part)).collect();
        all(checks).await?;
        self.propose(GroupId::META, Import::Record(changes.clone())).await?;
        self.complete_recorded().await.map_err(Stop::after_progress)
    }

    async fn check(&self, partition: GroupId, part: ImportChanges) -> Step<(), H> {
        // A part without events may still complete a revision whose earlier events the partition holds.
        if part.events.is_empty() && part.from.events == 0 {
            return Ok(());
        }
        execute(self.host, &[partition], &Query::CheckImport(part)).await.map_err(Stop::Failed)
    }

    /// Applies the recorded changes, whoever has recorded them. Returns the cursor.
    async fn complete_recorded(&self) -> Step<ImportCursor, H> {
        let (state, recorded) = self.read_cluster()?;
        let Some(changes) = recorded else { return Ok(state.cursor) };
        let advance = Import::Changes(changes.without_events());
        if planted(Defect::CursorBeforePartitions) {
            self.propose(GroupId::META, advance.clone()).await?;
        }
        let proposals: Vec<_> =
            self.split(&changes).into_iter().map(|(group, part)| self.propose(group, Import::Changes(part))).collect();
        if all(proposals).await?.into_iter().any(|cursor| cursor < changes.to) {
            // Only a partition that has lost data can be behind group 0.
            return Err(Stop::Rejected(Reject::ImportDiverged));
        }
        self.propose(GroupId::META, advance).await
    }

    async fn finish(&self, revision: Revision) -> Step<ImportCursor, H> {
        self.host.catch_up().await.map_err(Stop::Failed)?;
        self.complete_recorded().await?;
        self.propose(GroupId::META, Import::Freeze(revision)).await?;
        self.finish_frozen(revision).await.map_err(Stop::after_progress)
    }

    /// Group 0 is last, because the revision oracle and the lease timers start when it has finished.
    async fn finish_frozen(&self, revision: Revision) -> Step<ImportCursor, H> {
        let number = self.read_cluster()?.0.copy_number.ok_or(Stop::Rejected(Reject::ImportCursorMoved))?;
        let partitions = self.host.partitions();
        let openings: Vec<_> = partitions.into_iter().map(|partition| self.open(partition, revision, number)).collect();
        all(openings).await?;
        self.propose(GroupId::META, Import::Finish(revision)).await
    }

    async fn open(&self, partition: GroupId, revision: Revision, number: u64) -> Step<(), H> {
        self.note_leases(partition, revision).await?;
        match self.propose(partition, Import::Open { revision, number }).await {
            // An earlier attempt may have opened it.
            Ok(_) | Err(Stop::Rejected(Reject::NotImporting)) => Ok(()),
            Err(stop) => Err(stop),
        }
    }

    /// Notes the partition for every lease that it has keys of.
    async fn note_leases(&self, partition: GroupId, revision: Revision) -> Step<(), H> {
        let expect = |response| if let Response::Leases(leases) = response { Some(leases) } else { None };
        let mut next = (!planted(Defect::ImportWithoutNotes)).then_some(LeaseId(i64::MIN));
        while let Some(first) = next {
            let query = Query::ImportedLeases { revision, first };
            let leases = scatter(self.host, &[partition], &query, expect).await.map_err(Stop::Failed)?.concat();
            next = leases.get(IMPORT_LEASES_MAX - 1).and_then(|last| last.0.checked_add(1)).map(LeaseId);
            if !leases.is_empty() {
                self.propose(GroupId::META, Import::Note(partition, leases)).await?;
            }
        }
        Ok(())
    }

    /// The progress of the import and the recorded changes, as the local replica of group 0 has them.
    fn read_cluster(&self) -> Step<(ImportState, Option<ImportChanges>), H> {
        let view = self.host.view(GroupId::META).map_err(Stop::Failed)?;
        let read = || Ok((mvcc::import_state(&*view)?, mvcc::recorded_changes(&*view)?));
        let (state, recorded) = read().map_err(|fault| Stop::Failed(Failure::Fault(fault).into()))?;
        Ok((state.ok_or(Stop::Rejected(Reject::NotImporting))?, recorded))
    }

    /// No rule can be added during an import, so every member splits changes in the same way.
    fn split(&self, changes: &ImportChanges) -> BTreeMap<GroupId, ImportChanges> {
        let routing = self.host.routing();
        changes.split(routing.partitions(), |key| routing.map().partition_of(key).group())
    }

    async fn propose(&self, group: GroupId, step: Import) -> Step<ImportCursor, H> {
        // Only group 0 knows the users.
        let payload = Command::Import(Box::new(step)).encode_by(self.identity.filter(|_| group == GroupId::META));
        match propose_step(self.host, group, payload).await.map_err(Stop::Failed)?.result {
            OutcomeResult::Import(cursor) => Ok(cursor),
            OutcomeResult::Rejected(reject) => Err(Stop::Rejected(reject)),
            _ => Err(Stop::Failed(Failure::Incomplete.into())),
        }
    }
}

/// Runs steps concurrently to their ends, and returns their results or the first error.
async fn all<T, E>(steps: Vec<impl Future<Output = Result<T, E>>>) -> Result<Vec<T>, E> {
    join_all(steps).await.into_iter().collect()
}

fn outcome<H: WriteHost>(host: &H, result: Step<ImportCursor, H>) -> Result<Outcome, H::Error> {
    match result {
        Ok(cursor) => Ok(Outcome { revision: cursor.revision, result: OutcomeResult::Import(cursor) }),
        Err(Stop::Rejected(reject)) => {
            Ok(Outcome { revision: host.known_revision(), result: OutcomeResult::Rejected(reject) })
        }
        Err(Stop::Failed(error)) => Err(error),
    }
}

//! Applies later changes to a snapshot, as the steps of an import, and writes the result as another snapshot.
//!
//! Invariant: every event must continue the version of its key, as on a standby. No history is kept, so the disk space
//! that a replay needs depends on the keys and not on the number of changes. It holds two copies of them at a time.

use std::collections::BTreeMap;
use std::path::Path;

use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use kernel::Mark;
use mvcc::{Batch, Engine, Import, Joined, OfflineImport, ReadError, Reject, Saved, Space, State, View};
use procedures::backup::{Backup, Origin};
use storage::disk::publish;

use crate::input::read;
use crate::offline_engine::OfflineEngine;
use crate::output::{refuse_existing, write_snapshot};
use crate::progress::Progress;
use crate::restore::remove;

/// A replay.
pub struct Replay<'a> {
    /// The snapshot to begin from. It is removed once it is loaded.
    pub base: &'a Path,
    /// The revision at which the changes end.
    pub revision: Revision,
    /// A restore of the result begins above this revision.
    pub horizon: Revision,
    /// An existing directory on the file system of the output. The caller removes it.
    pub scratch: &'a Path,
    /// The observer.
    pub progress: &'a dyn Progress,
}

impl Replay<'_> {
    /// Applies `steps`, which end with [`Import::Finish`], and creates `output`. Returns the number of its keys.
    ///
    /// # Errors
    /// The steps do not continue the snapshot or end early, `output` exists, or a file cannot be read or written.
    pub fn write(&self, steps: &mut dyn Iterator<Item = Result<Import, Fault>>, output: &Path) -> Result<u64, Fault> {
        let engine = WithoutHistory(OfflineEngine::open(self.scratch.join("engine"))?);
        let (origin, loaded_bytes) = self.load(&engine.0)?;
        remove(self.base)?;
        self.apply(&engine, origin.revision, steps)?;

        let keys = Joined::new(vec![engine.view()], self.revision).map_err(|error| self.inconsistent(error))?;
        let store = Box::new(Saved::new(mvcc::without_import(engine.view())?, keys)?);
        let horizon = origin.horizon.max(self.horizon).max(self.revision);
        let backup = Backup::of_store(Origin { revision: self.revision, horizon, ..origin }, store);
        let draft = self.scratch.join("replayed.snap");
        let summary = write_snapshot(&draft, backup, loaded_bytes, self.progress)?;
        refuse_existing(output, "an extraction")?;
        publish(&draft, output).map(|()| summary.keys)
    }

    /// Returns the origin of the snapshot, and the size of the rows that are kept.
    fn load(&self, engine: &OfflineEngine) -> Result<(Origin, u64), Fault> {
        let (mut builder, mut bytes) = (engine.builder(Space::FIRST)?, 0);
        let summary = read(self.base, ("Loading", self.progress), |key, row| {
            if is_history(&key) || mvcc::is_dropped_on_restore(&key) {
                return Ok(());
            }
            bytes += (key.len() + row.len()) as u64;
            builder.ingest([(key, row)])
        })?;
        engine.install(builder.finish(&Mark::default())?)?;
        Ok((summary.origin.unwrap_or_else(|| Origin::single(Revision(summary.revision))), bytes))
    }

    fn apply(
        &self,
        engine: &dyn Engine,
        first: Revision,
        steps: &mut dyn Iterator<Item = Result<Import, Fault>>,
    ) -> Result<(), Fault> {
        let auth_revision = mvcc::Auth::load(&*engine.view())?.revision();
        let (place, floor) = (|_: &[u8]| GroupId::META, State::FRESH.compacted);
        let mut import = OfflineImport::begin(engine, BTreeMap::new(), place, floor, |_| Bytes::new())?;
        for step in steps {
            let step = step?;
            // The segments after a snapshot may have been polled before it.
            if matches!(&step, Import::Users(users) if users.revision < auth_revision) {
                continue;
            }
            let is_last = matches!(step, Import::Finish(_));
            import.execute(step).map_err(|error| self.inconsistent(error))?;
            if is_last {
                return Ok(());
            }
            let [done, total] = [import.cursor().revision, self.revision].map(|revision| revision.0.abs_diff(first.0));
            self.progress.report("Replaying", done, total)?;
        }
        Err(Fault::Refused("the changes ended early".to_owned()))
    }

    fn inconsistent(&self, error: ReadError) -> Fault {
        match error {
            ReadError::Fault(fault) => fault,
            ReadError::Reject(Reject::ImportDiverged) => Fault::Refused(format!(
                "a change up to revision {} does not continue the version of its key, so an earlier one is missing \
                 from the archive; extract an earlier state, or one after a later snapshot",
                self.revision
            )),
            ReadError::Reject(reject) => Fault::Refused(format!("cannot replay the changes: {reject}")),
        }
    }
}

fn is_history(row_key: &[u8]) -> bool {
    matches!(row_key.first(), Some(&(mvcc::HISTORY_ROWS | mvcc::EVENT_ROWS)))
}

/// An engine that discards the rows of history, which an import writes but never reads.
struct WithoutHistory(OfflineEngine);

impl Engine for WithoutHistory {
    fn view(&self) -> Box<dyn View> {
        self.0.view()
    }

    fn write(&self, mut batch: Batch) -> Result<(), Fault> {
        batch.rows.retain(|(row_key, _)| !is_history(row_key));
        self.0.write(batch)
    }
}

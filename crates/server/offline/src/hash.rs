//! Hashes the keys of a snapshot with the function that serves `HashKV` on a member with one partition.

use std::path::Path;

use base::{Fault, Revision};
use kernel::Mark;
use mvcc::{Engine as _, ReadError, Space, StateHash};

use crate::input::{etcd_kind, read};
use crate::offline_engine::OfflineEngine;
use crate::progress::Progress;

/// Hashes the snapshot `file` at `revision`; 0 or less means its latest. The rows pass through an engine in the
/// directory `scratch`, which the caller removes.
///
/// # Errors
/// [`Fault::Refused`] if `file` is not one of Sinew's snapshots, or lacks the revision; [`Fault::Corrupt`];
/// [`Fault::Io`].
pub fn hash(file: &Path, revision: Revision, scratch: &Path, progress: &dyn Progress) -> Result<StateHash, Fault> {
    let shown = file.display();
    if etcd_kind(file)?.is_some() {
        return Err(Fault::Refused(format!(
            "{shown} is in etcd's format, and etcd's hashes differ from Sinew's: use etcd's own etcdutl"
        )));
    }
    let engine = OfflineEngine::open(scratch.join("engine"))?;
    let mut builder = engine.builder(Space::FIRST)?;
    read(file, ("Reading", progress), |key, row| builder.ingest([(key, row)]))?;
    engine.install(builder.finish(&Mark::default())?)?;
    let view = engine.view();
    match mvcc::hash(&*view, revision) {
        Ok(hash) => Ok(hash),
        Err(ReadError::Fault(fault)) => Err(fault),
        Err(ReadError::Reject(reject)) => {
            let state = mvcc::state(&*view)?;
            let oldest = state.compacted.0.max(1);
            Err(Fault::Refused(format!(
                "cannot hash revision {revision} ({reject}): {shown} has the revisions {oldest} to {}",
                state.revision
            )))
        }
    }
}

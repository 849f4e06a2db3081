//! Converts a snapshot into one that etcd restores, with the same revisions, history, leases and users.
//!
//! Invariant: the output file appears complete or not at all, and never replaces another file. etcd starts from it at
//! exactly the snapshot's revision.

use std::fs::File;
use std::path::{Path, PathBuf};

use base::{Fault, Revision, limits};
use etcd_files::{Auth, Metadata, User, Writer};
use kernel::Mark;
use member::convert;
use mvcc::{Changes, Engine as _, ImportUser, ImportUsers, Space, View};
use storage::DataDir;
use storage::disk::{io_fault, publish};

use crate::input::{etcd_kind, read, unusable};
use crate::offline_engine::OfflineEngine;
use crate::output::refuse_existing;
use crate::progress::Progress;
use crate::restore::{refuse_input_in, remove};

/// The suffix of the working directory, which is next to the output file.
const STAGING_SUFFIX: &str = ".exporting";

/// The result of an export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exported {
    /// The revision at which etcd starts.
    pub revision: Revision,
    /// The number of keys at that revision.
    pub keys: u64,
    /// What the operator must know before starting etcd.
    pub warnings: Vec<String>,
}

/// Writes the contents of the snapshot `file` to the new file `output`, in etcd's format.
///
/// # Errors
/// [`Fault::Refused`] if `output` exists or `file` is not one of Sinew's snapshots; [`Fault::Corrupt`]; [`Fault::Io`].
/// Nothing is left behind in these cases.
pub fn export_to_etcd(file: &Path, output: &Path, progress: &dyn Progress) -> Result<Exported, Fault> {
    refuse_existing(output, "an export")?;
    if etcd_kind(file)?.is_some() {
        return Err(Fault::Refused(format!(
            "{} is already in etcd's format: specify a snapshot that was saved from Sinew",
            file.display()
        )));
    }
    let mut staging = output.to_owned().into_os_string();
    staging.push(STAGING_SUFFIX);
    let staging = PathBuf::from(staging);
    refuse_input_in(&staging, file)?;
    if staging.is_dir() {
        // It is left over from an export that was killed, unless that one still holds the lock.
        let _lock = DataDir::lock(&staging)?;
        remove(&staging)?;
    }
    std::fs::create_dir(&staging).map_err(|error| io_fault("create directory", &staging, &error))?;
    let exported = DataDir::lock(&staging).and_then(|_lock| {
        let part = staging.join("part");
        let exported = convert(file, &staging.join("engine"), &part, progress)?;
        refuse_existing(output, "an export")?;
        publish(&part, output)?;
        Ok(exported)
    });
    let removed = remove(&staging);
    exported.and_then(|exported| removed.map(|()| exported))
}

/// A snapshot is sorted by key and etcd's database by revision, so the rows pass through an engine in `scratch`.
fn convert(file: &Path, scratch: &Path, part: &Path, progress: &dyn Progress) -> Result<Exported, Fault> {
    let engine = OfflineEngine::open(scratch)?;
    let mut builder = engine.builder(Space::FIRST)?;
    read(file, ("Reading", progress), |key, row| builder.ingest([(key, row)]))?;
    engine.install(builder.finish(&Mark::default())?)?;
    // This loads the current rows into memory if they fit. They are looked up for each event.
    engine.maintain()?;
    let (keys, metadata) = (mvcc::state(&*engine.view())?.keys, metadata(&*engine.view())?);
    let changes = Changes::sort(&engine, &|sorted| progress.report("Sorting", sorted, keys));
    let changes = changes.map_err(|fault| unusable(file, fault))?;

    let failed = |error: std::io::Error| io_fault("write", part, &error);
    let output = File::create_new(part).map_err(|error| io_fault("create", part, &error))?;
    let (mut writer, mut written) = (Writer::new(&output), 0);
    let visited = changes.visit(&mut |event| {
        written += 1;
        writer.push(&event).map_err(failed)?;
        progress.report("Writing", written, changes.count())
    });
    visited.map_err(|fault| unusable(file, fault))?;
    let bytes = writer.finish(&metadata).map_err(failed)?;

    let quota = (bytes > limits::QUOTA_BYTES_DEFAULT).then(|| {
        format!(
            "the database has {bytes} bytes, which exceeds etcd's default quota: start etcd with a larger \
             --quota-backend-bytes, or it refuses writes"
        )
    });
    let negative = metadata.leases.iter().find(|lease| lease.id.0 < 0).map(|lease| {
        format!(
            "lease {} has a negative ID: some releases of etcd, such as 3.5.1, drop such leases when they start, and \
             their keys then never expire",
            lease.id.0
        )
    });
    Ok(Exported { revision: metadata.revision, keys, warnings: quota.into_iter().chain(negative).collect() })
}

fn metadata(store: &dyn View) -> Result<Metadata, Fault> {
    let state = mvcc::state(store)?;
    // Unless checkpoints are enabled, etcd never clears a remaining time, and every renewal would give only that much.
    let lease = |mvcc::Lease { id, ttl_s, .. }: mvcc::Lease| etcd_files::Lease { id, ttl_s, remaining_s: 0 };
    let ImportUsers { is_enabled, revision, users, roles } = convert::stored_users(store)?;
    let user = |(name, ImportUser { password, roles })| (name, User { password, roles });
    Ok(Metadata {
        revision: state.revision,
        compaction_floor: state.compacted.max(Revision(0)),
        leases: mvcc::leases(store)?.into_iter().map(lease).collect(),
        auth: Auth { is_enabled, revision, users: users.into_iter().map(user).collect(), roles },
        ..Metadata::default()
    })
}

#[cfg(test)]
mod tests {
    use base::LeaseId;
    use bytes::Bytes;
    use mvcc::{Command, LeaseCheckpoint, LeaseGrant, LeaseInstance, Machine, MemEngine};

    use super::*;

    #[test]
    fn a_lease_is_exported_without_its_checkpoint() {
        let (engine, id) = (MemEngine::new(), LeaseId(7));
        let mut machine = Machine::open(&engine).unwrap();
        let mut execute = |command: Command| {
            let mut apply = machine.begin(engine.view()).unwrap();
            apply.command(&command.encode(), false).unwrap();
            engine.write(apply.finish(Bytes::new()).0).unwrap();
            mvcc::lease(&*engine.view(), id).unwrap().unwrap()
        };
        let instance = execute(Command::LeaseGrant(LeaseGrant { id, ttl_s: 320 })).instance;
        let checkpoint = LeaseCheckpoint { leases: vec![(LeaseInstance { id, instance }, 20)] };
        assert_eq!(execute(Command::LeaseCheckpoint(checkpoint)).remaining_s, 20);
        let exported = metadata(&*engine.view()).unwrap().leases;
        assert_eq!(exported, [etcd_files::Lease { id, ttl_s: 320, remaining_s: 0 }]);
    }
}

//! Creates the data directory of a member of a new cluster from a snapshot, or from etcd's data directory.
//!
//! Invariant: all members that are restored from one file with the same flags start from the same state, in the
//! groups that they share. Each store records a hash of that state, which the cluster compares when it first starts.
//! The directory appears complete or not at all.

use std::path::{Path, PathBuf};

use base::{Fault, NodeId, Revision, codec, limits};
use bytes::Bytes;
use etcd_files::Source;
use kernel::Protocol;
use member::clock::random;
use member::config::Config;
use member::shared::member_list::MemberList;
use member::startup::StartError;
use member::startup::initial_membership;
use mvcc::metadata::replication::restore::Restore as RestoreRow;
use mvcc::{LimitSet, State};
use procedures::backup::{BUMP_REVISION, Layout};
use storage::disk::{io_fault, publish, sync_name};
use storage::{DataDir, FirstMembers, etcd_guard};

use crate::from_etcd::{self, Replay};
use crate::input::{Format, Input, InputOptions, read};
use crate::progress::{Progress, Unobserved};
use crate::seed_data::{Continuation, InitialMember, NewStores};

/// How the new cluster differs from the saved one.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// Its partitions and rules.
    pub layout: Layout,
    /// The amount added to the revision. The default is [`BUMP_REVISION`] for Sinew's files, and 0 for etcd's. A
    /// standby ignores it.
    pub bump: Option<i64>,
    /// Whether the history is discarded. That of Sinew's files always is, except in a standby.
    pub marks_compacted: bool,
    /// Whether the cluster refuses writes and awaits the import of later changes.
    pub is_standby: bool,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The ID of the member.
    pub member: NodeId,
    /// The revision of the restored stores.
    pub revision: Revision,
    /// Whether the new cluster raises that revision by its clock when it first starts.
    pub raises_revision: bool,
    /// What was not carried over, and what the operator must know before starting the member.
    pub warnings: Vec<String>,
}

/// The highest revision that `--bump-revision` may reach for one of etcd's files. An import accepts twice as much.
const BUMPED_REVISION_MAX: i64 = 1 << 60;
/// A member that is restored from etcd with more data than this is about to exceed the default quota.
const QUOTA_WARNING_BYTES: u64 = limits::QUOTA_BYTES_DEFAULT / 10 * 9;
/// The name of the restore's working directory inside an existing target, since a mounted volume cannot be replaced. If
/// the target does not exist, the working directory is its sibling with this suffix.
const STAGING_NAME: &str = ".restoring";
/// The parts of a data directory. `IDENTITY` is moved last, since nothing is a data directory without it.
const PARTS: [&str; 5] = ["wal", "engine", "snapshot", "MEMBERS", "IDENTITY"];

/// Creates the data directory of one member of a new cluster. With a replication factor, only the member's own
/// partitions are written.
///
/// # Errors
/// The directory is not empty, the flags are invalid, the input cannot be used, or `progress` cancels the restore.
/// Nothing is left behind in these cases.
pub fn restore(
    config: &Config,
    input: &Input,
    options: &RestoreOptions,
    progress: &dyn Progress,
) -> Result<Restored, StartError> {
    restore_as(None, config, input, options, progress)
}

/// Restores a snapshot with its own partitions into the directory that has reserved `incarnation`. The member keeps
/// that, because the other founding members derive the cluster ID from it. The caller holds the directory's lock.
///
/// # Errors
/// As for [`restore`].
pub fn restore_founder(config: &Config, file: &Path, incarnation: u64) -> Result<Restored, StartError> {
    let input = Input::open(file, &InputOptions::default(), &Unobserved)?;
    let options =
        RestoreOptions { layout: input.origin().layout, bump: None, marks_compacted: false, is_standby: false };
    restore_as(Some(incarnation), config, &input, &options, &Unobserved)
}

/// Removes what an interrupted restore has left in a directory. A complete member is kept.
///
/// # Errors
/// Another process uses the directory, or a file cannot be removed.
pub fn remove_interrupted_restore(target: &Path) -> Result<(), Fault> {
    let staging = target.join(STAGING_NAME);
    if !staging.exists() {
        return Ok(());
    }
    let _lock = DataDir::lock(target)?;
    remove_moved_parts(target)?;
    remove(&staging)
}

fn restore_as(
    reserved_incarnation: Option<u64>,
    config: &Config,
    input: &Input,
    options: &RestoreOptions,
    progress: &dyn Progress,
) -> Result<Restored, StartError> {
    let start = start(input, options)?;
    let target = &config.data_dir;
    let member_list = MemberList::founding(config).map_err(StartError::Config)?;
    let staging = if target.exists() {
        target.join(STAGING_NAME)
    } else {
        let mut staging = target.clone().into_os_string();
        staging.push(STAGING_NAME);
        PathBuf::from(staging)
    };
    refuse_input_in(&staging, &input.path)?;
    // The reservation has checked the directory, and has left its own files there.
    if target.exists() && (reserved_incarnation.is_none() || target.join("IDENTITY").exists()) {
        remove_moved_parts(target)?;
        refuse_data_in(target)?;
    }
    remove(&staging)?;
    let incarnation = reserved_incarnation.unwrap_or_else(random);
    let member = initial_member(config, &member_list, options.layout.clone(), incarnation);
    let restore = Restore { path: &input.path, options, start, progress };
    let raises_revision = !options.is_standby && !input.is_from_etcd();
    let written = member.write_data_dir(&staging, start, |stores| {
        let (hash, warnings) = match &input.format {
            Format::Sinew(saved) => (restore.copy(stores, saved.revision)?, limit_warnings(&saved.limits)),
            Format::Etcd(source) => restore.replay(stores, source)?,
        };
        let revision = raises_revision.then_some(start);
        stores.record(RestoreRow {
            source: restore.hash_with_flags(hash, raises_revision),
            revision,
            is_confirmed: false,
        })?;
        Ok(warnings)
    });
    let warnings = written.or_else(|fault| remove(&staging).and(Err(fault)))?;
    if target.exists() {
        // The guard is not among the parts: removing those must never delete etcd's directory of the same name.
        etcd_guard::place(target, incarnation)?;
        move_up(&staging, target)?;
    } else {
        publish(&staging, target)?;
    }
    Ok(Restored { member: member_list.me().id, revision: start, raises_revision, warnings })
}

/// A limit that was set during an incident would surprise the operator of the new cluster.
fn limit_warnings(limits: &LimitSet) -> Vec<String> {
    let current = limits.all().iter().filter(|limit| limit.applies_at(member::clock::unix_ms()));
    current.map(|limit| format!("the new cluster has the limit {limit}; see `sinew limit list`")).collect()
}

/// Refuses an input that would be deleted with the working directory `staging`.
pub(crate) fn refuse_input_in(staging: &Path, input: &Path) -> Result<(), Fault> {
    match (staging.canonicalize(), input.canonicalize()) {
        (Ok(directory), Ok(path)) if path.starts_with(&directory) => Err(Fault::Refused(format!(
            "{} is needed as a working directory and would be deleted, with the input: move the input elsewhere",
            staging.display()
        ))),
        _ => Ok(()),
    }
}

/// The revision of the restored stores.
fn start(input: &Input, options: &RestoreOptions) -> Result<Revision, StartError> {
    let origin = input.origin();
    if options.is_standby {
        return Ok(origin.revision);
    }
    if !input.is_from_etcd() {
        return Ok(origin.start(options.bump.unwrap_or(BUMP_REVISION)));
    }
    let Some(bump) = options.bump else { return Ok(origin.revision) };
    let bumped = origin.revision.0.checked_add(bump).filter(|bumped| *bumped <= BUMPED_REVISION_MAX);
    bumped.map(Revision).ok_or_else(|| {
        StartError::Config(format!(
            "--bump-revision {bump} is too large: revisions must not exceed {BUMPED_REVISION_MAX}"
        ))
    })
}

/// Fills the stores of the new member.
struct Restore<'a> {
    path: &'a Path,
    options: &'a RestoreOptions,
    start: Revision,
    progress: &'a dyn Progress,
}

impl Restore<'_> {
    /// Copies the rows of one of Sinew's snapshots, which was saved at `revision`. Returns a hash of those that are
    /// kept.
    fn copy(&self, stores: &NewStores, revision: Revision) -> Result<u32, Fault> {
        let is_standby = self.options.is_standby;
        let continuation =
            if is_standby { Continuation::Unchanged } else { Continuation::Compacted { from: revision } };
        let mut hash = 0;
        stores.copy(continuation, |each| {
            read(self.path, ("Restoring", self.progress), |key, row| {
                if !mvcc::is_dropped_on_restore(&key) {
                    hash = mvcc::append_hash(hash, &key, &row);
                }
                each(key, row)
            })
        })?;
        if is_standby {
            stores.begin_import(self.floor(State::FRESH.compacted))?;
        }
        Ok(hash)
    }

    /// Imports one of etcd's files, and returns a hash of its data and the warnings.
    fn replay(&self, stores: &NewStores, source: &Source) -> Result<(u32, Vec<String>), Fault> {
        let import = stores.begin_import(self.floor(from_etcd::floor(source)))?;
        let mut replay = Replay { source, path: self.path, import };
        let (hash, mut warnings) = replay.everything(self.start, self.progress)?;
        if !self.options.is_standby {
            replay.finish()?;
        }
        let bytes = stores.bytes()?;
        if bytes > QUOTA_WARNING_BYTES {
            warnings.push(format!(
                "the data takes {bytes} bytes, and the default quota is {}: start the members with a larger \
                 --quota-backend-bytes, or they refuse writes",
                limits::QUOTA_BYTES_DEFAULT
            ));
        }
        Ok((hash, warnings))
    }

    /// Continues the hash of the data with the effects of the flags. Peers compare the partitions when they connect.
    fn hash_with_flags(&self, hash: u32, raises_revision: bool) -> u32 {
        let is_compacted = raises_revision || self.options.marks_compacted;
        mvcc::append_hash(hash, &Bytes::new(), &codec::encode(&(self.start, is_compacted, self.options.is_standby)))
    }

    /// The compaction floor of the new cluster, if the input has the floor `saved`.
    const fn floor(&self, saved: Revision) -> Revision {
        if self.options.marks_compacted { self.start } else { saved }
    }
}

/// Undoes an interrupted [`move_up`]. While the identity is still in the working directory, the parts beside that
/// directory belong to the restore.
fn remove_moved_parts(target: &Path) -> Result<(), Fault> {
    if target.join(STAGING_NAME).join("IDENTITY").exists() && !target.join("IDENTITY").exists() {
        PARTS.iter().try_for_each(|part| remove(&target.join(part)))?;
    }
    Ok(())
}

fn refuse_data_in(target: &Path) -> Result<(), StartError> {
    let entries = std::fs::read_dir(target).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    for entry in entries.map_err(|error| io_fault("list", target, &error))? {
        // The working directory of a restore is hidden, so it counts as unrelated.
        if !storage::is_unrelated(&entry.path()) {
            return Err(StartError::Config(format!(
                "{} exists and is not empty (it contains {}): specify an empty or nonexistent directory; a restore \
                 never overwrites data",
                target.display(),
                entry.file_name().display()
            )));
        }
    }
    Ok(())
}

fn move_up(staging: &Path, target: &Path) -> Result<(), Fault> {
    for part in PARTS {
        if part == "IDENTITY" {
            sync_name(&target.join(part))?;
        }
        let from = staging.join(part);
        std::fs::rename(&from, target.join(part)).map_err(|error| io_fault("rename", &from, &error))?;
    }
    sync_name(&target.join("IDENTITY"))?;
    remove(staging)
}

/// Removes a file or a directory, if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), Fault> {
    let removed = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false if path.exists() => std::fs::remove_file(path),
        false => Ok(()),
    };
    removed.map_err(|error| io_fault("remove", path, &error))
}

fn initial_member(config: &Config, member_list: &MemberList, layout: Layout, incarnation: u64) -> InitialMember {
    let me = member_list.me();
    let token = Some(config.initial_cluster_token.clone());
    let founders = member_list.members().into_iter().map(|member| member.id);
    InitialMember {
        cluster: member_list.cluster(),
        node: me.id,
        name: me.name.clone(),
        incarnation,
        protocol: config.consensus.unwrap_or(Protocol::Raft),
        topology: layout.topology(founders, config.replication_factor),
        layout,
        membership: initial_membership(member_list),
        first: FirstMembers { token, members: member_list.records() },
        wal_dir: config.wal_dir.clone(),
    }
}

//! Creates the data directory of a member of a new cluster from a snapshot.
//!
//! Invariant: all members that are restored from one file with the same flags start from the same state, in the
//! groups that they share. The directory appears complete or not at all.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use base::{Fault, NodeId};
use bytes::Bytes;
use kernel::Protocol;
use node::backup::{Layout, Origin};
use placement::Topology;
use storage::disk::sync_name;
use storage::{FirstMembers, SnapshotFile};

use crate::config::Config;
use crate::shared::member_list::MemberList;
use crate::start::StartError;
use crate::start::open_data::initial_membership;
use crate::start::seed_data::InitialMember;

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    /// CRC-32C over all rows.
    pub hash: u32,
    /// The revision.
    pub revision: i64,
    /// The number of stored key versions that can still be read, and of deletions.
    pub keys: u64,
    /// Bytes of the file.
    pub bytes: u64,
    /// The cluster that was saved. Files of releases up to `b16d0fc` do not describe it.
    pub origin: Option<Origin>,
    /// Whether the snapshot has no history, which is true of every snapshot of several partitions.
    pub is_compacted: bool,
}

pub(super) fn io(operation: &'static str, path: &Path, error: &std::io::Error) -> Fault {
    Fault::Io { operation, path: path.display().to_string(), cause: error.to_string() }
}

/// Reads a whole snapshot, row by row, and verifies that a member can start from it.
pub(super) fn read(file: &Path, mut each: impl FnMut(Bytes, Bytes) -> Result<(), Fault>) -> Result<Summary, Fault> {
    let input = File::open(file).map_err(|error| io("open", file, &error))?;
    let bytes = input.metadata().map_err(|error| io("stat", file, &error))?.len();
    let mut snapshot = SnapshotFile::open(BufReader::new(input), &file.display().to_string())?;
    let (mut hash, mut keys, mut state) = (0, 0, None);
    let mut verifier = mvcc::Verifier::default();
    let mut origin = None;
    while let Some(rows) = snapshot.next_rows()? {
        for (key, value) in rows {
            state = mvcc::state_in(&key, &value)?.or(state);
            origin = Origin::in_row(&key, &value)?.or(origin);
            keys += u64::from(matches!(key.first(), Some(&(mvcc::CURRENT_ROWS | mvcc::HISTORY_ROWS))));
            hash = mvcc::append_hash(hash, &key, &value);
            let value = verifier.take(&key, value).map_err(|fault| unusable(file, fault))?;
            each(key, value)?;
        }
    }
    let state =
        state.ok_or_else(|| Fault::Refused(format!("{} does not contain the state of a store", file.display())))?;
    verifier.finish().map_err(|fault| unusable(file, fault))?;
    // An older release restores the row as data, and saves it again with its own snapshots.
    let origin = origin.filter(|origin| origin.revision == state.revision);
    let is_compacted = state.compacted == state.revision;
    Ok(Summary { hash, revision: state.revision.0, keys, bytes, origin, is_compacted })
}

/// Names the file in a fault of its rows.
fn unusable(file: &Path, fault: Fault) -> Fault {
    let Fault::Corrupt { place, detail } = fault else { return fault };
    let detail = format!("no member can start from this snapshot, use another one ({place}: {detail})");
    Fault::Corrupt { place: file.display().to_string(), detail }
}

/// Verifies a snapshot and summarizes its contents.
///
/// # Errors
/// [`Fault::Refused`] if the file is not a snapshot; [`Fault::Corrupt`] if it is truncated or altered, or if no member
/// can start from it; [`Fault::Io`].
pub fn summary(file: &Path) -> Result<Summary, Fault> {
    read(file, |_, _| Ok(()))
}

/// The name of the restore's working directory inside an existing target, since a mounted volume cannot be replaced. If
/// the target does not exist, the working directory is its sibling with this suffix.
const STAGING_NAME: &str = ".restoring";
/// The parts of a data directory. `IDENTITY` is moved last, since nothing is a data directory without it.
const PARTS: [&str; 5] = ["wal", "engine", "snapshot", "MEMBERS", "IDENTITY"];

/// Creates the data directory of one member of a new cluster with this `layout`, from a snapshot of `origin`. The new
/// cluster begins at [`Origin::start`]. With a replication factor, only the member's own partitions are written.
///
/// # Errors
/// The directory is not empty, the flags are invalid, or the snapshot cannot be used. Nothing is left behind in these
/// cases.
pub fn restore(config: &Config, file: &Path, origin: &Origin, layout: Layout, bump: i64) -> Result<NodeId, StartError> {
    let target = &config.data_dir;
    let member_list = MemberList::founding(config).map_err(StartError::Config)?;
    let staging = if target.exists() {
        clear(target)?;
        target.join(STAGING_NAME)
    } else {
        let mut staging = target.clone().into_os_string();
        staging.push(STAGING_NAME);
        PathBuf::from(staging)
    };
    remove(&staging)?;
    let member = initial_member(config, &member_list, layout);
    if let Err(fault) = member.write_data_dir(&staging, origin, bump, |each| read(file, each)) {
        remove(&staging)?;
        return Err(fault.into());
    }
    if target.exists() {
        move_up(&staging, target)?;
    } else {
        std::fs::rename(&staging, target).map_err(|error| io("rename", &staging, &error))?;
        sync_name(target)?;
    }
    Ok(member_list.me().id)
}

/// Makes sure that an existing directory contains no data, and removes what an interrupted restore has left there. If
/// that left its working directory and no identity, the parts beside it are its own.
fn clear(target: &Path) -> Result<(), StartError> {
    let is_left_over = target.join(STAGING_NAME).exists() && !target.join("IDENTITY").exists();
    let entries = std::fs::read_dir(target).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    for entry in entries.map_err(|error| io("list", target, &error))? {
        let name = entry.file_name();
        // Hidden names belong to the file system or its tools; the working directory of a restore is one, too.
        if name == "lost+found" || name.as_encoded_bytes().starts_with(b".") {
            continue;
        }
        if !is_left_over || !PARTS.iter().any(|part| name == *part) {
            return Err(StartError::Config(format!(
                "{} exists and is not empty (it contains {}): specify an empty or nonexistent directory; a restore \
                 never overwrites data",
                target.display(),
                name.display()
            )));
        }
        remove(&entry.path())?;
    }
    Ok(())
}

fn move_up(staging: &Path, target: &Path) -> Result<(), Fault> {
    for part in PARTS {
        if part == "IDENTITY" {
            sync_name(&target.join(part))?;
        }
        let from = staging.join(part);
        std::fs::rename(&from, target.join(part)).map_err(|error| io("rename", &from, &error))?;
    }
    sync_name(&target.join("IDENTITY"))?;
    remove(staging)
}

/// Removes a file or a directory, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), Fault> {
    let removed = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false if path.exists() => std::fs::remove_file(path),
        false => Ok(()),
    };
    removed.map_err(|error| io("remove", path, &error))
}

fn initial_member(config: &Config, member_list: &MemberList, layout: Layout) -> InitialMember {
    let me = member_list.me();
    let token = Some(config.initial_cluster_token.clone());
    let founders = member_list.members().into_iter().map(|member| member.id);
    InitialMember {
        cluster: member_list.cluster(),
        node: me.id,
        name: me.name.clone(),
        protocol: config.consensus.unwrap_or(Protocol::Raft),
        topology: config.replication_factor.map(|factor| Topology::founding(founders, layout.map().count(), factor)),
        layout,
        membership: initial_membership(member_list),
        first: FirstMembers { token, members: member_list.records() },
        wal_dir: config.wal_dir.clone(),
    }
}

//! The recovery that `--force-new-cluster` requests when a member starts.
//!
//! Invariant: a flag that stays in the configuration does not split a recovered cluster that has grown again.

use std::path::Path;

use base::{Fault, GroupId};
use member::config::Config;
use member::startup::StartError;
use storage::disk::{SyncMode, io_fault, replace_file, sync_name};
use storage::{DataDir, FirstMembers, OsDisk, recovery_swap};
use tracing::warn;

use super::replica::last_mark;
use super::survivors::Survivor;
use super::{RecoverOptions, Recovered, recover};

/// An empty file that exists if the last start was without the flag. Earlier releases record nothing, so its absence
/// must be the case in which the flag is ignored.
const UNFORCED: &str = ".unforced";

/// Runs before the data directory is opened: finishes an interrupted recovery, and performs the one that
/// `--force-new-cluster` requests.
pub fn before_start(config: &Config) -> Result<(), StartError> {
    let data_dir = &config.data_dir;
    if recovery_swap::is_interrupted(data_dir)? {
        let _lock = DataDir::lock(data_dir)?;
        recovery_swap::resume(data_dir)?;
    }
    if !config.force_new_cluster {
        return Ok(());
    }
    if DataDir::identity_of(data_dir)?.is_none() {
        warn!("--force-new-cluster: there is no data yet, so there is nothing to recover");
        return Ok(());
    }
    if let Some(reason) = reason_to_skip(data_dir)? {
        warn!("--force-new-cluster is ignored, because {reason}; remove the flag");
        return Ok(());
    }
    if let Ok(log_dir) = std::fs::read_link(data_dir.join("wal")) {
        return Err(StartError::Config(format!(
            "--force-new-cluster: the log is in {}, where a new log cannot be created beside it: run `sinew recover \
             {}`, which explains the next steps",
            log_dir.display(),
            data_dir.display()
        )));
    }
    let Recovered { revision, continues_at, before, .. } = recover(&RecoverOptions::of(data_dir))?;
    warn!(
        %revision, %continues_at, before = %before.unwrap_or_default().display(),
        "this member has formed a new single-member cluster; writes of the lost members after this revision are \
         missing. Remove --force-new-cluster before the next start"
    );
    Ok(())
}

/// Records whether this start has the flag. Runs once the data directory is open, and before members can be added.
pub fn record_start(config: &Config) -> Result<(), Fault> {
    let path = config.data_dir.join(UNFORCED);
    if config.force_new_cluster && path.exists() {
        std::fs::remove_file(&path).map_err(|error| io_fault("remove", &path, &error))?;
        sync_name(&path)?;
    } else if !config.force_new_cluster
        && !path.exists()
        && let Err(fault) = replace_file(&OsDisk::new(&config.data_dir, SyncMode::Durable), "", UNFORCED, b"")
    {
        // A member must start on a full disk.
        warn!(%fault, "cannot record this start; the next one may ignore --force-new-cluster");
    }
    Ok(())
}

/// The reason to ignore `--force-new-cluster`, if any: the flag may have stayed in a file since an earlier start, and
/// the cluster may have grown again.
fn reason_to_skip(data_dir: &Path) -> Result<Option<String>, Fault> {
    let first = FirstMembers::read(&OsDisk::new(data_dir, SyncMode::Durable))?;
    let may_be_recovered = first.is_some_and(|first| first.token.is_some() && first.members.len() <= 1);
    if may_be_recovered && !data_dir.join(UNFORCED).exists() {
        return Ok(Some(format!(
            "the previous start had it too, or was not recorded. If the cluster has other members and they are lost, \
             run: sinew recover {}",
            data_dir.display()
        )));
    }
    let _lock = DataDir::lock(data_dir)?;
    let staging = recovery_swap::staging_dir(data_dir)?;
    let survivor = Survivor::open(data_dir, &staging);
    let mark = survivor.and_then(|survivor| last_mark(&[survivor], GroupId::META));
    let is_last = mark.map(|mark| mark.is_some_and(|mark| mark.membership.nodes.len() == 1));
    recovery_swap::clear(&staging)?;
    Ok(is_last?.then(|| "this member is the only one of its cluster".to_owned()))
}

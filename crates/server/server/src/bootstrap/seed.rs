//! `--restore-from`: downloads the seed of a new cluster into the data directory, and restores it (decision 0054).
//!
//! Invariant: a file with a seed's name is complete, verified and durable. A node that crashes can therefore follow
//! the other founding members, whatever its source has by then.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use base::{ClusterId, Fault};
use member::config::Config;
use member::peer::seed::Download;
use member::startup::StartError;
use storage::disk::{Disk as _, SyncMode, io_fault, publish};
use storage::{DataDir, OsDisk};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::decision::Seed;

/// The seed's ID follows. A directory with only hidden files counts as empty.
const PREFIX: &str = ".seed-";
const DRAFT: &str = ".seed-draft";

/// The seed that the directory has.
pub(super) fn find(data_dir: &Path) -> Result<Seed, Fault> {
    let id = names(data_dir)?.iter().find_map(|name| u64::from_str_radix(&name[PREFIX.len()..], 16).ok());
    Ok(id.map_or(Seed::Missing, Seed::Stored))
}

/// Deletes the seed, and any part of one.
pub(super) fn delete(data_dir: &Path) -> Result<(), Fault> {
    let mut paths = names(data_dir)?.into_iter().map(|name| data_dir.join(name));
    paths.try_for_each(|path| fs::remove_file(&path).map_err(|error| io_fault("remove", &path, &error)))
}

/// Stores the seed from which `cluster` is going to be created.
pub(super) async fn store(data_dir: &Path, download: Download, cluster: ClusterId) -> Result<(), String> {
    let (draft, target) = (data_dir.join(DRAFT), path(data_dir, download.offer.id));
    info!(bytes = download.offer.bytes, "downloading the snapshot to restore");
    let mut file = File::create(&draft).map_err(|error| io_fault("create", &draft, &error).to_string())?;
    download.receive(cluster, &mut file).await?;
    let stored = spawn_blocking(move || {
        offline::summary(&draft, &offline::InputOptions::default(), &offline::Unobserved)?;
        publish(&draft, &target)
    });
    stored.await.expect("reading a snapshot does not panic").map_err(|fault| fault.to_string())
}

/// Turns the directory into that of a founding member. The node keeps responding to surveys meanwhile.
pub(super) async fn restore(config: Config, id: u64, incarnation: u64) -> Result<(), StartError> {
    let _lock = DataDir::lock(&config.data_dir)?;
    let restored = spawn_blocking(move || offline::restore_founder(&config, &path(&config.data_dir, id), incarnation));
    let restored = restored.await.expect("a restore does not panic")?;
    for warning in &restored.warnings {
        warn!("{warning}");
    }
    info!(revision = restored.revision.0, "restored the snapshot");
    Ok(())
}

fn path(data_dir: &Path, id: u64) -> PathBuf {
    data_dir.join(format!("{PREFIX}{id:x}"))
}

fn names(data_dir: &Path) -> Result<Vec<String>, Fault> {
    let mut names = OsDisk::new(data_dir, SyncMode::Durable).list("")?;
    names.retain(|name| name.starts_with(PREFIX));
    Ok(names)
}

//! `snapshot save DIR --every --keep`: saves snapshots periodically and removes the oldest.
//!
//! Invariant: the directory is the only state. The schedule follows from the file names, so a restart does not affect
//! it. A file is removed only if `series` finds it surplus, and only after a current snapshot has been verified.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::sinew::v1::ReplicationStatusRequest;
use base::HistoryId;
use connect::client::{Kind, RECEIVE_BYTES_DEFAULT};
use connect::signals::stop;
use connect::{Client, Failure, Settings};
use indicatif::ProgressBar;
use tokio::time::sleep;
use tonic::Code;

use super::download::{self, Part, Recency};
use super::series::{Name, Retention, Source, pause, retention};
use crate::logging;

/// The target is part of each log line, so it does not follow the module path.
const LOG_TARGET: &str = "sinew::ctl::series";
/// Bounds of the interval between snapshots.
const EVERY_MIN: Duration = Duration::from_secs(1);
const EVERY_MAX: Duration = Duration::from_secs(366 * DAY_S);
/// Delay after a failure, unless the regular interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const DAY_S: u64 = 24 * 60 * 60;

/// The periodic snapshots in the directory, of any cluster.
fn list(directory: &Path) -> Result<Vec<Name>, Failure> {
    let cannot = |error: std::io::Error| Failure::Request(format!("cannot list {}: {error}", directory.display()));
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(cannot)? {
        names.extend(entry.map_err(cannot)?.file_name().to_str().and_then(Name::read));
    }
    Ok(names)
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Saves snapshots until a signal stops the program.
pub(super) async fn run(directory: &Path, every: Duration, keep: u32, settings: &Settings) -> Result<(), Failure> {
    if !(EVERY_MIN..=EVERY_MAX).contains(&every) {
        return Err(Failure::Usage(format!("--every {every:?}: the interval must be between 1s and 8784h (one year)")));
    }
    std::fs::create_dir_all(directory)
        .map_err(|error| Failure::Usage(format!("cannot create the directory {}: {error}", directory.display())))?;
    logging::install("info", "console", "stderr", None)?;
    let _lock = lock(directory)?;
    tracing::info!(target: LOG_TARGET, directory = %directory.display(), ?every, keep, "saving snapshots");
    let is_failing = Cell::new(false);
    let rounds = async {
        let mut reported = Vec::new();
        loop {
            let result = save_if_due(directory, every, keep as usize, settings, &mut reported).await;
            is_failing.set(result.is_err());
            let pause = result.unwrap_or_else(|failure| {
                let pause = RETRY_DELAY.min(every);
                let Some(reason) = failure.text() else { return pause };
                tracing::error!(target: LOG_TARGET, reason, next_attempt_in = ?pause, "no snapshot was saved");
                pause
            });
            sleep(pause).await;
        }
    };
    tokio::select! {
        () = stop() => {}
        () = rounds => {}
    }
    if is_failing.get() {
        tracing::error!(target: LOG_TARGET, "stopped after a failure: the latest snapshot is older than it should be");
        return Err(Failure::Silent);
    }
    tracing::info!(target: LOG_TARGET, "stopped");
    Ok(())
}

/// Two programs must not write to one directory at the same time.
fn lock(directory: &Path) -> Result<File, Failure> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let shown = directory.display();
            return Err(Failure::Request(format!(
                "another `sinew snapshot save --every` is already running in {shown}"
            )));
        }
        // Some network file systems have no locks.
        Err(TryLockError::Error(error)) => {
            tracing::warn!(target: LOG_TARGET, %error, "cannot lock the directory; make sure that no other process uses it")
        }
    }
    Ok(file)
}

/// Saves a snapshot if one is due, and returns the time until the next one. `reported` is as in [`prune`].
async fn save_if_due(
    directory: &Path,
    every: Duration,
    keep: usize,
    settings: &Settings,
    reported: &mut Vec<Name>,
) -> Result<Duration, Failure> {
    // An old state under a new date would replace better files, and hide the failure from an alert on their age.
    let plan = download::plan(settings, Recency::Current).await?;
    let source = Source { cluster: plan.cluster, history: history(settings, plan.first_endpoint()).await? };
    let began = since_1970();
    let wait = pause(&list(directory)?, source, every, began);
    if !wait.is_zero() {
        tracing::info!(target: LOG_TARGET, next_in = ?Duration::from_secs(wait.as_secs()), "the latest snapshot is recent enough");
        return Ok(wait);
    }
    let part = Part::new(directory.join(format!("sinew-{:016x}.part", source.cluster)))?;
    let taken = download::take(settings, plan, &part, ProgressBar::hidden()).await?;
    // The file does not contain the ID.
    if history(settings, &taken.from.endpoint).await? != source.history {
        return Err(Failure::Request("the cluster's history ID has changed during the download".to_owned()));
    }
    let new = Name { time_s: began.as_secs(), revision: taken.summary.revision, source };
    let file = directory.join(new.to_string());
    part.complete(&file)?;
    for warning in &taken.warnings {
        tracing::warn!(target: LOG_TARGET, "{warning}");
    }
    let (from, revision, bytes) = (taken.origin(), new.revision, taken.summary.bytes);
    tracing::info!(target: LOG_TARGET, file = %file.display(), revision, bytes, from, "saved a snapshot and verified it");
    prune(directory, retention(list(directory)?, new, keep), reported);
    Ok(pause(&[new], source, every, since_1970()))
}

/// The history ID of the cluster at an endpoint; `None` for etcd, and until a cluster has one.
async fn history(settings: &Settings, endpoint: &str) -> Result<Option<HistoryId>, Failure> {
    let client = Client::new(settings).only(endpoint);
    match client.try_call(Kind::Read, ReplicationStatusRequest { linearizable: true }, RECEIVE_BYTES_DEFAULT).await {
        Err(error) if error.status().is_some_and(|status| status.code() == Code::Unimplemented) => Ok(None),
        response => Ok(HistoryId::new(response?.history_id)),
    }
}

/// Removes the surplus files, and logs those of other histories unless they are the ones that were last `reported`.
fn prune(directory: &Path, Retention { surplus, foreign }: Retention, reported: &mut Vec<Name>) {
    if !foreign.is_empty() && foreign != *reported {
        let files = foreign.iter().map(Name::to_string).collect::<Vec<_>>().join(" ");
        tracing::warn!(
            target: LOG_TARGET, files,
            "keeping the snapshots of another history: if the cluster has lost its data, restore it from them, and \
             delete them once they are no longer needed"
        );
    }
    *reported = foreign;
    for old in surplus {
        let file = directory.join(old.to_string());
        match std::fs::remove_file(&file) {
            Ok(()) => tracing::info!(target: LOG_TARGET, file = %file.display(), "removed an old snapshot"),
            // It is tried again after the next snapshot.
            Err(error) => {
                tracing::error!(target: LOG_TARGET, file = %file.display(), %error, "cannot remove an old snapshot")
            }
        }
    }
}

//! `backup run`: starts the parts of a backup, holds what they share, and stops them.
//!
//! Invariant: until the first segment is stored, every failure ends the process, because it is probably one of the
//! configuration. Afterwards only a wrong cluster or a rejection does, and outages are retried.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use archive::{Archive, Mark};
use connect::{Failure, Settings, signals};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::pending::Polled;
use super::recorder::Recorder;
use super::{IDLE_INTERVAL, RunArgs, monitor, open_archive, polls, snapshots};
use crate::scratch::Scratch;
use crate::snapshot::SnapshotFiles;
use crate::store::{Error, Store};

const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long the last revision may take to be read at a stop, and the last changes to be stored.
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The bounds of the pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The end of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) sequence: u64,
    pub(super) chain: u64,
    /// The time of the last mark, and the last revision.
    pub(super) reached: Mark,
    pub(super) auth_revision: u64,
    pub(super) auth_enabled: bool,
}

/// What the parts of a backup share.
pub(super) struct Process<'a> {
    pub(super) arguments: &'a RunArgs,
    pub(super) archive: Archive,
    pub(super) settings: Settings,
    pub(super) cluster: Store,
    pub(super) files: &'static dyn SnapshotFiles,
    pub(super) polled: RefCell<Polled>,
    /// The end of the archive, while the cluster is known to continue it.
    pub(super) tail: Cell<Option<Tail>>,
    /// The chain whose end can be restored, because it has a snapshot and no known damage after that.
    pub(super) restorable_chain: Cell<Option<u64>>,
    /// After a signal: the revision up to which changes are still stored; 0 if it could not be read.
    pub(super) stop_at: Cell<Option<i64>>,
    pub(super) metrics: monitor::Metrics,
}

impl Process<'_> {
    /// Logs and counts a failure that is going to be retried.
    pub(super) fn failed(&self, action: &str, error: Error) {
        self.metrics.count_failure();
        warn!(reason = Failure::from(error).reason(), "cannot {action}; retrying");
    }

    /// After a signal, lets the recorder store everything that was acknowledged before. Returns if that takes too long.
    async fn stop(&self) {
        signals::stop().await;
        let revision = timeout(LAST_READ_TIMEOUT, polls::mark(self)).await;
        self.stop_at.set(Some(revision.ok().and_then(Result::ok).unwrap_or(0)));
        tokio::select! {
            () = signals::stop() => {}
            () = sleep(STOP_TIMEOUT) => {}
        }
    }
}

/// A pause that doubles with each failure.
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) const fn new() -> Self {
        Self(BACKOFF_MIN)
    }

    pub(super) async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = BACKOFF_MAX.min(2 * self.0);
    }
}

pub(super) async fn run(
    arguments: &RunArgs,
    settings: Settings,
    files: &'static dyn SnapshotFiles,
) -> Result<(), Failure> {
    if !(FLUSH_INTERVAL_MIN..=IDLE_INTERVAL).contains(&arguments.flush_every) {
        return Err(Failure::Usage("--flush-every must be between 100ms and 1m".to_owned()));
    }
    if arguments.snapshot_every < SNAPSHOT_INTERVAL_MIN {
        return Err(Failure::Usage("--snapshot-every must be at least 1s".to_owned()));
    }
    let process = Process {
        arguments,
        archive: open_archive(&arguments.archive.archive)?,
        cluster: Store::new("the cluster", "--user", settings.clone()),
        settings,
        files,
        polled: RefCell::default(),
        tail: Cell::new(None),
        restorable_chain: Cell::new(None),
        stop_at: Cell::new(None),
        metrics: monitor::Metrics::listen(&arguments.listen_metrics_urls).await?,
    };
    Scratch::temporary()?;
    if process.cluster.import_status().await?.is_none() {
        return Err(Failure::Usage(
            "the cluster is etcd or a release of Sinew before 0.3: use `sinew snapshot save --every`".to_owned(),
        ));
    }
    let mut recorder = Recorder::new(&process).await?;
    info!(archive = %process.archive.location(), cluster = format_args!("{:x}", process.cluster.id()), "starting");
    tokio::select! {
        result = recorder.run() => result?,
        never = polls::run(&process) => match never {},
        never = snapshots::run(&process) => match never {},
        never = monitor::run(&process) => match never {},
        () = process.stop() => {
            return Err(Failure::Request("stopped before the last changes were stored in the archive".to_owned()));
        }
    }
    if process.stop_at.get() == Some(0) {
        return Err(Failure::Request(
            "stopped while the cluster was unreachable; it may have later changes".to_owned(),
        ));
    }
    // If this fails, the cluster shows an older revision until the next start.
    drop(timeout(LAST_READ_TIMEOUT, monitor::report(&process)).await);
    info!("stopped");
    Ok(())
}

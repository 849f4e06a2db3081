//! `backup run`: starts the parts of a backup, holds what they share, and stops them.
//!
//! Invariant: until the first segment is stored, every failure ends the process, because it is probably one of the
//! configuration. Afterwards only a wrong cluster or a rejection does, and outages are retried.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use archive::{Archive, Mark, Writer};
use base::HistoryId;
use connect::{Failure, Settings, signals};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::clock::Clock;
use super::pending::Polled;
use super::recorder::Recorder;
use super::{IDLE_INTERVAL, RunArgs, monitor, open_archive, polls, prune, snapshots};
use crate::duties::{Duties, Duty};
use crate::scratch::Scratch;
use crate::snapshot::SnapshotFiles;
use crate::store::{Error, Store};

/// How often a part looks at the shared state that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long the last revision may take to be read at a stop, and the last changes to be stored.
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The bounds of the pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const DOWNLOAD_BACKOFF_MIN: Duration = Duration::from_secs(1);

/// The end of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) sequence: u64,
    pub(super) chain: u64,
    pub(super) history_id: Option<HistoryId>,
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
    pub(super) writer: RefCell<Writer>,
    pub(super) clock: Clock,
    pub(super) duties: RefCell<Duties>,
    pub(super) polled: RefCell<Polled>,
    /// The end of the archive, while the cluster is known to continue it.
    pub(super) tail: Cell<Option<Tail>>,
    /// The last time in the archive, which is kept while there is no tail.
    pub(super) end_ms: Cell<u64>,
    /// Whether the first attempt to apply the retention has ended.
    pub(super) has_pruned: Cell<bool>,
    /// The chain whose end can be restored, because it has a snapshot and no known damage after that.
    pub(super) restorable_chain: Cell<Option<u64>>,
    /// After a signal: the revision up to which changes are still stored; 0 if it could not be read.
    pub(super) stop_at: Cell<Option<i64>>,
    pub(super) metrics: monitor::Metrics,
}

impl<'a> Process<'a> {
    async fn new(
        arguments: &'a RunArgs,
        settings: Settings,
        files: &'static dyn SnapshotFiles,
    ) -> Result<Self, Failure> {
        let archive = open_archive(&arguments.archive.archive)?;
        archive.prepare_to_write().map_err(Failure::Usage)?;
        let metrics = monitor::Metrics::listen(&arguments.listen_metrics_urls).await?;
        let counts = metrics.clone();
        Ok(Self {
            arguments,
            archive: archive.with_retry_observer(move |error| {
                counts.count_failure();
                warn!(reason = %error, "a request to the archive has failed; retrying");
            }),
            cluster: Store::new("the cluster", "--user", settings.clone()),
            settings,
            files,
            writer: RefCell::new(Writer::new(arguments.adopt, arguments.retention, arguments.snapshot_every)),
            clock: Clock::default(),
            duties: RefCell::default(),
            polled: RefCell::default(),
            tail: Cell::new(None),
            end_ms: Cell::new(0),
            has_pruned: Cell::new(false),
            restorable_chain: Cell::new(None),
            stop_at: Cell::new(None),
            metrics,
        })
    }

    /// Logs and counts a failure that is going to be retried.
    pub(super) fn failed(&self, duty: Duty, error: Error) {
        let is_lasting = matches!(error, Error::Fatal(_));
        let reason = Failure::from(error).reason();
        self.metrics.count_failure();
        warn!(reason, "cannot {}; retrying", duty.action());
        match is_lasting {
            true => self.duties.borrow_mut().on_lasting_failure(duty, reason),
            false => self.duties.borrow_mut().on_failure(duty, reason, Instant::now()),
        }
    }

    pub(super) fn succeeded(&self, duty: Duty) {
        self.duties.borrow_mut().on_success(duty);
    }

    /// The time to record.
    pub(super) async fn now_ms(&self) -> Result<u64, Error> {
        Ok(self.clock.now(&self.cluster).await?.recorded(self.end_ms.get()))
    }

    /// Fails if the endpoints have led to another cluster since it had this history.
    pub(super) async fn check_history(&self, expected: Option<HistoryId>) -> Result<(), Error> {
        match expected.is_none() || self.cluster.history().await? == expected {
            true => Ok(()),
            false => Err(Error::Unavailable("the history ID of the cluster has changed".to_owned())),
        }
    }

    pub(super) async fn wait_for_tail(&self) -> Tail {
        loop {
            match self.tail.get() {
                Some(tail) => return tail,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Runs a write that is needed for the start. If it fails, it is repeated once the retention has freed disk space.
    pub(super) async fn write_at_start<T>(&self, mut write: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
        let had_pruned = self.has_pruned.get();
        match write().await {
            Err(Error::Unavailable(_)) if !had_pruned => {
                while !self.has_pruned.get() {
                    sleep(POLL_INTERVAL).await;
                }
                write().await
            }
            result => result,
        }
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
pub(super) struct Backoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    pub(super) const fn new() -> Self {
        Self { next: BACKOFF_MIN, min: BACKOFF_MIN, max: BACKOFF_MAX }
    }

    /// For a step whose failure may waste the download of a snapshot.
    pub(super) const fn for_downloads(max: Duration) -> Self {
        Self { next: DOWNLOAD_BACKOFF_MIN, min: DOWNLOAD_BACKOFF_MIN, max }
    }

    pub(super) fn next(&mut self) -> Duration {
        let doubled = self.max.min(2 * self.next);
        std::mem::replace(&mut self.next, doubled)
    }

    pub(super) async fn wait(&mut self) {
        sleep(self.next()).await;
    }

    pub(super) const fn reset(&mut self) {
        self.next = self.min;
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
    let process = Process::new(arguments, settings, files).await?;
    if process.cluster.import_status().await?.is_none() {
        return Err(Failure::Usage("the cluster is etcd: use `sinew snapshot save --every`".to_owned()));
    }
    let mut recorder = Recorder::new(&process).await?;
    info!(archive = %process.archive.location(), cluster = format_args!("{:x}", process.cluster.id()), "starting");
    let record = async {
        let create = async || Scratch::temporary().map_err(|failure| Error::Unavailable(failure.reason()));
        process.write_at_start(create).await?;
        recorder.run().await
    };
    let recorded = tokio::select! {
        result = record => result.map_err(Failure::from),
        never = prune::run(&process) => match never {},
        never = polls::run(&process) => match never {},
        never = snapshots::run(&process) => match never {},
        never = monitor::run(&process) => match never {},
        () = process.stop() => {
            return Err(Failure::Request("stopped before the last changes were stored in the archive".to_owned()));
        }
    };
    // An empty archive is more likely a mistyped name than a backup that somebody relies on.
    if let Some(reason) = recorded.as_ref().err().and_then(Failure::text)
        && recorder.has_segments()
    {
        process.tail.set(None);
        // If the report fails too, the exit code and the lag remain.
        drop(timeout(LAST_READ_TIMEOUT, monitor::report(&process, format!("has stopped: {reason}"))).await);
    }
    recorded?;
    if process.stop_at.get() == Some(0) {
        return Err(Failure::Request(
            "stopped while the cluster was unreachable; it may have later changes".to_owned(),
        ));
    }
    // If this fails, the cluster shows an older revision until the next start.
    drop(timeout(LAST_READ_TIMEOUT, monitor::report(&process, monitor::failures(&process))).await);
    info!("stopped");
    Ok(())
}

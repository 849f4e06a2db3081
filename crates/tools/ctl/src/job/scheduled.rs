//! Waits for the jobs of a schedule, on behalf of a worker that serves all of them.
//!
//! Invariant: the schedule's jobs are read once, and each watch continues from the last change that was seen. So no job
//! is missed, and ended jobs are not read again unless that history has been compacted.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb::WatchCreateRequest;
use base::Revision;
use bytes::Bytes;
use connect::Failure;
use connect::server_error::ServerError;
use jobs::pool_set::POOLS_MAX;
use jobs::{JobRecord, keys, schedule, txn};
use mvcc::{KeyValue, RangeRequest};
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::Connection;
use super::convert;
use crate::streams::Streams;

/// The delay before reconnecting.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How long changes are collected, so that the jobs that were created during the previous one are served together.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The number of definitions per read.
const PAGE_KEYS: usize = 1000;

/// Whether `name` refers to a schedule and not to a job.
pub(super) async fn is_schedule(connection: &Connection, name: &str) -> Result<bool, Failure> {
    Ok(connection.get(keys::job(name)).await?.is_none() && connection.get(keys::schedule(name)).await?.is_some())
}

/// Follows the jobs of one schedule.
pub(super) struct Follower<'a> {
    connection: &'a Connection,
    name: &'a str,
    /// The keys of the jobs that may need workers.
    candidates: BTreeSet<Bytes>,
    /// The revision up to which `candidates` is complete.
    revision: Option<Revision>,
}

impl<'a> Follower<'a> {
    pub(super) const fn new(connection: &'a Connection, name: &'a str) -> Self {
        Self { connection, name, candidates: BTreeSet::new(), revision: None }
    }

    /// Waits until the schedule has unfinished jobs, and retries during outages. Returns no jobs if it was removed.
    pub(super) async fn next(&mut self, streams: &mut Streams<'_>) -> Result<Vec<JobRecord>, Failure> {
        loop {
            match self.wait().await {
                Ok(Some(jobs)) => return Ok(jobs),
                Ok(None) => {}
                Err(denied @ Failure::Server(ServerError::PermissionDenied, _)) => return Err(denied),
                Err(Failure::Request(reason) | Failure::Server(_, reason)) => {
                    // A lost fence is no outage.
                    let read = txn::always(vec![txn::get(keys::schedule(self.name))]);
                    self.connection.send_for_worker(&read, false).await.map_err(Failure::Request)?;
                    writeln!(streams.err, "{reason}; trying again")?;
                    sleep(RETRY_BACKOFF).await;
                }
                Err(failure) => return Err(failure),
            }
            self.revision = None;
        }
    }

    /// Returns `None` if the changes since the last call have been compacted.
    async fn wait(&mut self) -> Result<Option<Vec<JobRecord>>, Failure> {
        let key = keys::schedule(self.name);
        let prefix = keys::jobs_of(self.name);
        // A read replaces a broken connection and a stale token; a watch does not.
        let (current, _) = self.connection.range(RangeRequest { key: key.clone(), ..RangeRequest::default() }).await?;
        let revision = match self.revision {
            // A restored cluster may have an earlier revision.
            Some(revision) if revision <= current => revision,
            _ => self.read_all().await?,
        };
        let range_end = txn::end_of(&prefix);
        let watches = [
            WatchCreateRequest { key: prefix, range_end, start_revision: revision.0 + 1, ..Default::default() },
            WatchCreateRequest { key: key.clone(), ..Default::default() },
        ];
        let mut changes = self.connection.watch_all(&watches).await?;
        // Every response causes a check, including those that confirm the watches.
        let mut check_at = None;
        loop {
            tokio::select! {
                response = changes.responses.message() => {
                    let response = match response? {
                        Some(response) if response.compact_revision > 0 => return Ok(None),
                        Some(response) if !response.canceled => response,
                        _ => return Err(Failure::Request("the watch for new jobs was closed".to_owned())),
                    };
                    for kv in response.events.into_iter().filter_map(|event| event.kv).filter(|kv| kv.key != key) {
                        self.revision = Some(Revision(kv.mod_revision));
                        self.note(&convert::pair(kv));
                    }
                    check_at = check_at.or_else(|| Some(Instant::now() + BATCH_DELAY));
                }
                () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                    check_at = None;
                    let is_removed = self.connection.get(key.clone()).await?.is_none();
                    if is_removed {
                        // The watch may not have reported the last job yet.
                        self.read_all().await?;
                    }
                    let jobs = self.unfinished().await?;
                    if is_removed || !jobs.is_empty() {
                        return Ok(Some(jobs));
                    }
                }
            }
        }
    }

    async fn read_all(&mut self) -> Result<Revision, Failure> {
        let connection = self.connection;
        let request = txn::first_of(keys::jobs_of(self.name), PAGE_KEYS);
        let note = |kv: KeyValue| {
            self.note(&kv);
            Ok(())
        };
        let revision = connection.pages(request, note).await?;
        self.revision = Some(revision);
        Ok(revision)
    }

    fn note(&mut self, kv: &KeyValue) {
        if self.needing_workers(kv).is_some() {
            self.candidates.insert(kv.key.clone());
        } else {
            self.candidates.remove(&kv.key);
        }
    }

    /// Deleted and damaged jobs need no workers.
    fn needing_workers(&self, kv: &KeyValue) -> Option<JobRecord> {
        JobRecord::read(kv).ok().filter(|record| schedule::needs_workers(self.name, record))
    }

    /// Reads the candidates that still need workers, the oldest first, and forgets the others.
    async fn unfinished(&mut self) -> Result<Vec<JobRecord>, Failure> {
        let mut jobs = Vec::new();
        for key in self.candidates.clone() {
            if jobs.len() == POOLS_MAX {
                break;
            }
            let found = self.connection.get(key.clone()).await?;
            if let Some(record) = found.and_then(|kv| self.needing_workers(&kv)) {
                jobs.push(record);
            } else {
                self.candidates.remove(&key);
            }
        }
        Ok(jobs)
    }
}

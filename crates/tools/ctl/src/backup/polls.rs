//! Polls what a watch does not carry: the time of revisions, leases, users and settings.
//!
//! Invariant: a poll counts only while the cluster is known to continue the archive, and a failed one delays no other.

use std::collections::BTreeSet;
use std::time::Duration;

use archive::Mark;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::process::Process;
use crate::duties::Duty;
use crate::store::Error;

const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// While the archive is unavailable, times are kept for about a day.
const MARKS_MAX: usize = 100_000;
/// A slow poll is followed by a pause that is this many times as long, which bounds the load on the cluster.
const PAUSE_FACTOR: u32 = 4;

pub(super) async fn run(process: &Process<'_>) -> ! {
    let interval = process.arguments.flush_every;
    let mark_interval = interval.min(MARK_INTERVAL);
    tokio::select! {
        never = repeat(process, Duty::ReadRevision, mark_interval, async || mark(process).await.map(drop)) => never,
        never = repeat(process, Duty::ReadLeases, interval, async || leases(process).await) => never,
        never = repeat(process, Duty::ReadUsers, interval, async || users(process).await) => never,
        never = repeat(process, Duty::ReadSettings, interval, async || settings(process).await) => never,
    }
}

async fn repeat(process: &Process<'_>, duty: Duty, interval: Duration, poll: impl AsyncFn() -> Result<(), Error>) -> ! {
    loop {
        let (started, mut pause) = (Instant::now(), interval);
        if process.tail.get().is_some() {
            match poll().await {
                Ok(()) => {
                    process.succeeded(duty);
                    if interval > MARK_INTERVAL {
                        pause = pause.max(started.elapsed() * PAUSE_FACTOR);
                    }
                }
                Err(error) => process.failed(duty, error),
            }
        }
        sleep(pause).await;
    }
}

/// Records the current revision with the time, and returns it.
pub(super) async fn mark(process: &Process<'_>) -> Result<i64, Error> {
    let revision = process.cluster.revision().await?;
    // The clock is read afterwards, so the revision has no write from after this time.
    let unix_ms = process.now_ms().await?;
    let marks = &mut process.polled.borrow_mut().marks;
    if marks.len() < MARKS_MAX {
        marks.push_back(Mark { unix_ms, revision });
    }
    Ok(revision)
}

/// Updates the list of leases.
pub(super) async fn leases(process: &Process<'_>) -> Result<(), Error> {
    // A lease that the recorder adds meanwhile may be newer than the list.
    let known: BTreeSet<i64> = process.polled.borrow().leases.keys().copied().collect();
    let current = process.cluster.lease_ids().await?;
    let ttls = process.cluster.granted_ttls(current.difference(&known).copied()).await?;
    let leases = &mut process.polled.borrow_mut().leases;
    leases.retain(|id, _| current.contains(id) || !known.contains(id));
    leases.extend(ttls);
    Ok(())
}

async fn settings(process: &Process<'_>) -> Result<(), Error> {
    let settings = process.cluster.settings().await?;
    process.polled.borrow_mut().settings = settings;
    Ok(())
}

async fn users(process: &Process<'_>) -> Result<(), Error> {
    let current = process.cluster.auth_version().await?.map(|version| (version.revision, version.is_enabled));
    let recorded = process.tail.get().map(|tail| (tail.auth_revision, tail.auth_enabled));
    let polled = process.polled.borrow().users.as_ref().map(|users| (users.auth_revision, users.auth_enabled));
    if recorded.is_some() && current != recorded && current != polled {
        info!("users or roles have changed");
        let users = match process.cluster.exported_users().await? {
            Some(users) => users,
            None => {
                info!("downloading a snapshot for the password hashes");
                process.cluster.saved_users(process.files).await?
            }
        };
        process.polled.borrow_mut().users = Some(users);
    }
    Ok(())
}

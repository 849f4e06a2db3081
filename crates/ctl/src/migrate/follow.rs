//! `migrate` without `--finish`: keeps the target close to the source until the import is finished.
//!
//! Invariant: all progress is stored in the target, so after any failure the command simply starts over.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use api::ErrorCode;
use api::sinew::v1::CopyProgress;
use connect::server_error::ServerError;
use tokio::time::{Instant, sleep, sleep_until};

use super::changes::Copier;
use super::context::{self, Context};
use super::leases;
use super::users::{self, UsersState};
use crate::store::{Error, Store};

/// The shortest interval between two polls of the leases, the users or the lag.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A slow poll is followed by a pause that is this many times as long, which bounds the load on the source.
const POLL_PAUSE_FACTOR: u32 = 4;
/// The shortest interval between two lines about the lag.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the cursor is compared with the revision whose lag is being measured.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A standby with a greater lag needs attention.
const LAG_MS_MAX: u64 = 60_000;
/// The delay before starting over after a cluster was unavailable.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// Returns the last imported revision when another process has finished the import.
pub(super) async fn run(context: &Context<'_>) -> Result<i64, Error> {
    until_finished(&context.target, &|line| context.report(line), async || follow(context).await).await
}

/// Repeats `attempt` after failures, until it returns the last imported revision or the import is finished.
pub(super) async fn until_finished(
    target: &Store,
    report: &dyn Fn(&str) -> Result<(), Error>,
    attempt: impl AsyncFn() -> Result<i64, Error>,
) -> Result<i64, Error> {
    loop {
        let error = match attempt().await {
            Ok(cursor) => return Ok(cursor),
            Err(error) => error,
        };
        // After the finish the target rejects every step, and the source may be gone.
        if let Ok(status) = context::status(target).await
            && !status.importing
        {
            return Ok(status.cursor);
        }
        match error {
            Error::Unavailable(reason) => report(&format!("Warning: {reason}; retrying"))?,
            // With several partitions the finish has several steps, and leases keep expiring at the source.
            error if error.is(ServerError::Own(ErrorCode::ImportFrozen)) => {
                report("Waiting for the finish to complete; if it was interrupted, repeat it")?;
            }
            error => return Err(error),
        }
        sleep(RESTART_BACKOFF).await;
    }
}

async fn follow(context: &Context<'_>) -> Result<i64, Error> {
    let status = context.status().await?;
    if !status.importing {
        return Ok(status.cursor);
    }
    let mut copier = Copier::open(context, &status).await?;
    context.report(&format!("Following the source from revision {}", status.cursor))?;
    let (has_leases, has_users) = (Cell::new(false), Cell::new(false));
    let copy = async {
        tokio::try_join!(
            copier.run(),
            poll_leases(context, &has_leases),
            poll_users(context, &has_users),
            report_lag(context)
        )
    };
    tokio::select! {
        copied = copy => match copied? {},
        cursor = report_until_finished(context, || has_leases.get() && has_users.get()) => cursor,
    }
}

async fn poll_leases(context: &Context<'_>, is_copied: &Cell<bool>) -> Result<Infallible, Error> {
    loop {
        let started = Instant::now();
        leases::copy(context, if is_copied.get() { 0 } else { usize::MAX }).await?;
        is_copied.set(true);
        pause(started).await;
    }
}

async fn poll_users(context: &Context<'_>, is_copied: &Cell<bool>) -> Result<Infallible, Error> {
    let mut copied = None;
    loop {
        let started = Instant::now();
        let state = UsersState::read(context).await?;
        if copied.as_ref() != Some(&state) && !state.is_copied(context).await? {
            users::copy(context).await?;
        }
        copied = Some(state);
        is_copied.set(true);
        pause(started).await;
    }
}

/// Reports how long ago the source had a revision, as soon as the target has it too.
async fn report_lag(context: &Context<'_>) -> Result<Infallible, Error> {
    loop {
        let started = Instant::now();
        let (cursor, revision) = (context.cursor.get(), context.source.revision().await?);
        // Only a switch takes the target beyond its source.
        if cursor > revision && context::replication_status(&context.source).await?.fenced_for != context.target.id() {
            return Err(super::origin::mismatch(&format!("it is at revision {cursor}, and the source at {revision}")));
        }
        while context.cursor.get() < revision {
            sleep(CURSOR_POLL_INTERVAL).await;
        }
        let lag_ms = started.elapsed().as_millis() as u64;
        context.target.report(CopyProgress { revision, lag_ms, lag_ms_max: LAG_MS_MAX, ..Default::default() }).await?;
        sleep_until(started + POLL_INTERVAL).await;
    }
}

async fn pause(poll_started: Instant) {
    sleep(POLL_INTERVAL.max(poll_started.elapsed() * POLL_PAUSE_FACTOR)).await;
}

/// The target has caught up when it has reached the revision that the source had one poll earlier.
async fn report_until_finished(context: &Context<'_>, has_metadata: impl Fn() -> bool) -> Result<i64, Error> {
    let mut latest = context.source.revision().await?;
    let mut has_caught_up = false;
    let mut reported = (Instant::now(), None);
    loop {
        sleep(POLL_INTERVAL).await;
        let status = context.status().await?;
        if !status.importing {
            return Ok(status.cursor);
        }
        let earlier = std::mem::replace(&mut latest, context.source.revision().await?);
        let (cursor, lag) = (status.cursor, (latest - status.cursor).max(0));
        if !has_caught_up && cursor >= earlier && has_metadata() {
            has_caught_up = true;
            context.report(&format!(
                "Caught up at revision {cursor}. To switch, stop the clients and run this command with --finish"
            ))?;
        } else if reported.0.elapsed() >= REPORT_INTERVAL && reported.1 != Some((cursor, lag)) {
            context.report(&format!("At revision {cursor}, {lag} behind the source"))?;
        } else {
            continue;
        }
        reported = (Instant::now(), Some((cursor, lag)));
    }
}

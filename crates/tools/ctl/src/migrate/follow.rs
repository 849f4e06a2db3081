//! `migrate` without `--finish`: keeps the target close to the source until the import is finished.
//!
//! Invariant: all progress is stored in the target, so after any failure the command simply starts over. Leases,
//! users and settings are retried on their own, so that their failures do not hold up the changes.

use std::cell::Cell;
use std::time::Duration;

use api::ErrorCode;
use connect::Failure;
use connect::server_error::ServerError;
use tokio::time::{Instant, sleep, sleep_until};

use super::changes::Copier;
use super::context::{self, Context, Print};
use super::monitor::Monitor;
use super::retained_history;
use super::users::{self, UsersState};
use super::{leases, origin, settings};
use crate::duties::Duty;
use crate::store::{Error, Store};

/// The shortest interval between two polls of the leases, the users, the settings or the lag.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A slow poll is followed by a pause that is this many times as long, which bounds the load on the source.
const POLL_PAUSE_FACTOR: u32 = 4;
/// The shortest interval between two lines about the lag.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the cursor is compared with the revision whose lag is being measured.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A standby with a greater lag needs attention.
pub(super) const LAG_MS_MAX: u64 = 60_000;
/// The delay before starting over after a cluster was unavailable.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// Returns the last imported revision when another process has finished the import.
pub(super) async fn run(context: &Context<'_>) -> Result<i64, Error> {
    let cursor =
        until_finished(context.target, &context.monitor, context.print, async || follow(context).await).await?;
    retained_history::release(context).await?;
    Ok(cursor)
}

/// Repeats `attempt` after failures, until it returns the last imported revision or the import is finished.
pub(super) async fn until_finished(
    target: &Store,
    monitor: &Monitor<'_>,
    print: Print<'_>,
    attempt: impl AsyncFn() -> Result<i64, Error>,
) -> Result<i64, Error> {
    let report_failure = async |failure| match monitor.report_failure(failure).await {
        Err(error) => print(&format!("Warning: cannot report the failure: {}", Failure::from(error).reason())),
        Ok(()) => Ok(()),
    };
    loop {
        let error = match attempt().await {
            Ok(cursor) => return Ok(cursor),
            Err(error) => error,
        };
        // After the finish the target rejects every step, and the source may be gone.
        let status = context::status(target).await;
        if let Ok(status) = &status
            && !status.importing
        {
            return Ok(status.cursor);
        }
        match error {
            Error::Unavailable(reason) => {
                print(&format!("Warning: {reason}; retrying"))?;
                monitor.on_failure(Duty::CopyChanges, &reason);
                if let (Ok(_), Some(failure)) = (status, monitor.failure()) {
                    report_failure(failure).await?;
                }
            }
            // With several partitions the finish has several steps, and leases keep expiring at the source.
            error if error.is(ServerError::Own(ErrorCode::ImportFrozen)) => {
                print("Waiting for the finish to complete; if it was interrupted, repeat it")?;
            }
            error => {
                let failure = Failure::from(error);
                if let Failure::Request(reason) | Failure::Server(_, reason) = &failure {
                    report_failure(format!("cannot continue: {reason}")).await?;
                }
                return Err(failure.into());
            }
        }
        sleep(RESTART_BACKOFF).await;
    }
}

async fn follow(context: &Context<'_>) -> Result<i64, Error> {
    let status = context.status().await?;
    if !status.importing {
        return Ok(status.cursor);
    }
    origin::identify(context).await?;
    context.monitor.inherit().await?;
    let mut copier = Copier::open(context, &status).await?;
    context.report(&format!("Following the source from revision {}", status.cursor))?;
    let [has_leases, has_users, has_settings] = [false; 3].map(Cell::new);
    let copy_leases = async || leases::copy(context, if has_leases.get() { 0 } else { usize::MAX }).await;
    let mut copied_users = None;
    let copy = async {
        tokio::try_join!(
            copier.run(),
            repeat(context, Duty::CopyLeases, &has_leases, copy_leases),
            repeat(context, Duty::CopyUsers, &has_users, async || copy_users(context, &mut copied_users).await),
            repeat(context, Duty::CopySettings, &has_settings, async || settings::copy(context).await),
            report_lag(context),
            retained_history::keep(context)
        )
    };
    tokio::select! {
        copied = copy => match copied? {},
        cursor = report_until_finished(context, || has_leases.get() && has_users.get() && has_settings.get()) => cursor,
    }
}

/// Performs a duty again and again, and sets `has_succeeded` once it has.
async fn repeat(
    context: &Context<'_>,
    duty: Duty,
    has_succeeded: &Cell<bool>,
    mut perform: impl AsyncFnMut() -> Result<(), Error>,
) -> Result<!, Error> {
    loop {
        let started = Instant::now();
        match perform().await {
            Ok(()) => {
                has_succeeded.set(true);
                context.monitor.on_success(duty);
            }
            // The credentials are wrong, or the import has ended. A rejected setting implies neither.
            Err(error @ Error::Rejected { .. }) if duty != Duty::CopySettings => return Err(error),
            Err(error) => {
                let failure = context.monitor.on_failure(duty, &Failure::from(error).reason());
                context.report(&format!("Warning: {failure}; retrying"))?;
            }
        }
        sleep(POLL_INTERVAL.max(started.elapsed() * POLL_PAUSE_FACTOR)).await;
    }
}

async fn copy_users(context: &Context<'_>, copied: &mut Option<UsersState>) -> Result<(), Error> {
    let state = UsersState::read(context).await?;
    if copied.as_ref() != Some(&state) && !state.is_copied(context).await? {
        users::copy(context).await?;
    }
    *copied = Some(state);
    Ok(())
}

/// Reports how long ago the source had a revision, as soon as the target has it too.
async fn report_lag(context: &Context<'_>) -> Result<!, Error> {
    loop {
        let started = Instant::now();
        let cursor = context.cursor.get();
        let (revision, ()) = tokio::try_join!(context.source.revision(), context.check_histories())?;
        // Only a switch takes the target beyond its source.
        if cursor > revision && !context.may_be_committed().await? {
            return Err(origin::ahead(cursor, revision));
        }
        while context.cursor.get() < revision {
            sleep(CURSOR_POLL_INTERVAL).await;
        }
        context.monitor.on_success(Duty::CopyChanges);
        context.monitor.report_progress(revision, started.elapsed().as_millis() as u64).await?;
        sleep_until(started + POLL_INTERVAL).await;
    }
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
            context.monitor.clear_inherited();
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

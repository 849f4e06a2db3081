//! `job retry`, `cancel`, `pause`, `resume` and `remove`: operations on a whole job.

use clap::Args;
use connect::{Failure, Settings};
use jobs::{Control, JobState};

use super::connection::Connection;
use super::{lifecycle, now_ms};
use crate::streams::Streams;

/// Arguments that only name a job.
#[derive(Debug, Args)]
pub(crate) struct NameArgs {
    /// Name of the job
    job: String,
}

/// Arguments of `job retry`.
#[derive(Debug, Args)]
pub(crate) struct RetryArgs {
    /// Name of the job
    job: String,
    /// Also retry cancelled tasks
    #[arg(long)]
    cancelled: bool,
}

/// Arguments of `job cancel`.
#[derive(Debug, Args)]
pub(crate) struct CancelArgs {
    /// Name of the job
    job: String,
    /// Wait for running tasks instead of stopping them
    #[arg(long)]
    let_finish: bool,
    /// Reason to record, shown by `sinew job status`
    #[arg(long, default_value = "a user requested it", value_name = "TEXT")]
    reason: String,
}

/// Starts the state change that `control` requests.
async fn change(connection: &Connection, name: &str, control: &Control) -> Result<(), Failure> {
    lifecycle::change(connection, name, |known| {
        lifecycle::refuse_queue(known)?;
        control.step(known, now_ms()).map_err(Failure::Request)
    })
    .await
}

/// Runs `job retry`.
pub(super) async fn retry(
    arguments: &RetryArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    change(&connection, &arguments.job, &Control::Retry { cancelled: arguments.cancelled }).await?;
    let known = lifecycle::until(&connection, &arguments.job, |state| state != JobState::Retrying).await?;
    let state = known.map_or(JobState::Removing, |known| known.job.state);
    let which = if arguments.cancelled { "failed and cancelled" } else { "failed" };
    Ok(writeln!(streams.out, "{}: its {which} tasks are ready again, and it is {state}", arguments.job)?)
}

/// Runs `job cancel`.
pub(super) async fn cancel(
    arguments: &CancelArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let control = Control::Cancel { reason: arguments.reason.clone(), lets_finish: arguments.let_finish };
    change(&connection, &arguments.job, &control).await?;
    let ended = lifecycle::until(&connection, &arguments.job, |state| state != JobState::Cancelling).await?;
    let counts = ended.and_then(|known| known.job.report).unwrap_or_default();
    let (cancelled, committed) = (counts.cancelled, counts.committed);
    Ok(writeln!(streams.out, "{}: {cancelled} tasks cancelled, {committed} were committed before", arguments.job)?)
}

/// Runs `job pause`.
pub(super) async fn pause(arguments: &NameArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    change(&Connection::new(settings), &arguments.job, &Control::Pause).await?;
    Ok(writeln!(streams.out, "{}: paused; `sinew job resume {}` goes on", arguments.job, arguments.job)?)
}

/// Runs `job resume`.
pub(super) async fn resume(
    arguments: &NameArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    change(&Connection::new(settings), &arguments.job, &Control::Resume).await?;
    Ok(writeln!(streams.out, "{}: goes on", arguments.job)?)
}

/// Runs `job remove`.
pub(super) async fn remove(
    arguments: &NameArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    change(&connection, &arguments.job, &Control::Remove).await?;
    lifecycle::until(&connection, &arguments.job, |_| false).await?;
    Ok(writeln!(streams.out, "{}: removed", arguments.job)?)
}

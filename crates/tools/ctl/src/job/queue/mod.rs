//! `sinew queue`: jobs that stay open, and whose tasks are added one at a time.
//!
//! `service` sends the requests. `manage` creates and changes whole queues, `tasks` adds and changes single tasks, and
//! `status` prints both.

mod manage;
mod service;
mod status;
mod tasks;
mod work;

use api::sinew::v1::change_tasks_request::Action;
use clap::{Args, Subcommand};
use connect::{Failure, Format, Settings};
use jobs::Control;

use crate::streams::Streams;

/// Arguments of `queue`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew queue create mail
  sinew queue work mail -- ./send      on any number of machines
  sinew queue add mail ann@example.com --id welcome-ann
  sinew queue result mail welcome-ann")]
pub struct QueueArgs {
    #[command(subcommand)]
    subcommand: QueueCommand,
}

impl QueueArgs {
    pub(crate) fn is_worker(&self) -> bool {
        matches!(self.subcommand, QueueCommand::Work(_))
    }
}

#[derive(Debug, Subcommand)]
enum QueueCommand {
    /// Create a queue, or change its settings
    Create(manage::CreateArgs),
    /// Add a task, and print its ID
    Add(tasks::AddArgs),
    /// Start a worker that runs a command for each task
    Work(work::WorkArgs),
    /// Show the backlog of a queue, or the state and the last error of a task
    Status(StatusArgs),
    /// List all queues with their backlogs
    List,
    /// Wait for a task and print its result; exit code 1 if it failed or was cancelled
    #[command(after_help = "Waits without a limit, unless --command-timeout is given.")]
    Result(TaskArgs),
    /// List the failed tasks with their errors
    Failed(NameArgs),
    /// Cancel a task that is not committed, or all failed ones
    Cancel(CancelArgs),
    /// Make a failed, cancelled or delayed task ready, or all that have failed or wait in a backoff
    Retry(RetryArgs),
    /// Pause a queue: tasks can be added and running ones continue, but no new ones start
    Pause(NameArgs),
    /// Resume a paused queue
    Resume(NameArgs),
    /// Delete a paused queue with all its tasks
    Remove(NameArgs),
}

#[derive(Debug, Args)]
struct NameArgs {
    /// Name of the queue
    queue: String,
}

#[derive(Debug, Args)]
struct TaskArgs {
    /// Name of the queue
    queue: String,
    /// ID of the task
    id: String,
}

#[derive(Debug, Args)]
struct StatusArgs {
    /// Name of the queue
    queue: String,
    /// ID of a task
    id: Option<String>,
}

#[derive(Debug, Args)]
struct CancelArgs {
    /// Name of the queue
    queue: String,
    /// ID of the task
    #[arg(required_unless_present = "failed")]
    id: Option<String>,
    /// Cancel all failed tasks, so that they expire
    #[arg(long, conflicts_with = "id")]
    failed: bool,
}

#[derive(Debug, Args)]
struct RetryArgs {
    /// Name of the queue
    queue: String,
    /// ID of the task
    #[arg(required_unless_present_any = ["failed", "now"])]
    id: Option<String>,
    /// Retry all failed tasks
    #[arg(long, conflicts_with = "id")]
    failed: bool,
    /// Retry all tasks that wait in a backoff
    #[arg(long, conflicts_with_all = ["id", "failed"])]
    now: bool,
}

/// Runs `queue`.
pub(crate) async fn run(arguments: &QueueArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    if !matches!(settings.style.format, Format::Simple | Format::Json) {
        return Err(Failure::Usage("queue supports only -w simple or json".to_owned()));
    }
    match &arguments.subcommand {
        QueueCommand::Create(arguments) => manage::create(arguments, settings, streams).await,
        QueueCommand::Add(arguments) => tasks::add(arguments, settings, streams).await,
        QueueCommand::Work(arguments) => work::run(arguments, settings, streams).await,
        QueueCommand::Status(StatusArgs { queue, id: None }) => status::backlog(queue, settings, streams).await,
        QueueCommand::Status(StatusArgs { queue, id: Some(id) }) => status::task(queue, id, settings, streams).await,
        QueueCommand::List => status::list(settings, streams).await,
        QueueCommand::Result(TaskArgs { queue, id }) => status::result(queue, id, settings, streams).await,
        QueueCommand::Failed(NameArgs { queue }) => status::failed(queue, settings, streams).await,
        QueueCommand::Cancel(CancelArgs { queue, id: Some(id), .. }) => {
            tasks::cancel(queue, id, settings, streams).await
        }
        QueueCommand::Cancel(CancelArgs { queue, id: None, .. }) => {
            tasks::change_all(queue, Action::CancelFailed, settings, streams).await
        }
        QueueCommand::Retry(RetryArgs { queue, now: true, .. }) => {
            tasks::change_all(queue, Action::RetryNow, settings, streams).await
        }
        QueueCommand::Retry(RetryArgs { queue, id: Some(id), .. }) => tasks::retry(queue, id, settings, streams).await,
        QueueCommand::Retry(RetryArgs { queue, id: None, .. }) => {
            manage::change(queue, &Control::Retry { cancelled: false }, settings, streams).await
        }
        QueueCommand::Pause(NameArgs { queue }) => manage::change(queue, &Control::Pause, settings, streams).await,
        QueueCommand::Resume(NameArgs { queue }) => manage::change(queue, &Control::Resume, settings, streams).await,
        QueueCommand::Remove(NameArgs { queue }) => manage::change(queue, &Control::Remove, settings, streams).await,
    }
}

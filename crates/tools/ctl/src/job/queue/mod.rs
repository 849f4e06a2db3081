//! `sinew queue`: jobs that stay open, and whose tasks are added one at a time.
//!
//! `service` sends the requests. `manage` creates and changes whole queues, `tasks` adds and changes single tasks, and
//! `status` prints both. `schedule` adds tasks periodically.

mod manage;
mod schedule;
mod service;
mod status;
mod tasks;
mod work;

use api::sinew::v1::change_tasks_request::Action;
use clap::{ArgGroup, Args, Subcommand};
use connect::{Failure, Format, Settings};
use jobs::Control;

pub(super) use self::service::duration_ms;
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
    /// Add a task periodically, or list or remove such schedules
    Schedule(schedule::ScheduleArgs),
    /// Show the backlog and the most frequent errors of a queue, or the state and the last error of a task
    Status(StatusArgs),
    /// List all queues with their backlogs
    List,
    /// Wait for a task and print its result; exit code 1 if it failed or was cancelled
    #[command(after_help = "Waits without a limit, unless --command-timeout is given.")]
    Result(TaskArgs),
    /// List the tasks with their times, workers and errors
    Tasks(TasksArgs),
    /// List the failed tasks with their errors
    Failed(NameArgs),
    /// Cancel a task that is not committed, or all in one state
    Cancel(CancelArgs),
    /// Make a failed, cancelled or delayed task ready, or all in one state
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
struct TasksArgs {
    /// Name of the queue
    queue: String,
    /// List only these tasks; the retrying ones are those that are delayed and have used up an attempt
    #[arg(long, value_parser = ["ready", "delayed", "retrying", "running", "committed", "failed", "cancelled"])]
    state: Option<String>,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("tasks").required(true).args(["id", "state", "all"])))]
struct CancelArgs {
    /// Name of the queue
    queue: String,
    /// ID of the task
    id: Option<String>,
    /// Cancel all tasks in this state, so that they expire
    #[arg(long, value_parser = ["ready", "delayed", "retrying", "failed"])]
    state: Option<String>,
    /// Cancel all ready, delayed and failed tasks
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("tasks").required(true).args(["id", "state", "failed"])))]
struct RetryArgs {
    /// Name of the queue
    queue: String,
    /// ID of the task
    id: Option<String>,
    /// Retry all tasks in this state
    #[arg(long, value_parser = ["delayed", "retrying", "failed", "cancelled"])]
    state: Option<String>,
    /// Let the cluster retry all failed tasks; no task starts until it has finished
    #[arg(long)]
    failed: bool,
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
        QueueCommand::Schedule(arguments) => schedule::run(arguments, settings, streams).await,
        QueueCommand::Tasks(TasksArgs { queue, state }) => {
            status::tasks(queue, state.as_deref().unwrap_or_default(), settings, streams).await
        }
        QueueCommand::List => status::list(settings, streams).await,
        QueueCommand::Result(TaskArgs { queue, id }) => status::result(queue, id, settings, streams).await,
        QueueCommand::Failed(NameArgs { queue }) => status::failed(queue, settings, streams).await,
        QueueCommand::Cancel(CancelArgs { queue, id: Some(id), .. }) => {
            tasks::cancel(queue, id, settings, streams).await
        }
        // `--all=false` and `--failed=false` satisfy the parser.
        QueueCommand::Cancel(CancelArgs { state: None, all: false, .. })
        | QueueCommand::Retry(RetryArgs { id: None, state: None, failed: false, .. }) => {
            Err(Failure::Usage("no task is selected: give an ID or --state".to_owned()))
        }
        QueueCommand::Cancel(CancelArgs { queue, state, .. }) => {
            tasks::change_all(queue, Action::Cancel, state.as_deref().unwrap_or_default(), settings, streams).await
        }
        QueueCommand::Retry(RetryArgs { queue, state: Some(state), .. }) => {
            tasks::change_all(queue, Action::Retry, state, settings, streams).await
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

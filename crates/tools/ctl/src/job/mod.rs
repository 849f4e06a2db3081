//! `sinew job`: distributes a list of tasks to any number of workers, and commits each result exactly once.
//!
//! All decisions are made in the crate `jobs`. These subcommands are ordinary clients and work with any server of the
//! etcd API. `queue` has `sinew queue`, which shares the workers but needs Sinew's services.

mod change;
mod cluster_time;
mod command_flags;
mod connection;
mod convert;
mod definition_flags;
mod lifecycle;
mod process;
pub(crate) mod queue;
mod result;
mod schedule;
mod scheduled;
mod signals;
mod status;
mod stream;
mod submit;
mod template;
mod verify;
mod work;
mod worker;

use clap::{Args, Subcommand};
use connect::{Failure, Format, Settings};

use self::cluster_time::now_ms;
pub(crate) use self::signals::{adopts_orphans, run_as_init};
use crate::streams::Streams;

/// Arguments of `job`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew job submit rollout --from-keys /machines/
  sinew job work rollout --update -- sed s/1.0/2.0/      on any number of machines
  sinew job status rollout --watch
  sinew job result rollout")]
pub struct JobArgs {
    #[command(subcommand)]
    subcommand: JobCommand,
}

impl JobArgs {
    pub(crate) fn is_worker(&self) -> bool {
        matches!(self.subcommand, JobCommand::Work(_))
    }
}

#[derive(Debug, Subcommand)]
enum JobCommand {
    /// Create a job from a list of tasks
    Submit(Box<submit::SubmitArgs>),
    /// Start a worker that runs a command for each task
    Work(Box<work::WorkArgs>),
    /// Show the progress of a job; exit code 1 if it ended with failed or cancelled tasks
    Status(status::StatusArgs),
    /// List all jobs
    List,
    /// Print the results of a job's tasks, or their errors
    Result(result::ResultArgs),
    /// Retry the failed tasks of a job
    Retry(change::RetryArgs),
    /// Cancel a job
    Cancel(change::CancelArgs),
    /// Pause a job: running tasks continue, but no new ones start
    Pause(change::NameArgs),
    /// Resume a paused job
    Resume(change::NameArgs),
    /// Delete a finished job and its results
    Remove(change::NameArgs),
    /// Check that every task is accounted for exactly once
    Verify(verify::VerifyArgs),
    /// Create, list or remove schedules that start jobs automatically
    Schedule(Box<schedule::ScheduleArgs>),
}

/// Runs `job`.
pub(crate) async fn run(arguments: JobArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    if !matches!(settings.style.format, Format::Simple | Format::Json) {
        return Err(Failure::Usage("job supports only -w simple or json".to_owned()));
    }
    match arguments.subcommand {
        JobCommand::Submit(arguments) => submit::run(&arguments, settings, streams).await,
        JobCommand::Work(arguments) => work::run(&arguments, settings, streams).await,
        JobCommand::Status(arguments) => status::run(&arguments, settings, streams).await,
        JobCommand::List => status::list(settings, streams).await,
        JobCommand::Result(arguments) => result::run(&arguments, settings, streams).await,
        JobCommand::Retry(arguments) => change::retry(&arguments, settings, streams).await,
        JobCommand::Cancel(arguments) => change::cancel(&arguments, settings, streams).await,
        JobCommand::Pause(arguments) => change::pause(&arguments, settings, streams).await,
        JobCommand::Resume(arguments) => change::resume(&arguments, settings, streams).await,
        JobCommand::Remove(arguments) => change::remove(&arguments, settings, streams).await,
        JobCommand::Verify(arguments) => verify::run(&arguments, settings, streams).await,
        JobCommand::Schedule(arguments) => schedule::run(&arguments, settings, streams).await,
    }
}

//! `sinew job`: lists of tasks that any number of workers do, each counted once.
//!
//! Everything that decides is in the crate `jobs`. These verbs are plain clients: they work against any store that
//! speaks etcd's API.

mod change;
mod cluster_time;
mod connection;
mod convert;
mod definition_flags;
mod lifecycle;
mod process;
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
pub(crate) use self::signals::run_as_init;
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
    verb: JobCommand,
}

impl JobArgs {
    /// Whether this is a worker that has to start through [`run_as_init`].
    pub(crate) fn needs_init(&self) -> bool {
        matches!(self.verb, JobCommand::Work(_)) && signals::adopts_orphans()
    }
}

#[derive(Debug, Subcommand)]
enum JobCommand {
    /// Make a job out of a list of tasks
    Submit(Box<submit::SubmitArgs>),
    /// Run a command for task after task
    Work(Box<work::WorkArgs>),
    /// How far is a job? Exit code 1 if it has ended and a task failed or was cancelled
    Status(status::StatusArgs),
    /// All jobs
    List,
    /// What the tasks of a job said, or why they failed
    Result(result::ResultArgs),
    /// Make failed tasks ready again
    Retry(change::RetryArgs),
    /// End a job before its tasks are done
    Cancel(change::CancelArgs),
    /// Hand out no more tasks for a while; running ones go on
    Pause(change::NameArgs),
    /// Go on after a pause
    Resume(change::NameArgs),
    /// Delete a job that has ended, with its results
    Remove(change::NameArgs),
    /// Is every task accounted for exactly once?
    Verify(verify::VerifyArgs),
    /// Have a job begin by itself at planned times
    Schedule(Box<schedule::ScheduleArgs>),
}

/// Runs `job`.
pub(crate) async fn run(arguments: JobArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    if !matches!(settings.style.format, Format::Simple | Format::Json) {
        return Err(Failure::Usage("jobs are printed with -w simple or json".to_owned()));
    }
    match arguments.verb {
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

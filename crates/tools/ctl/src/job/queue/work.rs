//! `queue work`: runs a command for each task that the server sends, until it is stopped or the queue is removed.

use api::sinew::v1 as pb;
use clap::Args;
use connect::{Failure, Settings};
use sinew_client::Tally;
use sinew_client::raw::additions;

use super::service::Service;
use crate::job::command_flags::CommandArgs;
use crate::job::connection::Connection;
use crate::job::{lifecycle, stream};
use crate::streams::Streams;

/// Arguments of `queue work`.
#[derive(Debug, Args)]
#[command(after_help = "\
The command receives the task's payload on standard input. If it exits with 0, its standard output
is the result. Exit code 65 fails the task permanently. 75 defers it without using up an attempt,
by the duration on standard output or else by 10s. After any other, the task is retried.
Placeholders and environment variables are those of `sinew job work`, with QUEUE/ID as the task ID.
Producers choose that ID, so its characters outside a plain word are percent-encoded.

The command can run more than once for a task. Only its result and the changes that it writes to
the file $SINEW_CHANGES are committed exactly once.

On SIGTERM, the worker finishes its running tasks and exits. SIGINT kills them. A run that does not
succeed during either uses up no attempt.

Examples:
  sinew queue work mail --parallel 8 -- ./send
  sinew queue work greetings -- sh -c 'echo \"Hello, $1\"' sh {payload}")]
pub(super) struct WorkArgs {
    /// Name of the queue; it is created if it does not exist
    queue: String,
    /// Exit once no task is ready or running
    #[arg(long)]
    until_empty: bool,
    #[command(flatten)]
    run: CommandArgs,
}

/// Runs `queue work`.
pub(super) async fn run(arguments: &WorkArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let queue = &arguments.queue;
    let options = arguments.run.options(settings, streams)?;
    if options.command.uses_target() {
        return Err(Failure::Usage("the tasks of a queue have no {target}: use {payload} or {task}".to_owned()));
    }
    let service = Service::new(settings);
    service.open(queue, pb::QueueSettings::default()).await?;
    let connection = Connection::new(settings);
    let queues = [lifecycle::record(&connection, queue).await?];
    writeln!(streams.err, "{queue}: waiting for tasks")?;
    let mut tally = Tally::default();
    let mut emptied = Ok(());
    let is_done = async {
        if !arguments.until_empty {
            std::future::pending::<()>().await;
        }
        emptied = service.emptied(queue).await;
    };
    let result =
        stream::run(&connection, &queues, &options, arguments.run.parallel, is_done, &mut tally, streams).await;
    writeln!(streams.err, "{tally}")?;
    emptied?;
    result.unwrap_or_else(|| Err(Failure::Request(additions::UNSUPPORTED.to_owned())))
}

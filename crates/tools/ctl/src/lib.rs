//! The client subcommands. Those that etcdctl also has use the same flags, arguments and output.
//!
//! A subcommand converts its arguments to a request (a pure, tested step), sends it through [`connect::Client`] and
//! prints the response with `print`. Nothing here retries a write whose outcome is unknown.
//!
//! The entry points block, so that the futures are compiled here and not in the binary.
//!
//! `command` lists the subcommands, and each has a file or directory with its flags and its logic. One that etcdctl has
//! also needs a variant of `Output` in `print`; the others print their own tables. `duties` decides which failures of
//! backups and migrations are reported to the cluster. Snapshot files are accessed through the trait `SnapshotFiles`.

mod admin;
mod backup;
mod command;
mod duties;
mod endpoint;
mod events;
mod explain;
pub mod guardian;
mod history;
mod job;
mod kv;
mod lease;
mod limit;
mod lock;
mod member;
mod migrate;
mod mirror;
mod nodes;
mod partition;
mod partition_flags;
mod print;
mod quote;
mod range_stream;
mod revert;
mod role;
mod scratch;
mod snapshot;
mod status;
mod store;
mod streams;
mod times;
mod top;
mod txn;
mod users;
mod verify;
mod watch;

use std::io;
use std::time::Duration;

use connect::server_error::ServerError;
use connect::{Failure, Globals, terminal};

pub use backup::BackupArgs;
pub use command::Command;
pub use migrate::MigrateArgs;
pub use nodes::Listing;
pub use partition_flags::PartitionFlags;
pub use print::SnapshotSummary;
pub use snapshot::{
    InputArgs, Operation, Replay, ReplayStep, Restore, SaveSchedule, Seed, SeedSource, SnapshotFiles, SnapshotKeys,
};
pub use status::command::StatusArgs;
pub use streams::Streams;
pub use top::TopArgs;
pub use verify::VerifyArgs;

/// Blocking threads take turns, and the allocator keeps the freed buffers of each until it exits. With the default of
/// ten seconds, the regular writes of a backup would keep them alive, with several megabytes each.
const THREAD_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs a client subcommand on the standard streams.
///
/// # Errors
/// The flags are invalid, or the subcommand failed.
pub fn run(command: Command, globals: Globals, snapshots: &'static dyn SnapshotFiles) -> Result<(), Failure> {
    if command.is_worker() && job::adopts_orphans() {
        return runtime()?.block_on(job::run_as_init());
    }
    let settings = globals.settings()?;
    let mut streams = Streams { input: &mut io::stdin(), out: &mut terminal::stdout(), err: &mut terminal::stderr() };
    let is_write = matches!(command, Command::Put(_) | Command::Del(_) | Command::Txn(_));
    runtime()?.block_on(command::run(command, settings, snapshots, &mut streams)).map_err(|it| with_hint(it, is_write))
}

/// Adds a line to a timeout, whose text scripts match.
fn with_hint(failure: Failure, is_write: bool) -> Failure {
    if failure.server_error() != Some(ServerError::DeadlineExceeded) {
        return failure;
    }
    let outcome = if is_write { "The write may still take effect. " } else { "" };
    failure.map_text(|text| format!("{text}\n{outcome}`sinew status` shows whether a node or a partition is down."))
}

/// Runs `sinew status`.
///
/// # Errors
/// The flags are invalid, or the cluster is not available.
pub fn status(arguments: &StatusArgs, globals: Globals) -> Result<(), Failure> {
    let settings = globals.settings()?;
    let mut streams = Streams { input: &mut io::empty(), out: &mut terminal::stdout(), err: &mut terminal::stderr() };
    runtime()?.block_on(status::command::run(arguments, &settings, &mut streams))
}

/// Runs `sinew top`.
///
/// # Errors
/// The flags are invalid, or the request failed.
pub fn top(arguments: &TopArgs, globals: Globals) -> Result<(), Failure> {
    let settings = globals.settings()?;
    runtime()?.block_on(top::run(arguments, &settings, &mut terminal::stdout()))
}

/// Runs `sinew backup`.
///
/// # Errors
/// The flags are invalid, or the archive or the cluster cannot be used.
pub fn backup(arguments: &BackupArgs, globals: Globals, snapshots: &'static dyn SnapshotFiles) -> Result<(), Failure> {
    let settings = globals.settings()?;
    runtime()?.block_on(backup::run(arguments, settings, snapshots, &mut terminal::stdout(), &mut terminal::stderr()))
}

/// Runs `sinew migrate`.
///
/// # Errors
/// The flags are invalid, or the migration cannot continue.
pub fn migrate(
    arguments: &MigrateArgs,
    globals: Globals,
    snapshots: &'static dyn SnapshotFiles,
) -> Result<(), Failure> {
    let settings = globals.settings()?;
    runtime()?.block_on(migrate::run(arguments, settings, snapshots, &mut terminal::stdout(), &mut terminal::stderr()))
}

/// Runs `sinew verify`.
///
/// # Errors
/// The flags are invalid, the stores cannot be compared, or they differ.
pub fn verify(arguments: &VerifyArgs, globals: Globals) -> Result<(), Failure> {
    let settings = globals.settings()?;
    runtime()?.block_on(verify::run(arguments, settings, &mut terminal::stdout()))
}

/// A single thread is enough, because clients mostly wait for responses.
fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_keep_alive(THREAD_IDLE_TIMEOUT)
        .build()
        .map_err(|error| Failure::Request(format!("cannot start the client: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_work_does_not_keep_a_blocking_thread_alive() {
        runtime().unwrap().block_on(async {
            let thread = || tokio::task::spawn_blocking(|| std::thread::current().id());
            let first = thread().await.unwrap();
            for _ in 0..100 {
                tokio::time::sleep(2 * THREAD_IDLE_TIMEOUT).await;
                if thread().await.unwrap() != first {
                    return;
                }
            }
            panic!("the first thread still runs");
        });
    }
}

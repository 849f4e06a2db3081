//! The client subcommands, and the dispatch to their modules.

use clap::Subcommand;
use connect::{Client, Failure, Format, Settings};

use crate::print::Answer;
use crate::snapshot::SnapshotFiles;
use crate::streams::Streams;
use crate::{
    admin, endpoint, explain, history, job, kv, lease, lock, member, partition, role, snapshot, txn, users, watch,
};

/// Version of the API the verbs speak.
const API_VERSION: &str = "3.7";

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key
    Put(kv::PutArgs),
    /// Read a key or a range of keys
    Get(kv::GetArgs),
    /// Delete a key or a range of keys
    Del(kv::DelArgs),
    /// Compare, then act: several operations as one, read from standard input
    Txn(txn::TxnArgs),
    /// Do what txn does, and tell what it took: partitions, rounds, waits
    Explain(explain::ExplainArgs),
    /// Show what happens to a key or a range of keys
    Watch(watch::WatchArgs),
    /// Forget the history below a revision
    Compaction(kv::CompactionArgs),
    /// Make, keep and end leases
    Lease(lease::LeaseArgs),
    /// Hold a lock, or run a command while holding it
    Lock(lock::LockArgs),
    /// Campaign in an election, or watch one
    Elect(lock::ElectArgs),
    /// Have any number of workers do a list of tasks, each counted once
    Job(job::JobArgs),
    /// Look at single endpoints
    Endpoint(endpoint::EndpointArgs),
    /// Look at the members, and change them
    Member(member::MemberArgs),
    /// How the keys are spread
    Partition(partition::PartitionArgs),
    /// Have users count, or not
    Auth(users::AuthArgs),
    /// Look at users, and change them
    User(users::UserArgs),
    /// Look at roles, and change what they allow
    Role(role::RoleArgs),
    /// Look at alarms, and clear them
    Alarm(admin::AlarmArgs),
    /// Give the room of deleted data back now
    Defrag(admin::DefragArgs),
    /// Save the state to a file, look at it, start a new cluster from it
    Snapshot(snapshot::SnapshotArgs),
    /// Go back to an older version
    Downgrade(admin::DowngradeArgs),
    /// Make another member lead
    MoveLeader(admin::MoveLeaderArgs),
    /// Print the version of this program and of the API
    Version,
}

/// Runs `verb`.
///
/// # Errors
/// See [`Failure`].
pub(crate) async fn run(
    verb: Command,
    mut settings: Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    // Before the request: a write must not be done and then called an error. A new verb without a table belongs here.
    let has_rows = matches!(&verb, Command::Get(arguments) if arguments.history);
    if settings.style.format == Format::Table
        && !has_rows
        && matches!(
            verb,
            Command::Put(_)
                | Command::Get(_)
                | Command::Del(_)
                | Command::Txn(_)
                | Command::Lease(_)
                | Command::Lock(_)
                | Command::Elect(_)
                | Command::Alarm(_)
                | Command::Auth(_)
                | Command::User(_)
                | Command::Role(_)
        )
    {
        return Err(Failure::Usage("table not supported as output format".to_owned()));
    }
    match verb {
        Command::Put(arguments) if arguments.is_old_value() => {
            history::put_back(&arguments, &settings, snapshots, streams).await
        }
        Command::Put(arguments) => {
            let request = arguments.request(streams.input)?;
            let answer = Client::new(&settings).put(request).await?;
            streams.show(&Answer::Put(answer), &settings)
        }
        Command::Get(arguments) if arguments.is_about_past() => {
            history::get(&arguments, settings, snapshots, streams).await
        }
        Command::Get(arguments) => {
            let request = arguments.any_request()?;
            settings.consistency = arguments.level()?;
            arguments.check_format(&mut settings.style)?;
            let answer = Client::new(&settings).range(request).await?;
            streams.show(&Answer::Get(answer), &settings)
        }
        Command::Del(arguments) => {
            let request = arguments.request()?;
            arguments.give_time_to_think(streams.err).await?;
            let client = Client::new(&settings);
            let answer = match arguments.in_parts {
                true => client.delete_in_parts(request).await?,
                false => client.delete(request).await.map_err(kv::hint_at_parts)?,
            };
            streams.show(&Answer::Delete(answer), &settings)
        }
        Command::Txn(txn::TxnArgs { interactive: true, verb: Some(_) }) => {
            Err(Failure::Usage("-i asks for a transaction in three sections: leave it out here".to_owned()))
        }
        Command::Txn(txn::TxnArgs { verb: Some(verb), .. }) => txn::subcommands::run(&verb, &settings, streams).await,
        Command::Txn(arguments) => {
            let request = arguments.request(streams)?;
            let answer = Client::new(&settings).txn(request).await?;
            streams.show(&Answer::Txn(answer), &settings)
        }
        Command::Explain(arguments) => explain::run(&arguments, &settings, streams).await,
        Command::Watch(arguments) => watch::run(&arguments, &settings, streams).await,
        Command::Compaction(arguments) => {
            let request = arguments.request()?;
            Client::new(&settings).compact(request).await?;
            writeln!(streams.out, "compacted revision {}", request.revision)?;
            Ok(())
        }
        Command::Lease(arguments) => lease::run(&arguments, &settings, streams).await,
        Command::Lock(arguments) => lock::lock(&arguments, &settings, streams).await,
        Command::Elect(arguments) => lock::elect(&arguments, &settings, streams).await,
        Command::Job(arguments) => job::run(arguments, &settings, streams).await,
        Command::Endpoint(arguments) => endpoint::run(&arguments, settings, streams).await,
        Command::Member(arguments) => member::run(&arguments, &settings, streams).await,
        Command::Partition(arguments) => partition::run(&arguments, &settings, streams).await,
        Command::Auth(arguments) => users::auth(&arguments, &settings, streams).await,
        Command::User(arguments) => users::user(&arguments, &settings, streams).await,
        Command::Role(arguments) => role::run(&arguments, &settings, streams).await,
        Command::Alarm(arguments) => admin::alarm(&arguments, &settings, streams).await,
        Command::Defrag(arguments) => admin::defrag(&arguments, settings, streams).await,
        Command::Snapshot(arguments) => snapshot::run(&arguments, &settings, snapshots, streams).await,
        Command::Downgrade(arguments) => admin::downgrade(&arguments, &settings, streams).await,
        Command::MoveLeader(arguments) => admin::move_leader(&arguments, &settings, streams).await,
        Command::Version => {
            writeln!(streams.out, "sinew version: {}", env!("CARGO_PKG_VERSION"))?;
            writeln!(streams.out, "API version: {API_VERSION}")?;
            Ok(())
        }
    }
}

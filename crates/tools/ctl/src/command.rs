//! The client subcommands, and the dispatch to their modules.

use clap::Subcommand;
use connect::{Client, Failure, Format, Settings};

use crate::print::Output;
use crate::snapshot::SnapshotFiles;
use crate::streams::Streams;
use crate::{
    admin, endpoint, events, explain, history, job, kv, lease, limit, lock, member, mirror, nodes, partition,
    range_stream, revert, role, snapshot, txn, users, watch,
};

/// The version of the etcd API that the subcommands use.
const API_VERSION: &str = "3.7";

/// A client subcommand.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a key
    Put(kv::PutArgs),
    /// Read a key or a range of keys
    Get(kv::GetArgs),
    /// Delete a key or a range of keys
    Del(kv::DelArgs),
    /// Return a key or a range of keys to an earlier state
    Revert(revert::RevertArgs),
    /// Run a transaction read from standard input
    Txn(txn::TxnArgs),
    /// Run a transaction and show its partitions, message rounds and wait times
    Explain(explain::ExplainArgs),
    /// Watch a key or a range of keys for changes
    Watch(watch::WatchArgs),
    /// Discard the history before a revision
    Compaction(kv::CompactionArgs),
    /// Grant, renew, inspect and revoke leases
    Lease(lease::LeaseArgs),
    /// Acquire a lock, and optionally run a command while holding it
    Lock(lock::LockArgs),
    /// Campaign in a leader election, or observe one
    Elect(lock::ElectArgs),
    /// Distribute tasks to workers and commit each result exactly once
    Job(job::JobArgs),
    /// Add tasks to a queue at any time, work on them, and follow them
    Queue(job::queue::QueueArgs),
    /// Show the health, status or data hash of each endpoint
    Endpoint(endpoint::EndpointArgs),
    /// List what has happened to the cluster: elections, silent nodes, moves, alarms and more
    Events(events::EventsArgs),
    /// List, add, remove, promote and update members
    Member(member::MemberArgs),
    /// List, admit, drain and remove nodes, and set the replication factor
    Node(nodes::NodeArgs),
    /// Split, merge, list and recover partitions, and manage key placement rules
    Partition(partition::PartitionArgs),
    /// Set, list and remove rate limits and quotas for clients
    Limit(limit::LimitArgs),
    /// Enable or disable authentication
    Auth(users::AuthArgs),
    /// Manage users
    User(users::UserArgs),
    /// Manage roles and their permissions
    Role(role::RoleArgs),
    /// List or clear alarms
    Alarm(admin::AlarmArgs),
    /// Reclaim the disk space of deleted data
    Defrag(admin::DefragArgs),
    /// Verify the checksums of a member's stored data; it repairs any damage from the other members
    Scrub(admin::ScrubArgs),
    /// Save, verify and restore snapshots
    Snapshot(snapshot::SnapshotArgs),
    /// Print the hash of the keys and their history in a snapshot file
    Hashkv(snapshot::HashArgs),
    /// Copy keys to another cluster, and then every change to them
    MakeMirror(Box<mirror::MirrorArgs>),
    /// Downgrade the cluster to an older version (not supported)
    Downgrade(admin::DowngradeArgs),
    /// Transfer leadership to another member
    MoveLeader(admin::MoveLeaderArgs),
    /// Print the version of this program and of the API
    Version,
}

impl Command {
    /// Whether it runs a command for each task.
    pub(crate) fn is_worker(&self) -> bool {
        match self {
            Self::Job(arguments) => arguments.is_worker(),
            Self::Queue(arguments) => arguments.is_worker(),
            _ => false,
        }
    }
}

/// Runs a subcommand.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(
    command: Command,
    mut settings: Settings,
    snapshots: &'static dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    // Checked before the request, so that a write is not applied and then reported as an error. Add every new
    // subcommand that has no table format.
    let has_rows = matches!(&command, Command::Get(arguments) if arguments.history);
    if settings.style.format == Format::Table
        && !has_rows
        && matches!(
            command,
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
    match command {
        Command::Put(arguments) if arguments.is_old_value() => {
            history::restore_value(&arguments, &settings, snapshots, streams).await
        }
        Command::Put(arguments) => {
            let request = arguments.request(streams.input)?;
            let response = Client::new(&settings).put(request).await?;
            streams.show(&Output::Put(response), &settings)
        }
        Command::Get(arguments) if arguments.is_historical() => {
            history::get(&arguments, settings, snapshots, streams).await
        }
        Command::Get(arguments) => {
            let request = arguments.any_request()?;
            settings.consistency = arguments.level()?;
            arguments.check_format(&mut settings.style)?;
            let client = Client::new(&settings);
            let response = match arguments.stream {
                true => range_stream::read(&client, request).await?,
                false => client.range(request).await?,
            };
            streams.show(&Output::Get(response), &settings)
        }
        Command::Del(arguments) => {
            let request = arguments.request()?;
            arguments.wait_unless_confirmed(streams.err).await?;
            let client = Client::new(&settings);
            let response = match arguments.in_parts {
                true => client.delete_in_parts(request).await?,
                false => client.delete(request).await.map_err(kv::suggest_in_parts)?,
            };
            streams.show(&Output::Delete(response), &settings)
        }
        Command::Revert(arguments) => revert::run(&arguments, &settings, snapshots, streams).await,
        Command::Txn(txn::TxnArgs { interactive: true, subcommand: Some(_), .. }) => Err(Failure::Usage(
            "-i prompts for a three-section transaction and cannot be used with a subcommand".to_owned(),
        )),
        Command::Txn(txn::TxnArgs { subcommand: Some(subcommand), commit, .. }) => {
            txn::subcommands::run(&subcommand, commit.commit_protocol, &settings, streams).await
        }
        Command::Txn(arguments) => {
            let request = arguments.request(streams)?;
            let response =
                Client::new(&settings).with_commit_protocol(arguments.commit.commit_protocol).txn(request).await?;
            streams.show(&Output::Txn(response), &settings)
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
        Command::Queue(arguments) => job::queue::run(&arguments, &settings, streams).await,
        Command::Endpoint(arguments) => endpoint::run(&arguments, settings, streams).await,
        Command::Events(arguments) => events::run(&arguments, &settings, streams).await,
        Command::Member(arguments) => member::run(&arguments, &settings, streams).await,
        Command::Node(arguments) => nodes::run(arguments, &settings, streams, crate::status::command::can_stop).await,
        Command::Partition(arguments) => partition::run(&arguments, &settings, streams).await,
        Command::Limit(arguments) => limit::run(arguments, &settings, streams).await,
        Command::Auth(arguments) => users::auth(&arguments, &settings, streams).await,
        Command::User(arguments) => users::user(&arguments, &settings, streams).await,
        Command::Role(arguments) => role::run(&arguments, &settings, streams).await,
        Command::Alarm(arguments) => admin::alarm(&arguments, &settings, streams).await,
        Command::Scrub(arguments) => admin::scrub(&arguments, settings, streams).await,
        Command::Defrag(arguments) => admin::defrag(&arguments, settings, streams).await,
        Command::Snapshot(arguments) => snapshot::run(&arguments, &settings, snapshots, streams).await,
        Command::Hashkv(arguments) => snapshot::hash(&arguments, &settings, snapshots, streams).await,
        Command::MakeMirror(arguments) => mirror::run(&arguments, settings, streams).await,
        Command::Downgrade(arguments) => admin::downgrade(&arguments, &settings, streams).await,
        Command::MoveLeader(arguments) => admin::move_leader(&arguments, &settings, streams).await,
        Command::Version => {
            writeln!(streams.out, "sinew version: {}", env!("CARGO_PKG_VERSION"))?;
            writeln!(streams.out, "API version: {API_VERSION}")?;
            Ok(())
        }
    }
}

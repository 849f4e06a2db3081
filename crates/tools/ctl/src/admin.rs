//! Maintenance subcommands: `alarm`, `defrag`, `downgrade` and `move-leader`.

use std::path::PathBuf;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::{AlarmMember, AlarmRequest, DowngradeRequest};
use clap::{Args, Subcommand};
use connect::{Client, Failure, Format, Settings};
use tokio::time::Instant;

use crate::endpoint::cluster_endpoints;
use crate::print::{Output, duration};
use crate::streams::Streams;

/// Arguments of `alarm`.
#[derive(Debug, Args)]
#[command(after_help = "NOSPACE is raised when a member reaches its --quota-backend-bytes. Writes that need space
are rejected; deletes and compaction still work. The alarm clears itself as soon as space
is available.

CORRUPT is raised when the leader finds that the data of a member differs from that of the
others (sinew serve --corrupt-check-time). Keys cannot be read or written until the alarm is
cleared. Replace the member first (sinew member remove, then add), then disarm the alarm. The alarm
identifies the corrupt member only if a majority of the members have identical data.

Examples:
  sinew alarm list
  sinew alarm disarm")]
pub struct AlarmArgs {
    #[command(subcommand)]
    subcommand: AlarmCommand,
}

#[derive(Debug, Subcommand)]
enum AlarmCommand {
    /// List the active alarms
    List,
    /// Clear all alarms
    Disarm,
}

/// Arguments of `defrag`.
#[derive(Debug, Args)]
#[command(after_help = "Disk space is reclaimed continuously, so this command is optional. It reclaims the space
immediately and does not block reads or writes.")]
pub struct DefragArgs {
    /// Use all endpoints in the member list instead of --endpoints
    #[arg(long)]
    cluster: bool,
    /// Data directory of a stopped member; has no effect
    #[arg(long, value_name = "DIR", hide = true)]
    data_dir: Option<PathBuf>,
}

/// The arguments of `sinew scrub`.
#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// Use all endpoints in the member list instead of --endpoints
    #[arg(long)]
    cluster: bool,
}

/// Arguments of `downgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Provided for compatibility with scripts. This version of Sinew does not support downgrades. \
                  These commands return an error.")]
pub struct DowngradeArgs {
    #[command(subcommand)]
    subcommand: DowngradeCommand,
}

#[derive(Debug, Subcommand)]
enum DowngradeCommand {
    /// Check whether the cluster can be downgraded to a version
    Validate {
        /// Target version as MAJOR.MINOR, for example 3.6
        version: String,
    },
    /// Start a downgrade
    Enable {
        /// Target version as MAJOR.MINOR, for example 3.6
        version: String,
    },
    /// Cancel a downgrade
    Cancel,
}

/// Arguments of `move-leader`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  sinew move-leader 8211f1d0f64f3269 --endpoints 127.0.0.1:2379,127.0.0.1:22379")]
pub struct MoveLeaderArgs {
    /// ID of the new leader, in hexadecimal
    member: String,
}

/// Runs `alarm`.
pub(crate) async fn alarm(
    arguments: &AlarmArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let client = Client::new(settings);
    let mut response = client.alarms().await?;
    if matches!(arguments.subcommand, AlarmCommand::Disarm) {
        for AlarmMember { member_id, alarm } in std::mem::take(&mut response.alarms) {
            let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
            response.alarms.extend(client.alarm(request).await?.alarms);
        }
    }
    streams.show(&Output::Alarms(response), settings)
}

/// Runs `defrag`.
pub(crate) async fn defrag(
    arguments: &DefragArgs,
    mut settings: Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if let Some(directory) = &arguments.data_dir {
        // etcd's tool rewrites the file of a stopped member, and backup scripts call it.
        std::fs::read_dir(directory)
            .map_err(|error| Failure::Request(format!("cannot read {}: {error}", directory.display())))?;
        writeln!(streams.out, "nothing to do in {}: room is given back all the time", directory.display())?;
        return Ok(());
    }
    if arguments.cluster {
        settings.endpoints = cluster_endpoints(&settings).await?;
    }
    let client = Client::new(&settings);
    let mut failed = false;
    for endpoint in &settings.endpoints {
        let started = Instant::now();
        match client.only(endpoint).defragment().await {
            Ok(()) => writeln!(streams.out, "Finished defragmenting etcd member[{endpoint}]")?,
            Err(Failure::Usage(reason) | Failure::Request(reason) | Failure::Server(_, reason)) => {
                let took = duration(started.elapsed());
                writeln!(streams.err, "Failed to defragment etcd member[{endpoint}] after {took} ({reason})")?;
                failed = true;
            }
            Err(Failure::Silent | Failure::Exit(_)) => failed = true,
        }
    }
    if failed { Err(Failure::Silent) } else { Ok(()) }
}

/// Scrubs one member after the other. Fails if one has damage, or could not be scrubbed.
pub(crate) async fn scrub(
    arguments: &ScrubArgs,
    mut settings: Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if arguments.cluster {
        settings.endpoints = cluster_endpoints(&settings).await?;
    }
    let (client, mut failed) = (Client::new(&settings), false);
    for endpoint in &settings.endpoints {
        match client.only(endpoint).scrub().await {
            Ok(found) if found.damage.is_empty() => {
                writeln!(streams.out, "{endpoint}: no damage in {}", crate::print::bytes(found.bytes))?;
                continue;
            }
            Ok(found) => writeln!(streams.out, "{endpoint}: {}", found.damage)?,
            Err(Failure::Usage(reason) | Failure::Request(reason) | Failure::Server(_, reason)) => {
                writeln!(streams.err, "{endpoint}: cannot scrub the data: {reason}")?;
            }
            Err(Failure::Silent | Failure::Exit(_)) => {}
        }
        failed = true;
    }
    if failed { Err(Failure::Silent) } else { Ok(()) }
}

/// Runs `downgrade`.
pub(crate) async fn downgrade(
    arguments: &DowngradeArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let (word, action, version) = match &arguments.subcommand {
        DowngradeCommand::Validate { version } => ("validate", DowngradeAction::Validate, version.clone()),
        DowngradeCommand::Enable { version } => ("enable", DowngradeAction::Enable, version.clone()),
        DowngradeCommand::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
    };
    let response = Client::new(settings).downgrade(DowngradeRequest { action: action as i32, version }).await?;
    writeln!(streams.out, "Downgrade {word} success, cluster version {}", response.version)?;
    Ok(())
}

/// Runs `move-leader`. The leader must be among the endpoints, because only it can transfer leadership.
pub(crate) async fn move_leader(
    arguments: &MoveLeaderArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let target = member_id(&arguments.member)?;
    if matches!(settings.style.format, Format::Fields | Format::Table) {
        return Err(Failure::Usage("move-leader supports only -w simple, json or protobuf".to_owned()));
    }
    let client = Client::new(settings);
    for endpoint in &settings.endpoints {
        let client = client.only(endpoint);
        let status = client.status().await?;
        let member = status.header.as_ref().map_or(0, |header| header.member_id);
        if status.leader == member {
            client.move_leader(target).await?;
            match settings.style.format {
                Format::Json => writeln!(streams.out, "{{}}")?,
                Format::Simple => writeln!(streams.out, "Leadership transferred from {member:x} to {target:x}")?,
                Format::Fields | Format::Table | Format::Protobuf => {}
            }
            return Ok(());
        }
    }
    Err(Failure::Usage(format!("no leader endpoint given at [{}]", settings.endpoints.join(" "))))
}

/// Parses a hexadecimal member ID.
pub(crate) fn member_id(text: &str) -> Result<u64, Failure> {
    let bad = || Failure::Usage(format!("bad member ID arg ({text}), expecting ID in Hex"));
    u64::from_str_radix(text, 16).map_err(|_| bad())
}

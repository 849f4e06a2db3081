//! `lease`: grants, renews, inspects and revokes leases.

use clap::{Args, Subcommand};
use connect::{Client, Failure, Format, Settings};
use sinew_client::raw::lease::{renew, renewal_interval};
use sinew_client::raw::{Call, Connection, Kind};
use tokio::time::sleep;

use crate::kv::parse_hex;
use crate::print::Output;
use crate::streams::Streams;

/// Arguments of `lease`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew lease grant 60                     create a lease with a TTL of 60 seconds and print its ID
  sinew put --lease=ID service/a 10.0.0.1
  sinew lease keep-alive ID                renew the lease until interrupted
  sinew lease timetolive --keys ID
  sinew lease revoke ID                    revoke the lease and delete its keys")]
pub struct LeaseArgs {
    #[command(subcommand)]
    subcommand: LeaseCommand,
}

#[derive(Debug, Subcommand)]
enum LeaseCommand {
    /// Create a lease that expires unless it is renewed
    Grant {
        /// Time to live, in seconds
        #[arg(allow_hyphen_values = true)]
        ttl: String,
    },
    /// Revoke a lease and delete its keys atomically
    Revoke {
        /// Lease ID, in hexadecimal
        id: String,
    },
    /// Show the remaining time to live of a lease
    Timetolive {
        /// Lease ID, in hexadecimal
        id: String,
        /// Also print the attached keys
        #[arg(long)]
        keys: bool,
    },
    /// List all leases known to the contacted member
    List,
    /// Renew a lease until interrupted
    KeepAlive {
        /// Lease ID, in hexadecimal
        id: String,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
}

fn lease_id(text: &str) -> Result<i64, Failure> {
    parse_hex(text).ok_or_else(|| Failure::Usage(format!("bad lease ID '{text}', expecting ID in Hex")))
}

/// Runs `lease`.
pub(crate) async fn run(arguments: &LeaseArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let output = match &arguments.subcommand {
        LeaseCommand::Grant { ttl } => {
            let ttl = ttl.parse().map_err(|_| Failure::Usage(format!("bad TTL '{ttl}', expecting seconds")))?;
            Output::LeaseGrant(client.lease_grant(ttl).await.map_err(|failure| failed("grant", failure))?)
        }
        LeaseCommand::Revoke { id } => {
            let id = lease_id(id)?;
            Output::LeaseRevoke(id, client.lease_revoke(id).await.map_err(|failure| failed("revoke", failure))?)
        }
        LeaseCommand::Timetolive { id, keys } => {
            Output::LeaseTimeToLive(client.lease_time_to_live(lease_id(id)?, *keys).await?, *keys)
        }
        LeaseCommand::List => Output::Leases(client.leases().await?),
        LeaseCommand::KeepAlive { id, once } => {
            return keep_alive(&client, lease_id(id)?, *once, settings, streams).await;
        }
    };
    streams.show(&output, settings)
}

async fn keep_alive(
    client: &Client,
    id: i64,
    once: bool,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let (connection, call) = (Connection::new(client), Call::brief(Kind::Read, None));
    loop {
        let (_, response) = renew(&connection, &call, id).await?;
        let ttl = response.ttl;
        if ttl <= 0 && once {
            return Err(Failure::Request("etcdserver: requested lease not found".to_owned()));
        }
        if ttl <= 0 {
            if settings.style.format == Format::Simple {
                writeln!(streams.out, "lease {id:016x} expired or revoked.")?;
            }
            return Ok(());
        }
        streams.show(&Output::LeaseKeepAlive(response), settings)?;
        if once {
            return Ok(());
        }
        sleep(renewal_interval(ttl)).await;
    }
}

/// Wraps a server error in etcdctl's message.
fn failed(what: &str, failure: Failure) -> Failure {
    match failure {
        Failure::Request(reason) | Failure::Server(_, reason) => {
            Failure::Request(format!("failed to {what} lease ({reason})"))
        }
        other => other,
    }
}

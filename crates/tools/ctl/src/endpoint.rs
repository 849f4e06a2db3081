//! `endpoint health`, `status` and `hashkv`: the same request to every endpoint.

use api::etcdserverpb::{AlarmType, RangeRequest};
use bytes::Bytes;
use clap::{Args, Subcommand};
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings, for_each};
use tokio::time::Instant;

use crate::print::{HashKv, Health, Output, Status};
use crate::streams::Streams;

/// Arguments of `endpoint`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew endpoint health --cluster
  sinew endpoint hashkv --cluster --rev 100
  sinew endpoint status -w table --endpoints 127.0.0.1:2379,127.0.0.1:22379")]
pub struct EndpointArgs {
    /// Use all endpoints in the member list instead of --endpoints
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    subcommand: EndpointCommand,
}

#[derive(Debug, Subcommand)]
enum EndpointCommand {
    /// Check that each endpoint can serve a linearizable read
    Health,
    /// Show the version, database size, role and log position of each member
    Status,
    /// Print a hash of each member's data; hashes at the same revision should be equal
    Hashkv {
        /// Revision to hash; 0 means each member's latest
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

/// Runs `endpoint`.
pub(crate) async fn run(
    arguments: &EndpointArgs,
    mut settings: Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if arguments.cluster {
        settings.endpoints = cluster_endpoints(&settings).await?;
    }
    match arguments.subcommand {
        EndpointCommand::Health => health(&settings, streams).await,
        EndpointCommand::Status => status(&settings, streams).await,
        EndpointCommand::Hashkv { rev } => hash_kv(&settings, rev, streams).await,
    }
}

/// The client URLs of all members.
pub(crate) async fn cluster_endpoints(settings: &Settings) -> Result<Vec<String>, Failure> {
    let members = Client::new(settings).members(true).await.map_err(|failure| match failure {
        Failure::Request(reason) | Failure::Server(_, reason) => {
            Failure::Request(format!("failed to fetch endpoints from etcd cluster member list: {reason}"))
        }
        other => other,
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_urls).collect())
}

async fn health(settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let list = for_each(&settings.endpoints, |endpoint| probe(client.only(&endpoint), endpoint)).await;
    let is_unhealthy = list.iter().any(|health| health.error.is_some());
    streams.show(&Output::Health(list), settings)?;
    if is_unhealthy { Err(Failure::Request("unhealthy cluster".to_owned())) } else { Ok(()) }
}

async fn probe(client: Client, endpoint: String) -> Health {
    let started = Instant::now();
    // Any key works: the read needs a quorum whether or not the key exists.
    let read = RangeRequest { key: Bytes::from_static(b"health"), ..RangeRequest::default() };
    let read = client.range(read).await;
    let took = started.elapsed();
    let error = match read {
        Ok(_) => alarms(&client).await,
        // Permissions are checked through the quorum, so a denial also proves health.
        Err(failure) if failure.server_error() == Some(ServerError::PermissionDenied) => alarms(&client).await,
        Err(failure) => Some(failure.text().unwrap_or("unknown error").to_owned()),
    };
    Health { endpoint, took, error }
}

async fn alarms(client: &Client) -> Option<String> {
    let Ok(response) = client.alarms().await else {
        return Some("Unable to fetch the alarm list".to_owned());
    };
    if response.alarms.is_empty() {
        return None;
    }
    let mut text = "Active Alarm(s): ".to_owned();
    for alarm in &response.alarms {
        text.push_str(match alarm.alarm() {
            AlarmType::Nospace => "NOSPACE ",
            AlarmType::Corrupt => "CORRUPT ",
            AlarmType::None => "UNKNOWN ",
        });
    }
    Some(text)
}

async fn status(settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let results = for_each(&settings.endpoints, |endpoint| {
        let client = client.only(&endpoint);
        async move { (endpoint, client.status().await) }
    })
    .await;
    let mut list = Vec::new();
    let mut failed = false;
    for (endpoint, result) in results {
        match result {
            Ok(response) => list.push(Status { endpoint, response }),
            Err(Failure::Usage(reason) | Failure::Request(reason) | Failure::Server(_, reason)) => {
                writeln!(streams.err, "Failed to get the status of endpoint {endpoint} ({reason})")?;
                failed = true;
            }
            Err(Failure::Silent | Failure::Exit(_)) => failed = true,
        }
    }
    streams.show(&Output::Status(list), settings)?;
    if failed { Err(Failure::Silent) } else { Ok(()) }
}

async fn hash_kv(settings: &Settings, revision: i64, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let (mut list, mut failure) = (Vec::new(), Ok(()));
    for endpoint in &settings.endpoints {
        match client.only(endpoint).hash_kv(revision).await {
            Ok(response) => list.push(HashKv { endpoint: endpoint.clone(), response }),
            Err(error) => {
                if let Some(reason) = error.text() {
                    writeln!(streams.err, "Failed to get the hash of endpoint {endpoint} ({reason})")?;
                }
                failure = Err(error);
            }
        }
    }
    streams.show(&Output::HashKv(list), settings)?;
    failure
}

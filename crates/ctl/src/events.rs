//! `sinew events`: what has happened to the cluster, oldest first.
//!
//! Invariant: `--follow` prints each event once, whichever member responds, because all number the events alike.

use std::time::Duration;

use api::sinew::v1::{ClusterEvent, ListEventsRequest, ListEventsResponse};
use archive::time;
use clap::Args;
use connect::client::Kind;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings};
use serde_json::json;

use crate::backup::parse_time;
use crate::quote::printable;
use crate::streams::Streams;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `events`.
#[derive(Debug, Args)]
#[command(
    after_help = "Times are in UTC, and `!` marks what needed attention. The cluster keeps the last 4,096 events. With
-w json, each event is one line.

Examples:
  sinew events --since 1h
  sinew events --follow -w json"
)]
pub struct EventsArgs {
    /// Only events from this time on: RFC 3339 with an offset, or this long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Keep printing new events until interrupted
    #[arg(long)]
    follow: bool,
}

pub(crate) async fn run(arguments: &EventsArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let line = match settings.style.format {
        Format::Simple | Format::Table => text,
        Format::Json => json,
        Format::Fields | Format::Protobuf => {
            return Err(Failure::Usage("events supports only -w simple, table or json".to_owned()));
        }
    };
    let client = Client::new(settings);
    let mut request = ListEventsRequest { after: 0, since_unix_ms: arguments.since.unwrap_or(0) };
    let (mut response, mut warning) = (list(&client, settings, request).await?, String::new());
    loop {
        // An event may be recorded after later ones, such as the start of a silence.
        response.events.sort_by_key(|event| event.unix_ms);
        response.events.iter().try_for_each(|event| writeln!(streams.out, "{}", line(event)))?;
        streams.out.flush()?;
        if response.incomplete != std::mem::replace(&mut warning, response.incomplete.clone()) && !warning.is_empty() {
            writeln!(streams.err, "Warning: {}", printable(&warning))?;
        }
        if !arguments.follow {
            return Ok(());
        }
        request.after = request.after.max(response.last_sequence);
        tokio::time::sleep(POLL_INTERVAL).await;
        response = list(&client, settings, request).await.unwrap_or_else(|failure| ListEventsResponse {
            incomplete: format!("{}; retrying", failure.reason()),
            ..ListEventsResponse::default()
        });
    }
}

/// Prefers a member whose list is current to one that is cut off.
async fn list(client: &Client, settings: &Settings, request: ListEventsRequest) -> Result<ListEventsResponse, Failure> {
    let mut best = client.call(Kind::Read, request).await.map_err(|failure| match failure.server_error() {
        Some(ServerError::Unimplemented) => Failure::Request("only Sinew 0.4 and later record events".to_owned()),
        _ => failure,
    })?;
    for endpoint in settings.endpoints.iter().skip(1) {
        if best.incomplete.is_empty() {
            break;
        }
        if let Ok(other) = client.only(endpoint).call(Kind::Read, request).await
            && other.last_sequence >= best.last_sequence
        {
            best = other;
        }
    }
    Ok(best)
}

fn text(event: &ClusterEvent) -> String {
    let time = time::format(event.unix_ms);
    let (seconds, mark) = (time.split('.').next().unwrap_or_default(), if event.warning { '!' } else { ' ' });
    let reason = if event.reason.is_empty() { String::new() } else { format!(" ({})", event.reason) };
    printable(&format!("{seconds}Z {mark} {:<9} {}{reason}", event.kind, event.text))
}

fn json(event: &ClusterEvent) -> String {
    let ClusterEvent { sequence, unix_ms, kind, warning, text, reason } = event;
    let time = time::format(*unix_ms);
    json!({ "sequence": sequence, "time": time, "kind": kind, "warning": warning, "text": text, "reason": reason })
        .to_string()
}

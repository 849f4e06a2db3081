//! `sinew events`: what has happened to the cluster, oldest first.
//!
//! Invariant: `--follow` prints each event once, whichever member responds, and also if the numbering begins again
//! behind the same endpoints, as after a restore or a switch.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use api::sinew::v1::{ClusterEvent, ListEventsRequest, ListEventsResponse};
use archive::time;
use base::HistoryId;
use clap::Args;
use connect::client::Kind;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings};
use serde_json::json;

use crate::quote::printable;
use crate::streams::Streams;
use crate::times::parse_time;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many printed events are remembered: the lists of two clusters, since both may respond during a switch.
const PRINTED_MAX: usize = 2 * mvcc::Journal::ENTRIES_MAX as usize;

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
    let mut cursor = Cursor { since_unix_ms: arguments.since.unwrap_or(0), ..Cursor::default() };
    let (mut response, mut warning, mut history) = (cursor.next(&client, settings).await?, String::new(), None);
    loop {
        if let Some(new) = HistoryId::new(response.history_id)
            && let Some(old) = history.replace(new).filter(|old| *old != new)
        {
            let cause = "the cluster was restored, recovered or replaced";
            writeln!(streams.err, "Warning: the history ID has changed from {old} to {new}: {cause}")?;
        }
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
        tokio::time::sleep(POLL_INTERVAL).await;
        response = cursor.next(&client, settings).await.unwrap_or_else(|failure| ListEventsResponse {
            incomplete: format!("{}; retrying", failure.reason()),
            ..ListEventsResponse::default()
        });
    }
}

/// The position in the list of events.
#[derive(Default)]
struct Cursor {
    since_unix_ms: u64,
    /// The last event of the last response.
    last: Option<ClusterEvent>,
    /// The events that have been returned, oldest first.
    printed: VecDeque<ClusterEvent>,
}

impl Cursor {
    /// Lists the events that no earlier call has returned.
    ///
    /// Each request includes the last known event. A member that lacks it lags or has another list, which is then read
    /// from its beginning. The history ID cannot decide that, because the recovery of a partition
    /// changes it but continues the list.
    async fn next(&mut self, client: &Client, settings: &Settings) -> Result<ListEventsResponse, Failure> {
        let all = ListEventsRequest { after: 0, since_unix_ms: self.since_unix_ms };
        let after = self.last.as_ref().map_or(0, |last| last.sequence.saturating_sub(1));
        let mut response = list(client, settings, ListEventsRequest { after, ..all }).await?;
        if after > 0 && response.events.first() != self.last.as_ref() {
            response = list(client, settings, all).await?;
        }
        self.last = response.events.last().cloned();
        let printed: HashSet<_> = self.printed.iter().collect();
        response.events.retain(|event| !printed.contains(event));
        self.printed.extend(response.events.iter().cloned());
        self.printed.drain(..self.printed.len().saturating_sub(PRINTED_MAX));
        Ok(response)
    }
}

/// Prefers a member whose list is current to one that is cut off, or is left over from a replaced cluster.
async fn list(client: &Client, settings: &Settings, request: ListEventsRequest) -> Result<ListEventsResponse, Failure> {
    let mut best = client.call(Kind::Read, request).await.map_err(|failure| match failure.server_error() {
        Some(ServerError::Unimplemented) => Failure::Request("only Sinew records events".to_owned()),
        _ => failure,
    })?;
    for endpoint in &settings.endpoints {
        if best.incomplete.is_empty() || settings.endpoints.len() == 1 {
            break;
        }
        if let Ok(other) = client.only(endpoint).call(Kind::Read, request).await
            && (other.incomplete.is_empty() || other.last_sequence >= best.last_sequence)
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

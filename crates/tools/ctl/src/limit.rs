//! `sinew limit`: sets, lists and removes the rate limits and quotas for clients.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use api::sinew::v1::limit::Subject;
use api::sinew::v1::{Limit, LimitBound, LimitStatus, ListLimitsRequest, RemoveLimitRequest, SetLimitRequest};
use clap::{ArgGroup, Args, Subcommand};
use connect::client::{AttemptError, Kind, RECEIVE_BYTES_DEFAULT, UnaryRequest};
use connect::flags::{self, size};
use connect::{Client, Failure, Format, Settings};
use mvcc::{AddressRange, Resource};
use serde_json::{Value, json};
use tonic::Code;

use crate::print::{bytes, duration, grid, rate};
use crate::quote::{escaped, quoted};
use crate::streams::Streams;

/// Arguments of `limit`.
#[derive(Debug, Args)]
pub struct LimitArgs {
    #[command(subcommand)]
    command: LimitCommand,
}

#[derive(Debug, Subcommand)]
enum LimitCommand {
    /// Add a limit, or replace the one with this name
    Set(Box<SetArgs>),
    /// List the limits with their usage, and the requests that they have delayed and refused
    List,
    /// Remove a limit
    Remove {
        /// The name of the limit
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(
    allow_negative_numbers = true,
    group = ArgGroup::new("subject").required(true),
    group = ArgGroup::new("bounds").required(true).multiple(true),
    after_help = "\
A rate applies to each member separately. A request above it waits for up to a second, and is
then refused. A quota counts the latest keys and values in the whole cluster, and refuses new
keys. Sizes are bytes, with an optional unit such as MB or MiB.

Examples:
  sinew limit set events --prefix /registry/events/ --bytes 500MB --keys 200000
  sinew limit set batch --client-user importer --writes-per-second 200 --read-bytes-per-second 20MB
  sinew limit set incident --client-address 10.0.3.0/24 --writes-per-second 0 --for 30m"
)]
struct SetArgs {
    /// The name of the limit: letters, digits, '.', '_' and '-'
    name: String,
    /// Limit the keys with this prefix, and the requests for them
    #[arg(long, value_name = "PREFIX", group = "subject")]
    prefix: Option<OsString>,
    /// Limit the requests of this user
    #[arg(long, value_name = "USER", group = "subject")]
    client_user: Option<String>,
    /// Limit the requests from this IP address or range, such as 10.0.3.0/24
    #[arg(long, value_name = "RANGE", group = "subject")]
    client_address: Option<AddressRange>,
    /// Maximum rate of puts, deletes, transactions that write, and lease grants
    #[arg(long, value_name = "NUMBER", group = "bounds", value_parser = count)]
    writes_per_second: Option<u64>,
    /// Maximum rate of written keys and values
    #[arg(long, value_name = "SIZE", group = "bounds", value_parser = size::<u64>)]
    write_bytes_per_second: Option<u64>,
    /// Maximum rate of ranges and read-only transactions
    #[arg(long, value_name = "NUMBER", group = "bounds", value_parser = count)]
    reads_per_second: Option<u64>,
    /// Maximum rate of returned keys and values; for a user or an address, also of watch events
    #[arg(long, value_name = "SIZE", group = "bounds", value_parser = size::<u64>)]
    read_bytes_per_second: Option<u64>,
    /// Quota for the size of the keys and values with the prefix
    #[arg(long, value_name = "SIZE", group = "bounds", value_parser = size::<u64>)]
    bytes: Option<u64>,
    /// Quota for the number of keys with the prefix
    #[arg(long, value_name = "NUMBER", group = "bounds", value_parser = count)]
    keys: Option<u64>,
    /// Only count the requests that would be delayed or refused
    #[arg(long)]
    observe: bool,
    /// Remove the limit after this time
    #[arg(long = "for", value_name = "DURATION", value_parser = milliseconds)]
    duration_ms: Option<u64>,
}

/// Runs `limit`.
pub(crate) async fn run(arguments: LimitArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Simple | Format::Table => false,
        Format::Json => true,
        Format::Fields | Format::Protobuf => {
            return Err(Failure::Usage("limit supports only -w simple, table or json".to_owned()));
        }
    };
    let client = Client::new(settings);
    let (json, text) = match arguments.command {
        LimitCommand::Set(arguments) => {
            let name = arguments.name.clone();
            let warnings =
                call(&client, Kind::Write, SetLimitRequest { limit: Some(arguments.limit()) }).await?.warnings;
            warnings.iter().try_for_each(|warning| writeln!(streams.err, "warning: {warning}"))?;
            (json!({ "name": name, "warnings": warnings }), format!("Limit {name} set\n"))
        }
        LimitCommand::Remove { name } => {
            call(&client, Kind::Write, RemoveLimitRequest { name: name.clone() }).await?;
            (json!({ "name": name }), format!("Limit {name} removed\n"))
        }
        LimitCommand::List => {
            let listed = call(&client, Kind::Read, ListLimitsRequest {}).await?;
            if listed.silent_members > 0 {
                writeln!(
                    streams.err,
                    "warning: members that did not respond, and are not counted: {}",
                    listed.silent_members
                )?;
            }
            (
                json!({ "limits": to_json(&listed.limits), "silent_members": listed.silent_members }),
                table(&listed.limits),
            )
        }
    };
    Ok(if is_json { writeln!(streams.out, "{json}") } else { write!(streams.out, "{text}") }?)
}

/// One line about a limit, for `sinew status`.
pub(crate) fn summary(status: &LimitStatus) -> String {
    let limit = status.limit.clone().unwrap_or_default();
    let usage = limit.bounds.iter().map(|bound| {
        let [used, max] = amounts(bound, status);
        format!("{} {used} of {max}", bound.resource)
    });
    format!(
        "{}: {}{}",
        limit.name,
        usage.collect::<Vec<_>>().join(", "),
        if limit.observe { " (observed)" } else { "" }
    )
}

pub(crate) fn to_json(statuses: &[LimitStatus]) -> Value {
    let describe = |status: &LimitStatus| {
        let limit = status.limit.clone().unwrap_or_default();
        let (kind, subject) = subject(&limit);
        let bound = |bound: &LimitBound| {
            (bound.resource.clone(), json!({ "max": bound.max, "used": bound.used.round() as u64 }))
        };
        json!({
            "name": limit.name,
            kind: escaped(&subject),
            "bounds": limit.bounds.iter().map(bound).collect::<serde_json::Map<_, _>>(),
            "observe": limit.observe,
            "remaining_ms": (limit.duration_ms > 0).then_some(limit.duration_ms),
            "delayed": status.delayed,
            "refused": status.refused,
            "incomplete": status.incomplete,
            "exceeded": status.exceeded,
        })
    };
    statuses.iter().map(describe).collect()
}

impl SetArgs {
    fn limit(self) -> Limit {
        let maxima = [
            self.writes_per_second,
            self.write_bytes_per_second,
            self.reads_per_second,
            self.read_bytes_per_second,
            self.bytes,
            self.keys,
        ];
        let bound = |(resource, max): (Resource, Option<u64>)| {
            Some(LimitBound { resource: resource.name().to_owned(), max: max?, used: 0.0 })
        };
        let prefix = self.prefix.map(|prefix| Subject::Prefix(prefix.into_vec().into()));
        let address = self.client_address.map(|range| Subject::Address(range.to_string()));
        Limit {
            name: self.name,
            subject: prefix.or(self.client_user.map(Subject::User)).or(address),
            bounds: Resource::ALL.into_iter().zip(maxima).filter_map(bound).collect(),
            observe: self.observe,
            duration_ms: self.duration_ms.unwrap_or(0),
        }
    }
}

/// The server checks a limit, so its objections are usage errors.
async fn call<M: UnaryRequest>(client: &Client, kind: Kind, request: M) -> Result<M::Response, Failure> {
    client.try_call(kind, request, RECEIVE_BYTES_DEFAULT).await.map_err(|error| {
        let AttemptError::Refused(status) = &error else { return error.into() };
        match (status.code(), status.message().strip_prefix("sinew: ")) {
            (Code::InvalidArgument, Some(reason)) => Failure::Usage(reason.to_owned()),
            (Code::NotFound | Code::FailedPrecondition, Some(reason)) => Failure::Request(reason.to_owned()),
            (Code::Unimplemented, _) => Failure::Request("only Sinew has limits".to_owned()),
            _ => error.into(),
        }
    })
}

fn count(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a whole number that is not negative, without a unit")
}

fn milliseconds(text: &str) -> Result<u64, String> {
    let milliseconds = u64::try_from(flags::duration(text)?.as_millis()).ok().filter(|milliseconds| *milliseconds > 0);
    milliseconds.ok_or_else(|| "expected a positive duration, such as 30m".to_owned())
}

fn subject(limit: &Limit) -> (&'static str, Vec<u8>) {
    match limit.subject.clone() {
        Some(Subject::Prefix(prefix)) => ("prefix", prefix.into()),
        Some(Subject::User(user)) => ("user", user.into()),
        Some(Subject::Address(range)) => ("address", range.into()),
        None => ("unknown", Vec::new()),
    }
}

/// The usage and the maximum.
fn amounts(bound: &LimitBound, status: &LimitStatus) -> [String; 2] {
    let at_least = if status.incomplete { "at least " } else { "" };
    match Resource::named(&bound.resource) {
        Some(Resource::Bytes) => [format!("{at_least}{}", bytes(bound.used as u64)), bytes(bound.max)],
        Some(Resource::Keys) => [format!("{at_least}{}", bound.used), bound.max.to_string()],
        Some(Resource::WriteBytes | Resource::ReadBytes) => [bytes(bound.used as u64), bytes(bound.max)],
        Some(Resource::Writes | Resource::Reads) | None => [rate(bound.used), bound.max.to_string()],
    }
}

/// A row for each bound. The columns about the whole limit are in its first row.
fn table(statuses: &[LimitStatus]) -> String {
    if statuses.is_empty() {
        return "There are no limits; see `sinew limit set --help`\n".to_owned();
    }
    let mut rows = Vec::new();
    for status in statuses {
        let limit = status.limit.clone().unwrap_or_default();
        let (kind, subject) = subject(&limit);
        let remaining = Duration::from_secs(limit.duration_ms.div_ceil(1000));
        let notes = [
            limit.observe.then(|| "observed".to_owned()),
            status.exceeded.then(|| "exceeded".to_owned()),
            (!remaining.is_zero()).then(|| format!("for {}", duration(remaining))),
        ];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join(", ");
        let subject = format!("{kind} {}", quoted(&subject));
        let mut whole = [limit.name, subject, status.delayed.to_string(), status.refused.to_string(), notes];
        for bound in &limit.bounds {
            let ([name, subject, delayed, refused, notes], [used, max]) =
                (std::mem::take(&mut whole), amounts(bound, status));
            rows.push(vec![name, subject, bound.resource.clone(), used, max, delayed, refused, notes]);
        }
    }
    grid(&["NAME", "SUBJECT", "RESOURCE", "USED", "MAX", "DELAYED", "REFUSED", "STATE"], &rows)
}

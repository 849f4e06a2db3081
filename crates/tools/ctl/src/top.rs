//! `sinew top`: the load on the cluster, by key prefix and by client.

use std::cmp::Reverse;
use std::io::Write;
use std::time::Duration;

use api::sinew::v1::{Caller, ClientLoad, LongWait, Prefix, TopResponse};
use bytes::Bytes;
use clap::Args;
use connect::flags::duration;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings, for_each, key_name as name, terminal};

use crate::print::{Object, bytes, list, rate};
use crate::quote::{escaped, printable};
use crate::status::UNREACHED;

/// The minimum of `--interval`.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The number of a client's methods in the text output. JSON has all.
const METHODS_MAX: usize = 2;

/// Arguments of `top`.
#[derive(Debug, Args)]
#[command(after_help = "\
Rates cover the last ten seconds. A prefix is the first two path components of a key. Stored sizes
are estimated once a minute from a sample of a few thousand keys. QUEUED counts the requests that are
waiting for their turn or for a rate limit, and WAIT is the average time that a call has waited so.
CONTENDED KEY appears if a request has recently waited a second or more for conflicting transactions.

Examples:
  sinew top
  sinew top --once --limit 20
  sinew top -w json | jq '.prefixes[0]'")]
pub struct TopArgs {
    /// Print once and exit (the default if the output is not a terminal)
    #[arg(long)]
    once: bool,
    /// Maximum number of entries in each list
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    limit: u32,
    /// Refresh interval
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2s")]
    interval: Duration,
}

/// Queries the members and prints their load, repeatedly if the output is a terminal.
///
/// # Errors
/// The arguments are invalid, or no member responds.
pub(crate) async fn run(arguments: &TopArgs, settings: &Settings, out: &mut dyn Write) -> Result<(), Failure> {
    if arguments.limit == 0 {
        return Err(Failure::Usage("--limit must be at least 1, for example 5".to_owned()));
    }
    if arguments.interval < INTERVAL_MIN {
        return Err(Failure::Usage("--interval must be at least 100ms, for example 1s".to_owned()));
    }
    let text = match settings.style.format {
        Format::Simple | Format::Table => Report::text,
        Format::Json => Report::json,
        Format::Fields | Format::Protobuf => {
            return Err(Failure::Usage("top supports only -w simple, table or json".to_owned()));
        }
    };
    if arguments.once || settings.style.format == Format::Json || !terminal::stdout().is_terminal() {
        let report = Report::gather(settings, arguments.limit).await?;
        out.write_all(text(&report).as_bytes())?;
        return Ok(out.flush()?);
    }
    loop {
        let text = match Report::gather(settings, arguments.limit).await {
            Ok(report) => report.text(),
            // The members may recover.
            Err(Failure::Request(reason) | Failure::Server(_, reason)) => format!("{reason}\n"),
            Err(other) => return Err(other),
        };
        let mut stdout = terminal::stdout();
        stdout.unescaped().write_all(screen(&text).as_bytes())?;
        stdout.flush()?;
        tokio::time::sleep(arguments.interval).await;
    }
}

/// Escapes `text`, and wraps it so that it replaces the contents of the terminal.
fn screen(text: &str) -> String {
    format!("\x1b[H{}\x1b[J", terminal::printable_lines(text.as_bytes()).replace('\n', "\x1b[K\n"))
}

/// The merged statistics of all members.
#[derive(Debug, Default)]
struct Report {
    members: usize,
    /// The members that returned no statistics, and why.
    silent: Vec<String>,
    reads: f64,
    writes: f64,
    connections: u64,
    keys: u64,
    bytes: u64,
    keys_seen: u64,
    prefixes: Vec<Prefix>,
    largest: Vec<(Bytes, u64)>,
    clients: Vec<Caller>,
    users: Vec<ClientLoad>,
    /// The longest first.
    long_waits: Vec<LongWait>,
}

impl Report {
    async fn gather(settings: &Settings, limit: u32) -> Result<Self, Failure> {
        let client = Client::new(settings);
        let members = client.members(false).await?.members;
        let urls: Vec<String> =
            members.iter().map(|member| member.client_urls.first().cloned().unwrap_or_default()).collect();
        let results = for_each(&urls, |url| {
            let client = client.only(&url);
            async move {
                match url.is_empty() {
                    true => Err(UNREACHED.to_owned()),
                    false => client.top(limit).await.map_err(reason),
                }
            }
        });
        let (mut responses, mut silent) = (Vec::new(), Vec::new());
        for (member, response) in members.iter().zip(results.await) {
            match response {
                Ok(response) => responses.push(response),
                Err(reason) if terminal::stdout().is_terminal() => silent.push(format!("{}: {reason}", member.name)),
                Err(reason) => silent.push(format!("{} does not tell: {reason}", member.name)),
            }
        }
        if responses.is_empty() {
            return Err(Failure::Request(silent.join("; ")));
        }
        Ok(Self { silent, ..Self::merged(responses, limit as usize) })
    }

    fn merged(responses: Vec<TopResponse>, limit: usize) -> Self {
        let mut long_waits: Vec<_> = responses.iter().filter_map(|response| response.long_wait.clone()).collect();
        long_waits.sort_by_key(|wait| Reverse(wait.wait_ms));
        long_waits.truncate(limit);
        let (members, top) = (responses.len(), connect::top::merge(responses, limit));
        let stored = top.stored.unwrap_or_default();
        Self {
            members,
            silent: Vec::new(),
            reads: top.reads_per_second,
            writes: top.writes_per_second,
            connections: top.connections,
            keys: stored.keys,
            bytes: stored.bytes,
            keys_seen: stored.keys_seen,
            prefixes: top.prefixes,
            largest: stored.largest.into_iter().map(|found| (found.key, found.bytes)).collect(),
            clients: top.callers,
            users: top.clients,
            long_waits,
        }
    }

    fn text(&self) -> String {
        let is_estimated = self.keys_seen < self.keys;
        let estimated = if is_estimated { format!(", estimated from {}", self.keys_seen) } else { String::new() };
        let stored = |amount: u64, format: fn(u64) -> String| match is_estimated {
            true => format!("~{}", format(rounded(amount))),
            false => format(amount),
        };
        let mut text = format!(
            "Members {}   reads/s {}   writes/s {}   connections {}\nStored  {} in {} keys{estimated}\n",
            self.members,
            rate(self.reads),
            rate(self.writes),
            self.connections,
            stored(self.bytes, bytes),
            self.keys,
        );
        for line in &self.silent {
            text.push_str(&format!("{line}\n"));
        }
        let prefixes = self.prefixes.iter().map(|prefix| {
            let written = bytes(prefix.written_bytes_per_second as u64);
            let (reads, writes) = (rate(prefix.reads_per_second), rate(prefix.writes_per_second));
            let keys = stored(prefix.keys, |keys| keys.to_string());
            [name(&prefix.prefix), reads, writes, written, keys, stored(prefix.bytes, bytes)]
        });
        let largest = self.largest.iter().map(|(key, size)| [name(key), bytes(*size)]);
        let clients = self.clients.iter().map(|client| {
            let (calls, watches) = (rate(client.calls_per_second), client.watches.to_string());
            [client.address.clone(), calls, watches, client.connections.to_string()]
        });
        text.push_str(&columns(["PREFIX", "READS/S", "WRITES/S", "WRITTEN/S", "KEYS", "STORED"], prefixes));
        text.push_str(&columns(["LARGEST KEYS", "STORED"], largest));
        text.push_str(&columns(["CLIENT", "CALLS/S", "WATCHES", "CONNECTIONS"], clients));
        let users = self.users.iter().map(|load| {
            let user = if load.user.is_empty() { "-".to_owned() } else { name(printable(&load.user).as_bytes()) };
            let methods: Vec<_> = load.methods.iter().take(METHODS_MAX).map(|method| &method.name[..]).collect();
            let (received, sent) = (load.received_bytes_per_second as u64, load.sent_bytes_per_second as u64);
            let (calls, queued, wait) =
                (rate(load.calls_per_second()), load.queued.to_string(), rate(load.wait_ms()) + "ms");
            [user, load.address.clone(), calls, bytes(received), bytes(sent), queued, wait, methods.join(",")]
        });
        text.push_str(&columns(
            ["USER", "ADDRESS", "CALLS/S", "RECEIVED/S", "SENT/S", "QUEUED", "WAIT", "METHODS"],
            users,
        ));
        let waits = self.long_waits.iter().map(|wait| {
            let key = if wait.key.is_empty() { "-".to_owned() } else { printable(&name(&wait.key)) };
            [key, wait.partition.to_string(), format!("{}ms", wait.wait_ms)]
        });
        text.push_str(&columns(["CONTENDED KEY", "PARTITION", "LONGEST WAIT"], waits));
        text
    }

    fn json(&self) -> String {
        let array = |items: Vec<String>| Some(list(items.into_iter()).unwrap_or_else(|| "[]".to_owned()));
        let number = |number: f64| Some(format!("{number:.1}"));
        let prefix = |prefix: &Prefix| {
            let mut object = Object::new();
            object.always_text("prefix", &escaped(&prefix.prefix));
            object.raw("reads_per_second", number(prefix.reads_per_second));
            object.raw("writes_per_second", number(prefix.writes_per_second));
            object.raw("written_bytes_per_second", number(prefix.written_bytes_per_second));
            object.raw("keys", Some(prefix.keys.to_string()));
            object.raw("bytes", Some(prefix.bytes.to_string()));
            object.finish()
        };
        let large = |(key, bytes): &(Bytes, u64)| {
            let mut object = Object::new();
            object.always_text("key", &escaped(key));
            object.raw("bytes", Some(bytes.to_string()));
            object.finish()
        };
        let client = |client: &Caller| {
            let mut object = Object::new();
            object.always_text("address", &client.address);
            object.raw("calls_per_second", number(client.calls_per_second));
            object.raw("watches", Some(client.watches.to_string()));
            object.raw("connections", Some(client.connections.to_string()));
            object.finish()
        };
        let user = |load: &ClientLoad| {
            let (mut object, mut methods) = (Object::new(), Object::new());
            load.methods.iter().for_each(|method| methods.raw(&method.name, number(method.calls_per_second)));
            object.always_text("user", &load.user);
            object.always_text("address", &load.address);
            object.raw("calls_per_second", number(load.calls_per_second()));
            object.raw("methods", Some(methods.finish()));
            object.raw("received_bytes_per_second", number(load.received_bytes_per_second));
            object.raw("sent_bytes_per_second", number(load.sent_bytes_per_second));
            object.raw("queued", Some(load.queued.to_string()));
            object.raw("wait_ms", number(load.wait_ms()));
            object.finish()
        };
        let wait = |wait: &LongWait| {
            let mut object = Object::new();
            object.always_text("key", &escaped(&wait.key));
            object.raw("partition", Some(wait.partition.to_string()));
            object.raw("wait_ms", Some(wait.wait_ms.to_string()));
            object.finish()
        };
        let mut object = Object::new();
        object.raw("members", Some(self.members.to_string()));
        let silent = self.silent.iter().map(|line| serde_json::Value::from(line.as_str()).to_string());
        object.raw("silent", array(silent.collect()));
        object.raw("reads_per_second", number(self.reads));
        object.raw("writes_per_second", number(self.writes));
        object.raw("connections", Some(self.connections.to_string()));
        object.raw("keys", Some(self.keys.to_string()));
        object.raw("bytes", Some(self.bytes.to_string()));
        object.raw("keys_seen", Some(self.keys_seen.to_string()));
        object.raw("prefixes", array(self.prefixes.iter().map(prefix).collect()));
        object.raw("largest_keys", array(self.largest.iter().map(large).collect()));
        object.raw("clients", array(self.clients.iter().map(client).collect()));
        object.raw("users", array(self.users.iter().map(user).collect()));
        object.raw("long_waits", array(self.long_waits.iter().map(wait).collect()));
        let mut text = object.finish();
        text.push('\n');
        text
    }
}

fn reason(failure: Failure) -> String {
    match failure {
        // An earlier version, or etcd.
        failure if failure.server_error() == Some(ServerError::Unimplemented) => {
            "its version does not know `top`".to_owned()
        }
        failure => failure.reason(),
    }
}

/// Rounds an estimate to two significant digits.
fn rounded(amount: u64) -> u64 {
    let unit = 10_u64.pow(amount.checked_ilog10().unwrap_or(0).saturating_sub(1));
    amount.saturating_add(unit / 2) / unit * unit
}

/// A borderless table with left-aligned names and right-aligned numbers. Empty if there are no rows.
fn columns<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<_> = std::iter::once(titles.map(str::to_owned)).chain(rows).collect();
    if rows.len() == 1 {
        return String::new();
    }
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let mut text = String::new();
    for row in &rows {
        text.push_str(&format!("{}{:<width$}", if text.is_empty() { "\n" } else { "" }, row[0], width = widths[0]));
        for (cell, width) in row.iter().zip(widths).skip(1) {
            text.push_str(&format!("  {cell:>width$}"));
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::{LargeKey, MethodLoad, Stored};

    use super::*;

    fn response(prefix: &'static str, reads: f64, keys_seen: u64) -> TopResponse {
        let found = Prefix {
            prefix: prefix.into(),
            reads_per_second: reads,
            writes_per_second: 0.5,
            written_bytes_per_second: 2000.0,
            keys: 7,
            bytes: 70_000,
        };
        let largest = vec![LargeKey { key: "a/\n".into(), bytes: 60_000 }];
        let caller = Caller { address: "10.0.0.1".into(), connections: 2, calls_per_second: 20.0, watches: 3 };
        TopResponse {
            member_id: 1,
            reclamation_bytes_left: 0,
            scrub_bytes_left: 0,
            hash_bytes_left: 0,
            long_wait: (prefix == "b/").then(|| LongWait { partition: 3, key: "b/\n".into(), wait_ms: 1200 }),
            reads_per_second: reads,
            writes_per_second: 0.5,
            prefixes: vec![found],
            stored: Some(Stored { keys: 9000, bytes: 80_000, keys_seen, largest }),
            connections: 2,
            callers: vec![caller],
            clients: vec![ClientLoad {
                user: "eve\n".into(),
                address: "10.0.0.1".into(),
                methods: vec![MethodLoad { name: "KV/Range".into(), calls_per_second: 20.0 }],
                received_bytes_per_second: 100.0,
                sent_bytes_per_second: 2e6,
                queued: 4,
                waiting_per_second: 0.5,
            }],
        }
    }

    #[test]
    fn rates_of_members_add_up_and_sizes_do_not() {
        let mut report =
            Report::merged(vec![response("a/", 100.0, 90), response("a/", 20.0, 90), response("b/", 0.0, 90)], 5);
        report.silent.push("n3 does not tell: Connection refused".to_owned());
        let expected = "\
Members 3   reads/s 120   writes/s 1.5   connections 6
Stored  ~80 kB in 9000 keys, estimated from 90
n3 does not tell: Connection refused

PREFIX  READS/S  WRITES/S  WRITTEN/S  KEYS  STORED
a/          120       1.0     4.0 kB    ~7  ~70 kB
b/          0.0       0.5     2.0 kB    ~7  ~70 kB

LARGEST KEYS  STORED
a/\\n           60 kB

CLIENT    CALLS/S  WATCHES  CONNECTIONS
10.0.0.1       60        9            6

USER    ADDRESS  CALLS/S  RECEIVED/S  SENT/S  QUEUED  WAIT   METHODS
eve\\n  10.0.0.1       60       300 B  6.0 MB      12  25ms  KV/Range

CONTENDED KEY  PARTITION  LONGEST WAIT
b/\\n                   3        1200ms
";
        assert_eq!(report.text(), expected);
        let json: serde_json::Value = serde_json::from_str(&report.json()).expect("JSON");
        assert_eq!(json["prefixes"][0]["reads_per_second"], 120.0);
        assert_eq!(json["long_waits"], serde_json::json!([{ "key": "b/\\n", "partition": 3, "wait_ms": 1200 }]));
        assert_eq!((&json["largest_keys"][0]["bytes"], &json["clients"][0]["watches"]), (&60_000.into(), &9.into()));
    }

    #[test]
    fn estimates_have_two_significant_digits() {
        assert_eq!([0, 7, 99, 375, 20_523, 99_600].map(rounded), [0, 7, 99, 380, 21_000, 100_000]);
    }

    #[test]
    fn names_fit_their_column() {
        assert_eq!(name("grün/".as_bytes()), "grün/");
        assert_eq!(name(b"\0\xff"), r"\x00\xff");
        let long = name(&[b'x'; 100]);
        assert!(long.len() == 56 && long.ends_with("x..."), "{long}");
    }
}

//! The arguments of `sinew bench`, and the validated [`Plan`] built from them.
//!
//! Invariant: every `Plan` can be run; invalid combinations are rejected with an explanation.

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use connect::flags::duration_or_seconds;
use connect::identity::{Identity, IdentityArgs};
use connect::security::TlsArgs;
use http::{HeaderName, HeaderValue};

use crate::client::Endpoint;
use crate::keys::{KeyPattern, KeySpace, ZIPF_SKEW};
use crate::load::Drive;
use crate::template::MARKER_BYTES_MIN;
use crate::workload::{Shape, Workload};

/// Maximum number of clients. Each needs a task and one request in memory.
const CLIENTS_MAX: u64 = 10_000;
/// Maximum number of TCP connections per side.
const CONNECTIONS_MAX: u64 = 1_000;
/// Longest key in bytes.
const KEY_BYTES_MAX: u64 = 4_096;
/// Maximum size of all values of a request. With their keys, they fit etcd's default request limit.
const VALUE_BYTES_MAX: u64 = 1400 * 1024;
/// Maximum number of keys; twelve digits.
const KEYS_MAX: u64 = 1_000_000_000_000;
/// Maximum number of keys for compare-and-swap, which remembers eight bytes for each.
const KEYS_REMEMBERED_MAX: u64 = 1 << 24;
/// Maximum number of keys in one range. A response must fit in memory.
const RANGE_KEYS_MAX: u64 = 10_000;
/// Highest rate of the open loop per second.
const RATE_MAX: f64 = 1_000_000.0;
/// Longest phase.
const DURATION_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Default length of the measured phase.
const DURATION: Duration = Duration::from_secs(10);
/// Time limit if only a total is given.
const DURATION_WITH_TOTAL: Duration = Duration::from_secs(10 * 60);
/// Maximum number of rounds of a comparison.
const ROUNDS_MAX: u64 = 100;

/// Command lines to start from.
const EXAMPLES: &str = "\
Examples:
  sinew bench --endpoints 127.0.0.1:2379
  sinew bench --workload put,get,stale-get,range,txn,cas,mixed --prefill
  sinew bench --workload get --prefill --rate 2000 --clients 200
  sinew bench --workload watch --watchers 500 --rate 100
  sinew bench --gateway --workload put,get --prefill
  sinew bench --endpoints 127.0.0.1:2379 --compare-with 127.0.0.1:12379 --workload put,get --prefill";

/// Benchmark any server that implements the etcd v3 API
///
/// By default, 64 clients write random keys for 10 seconds. Each client sends its next request as soon as it receives a
/// response (closed loop). With --rate, requests are sent on a fixed schedule instead (open loop). Latency is then
/// measured from the scheduled time, so it includes any time that the server stalls.
///
/// The CPU time and memory use of servers on this machine are also measured. All keys start with --prefix and remain in
/// the store after the run. Press Ctrl-C to stop early and print the results so far.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct BenchArgs {
    /// Servers to benchmark; connections are distributed among them round-robin
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_name = "HOST:PORT")]
    endpoints: Vec<Endpoint>,

    #[command(flatten)]
    tls: TlsArgs,

    #[command(flatten)]
    user: IdentityArgs,

    /// gRPC metadata to send with each request, for example sinew-consistency=eventual. It is not sent to the
    /// --compare-with servers
    #[arg(long, value_parser = parse_metadata, value_name = "KEY=VALUE")]
    metadata: Vec<(HeaderName, HeaderValue)>,

    /// Send JSON to the gateway over HTTP/1.1 instead of using gRPC, with one connection per client. Supports all
    /// workloads except txn, cas and watch
    #[arg(long, conflicts_with = "connections")]
    gateway: bool,

    /// Workloads to run, one after another
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put")]
    workload: Vec<Workload>,

    /// Total number of TCP connections, shared by the clients. Values above --clients have no further effect
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    connections: u64,

    /// Number of clients, each with one operation in flight
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(1..=CLIENTS_MAX))]
    clients: u64,

    /// Key size in bytes, including the prefix
    #[arg(long, default_value_t = 32, value_parser = connect::flags::size_in(MARKER_BYTES_MIN as u64..=KEY_BYTES_MAX))]
    key_size: u64,

    /// Value size in bytes
    #[arg(long, default_value_t = 256, value_parser = connect::flags::size_in(0..=VALUE_BYTES_MAX))]
    value_size: u64,

    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=KEYS_MAX))]
    keys: u64,

    /// Order in which keys are accessed
    #[arg(long, value_enum, default_value = "random")]
    key_pattern: KeyPattern,

    /// Skew of --key-pattern zipf, from 0.01 (nearly uniform) to 0.99 (the most popular of 1000 keys receives 13% of
    /// the load)
    #[arg(long, default_value_t = ZIPF_SKEW, value_parser = parse_skew, value_name = "SKEW")]
    zipf_skew: f64,

    /// Prefix of all keys
    #[arg(long, default_value = "bench/")]
    prefix: String,

    /// Number of directories (key prefixes that end in /) to spread the keys over, so that they fall into several
    /// partitions
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=1000))]
    directories: u64,

    /// Number of keys read by each range operation
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..=RANGE_KEYS_MAX))]
    range_keys: u64,

    /// Number of watchers in the watch workload; each watches all keys
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u64).range(1..=CLIENTS_MAX))]
    watchers: u64,

    /// Fraction of reads in the mixed workload, from 0 to 1
    #[arg(long, default_value_t = 0.9, value_parser = parse_ratio)]
    read_ratio: f64,

    /// Write every key once before the first workload, so that reads find data
    #[arg(long)]
    prefill: bool,

    /// Time to measure each workload for, such as 500ms, 10s or 2m [default: 10s, or 10m with --total]
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,

    /// Warm-up time before each measurement; 0 disables the warm-up
    #[arg(long, default_value = "2s", value_parser = parse_pause)]
    warmup: Duration,

    /// Stop each workload after this many operations, unless --duration elapses first
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    total: Option<u64>,

    /// Send this many operations per second on a fixed schedule (open loop)
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,

    /// Timeout for each operation
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    timeout: Duration,

    /// IDs of the server processes to measure [default: the processes that listen on --endpoints]
    #[arg(long, value_delimiter = ',', value_name = "PID")]
    server_pids: Vec<u32>,

    /// Endpoints of a second cluster to compare with. The clusters are measured alternately, and the report shows both
    /// results and their ratios
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    compare_with: Vec<Endpoint>,

    /// Number of rounds with --compare-with; the report shows the median of the rounds
    #[arg(long, default_value_t = 3, requires = "compare_with", value_parser = value_parser!(u64).range(1..=ROUNDS_MAX))]
    rounds: u64,

    /// Seed for the random number generator
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// Output format
    #[arg(short = 'w', long = "write-out", value_enum, default_value = "simple")]
    write_out: WriteOut,
}

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum WriteOut {
    /// A human-readable table.
    Simple,
    /// One JSON object.
    Json,
}

/// A validated benchmark configuration.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The first side, "A".
    pub(crate) endpoints: Vec<Arc<Endpoint>>,
    /// The second side, "B"; empty if there is no comparison.
    pub(crate) compare_with: Vec<Arc<Endpoint>>,
    /// The credentials used on both sides.
    pub(crate) identity: Identity,
    /// Processes of side A, if given.
    pub(crate) server_pids: Vec<u32>,
    /// Kinds of load, in order.
    pub(crate) workloads: Vec<Workload>,
    /// Watchers in [`Workload::Watch`].
    pub(crate) watchers: usize,
    /// TCP connections per side.
    pub(crate) connections: usize,
    /// Whether both sides are called through their JSON gateway.
    pub(crate) is_gateway: bool,
    /// The shape of the requests.
    pub(crate) shape: Shape,
    /// The measured phase.
    pub(crate) drive: Drive,
    /// Length of the warm-up phase; zero disables it.
    pub(crate) warmup: Duration,
    /// Whether to write every key first.
    pub(crate) prefill: bool,
    /// Rounds of a comparison, 1 without.
    pub(crate) rounds: usize,
    /// Output format.
    pub(crate) write_out: WriteOut,
}

impl Plan {
    /// Validates the combination of arguments.
    ///
    /// # Errors
    /// Returns a message for the user.
    pub(crate) fn new(args: BenchArgs) -> Result<Self, String> {
        let keys = KeySpace::spread(&args.prefix, to_usize(args.key_size), args.keys, args.directories)?;
        let has = |workload| args.workload.contains(&workload);
        if has(Workload::Range) && args.range_keys > args.keys {
            return Err(format!("--range-keys {} exceeds the number of keys ({})", args.range_keys, args.keys));
        }
        if has(Workload::Txn) && args.keys < 2 {
            return Err("--workload txn writes two keys: --keys must be at least 2".to_owned());
        }
        if has(Workload::Txn) && args.value_size > VALUE_BYTES_MAX / 2 {
            return Err(format!(
                "--workload txn writes two values: --value-size must be at most {}",
                VALUE_BYTES_MAX / 2
            ));
        }
        if has(Workload::Cas) && args.keys > KEYS_REMEMBERED_MAX {
            return Err(format!(
                "--workload cas tracks the revision of every key: --keys must be at most {KEYS_REMEMBERED_MAX}"
            ));
        }
        if has(Workload::Watch) && to_usize(args.value_size) < MARKER_BYTES_MIN {
            return Err(format!(
                "--workload watch identifies events by their values: --value-size must be at least {MARKER_BYTES_MIN}"
            ));
        }
        if args.gateway
            && let Some(workload) = [Workload::Txn, Workload::Cas, Workload::Watch].into_iter().find(|each| has(*each))
        {
            return Err(format!("--workload {} needs gRPC: omit --gateway", workload.name()));
        }
        let duration = args.duration.unwrap_or(if args.total.is_some() { DURATION_WITH_TOTAL } else { DURATION });
        let drive = Drive {
            clients: to_usize(args.clients),
            duration,
            total: args.total,
            rate: args.rate,
            timeout: args.timeout,
        };
        let shape = Shape {
            keys,
            pattern: args.key_pattern,
            skew: args.zipf_skew,
            value_bytes: to_usize(args.value_size),
            range_keys: args.range_keys,
            read_ratio: args.read_ratio,
            seed: args.seed,
        };
        let security = args.tls.security()?;
        let secured = |endpoints: Vec<Endpoint>, metadata: &[_]| -> Result<Vec<_>, String> {
            let secure = |mut endpoint: Endpoint| {
                endpoint.metadata = metadata.to_vec();
                endpoint.is_gateway = args.gateway;
                endpoint.with(&security).map(Arc::new)
            };
            endpoints.into_iter().map(secure).collect()
        };
        let identity = args.user.identity().map_err(|failure| failure.text().unwrap_or("no password").to_owned())?;
        Ok(Self {
            identity,
            endpoints: secured(args.endpoints, &args.metadata)?,
            rounds: if args.compare_with.is_empty() { 1 } else { to_usize(args.rounds) },
            compare_with: secured(args.compare_with, &[])?,
            server_pids: args.server_pids,
            workloads: args.workload,
            watchers: to_usize(args.watchers),
            connections: to_usize(if args.gateway { args.clients } else { args.connections.min(args.clients) }),
            is_gateway: args.gateway,
            shape,
            drive,
            warmup: args.warmup,
            prefill: args.prefill,
            write_out: args.write_out,
        })
    }
}

fn to_usize(bounded: u64) -> usize {
    usize::try_from(bounded).expect("bounded by the argument's range")
}

fn parse_metadata(text: &str) -> Result<(HeaderName, HeaderValue), String> {
    let pair = text.split_once('=').and_then(|(key, value)| Some((key.parse().ok()?, value.parse().ok()?)));
    pair.ok_or_else(|| "expected KEY=VALUE in printable characters, for example sinew-ack=all".to_owned())
}

/// Parses a positive duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_pause(text)?;
    if duration.is_zero() {
        return Err("must be longer than zero".to_owned());
    }
    Ok(duration)
}

/// Parses a duration that may be zero.
fn parse_pause(text: &str) -> Result<Duration, String> {
    let duration = Some(duration_or_seconds(text)?).filter(|duration| *duration <= DURATION_MAX);
    duration.ok_or_else(|| "must be between 0 and 24h".to_owned())
}

fn parse_ratio(text: &str) -> Result<f64, String> {
    let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| "must be a number from 0 to 1".to_owned())
}

fn parse_skew(text: &str) -> Result<f64, String> {
    let skew = text.parse().ok().filter(|skew| (0.01..=0.99).contains(skew));
    skew.ok_or_else(|| "must be a number from 0.01 to 0.99".to_owned())
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (0.001..=RATE_MAX).contains(rate));
    rate.ok_or_else(|| format!("must be operations per second, from 0.001 to {RATE_MAX}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{CommandFactory, Parser};

    use super::{BenchArgs, Plan, parse_duration, parse_pause};

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        bench: BenchArgs,
    }

    /// The plan for a command line, or what is wrong with it.
    fn plan(line: &str) -> Result<Plan, String> {
        let args = std::iter::once("bench").chain(line.split_whitespace());
        let command = Command::try_parse_from(args).map_err(|error| error.to_string())?;
        Plan::new(command.bench)
    }

    fn refused(line: &str, because: &str) {
        let reason = plan(line).unwrap_err();
        assert!(reason.contains(because), "{line}: {reason}");
    }

    #[test]
    fn the_command_line_is_consistent() {
        Command::command().debug_assert();
    }

    #[test]
    fn defaults_make_a_plan() {
        let plan = plan("").unwrap();
        assert_eq!((plan.drive.clients, plan.connections, plan.rounds), (64, 8, 1));
        assert_eq!(plan.drive.duration, Duration::from_secs(10));
        assert_eq!(plan.endpoints[0].address().to_string(), "127.0.0.1:2379");
    }

    #[test]
    fn a_total_is_still_bounded_in_time() {
        assert_eq!(plan("--total 5").unwrap().drive.duration, Duration::from_secs(600));
        assert_eq!(plan("--total 5 --duration 3s").unwrap().drive.duration, Duration::from_secs(3));
    }

    #[test]
    fn the_values_of_a_request_fit_the_request_limit() {
        assert_eq!(plan("--value-size 1000000").unwrap().shape.value_bytes, 1_000_000);
        assert_eq!(plan("--workload txn --value-size 716800").unwrap().shape.value_bytes, 716_800);
        refused("--workload put,txn --value-size 716801", "at most 716800");
        refused("--value-size 1433601", "not in 0..=1433600");
    }

    #[test]
    fn connections_never_exceed_clients() {
        assert_eq!(plan("--clients 1").unwrap().connections, 1);
    }

    #[test]
    fn each_client_of_a_gateway_has_its_own_connection() {
        let plan = plan("--gateway --compare-with localhost:12379").unwrap();
        assert_eq!(plan.connections, 64);
        assert!(plan.endpoints[0].is_gateway && plan.compare_with[0].is_gateway);
        refused("--gateway --connections 2", "cannot be used with");
        refused("--gateway --workload put,cas", "--workload cas needs gRPC");
    }

    #[test]
    fn invalid_arguments_are_refused_with_a_reason() {
        refused("--clients 0", "0 is not in 1..=10000");
        refused("--connections 0", "0 is not in 1..=1000");
        refused("--clients many", "invalid digit");
        refused("--endpoints localhost", "host:port");
        refused("--endpoints https://localhost:2379 --cacert /nowhere/ca.crt", "/nowhere/ca.crt");
        refused("--endpoints http://user@localhost:2379", "host:port");
        refused("--password secret", "--password needs --user");
        refused("--rate 0", "operations per second");
        refused("--rate NaN", "operations per second");
        refused("--read-ratio 1.5", "from 0 to 1");
        refused("--zipf-skew 1", "from 0.01 to 0.99");
        refused("--duration 0", "longer than zero");
        refused("--workload sing", "invalid value 'sing'");
        refused("--key-size 16 --prefix a-very-long-prefix/", "too small");
        refused("--workload range --keys 50", "exceeds the number of keys (50)");
        refused("--workload txn --keys 1", "at least 2");
        refused("--workload watch --value-size 8", "at least 16");
        refused("--watchers 0", "0 is not in 1..=10000");
        refused("--workload cas --keys 100000000", "at most 16777216");
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("7"), Ok(Duration::from_secs(7)));
        assert_eq!(parse_pause("0"), Ok(Duration::ZERO));
        for wrong in ["", "s", "-1s", "5 parsecs", "25h", "inf", "NaN"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }
}

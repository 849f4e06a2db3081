//! The arguments of `sinew check`.
//!
//! Invariant: invalid combinations are rejected during parsing, before any request is sent.

use std::path::PathBuf;
use std::time::Duration;

use check::Options;
use check::history::Numbering;
use clap::{ArgAction, Args, Subcommand, ValueEnum, value_parser};
use connect::flags::{duration, go_bool};

const EXAMPLES: &str = "\
A history records client requests and their responses, one JSON object per line.
The format is described in docs/formats/history.md. The command checks that:
  - the operations are linearizable, and the reported revisions match their order
  - transactions have no dependency cycles
  - transfers between test accounts do not change the total balance
  - successive reads on a connection never return older data
  - watches deliver every event exactly once and in order
  - leases last as long as promised
  - a lock has one holder at a time, and no write succeeds with a stale token

Examples:
  sinew check history.jsonl
  zcat history.jsonl.gz | sinew check - -w json
  sinew check cluster --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379

Exit codes:
  0    The responses are consistent with a correct store
  1    A guarantee was violated, or the check was inconclusive
  2    The check could not run: invalid usage, invalid history, or unreachable cluster";

const CLUSTER_EXAMPLES: &str = "\
Runs clients that read, write, delete, compare-and-swap, append to lists,
transfer money between accounts, watch keys, hold leases and take locks. Every
response is recorded, and the history is checked at the end.

You can inject any fault during the run. For example, kill a member with kill -9
and restart it, pause one with kill -STOP and resume it with kill -CONT, or
partition the network.

The clients use their own keys and delete them afterwards. Other keys are never
touched. The command works with any etcd v3 endpoint, including etcd itself.

Examples:
  sinew check cluster --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
      Check a running cluster. To try this, start `sinew demo` in another
      terminal and use the endpoints that it prints.
  sinew check cluster --duration 5m --clients 16 --record history.jsonl
  sinew check cluster --transactions
      Transfer money across partitions and check that the total never changes.
  sinew check cluster --nemesis-hook ./chaos.sh --nemesis-interval 10s
      Run `./chaos.sh break` and `./chaos.sh heal` alternately, ending with heal.

Exit codes:
  0    The responses are consistent with a correct store
  1    A guarantee was violated, or the check was inconclusive
  2    The check could not run: invalid usage or unreachable cluster";

const PERF_EXAMPLES: &str = "\
Each write creates a 256-byte key with a 1 KiB value. The keys are deleted
afterwards. The cluster passes if:
  - no write fails
  - the throughput reaches 90% of the target rate
  - no write takes longer than 500 ms
  - the standard deviation of the latency is below 100 ms

For more detailed measurements, use `sinew bench`.

Examples:
  sinew check perf
  sinew check perf --load m --auto-compact --endpoints 127.0.0.1:2379,127.0.0.1:22379

Exit codes:
  0    The cluster passed
  1    The cluster failed the check or was unreachable
  2    Invalid usage";

/// Check the consistency of a recorded history or a running cluster
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true, arg_required_else_help = true)]
pub struct CheckArgs {
    /// History file to check, or - for standard input
    #[arg(value_name = "HISTORY")]
    pub(crate) history: Option<PathBuf>,
    /// Revision numbering to assume, overriding the one recorded in the history
    #[arg(long, value_enum)]
    numbering: Option<NumberingArg>,
    /// Maximum number of steps in the search for a valid order of operations. If the limit is reached, the check is
    /// inconclusive [default: 5000000]
    #[arg(long, value_parser = value_parser!(u64).range(1..), value_name = "N")]
    search_steps: Option<u64>,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum NumberingArg {
    /// Revisions increase and may have gaps, and the history may omit writes.
    Rising,
    /// Revisions are consecutive, and the history contains all writes.
    Dense,
    /// Revisions increase and may have gaps, and the history contains all writes.
    Sparse,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Put a running cluster under load, optionally with faults, and check every response
    Cluster(ClusterArgs),
    /// Check whether the cluster sustains a write load, like `etcdctl check perf`
    Perf(PerfArgs),
    /// Show how much memory a member needs for a number of keys, like `etcdctl check datascale`
    Datascale(DatascaleArgs),
}

/// Arguments of `check perf`.
#[derive(Args, Clone, Debug)]
#[command(after_help = PERF_EXAMPLES)]
pub(crate) struct PerfArgs {
    /// Size of the load: s (small), m (medium), l (large) or xl (extra large)
    #[arg(long, value_enum, default_value = "s", value_name = "LOAD")]
    pub(crate) load: Load,
    /// Key prefix to write under; no existing key may have this prefix
    #[arg(long, default_value = "/etcdctl-check-perf/", value_name = "PREFIX",
        value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) cleanup: CleanupArgs,
    /// Duration of the check; etcdctl always uses one minute
    #[arg(long, default_value = "60s", value_parser = duration, value_name = "DURATION")]
    pub(crate) duration: Duration,
}

/// Arguments of `check datascale`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Each write creates a 512-byte key with a 512-byte value. The result is the growth of the
resident memory of the first endpoint. The keys are deleted afterwards.

Example:
  sinew check datascale --load m --auto-compact")]
pub(crate) struct DatascaleArgs {
    /// Size of the load: s (small), m (medium), l (large) or xl (extra large)
    #[arg(long, value_enum, default_value = "s", value_name = "LOAD")]
    pub(crate) load: Scale,
    /// Key prefix to write under; no existing key may have this prefix
    #[arg(long, default_value = "/etcdctl-check-datascale/", value_name = "PREFIX",
        value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) cleanup: CleanupArgs,
}

/// What follows the deletion of the keys of `check perf` and `check datascale`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CleanupArgs {
    /// Compact the history after the check
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true",
        action = ArgAction::Set, value_parser = go_bool)]
    pub(crate) auto_compact: bool,
    /// Defragment the endpoints after the check
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true",
        action = ArgAction::Set, value_parser = go_bool)]
    pub(crate) auto_defrag: bool,
}

/// How much `check datascale` writes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Scale {
    /// 10,000 keys from 50 clients
    #[value(name = "s", alias = "small")]
    Small,
    /// 100,000 keys from 200 clients
    #[value(name = "m", alias = "medium")]
    Medium,
    /// 1,000,000 keys from 500 clients
    #[value(name = "l", alias = "large")]
    Large,
    /// 3,000,000 keys from 1000 clients
    #[value(name = "xl", alias = "xLarge")]
    ExtraLarge,
}

/// How much `check perf` writes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Load {
    /// 150 writes per second from 50 clients
    #[value(name = "s", alias = "small")]
    Small,
    /// 1000 writes per second from 200 clients
    #[value(name = "m", alias = "medium")]
    Medium,
    /// 8000 writes per second from 500 clients
    #[value(name = "l", alias = "large")]
    Large,
    /// 15000 writes per second from 1000 clients
    #[value(name = "xl", alias = "xLarge")]
    ExtraLarge,
}

/// Arguments of `check cluster`.
#[derive(Args, Clone, Debug)]
#[command(after_help = CLUSTER_EXAMPLES)]
pub(crate) struct ClusterArgs {
    /// Duration of the load
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "DURATION")]
    pub(crate) duration: Duration,
    /// Number of clients, each with one request in flight
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=256), value_name = "N")]
    pub(crate) clients: u64,
    /// Number of additional clients that watch keys. They start from the current or a past revision, and resume at
    /// another endpoint after a failure
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(0..=64), value_name = "N")]
    pub(crate) watchers: u64,
    /// Number of additional clients that attach keys to leases, and then renew the leases, revoke them or let them
    /// expire
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(0..=64), value_name = "N")]
    pub(crate) lease_holders: u64,
    /// Number of additional clients that take locks and write with their fencing tokens, even after losing the lock
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(0..=64), value_name = "N")]
    pub(crate) lock_holders: u64,
    /// Number of keys that all clients read and overwrite; fewer keys cause more conflicts
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=10_000), value_name = "N")]
    pub(crate) keys: u64,
    /// Maximum total number of operations per second; the whole history must fit in memory to be checked
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..=100_000), value_name = "N")]
    pub(crate) rate: u64,
    /// Send mostly multi-key transactions, which span partitions if the cluster has several
    #[arg(long)]
    pub(crate) transactions: bool,
    /// Shell command that injects and heals faults; it is run with the arguments `break` and `heal` alternately
    #[arg(long, value_name = "CMD")]
    pub(crate) nemesis_hook: Option<String>,
    /// Interval between runs of --nemesis-hook
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "DURATION")]
    pub(crate) nemesis_interval: Duration,
    /// Save the history to this file, which must not already exist
    #[arg(long, value_name = "FILE")]
    pub(crate) record: Option<PathBuf>,
    /// Seed for the random number generator
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(crate) seed: u64,
}

impl CheckArgs {
    pub(crate) fn options(&self) -> Options {
        let mut options = Options {
            numbering: self.numbering.map(|numbering| match numbering {
                NumberingArg::Rising => Numbering::Rising,
                NumberingArg::Dense => Numbering::Dense,
                NumberingArg::Sparse => Numbering::Sparse,
            }),
            ..Options::default()
        };
        options.search_steps_max = self.search_steps.unwrap_or(options.search_steps_max);
        options
    }
}

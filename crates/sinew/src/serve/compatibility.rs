//! Flags of etcd and of earlier releases that have no effect. All are recognised, and none is ignored silently.
//!
//! Invariant: a flag that is unsafe to ignore (access control, choice of cluster) is an error. Any other produces a
//! warning, with an alternative where one is useful. A value that matches what Sinew does anyway produces neither.

use std::collections::BTreeMap;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

/// The kind of value that a flag takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueKind {
    /// Nothing, or `=true` and `=false`.
    Switch,
    /// Any text.
    Value,
    /// A list of `NAME=BOOLEAN`, see [`GATES`]. The flag may be repeated.
    Gates,
}
use ValueKind::{Gates, Switch, Value};

/// What happens when it is set.
#[derive(Clone, Copy)]
enum Handling {
    /// A warning.
    Warn,
    /// A warning with this advice.
    Advise(&'static str),
    /// An error with this advice.
    Refuse(&'static str),
}
use Handling::{Advise, Refuse, Warn};

const PEER_PORTS: &str = "members communicate only through their peer ports; use --peer-cert-file";
const NO_ADDRESS_CHECK: &str = "the address of a peer is not compared with its certificate; remove this flag, and \
                                restrict the peers with --peer-cert-allowed-cn or --peer-cert-allowed-hostname";
const NO_DISCOVERY: &str = "discovery is not available; list the members with --initial-cluster";
const NO_PROXY: &str =
    "the v2 proxy is not supported, and this command would start a member; point clients at the members";
const NO_V2: &str = "the v2 API is not supported; use the v3 API";
const ALWAYS_STRICT: &str = "membership changes that could cause a loss of quorum are always rejected";
const CHECKSUMS: &str = "checksums always detect corrupt files; use --corrupt-check-time to compare the members' data";

/// Flag name, kind of value, handling, and the values that match what Sinew does anyway.
type Row = (&'static str, ValueKind, Handling, &'static [&'static str]);

const OFF: &[&str] = &["false"];
const ON: &[&str] = &["true"];
const BOTH: &[&str] = &["true", "false"];
const NONE: &[&str] = &[""];

const TABLE: &[Row] = &[
    // Access control.
    ("client-cert-file", Value, Advise(PEER_PORTS), NONE),
    ("client-key-file", Value, Advise(PEER_PORTS), NONE),
    // A member is identified by its certificate and its handshake, not by its source address.
    ("peer-skip-client-san-verification", Switch, Refuse(NO_ADDRESS_CHECK), ON),
    ("experimental-peer-skip-client-san-verification", Switch, Refuse(NO_ADDRESS_CHECK), ON),
    // Discovery and the v2 API.
    ("discovery", Value, Refuse(NO_DISCOVERY), NONE),
    ("discovery-token", Value, Refuse(NO_DISCOVERY), NONE),
    ("discovery-endpoints", Value, Refuse(NO_DISCOVERY), NONE),
    ("discovery-srv", Value, Refuse(NO_DISCOVERY), NONE),
    ("discovery-srv-name", Value, Refuse(NO_DISCOVERY), NONE),
    ("discovery-proxy", Value, Warn, NONE),
    ("discovery-fallback", Value, Warn, &["exit", "proxy"]),
    ("discovery-dial-timeout", Value, Warn, NONE),
    ("discovery-request-timeout", Value, Warn, NONE),
    ("discovery-keepalive-time", Value, Warn, NONE),
    ("discovery-keepalive-timeout", Value, Warn, NONE),
    ("discovery-insecure-transport", Switch, Warn, ON),
    ("discovery-insecure-skip-tls-verify", Switch, Warn, OFF),
    ("discovery-cert", Value, Warn, NONE),
    ("discovery-key", Value, Warn, NONE),
    ("discovery-cacert", Value, Warn, NONE),
    ("discovery-user", Value, Warn, NONE),
    ("discovery-password", Value, Warn, NONE),
    ("proxy", Value, Refuse(NO_PROXY), &["off"]),
    ("proxy-failure-wait", Value, Warn, NONE),
    ("proxy-refresh-interval", Value, Warn, NONE),
    ("proxy-dial-timeout", Value, Warn, NONE),
    ("proxy-write-timeout", Value, Warn, NONE),
    ("proxy-read-timeout", Value, Warn, NONE),
    ("enable-v2", Switch, Advise(NO_V2), OFF),
    ("experimental-enable-v2v3", Value, Advise(NO_V2), NONE),
    ("v2-deprecation", Value, Warn, &["gone"]),
    // Internals.
    ("strict-reconfig-check", Switch, Advise(ALWAYS_STRICT), ON),
    ("pre-vote", Switch, Warn, ON),
    ("initial-election-tick-advance", Switch, Warn, ON),
    ("snapshot-count", Value, Warn, NONE),
    ("snapshot-catchup-entries", Value, Warn, NONE),
    ("experimental-snapshot-catchup-entries", Value, Warn, NONE),
    ("max-snapshots", Value, Warn, NONE),
    ("max-wals", Value, Warn, NONE),
    ("raft-read-timeout", Value, Warn, NONE),
    ("raft-write-timeout", Value, Warn, NONE),
    ("backend-batch-interval", Value, Warn, NONE),
    ("backend-batch-limit", Value, Warn, NONE),
    ("backend-bbolt-freelist-type", Value, Warn, NONE),
    ("experimental-backend-bbolt-freelist-type", Value, Warn, NONE),
    ("bootstrap-defrag-threshold-megabytes", Value, Warn, NONE),
    ("experimental-bootstrap-defrag-threshold-megabytes", Value, Warn, NONE),
    ("memory-mlock", Switch, Warn, OFF),
    ("experimental-memory-mlock", Switch, Warn, OFF),
    ("experimental-txn-mode-write-with-shared-buffer", Switch, Warn, NONE),
    ("feature-gates", Gates, Warn, NONE),
    ("downgrade-check-time", Value, Warn, NONE),
    ("experimental-downgrade-check-time", Value, Warn, NONE),
    ("next-cluster-version-compatible", Switch, Warn, OFF),
    // History.
    ("compaction-batch-limit", Value, Warn, NONE),
    ("compaction-sleep-interval", Value, Warn, NONE),
    ("experimental-compaction-batch-limit", Value, Warn, NONE),
    ("experimental-compaction-sleep-interval", Value, Warn, NONE),
    ("experimental-enable-lease-checkpoint", Switch, Warn, OFF),
    ("experimental-enable-lease-checkpoint-persist", Switch, Warn, OFF),
    // Checks.
    ("compact-hash-check-time", Value, Advise(CHECKSUMS), NONE),
    ("experimental-compact-hash-check-enabled", Switch, Advise(CHECKSUMS), OFF),
    ("experimental-compact-hash-check-time", Value, Advise(CHECKSUMS), NONE),
    ("experimental-initial-corrupt-check", Switch, Advise(CHECKSUMS), OFF),
    // Connections.
    ("socket-reuse-port", Switch, Warn, OFF),
    ("socket-reuse-address", Switch, Warn, BOTH),
    ("grpc-keepalive-min-time", Value, Warn, NONE),
    ("experimental-stop-grpc-service-on-defrag", Switch, Warn, OFF),
    // Observability.
    ("metrics", Value, Warn, &["basic"]),
    ("enable-pprof", Switch, Warn, OFF),
    ("logger", Value, Warn, &["zap"]),
    ("log-package-levels", Value, Advise("use --log-level, which applies to all components"), NONE),
    ("warning-apply-duration", Value, Warn, NONE),
    ("experimental-warning-apply-duration", Value, Warn, NONE),
    ("enable-distributed-tracing", Switch, Warn, OFF),
    ("experimental-enable-distributed-tracing", Switch, Warn, OFF),
    ("distributed-tracing-address", Value, Warn, NONE),
    ("distributed-tracing-service-name", Value, Warn, NONE),
    ("distributed-tracing-instance-id", Value, Warn, NONE),
    ("distributed-tracing-sampling-rate", Value, Warn, NONE),
    ("experimental-distributed-tracing-address", Value, Warn, NONE),
    ("experimental-distributed-tracing-service-name", Value, Warn, NONE),
    ("experimental-distributed-tracing-instance-id", Value, Warn, NONE),
    ("experimental-distributed-tracing-sampling-rate", Value, Warn, NONE),
    // Earlier releases of Sinew.
    ("spread-partitions", Switch, Advise("use --replication-factor to spread partitions over the members"), OFF),
];

/// etcd's feature gates, and the flags that they replaced in 3.6. A gate is handled like its flag.
const GATES: &[(&str, &str)] = &[
    ("InitialCorruptCheck", "experimental-initial-corrupt-check"),
    ("CompactHashCheck", "experimental-compact-hash-check-enabled"),
    ("LeaseCheckpoint", "experimental-enable-lease-checkpoint"),
    ("LeaseCheckpointPersist", "experimental-enable-lease-checkpoint-persist"),
    ("StopGRPCServiceOnDefrag", "experimental-stop-grpc-service-on-defrag"),
    ("TxnModeWriteWithSharedBuffer", "experimental-txn-mode-write-with-shared-buffer"),
];

/// Adds the flags of the table to `command`, and makes it parse numbers as etcd does. The flags are hidden from
/// `--help`, which lists only flags that have an effect.
pub(crate) fn with_compatibility(command: Command) -> Command {
    TABLE.iter().fold(command.mut_args(connect::flags::go_number), |command, (name, kind, handling, harmless)| {
        let argument = Arg::new(*name).long(*name).hide(true).help(help(*handling, harmless));
        let (handling, harmless, name) = (*handling, *harmless, *name);
        let check = move |value: &str| match handling {
            Refuse(advice) if !harmless.contains(&value) => Err(format!("--{name}: {advice}")),
            Refuse(_) | Advise(_) | Warn => Ok(value.to_owned()),
        };
        command.arg(match kind {
            Value => argument.action(ArgAction::Set).allow_hyphen_values(true).value_parser(check),
            Gates => argument
                .action(ArgAction::Append)
                .allow_hyphen_values(true)
                .value_parser(check)
                .help("Ignored, with a warning for each gate. One that replaced a flag is handled like that flag"),
            Switch => argument
                .action(ArgAction::Set)
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(move |value: &str| {
                    let value = connect::flags::go_bool(value)?.to_string();
                    check(&value)
                }),
        })
    })
}

/// Describes the handling of a flag for the reference.
fn help(handling: Handling, harmless: &[&str]) -> String {
    if harmless == BOTH {
        return "Ignored".to_owned();
    }
    let unless = if harmless == NONE { String::new() } else { format!(" unless it is `{}`", harmless.join("` or `")) };
    match handling {
        Warn => format!("Ignored, with a warning{unless}"),
        Advise(advice) => format!("Ignored, with a warning{unless}: {advice}"),
        Refuse(advice) => format!("Refused{unless}: {advice}"),
    }
}

/// A warning for each flag that was set to something this version does not do.
pub(crate) fn ignored_flags(matches: &ArgMatches) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, kind, handling, harmless) in TABLE {
        if matches.value_source(name) != Some(ValueSource::CommandLine) {
            continue;
        }
        let mut values = matches.get_many::<String>(name).into_iter().flatten().map(String::as_str);
        if *kind == Gates {
            warnings.extend(ignored_gates(name, values));
        } else if values.any(|value| !harmless.contains(&value)) {
            warnings.push(warning(name, *handling));
        }
    }
    warnings
}

/// A warning for each gate in these values of `flag`. As in etcd, the last value of a gate counts.
fn ignored_gates<'a>(flag: &str, lists: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut gates = BTreeMap::new();
    for setting in lists.flat_map(|list| list.split(',')).filter(|setting| !setting.trim().is_empty()) {
        let (gate, value) = setting.split_once('=').unwrap_or((setting, ""));
        gates.insert(gate.trim(), value.trim());
    }
    let mut warnings = Vec::new();
    for (gate, value) in gates {
        let replaced = GATES.iter().find(|(name, _)| *name == gate).map(|(_, replaced)| *replaced);
        let row = TABLE.iter().find(|row| Some(row.0) == replaced);
        let (handling, harmless) = row.map_or((Warn, NONE), |row| (row.2, row.3));
        let is_harmless = connect::flags::go_bool(value).is_ok_and(|is_on| harmless.contains(&&*is_on.to_string()));
        if !is_harmless {
            warnings.push(warning(&format!("{flag}={gate}={value}"), handling));
        }
    }
    warnings
}

fn warning(setting: &str, handling: Handling) -> String {
    match handling {
        Advise(advice) => format!("accepted for compatibility, has no effect in this version: --{setting}: {advice}"),
        Warn | Refuse(_) => format!("accepted for compatibility, has no effect in this version: --{setting}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Vec<String>, String> {
        let command = with_compatibility(Command::new("serve")).no_binary_name(true);
        command.try_get_matches_from(args).map(|matches| ignored_flags(&matches)).map_err(|error| error.to_string())
    }

    #[test]
    fn harmless_flags_are_reported() {
        let args = ["--snapshot-count=10", "--pre-vote=false", "--enable-v2", "--metrics", "x"];
        let warnings = parse(&args).expect("accepted");
        let expected = ["enable-v2: the v2 API", "pre-vote", "snapshot-count", "metrics"];
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, expected) in warnings.iter().zip(expected) {
            assert!(warning.contains(&format!("--{expected}")), "{warning}");
        }
    }

    #[test]
    fn flags_that_request_the_default_behaviour_are_not_reported() {
        let args = ["--pre-vote", "--logger=zap", "--peer-skip-client-san-verification", "--proxy=off"];
        assert_eq!(parse(&args), Ok(vec![]));
    }

    #[test]
    fn flags_that_must_not_be_lost_are_refused_with_advice() {
        for (arg, advice) in
            [("--discovery-srv=x", "--initial-cluster"), ("--proxy=on", "point clients at the members")]
        {
            let error = parse(&[arg]).expect_err(arg);
            assert!(error.contains(advice), "{arg}: {error}");
        }
        assert!(parse(&["--pre-vote=maybe"]).is_err());
    }

    #[test]
    fn a_feature_gate_is_handled_like_the_flag_that_it_replaced() {
        for (gate, flag) in GATES {
            for value in ["true", "false", "1", "F"] {
                let setting = format!("--feature-gates={gate}={value}");
                let of_flag = parse(&[&format!("--{flag}={value}")]).expect("accepted");
                let expected = of_flag.iter().map(|warning| warning.replace(&format!("--{flag}"), &setting));
                assert_eq!(parse(&[&setting]), Ok(expected.collect()));
            }
        }
    }

    #[test]
    fn feature_gates_accumulate_and_the_last_value_counts() {
        let args = ["--feature-gates=CompactHashCheck=true, Unknown=true,", "--feature-gates=CompactHashCheck=false"];
        assert_eq!(parse(&args), Ok(vec![warning("feature-gates=Unknown=true", Warn)]));
        assert_eq!(parse(&["--feature-gates="]), Ok(vec![]));
        assert_eq!(parse(&["--feature-gates=nonsense"]), Ok(vec![warning("feature-gates=nonsense=", Warn)]));
    }

    #[test]
    fn the_table_names_each_flag_once() {
        let mut names: Vec<&str> = TABLE.iter().map(|row| row.0).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}

//! The flags of `serve` that should agree on all members. See docs/decisions/0060-early-warnings.md.
//!
//! Invariant: equivalent flags have the same text, so the form of a value must not change between releases. A setting
//! that a member does not report is unknown, not different.

use std::time::Duration;

use base::{ClusterVersion, limits};
use txn::CommitProtocol;

use crate::access::{AccessConfig, TokenKind};
use crate::config::{AutoCompaction, Config, LEARNERS_MAX};
use crate::memory;
use crate::shared::quota::quota_bytes;

/// The value of a flag whose absence differs from every value.
const UNSET: &str = "unset";
/// The opposite, for a setting whose name is a flag with its value.
const SET: &str = "set";
const KEEPS_HISTORY: &str = "--auto-compaction-retention 0";

/// The settings of one member.
pub struct Settings(Vec<Setting>);

struct Setting {
    flag: &'static str,
    value: String,
    /// `None` if the value depends on the machine, so that a new node cannot copy it.
    default: Option<String>,
}

impl Settings {
    /// The settings of this process.
    pub fn of(config: &Config) -> Self {
        let (mode, retention) = match config.auto_compaction {
            None => ("periodic", String::from("0")),
            Some(AutoCompaction::Periodic(period)) => ("periodic", duration(period)),
            Some(AutoCompaction::Revisions(count)) => ("revision", count.to_string()),
        };
        let keeps_history = if config.keeps_history { SET } else { UNSET };
        let quota = quota_bytes(config.quota_backend_bytes).map_or_else(|| String::from("-1"), size);
        let request_bytes = size(config.max_request_bytes as u64);
        let txn_ops = config.max_txn_ops.map_or_else(|| UNSET.to_owned(), |count| count.to_string());
        let heartbeat_ms = config.heartbeat_interval.as_millis();
        let token = match &config.access.token {
            TokenKind::None => String::new(),
            TokenKind::Simple => String::from("simple"),
            TokenKind::Jwt(keys) => {
                format!("jwt,sign-method={},ttl={},priv-key=FILE", keys.method(), duration(keys.ttl()))
            }
        };
        let token_ttl_s = config.access.token_ttl.as_secs();
        // Machines of one size differ slightly in their memory, and above some size it no longer limits a request.
        let response_bytes = memory::response_bytes_max().next_power_of_two() as u64;
        let memory = format!("enough for a response of about {}", size(response_bytes));
        Self(vec![
            Setting::new("--auto-compaction-mode", mode, "periodic"),
            Setting::new("--auto-compaction-retention", retention, 0),
            Setting::new(KEEPS_HISTORY, keeps_history, UNSET),
            Setting::new("--quota-backend-bytes", quota, size(limits::QUOTA_BYTES_DEFAULT)),
            Setting::new("--max-request-bytes", request_bytes, size(limits::REQUEST_BYTES_MAX as u64)),
            Setting::new("--max-txn-ops", txn_ops, UNSET),
            Setting::new("--max-concurrent-streams", config.max_concurrent_streams, limits::STREAMS_PER_CONNECTION_MAX),
            Setting::new("--max-learners", config.max_learners, LEARNERS_MAX),
            Setting::new("--heartbeat-interval", heartbeat_ms, limits::HEARTBEAT_INTERVAL.as_millis()),
            Setting::new(
                "--election-timeout",
                config.election_timeout.as_millis(),
                limits::ELECTION_TIMEOUT.as_millis(),
            ),
            Setting::new("--commit-protocol", config.commit_protocol, CommitProtocol::default()),
            Setting::new("--corrupt-check-time", duration(config.corrupt_check_interval.unwrap_or_default()), 0),
            Setting::new("--auth-token", token, "simple"),
            Setting::new("--auth-token-ttl", token_ttl_s, AccessConfig::default().token_ttl.as_secs()),
            Setting { flag: "--memory-limit", value: memory, default: None },
        ])
    }

    /// What this member reports: each setting as `FLAG=VALUE`.
    pub fn report(&self) -> Vec<String> {
        self.0.iter().map(|setting| format!("{}={}", setting.flag, setting.value)).collect()
    }

    /// The same without what release 0.6 lacks, unless the cluster has left that version.
    pub fn report_at(&self, version: ClusterVersion) -> Vec<String> {
        let mut report = self.report();
        if version < ClusterVersion::COMPACT_TASKS {
            report.retain(|entry| !entry.starts_with(KEEPS_HISTORY));
        }
        report
    }

    /// The flags for which another node reports another value, each with the value of this member.
    pub fn differences(&self, report: &[String]) -> Vec<String> {
        let differs = |setting: &&Setting| setting.value_in(report).is_some_and(|value| value != setting.value);
        self.0.iter().filter(differs).map(|setting| format!("{} ({})", setting.flag, setting.value)).collect()
    }

    /// The arguments that give a new node the most common settings, and whether a member has others. They are all
    /// those of one member, because flags depend on each other. In a tie, a flag was more likely forgotten than added.
    pub fn for_new_node(&self, reports: &[Vec<String>]) -> (Vec<String>, bool) {
        let known = || reports.iter().filter(|report| !report.is_empty());
        // Each setting counts separately, since no two members may have the same quota.
        let agreement = |report: &[String]| reports.iter().flatten().filter(|entry| report.contains(entry)).count();
        let typical = known().max_by_key(|report| (agreement(report), self.arguments(report).len()));
        let common = typical.map_or_default(|report| self.arguments(report));
        let differ = known().any(|report| self.arguments(report) != common);
        (common, differ)
    }

    /// The settings of a report that are not defaults.
    fn arguments(&self, report: &[String]) -> Vec<String> {
        let argument = |setting: &Setting| {
            let value = setting.value_in(report)?;
            let default = setting.default.as_deref()?;
            let flag = setting.flag;
            (value != default).then(|| if value == SET { flag.replace(' ', "=") } else { format!("{flag}={value}") })
        };
        self.0.iter().filter_map(argument).collect()
    }
}

impl Setting {
    fn new(flag: &'static str, value: impl ToString, default: impl ToString) -> Self {
        Self { flag, value: value.to_string(), default: Some(default.to_string()) }
    }

    fn value_in<'a>(&self, report: &'a [String]) -> Option<&'a str> {
        report.iter().find_map(|entry| entry.strip_prefix(self.flag)?.strip_prefix('='))
    }
}

fn size(bytes: u64) -> String {
    with_unit(bytes.into(), &[(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB")])
}

fn duration(time: Duration) -> String {
    with_unit(time.as_millis(), &[(3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")])
}

/// The amount in the first unit that represents it exactly.
fn with_unit(amount: u128, units: &[(u128, &str)]) -> String {
    match units.iter().find(|(factor, _)| amount >= *factor && amount.is_multiple_of(*factor)) {
        Some((factor, unit)) => format!("{}{unit}", amount / factor),
        None => amount.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> Settings {
        let local = Setting { flag: "--local", value: String::from("1"), default: None };
        Settings(vec![Setting::new("--a", 1, 0), Setting::new("--ab", 0, 0), local])
    }

    fn report(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_a_reported_setting_can_differ() {
        assert_eq!(settings().differences(&report("--ab=1 --a=0 --local=1")), ["--a (1)", "--ab (0)"]);
        assert!(settings().differences(&report("--ab=0 --future=1 --a")).is_empty());
    }

    #[test]
    fn a_new_node_gets_the_most_common_settings() {
        for (reports, expected, differ) in [
            ("--a=0 --ab=0", "", false),
            ("--a=1 --local=1; --a=1 --local=2; ; ;", "--a=1", false),
            ("--a=2 --ab=0; --a=2 --ab=0; --a=1 --ab=1", "--a=2", true),
            ("--a=1 --ab=1; --a=1 --ab=2; --a=1 --ab=3; --a=0 --ab=0; --a=0 --ab=0", "--a=1 --ab=3", true),
            ("--a=1; --a=0", "--a=1", true),
        ] {
            let reports: Vec<_> = reports.split(';').map(report).collect();
            assert_eq!(settings().for_new_node(&reports), (report(expected), differ), "{reports:?}");
        }
    }

    #[test]
    fn values_are_exact() {
        assert_eq!([8 << 30, 8_000_000_000, 1_572_864].map(size), ["8GiB", "8GB", "1572864"]);
        let durations = [0, 1500, 5_400_000, 86_400_000].map(Duration::from_millis);
        assert_eq!(durations.map(duration), ["0", "1500ms", "90m", "24h"]);
    }
}

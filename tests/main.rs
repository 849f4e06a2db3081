//! Black-box tests with real processes, real sockets and kill -9.
//!
//! The tests use only what a user has: the binary with its flags, ports, files and output. None calls into the server.
//! Scenarios are grouped by file. They share `cluster` (processes), `client` (requests), `load` (generates and records
//! requests) and `history` (checks the recording).
//!
//! `SINEW_TEST_BINARY` selects another program to test, such as etcd: a scenario that the reference implementation
//! fails is wrong. `SINEW_TEST_FLAGS` adds flags to every member, such as `--partitions=4`. `SINEW_TEST_SEED` sets the
//! seed for random timing.

mod admin;
mod archive_damage;
mod archive_faults;
mod archive_restore;
mod archive_support;
mod auth;
mod auth_credentials;
mod auth_leases;
mod auth_matrix;
mod auth_tokens;
mod automatic;
mod background;
mod backup;
mod bad_input;
mod chaos;
mod check;
mod client;
mod cluster;
mod command_line;
mod connections;
mod consensus;
mod consistency;
mod console;
mod crash;
mod disk;
mod edge;
mod edge_auth;
mod edge_support;
mod elastic;
mod elastic_commands;
mod elastic_demo;
mod error_codes;
mod etcd_export;
mod etcd_restore;
mod etcd_restore_support;
mod files;
mod full_disks;
mod grow_requests;
mod grow_restart;
mod grow_watches;
mod handover;
mod history;
mod holders;
mod house;
mod http;
mod import;
mod import_source;
mod incidents;
mod inspection;
mod interactive;
mod jobs;
mod jobs_commands;
mod jobs_edges;
mod join;
mod joining;
mod json;
mod json_client;
mod json_streams;
mod judge;
mod large;
mod learners;
mod lease;
mod limits;
mod load;
mod lost_partitions;
mod members;
mod members_under_faults;
mod metadata;
mod metrics;
mod migrate;
mod netns;
mod older_releases;
mod ordered;
mod origins;
mod overload;
mod packaging;
mod partition_commands;
mod partition_rules;
mod partitions;
mod peer_calls;
mod proxy;
mod readme;
mod ready;
mod recovery;
mod refused_certificates;
mod regressions;
mod remote_moves;
mod remote_procedures;
mod remote_reads;
mod remote_snapshots;
mod remote_waits;
mod remote_watches;
mod remote_writes;
mod restarts;
mod restored_layout;
mod revert;
mod routing;
mod saved_partitions;
mod scale;
mod settings;
mod sim;
mod slow_commit;
mod snapshot;
mod snapshot_counts;
mod spread_leaders;
mod standby;
mod stored_clusters;
mod stored_data;
mod support_window;
mod tls;
mod tls_operations;
mod top;
mod transactions;
mod txn_input;
mod unix_sockets;
mod upgrade;
mod verify;
mod watch;
mod watch_verb;

use std::future::Future;
use std::time::{Duration, Instant};

/// How long a scenario may take before it counts as stuck. Far above what it needs: a busy machine is no failure.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);

/// How long to wait for something that must happen. Waits end as soon as it has.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs one scenario on a runtime of its own.
fn run(scenario: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        tokio::time::timeout(SCENARIO_TIMEOUT, scenario).await.expect("the scenario is stuck");
    });
}

/// Asks `attempt` until it says yes, or fails the test with `what` and the last answer.
async fn eventually<T, F: Future<Output = Result<T, String>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(found) => return found,
            Err(reason) => assert!(Instant::now() < deadline, "{what}: not after {TIMEOUT:?}: {reason}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Reports that the calling test cannot run here. Writes past the output capture, which hides what a passing test says.
fn skip(reason: &str) {
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().expect("a test's thread has its name"));
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).expect("standard error");
}

/// The seed of this run: fixed unless the environment names one, so that a failure can be repeated.
fn seed(scenario: u64) -> base::Prng {
    let chosen = std::env::var("SINEW_TEST_SEED").ok().map(|text| text.parse::<u64>().expect("SINEW_TEST_SEED"));
    base::Prng::new(chosen.unwrap_or(20_261_121).wrapping_add(scenario))
}

/// A random duration between two numbers of milliseconds.
fn between(prng: &mut base::Prng, least_ms: u64, most_ms: u64) -> Duration {
    Duration::from_millis(least_ms + prng.below(most_ms - least_ms))
}

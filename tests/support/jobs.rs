//! Runs `sinew job` and its workers.

use crate::support::background::{Background, Ended};
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::scenario::SCENARIO_TIMEOUT;

/// A flag of `work` for each way to get tasks: from the server, which this one leaves as it is, and by transactions.
pub(crate) const MODES: [&str; 2] = ["--result-bytes=65536", "--direct"];

/// `sinew job WORDS` at a cluster.
pub(crate) fn job(cluster: &Cluster, words: &[&str]) -> Cli {
    Cli::new(["job"]).args(words).env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
}

/// Runs it and expects it to succeed.
pub(crate) fn done(cluster: &Cluster, words: &[&str]) -> String {
    job(cluster, words).succeeds()
}

/// Runs it and expects it to fail.
pub(crate) fn refused(cluster: &Cluster, words: &[&str]) -> String {
    let Ended { status, output } = job(cluster, words).run();
    assert!(!status.success(), "{words:?}: {output}");
    output
}

/// Starts a worker, which may run as long as its scenario.
pub(crate) fn start(worker: Cli) -> Background {
    worker.timeout(SCENARIO_TIMEOUT).spawn()
}

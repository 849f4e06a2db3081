//! Runs `sinew job` and its workers.

use std::process::{Child, Command, Stdio};

use crate::support::cli::{Ended, run_to_end};
use crate::support::cluster::Cluster;

/// A flag of `work` for each way to get tasks: from the server, which this one leaves as it is, and by transactions.
pub(crate) const MODES: [&str; 2] = ["--result-bytes=65536", "--direct"];

/// `sinew job WORDS` at a cluster.
pub(crate) fn job(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sinew"));
    command.arg("job").args(words).env("SINEW_ENDPOINTS", cluster.endpoints().join(",")).stdin(Stdio::null());
    command
}

/// Runs it and expects it to succeed.
pub(crate) fn done(cluster: &Cluster, words: &[&str]) -> String {
    let Ended { status, output } = run_to_end(job(cluster, words));
    assert!(status.success(), "{words:?}: {output}");
    output
}

/// Runs it and expects it to fail.
pub(crate) fn refused(cluster: &Cluster, words: &[&str]) -> String {
    let Ended { status, output } = run_to_end(job(cluster, words));
    assert!(!status.success(), "{words:?}: {output}");
    output
}

pub(crate) fn start(mut command: Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a worker starts")
}

//! Checks the cluster version that the members report.

use std::fs;
use std::path::Path;

use base::ClusterVersion;

use crate::support::cluster::Cluster;
use crate::support::commands::done;
use crate::support::scenario::eventually;

/// The format of a data directory, which is the cluster version that it has reached.
pub(crate) fn format(data_dir: &Path) -> String {
    let identity = fs::read_to_string(data_dir.join("IDENTITY")).expect("an identity");
    identity.lines().next().expect("a first line").to_owned()
}

/// Checks that the data directories of all members have this format.
pub(crate) fn check_format(cluster: &Cluster, version: ClusterVersion) -> Result<(), String> {
    let formats: Vec<_> = cluster.nodes.iter().map(|node| format(&node.data_dir)).collect();
    let expected = format!("sinew-data {version}");
    if formats.iter().all(|format| *format == expected) { Ok(()) } else { Err(format!("{formats:?}")) }
}

/// Waits until the data directories of all members have this format.
pub(crate) async fn wait_for_format(cluster: &Cluster, version: ClusterVersion) {
    eventually("all members reach the cluster version", || async { check_format(cluster, version) }).await;
}

/// Waits for the last format of the program under test, which may be an earlier release.
pub(crate) async fn wait_for_last_format(cluster: &Cluster) {
    let printed = done(&["version"]);
    let minor = printed.split('.').nth(1).and_then(|minor| minor.parse().ok()).expect("a minor version");
    wait_for_format(cluster, ClusterVersion(minor)).await;
}

//! Scenarios with third-party servers: a failover of PostgreSQL under Patroni, HAProxy in front of members and an edge,
//! and migrations from and to a real etcd. Their scripts check the outcome themselves, so there is no
//! transcript to compare.

use std::path::Path;

use super::tools::{PYTHON, Packages, SYSTEM_PYTHON, Tool, etcd_program};
use super::{PARTITIONED, drive_python, run_command, scratch, start_cluster};
use crate::cluster::{clear, free_ports, joined};
use crate::say;

/// Their names on the command line.
pub(super) const PATRONI: &str = "patroni";
pub(super) const HAPROXY: &str = "haproxy";
pub(super) const ROUND_TRIP: &str = "round-trip";
pub(super) const SWITCH: &str = "switch";

const POSTGRESQL: Packages =
    Packages::DebianWithDependencies { packages: &["postgresql-15", "postgresql-client-15", "libpq5"], prefix: "lib" };
const PATRONI_TOOL: Tool =
    Tool::new(PATRONI, &[POSTGRESQL, Packages::SystemRequirements("tests/conformance/patroni.txt")]);
const HAPROXY_TOOL: Tool =
    Tool::new(HAPROXY, &[Packages::DebianWithDependencies { packages: &["haproxy"], prefix: "lib" }]);
/// Two for each database server: PostgreSQL's and Patroni's.
const PATRONI_PORTS: usize = 4;
/// Two for the proxy, and one for the edge.
const HAPROXY_PORTS: usize = 3;
/// Two for each member that a migration script starts.
const MIGRATION_PORTS: usize = 14;

/// Runs Patroni against a cluster with partitions.
pub(super) fn patroni(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let python = PYTHON.install(work)?;
    let patroni = PATRONI_TOOL.install(work)?;
    say(&format!("==> Patroni with PostgreSQL, {PARTITIONED} with 16 partitions"));
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some(PARTITIONED), &["--bcrypt-cost=4"], None)?;
    let mut command = drive_python(&python, &root.join("tests/conformance/patroni_failover.py"));
    command.arg(patroni).arg(SYSTEM_PYTHON);
    command.args([cluster.endpoints(), cluster.process_ids(), joined(&free_ports(PATRONI_PORTS)?)]);
    run_command(&mut command).map_err(|cause| format!("Patroni failed: {cause}\n{}", cluster.logs()))
}

/// Runs HAProxy with the configuration in `deploy`.
pub(super) fn haproxy(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let python = PYTHON.install(work)?;
    let haproxy = HAPROXY_TOOL.install(work)?;
    let etcdctl = etcd_program(work, "etcdctl")?;
    say("==> HAProxy in front of three members and an edge");
    let data = scratch(work).join("cluster");
    let cluster = start_cluster(binary, &data, Some("raft"), &[], None)?;
    let mut command = drive_python(&python, &root.join("tests/conformance/haproxy_routes.py"));
    command.arg(haproxy).arg(root.join("deploy/haproxy/haproxy.cfg")).arg(binary);
    command.arg(etcdctl).arg(data.join("edge"));
    command.args([cluster.endpoints(), cluster.process_ids(), joined(&free_ports(HAPROXY_PORTS)?)]);
    run_command(&mut command).map_err(|cause| format!("HAProxy failed: {cause}\n{}", cluster.logs()))
}

/// Moves a store from etcd to Sinew and back.
pub(super) fn round_trip(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    migration("a round trip from etcd to Sinew and back", &root.join("tests/conformance/round_trip.py"), work, binary)
}

/// Switches clients from etcd to Sinew while they write, and prints their pause.
pub(super) fn switch(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    migration("a switch from etcd under writes", &root.join("tests/conformance/live_switch.py"), work, binary)
}

/// Runs a script that starts its own clusters.
fn migration(title: &str, script: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let python = PYTHON.install(work)?;
    let etcd = etcd_program(work, "etcd")?;
    say(&format!("==> {title}"));
    let data = scratch(work).join("cluster");
    clear(&data)?;
    let mut command = drive_python(&python, script);
    command.env("SINEW", binary).env("REFERENCE", etcd);
    run_command(command.env("DATA", &data).env("PORTS", joined(&free_ports(MIGRATION_PORTS)?)))
}

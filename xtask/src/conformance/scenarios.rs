//! Scenarios with third-party servers: a failover of PostgreSQL under Patroni, HAProxy in front of members and an edge,
//! and migrations from and to a real etcd. Their scripts check the outcome themselves, so there is no
//! transcript to compare.

use std::path::Path;
use std::process::Command;

use super::{
    PARTITIONED, PYTHON, REFERENCE, drive_python, etcd_program, install, install_etcd, install_requirements,
    missing_packages, run_command, scratch, start_cluster, unpack,
};
use crate::cluster::{clear, free_ports, joined};
use crate::say;

/// Their names on the command line.
pub(super) const PATRONI: &str = "patroni";
pub(super) const HAPROXY: &str = "haproxy";
pub(super) const ROUND_TRIP: &str = "round-trip";
pub(super) const SWITCH: &str = "switch";

/// The interpreter for Patroni. It runs as an unprivileged user, who may have no access to the one in `PATH`.
const SYSTEM_PYTHON: &str = "/usr/bin/python3";
/// Debian's packages of the server, its tools and their library.
const POSTGRESQL: [&str; 3] = ["postgresql-15", "postgresql-client-15", "libpq5"];
/// Two for each database server: PostgreSQL's and Patroni's.
const PATRONI_PORTS: usize = 4;
/// Two for the proxy, and one for the edge.
const HAPROXY_PORTS: usize = 3;
/// Two for each member that a migration script starts.
const MIGRATION_PORTS: usize = 14;

/// Runs Patroni against a cluster with partitions.
pub(super) fn patroni(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install(PYTHON, work, install_requirements)?;
    install(PATRONI, work, |folder| {
        unpack_with_libraries(folder, &POSTGRESQL)?;
        let mut pip = Command::new(work.join(PYTHON).join("bin/pip"));
        pip.args(["--python", SYSTEM_PYTHON, "--quiet", "install", "--no-deps", "--upgrade", "--target"]);
        pip.env("PIP_ROOT_USER_ACTION", "ignore");
        run_command(pip.arg(folder.join("packages")).arg("-r").arg(root.join("tests/conformance/patroni.txt")))
    })?;
    say(&format!("==> Patroni with PostgreSQL, {PARTITIONED} with 16 partitions"));
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some(PARTITIONED), &["--bcrypt-cost=4"], None)?;
    let mut command = drive_python(&work.join(PYTHON), &root.join("tests/conformance/patroni_failover.py"));
    command.arg(work.join(PATRONI)).arg(SYSTEM_PYTHON);
    command.args([cluster.endpoints(), cluster.process_ids(), joined(&free_ports(PATRONI_PORTS)?)]);
    run_command(&mut command).map_err(|cause| format!("Patroni failed: {cause}\n{}", cluster.logs()))
}

/// Runs HAProxy with the configuration in `deploy`.
pub(super) fn haproxy(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install(PYTHON, work, install_requirements)?;
    install(HAPROXY, work, |folder| unpack_with_libraries(folder, &[HAPROXY]))?;
    install(REFERENCE, work, install_etcd)?;
    say("==> HAProxy in front of three members and an edge");
    let data = scratch(work).join("cluster");
    let cluster = start_cluster(binary, &data, Some("raft"), &[], None)?;
    let mut command = drive_python(&work.join(PYTHON), &root.join("tests/conformance/haproxy_routes.py"));
    command.arg(work.join(HAPROXY)).arg(root.join("deploy/haproxy/haproxy.cfg")).arg(binary);
    command.arg(etcd_program(&work.join(REFERENCE), "etcdctl")?).arg(data.join("edge"));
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
    install(PYTHON, work, install_requirements)?;
    install(REFERENCE, work, install_etcd)?;
    say(&format!("==> {title}"));
    let data = scratch(work).join("cluster");
    clear(&data)?;
    let mut command = drive_python(&work.join(PYTHON), script);
    command.env("SINEW", binary).env("REFERENCE", etcd_program(&work.join(REFERENCE), "etcd")?);
    run_command(command.env("DATA", &data).env("PORTS", joined(&free_ports(MIGRATION_PORTS)?)))
}

/// Unpacks Debian packages and the libraries that this machine lacks for them, without installing them.
fn unpack_with_libraries(folder: &Path, wanted: &[&str]) -> Result<(), String> {
    unpack(folder, || {
        let mut packages = missing_packages(wanted)?;
        packages.retain(|name| name.starts_with("lib") && !wanted.contains(&name.as_str()));
        packages.extend(wanted.iter().map(|name| (*name).to_owned()));
        Ok(packages)
    })
}

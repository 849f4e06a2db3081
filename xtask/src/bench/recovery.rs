//! The scenario `recovery`: the rate of a steady load before a disturbance, and ten seconds after its end.
//!
//! Each disturbance leaves work behind that could sustain itself. The clients of the load have a short timeout, and
//! send their next request at once. Each node has a CPU quota, because one that catches up would otherwise take CPU
//! time from the others, which it cannot on a machine of its own.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::cpu_quota::CpuQuota;
use super::scenario::{Run, SPREAD, TIMEOUT, metrics, report, wait};
use crate::cluster::Process;
use crate::deployment::Deployment;
use crate::http::{get, send};

const CLUSTER: &str = "--partitions=8 --replication-factor=3";
const LOAD: &str = "bench --workload=txn --keys=100000 --clients=512 --connections=256 --timeout=1s --duration=1h";
const COMMITTED: &str =
    r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
/// A new store is half again as fast, until its keys are in tables and compactions have begun.
const WARM_UP: Duration = Duration::from_secs(60);
/// The CPU time of each node in 100 ms. On two cores, this leaves enough for the load.
const QUOTA_US: u32 = 50_000;
const RECOVERY: Duration = Duration::from_secs(10);
const MEASURED: Duration = Duration::from_secs(10);
const LEASES: usize = 5_000;
const LEASE_CLIENTS: usize = 200;
const WATCHERS: usize = 20;
/// The position of the node that is killed.
const RESTARTED: usize = 2;
/// More than the log that the others retain for it.
const MISSED: &str = "--prefix=missed/ --keys=1000 --value-size=100000 --total=3000 --clients=16";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    /// The control: the rate also changes with the work of compactions.
    None,
    Retries,
    Expiries,
    Watches,
    Reconnections,
    Snapshots,
}

const DISTURBANCES: [(&str, Disturbance); 6] = [
    ("no disturbance", Disturbance::None),
    ("retries after a pause of all nodes", Disturbance::Retries),
    ("leases that expire together", Disturbance::Expiries),
    ("watches that have fallen behind", Disturbance::Watches),
    ("reconnections to a restarted node", Disturbance::Reconnections),
    ("a node that needs snapshots", Disturbance::Snapshots),
];

pub(super) fn rates(run: &Run) -> Result<(), String> {
    DISTURBANCES.into_iter().try_for_each(|(name, disturbance)| measure(run, name, disturbance))
}

/// Starts a new cluster, so that the result does not depend on what an earlier disturbance has left behind.
fn measure(run: &Run, name: &str, disturbance: Disturbance) -> Result<(), String> {
    let mut deployment = run.start_settled(3, CLUSTER)?;
    let endpoints = deployment.cluster.endpoints();
    let quotas = deployment.cluster.pids().map(|pid| CpuQuota::impose(pid, QUOTA_US));
    let mut quotas = quotas.collect::<Result<Vec<_>, _>>()?;
    let _load = spawn(run, "load", &format!("{LOAD} {SPREAD} --endpoints={endpoints}"))?;
    let watch = |_| spawn(run, "watch", &format!("watch --prefix bench/00 --endpoints={endpoints}"));
    let watchers = (0..WATCHERS).filter(|_| disturbance == Disturbance::Watches).map(watch);
    let watchers = watchers.collect::<Result<Vec<_>, _>>()?;
    sleep(WARM_UP);
    let before = rate(&deployment)?;
    match disturbance {
        Disturbance::None => {}
        Disturbance::Retries => pause(&Vec::from_iter(deployment.cluster.pids()), Duration::from_secs(3))?,
        Disturbance::Expiries => expire_leases(&deployment)?,
        Disturbance::Watches => pause(&Vec::from_iter(watchers.iter().map(Process::id)), TIMEOUT / 2)?,
        Disturbance::Reconnections => restart(&mut deployment, &mut quotas[RESTARTED], || Ok(()))?,
        Disturbance::Snapshots => {
            let (running, _) = endpoints.rsplit_once(',').ok_or("the cluster has one node")?;
            let write = || run.load_with_failures(running, &format!("{MISSED} {SPREAD}")).map(drop);
            restart(&mut deployment, &mut quotas[RESTARTED], write)?;
        }
    }
    let ended = Instant::now();
    sleep(RECOVERY);
    let after = rate(&deployment)?;
    report(&format!("{name}: {before:.0}/s, then {after:.0}/s: {:.2}x", after / before))?;
    if disturbance == Disturbance::Snapshots {
        report_catch_up(&deployment, ended)?;
    }
    Ok(())
}

fn report_catch_up(deployment: &Deployment, restarted: Instant) -> Result<(), String> {
    let port = deployment.cluster.http_ports()[RESTARTED];
    wait("the node to catch up", 5 * TIMEOUT, || get(port, "/readyz").map(|_| true))?;
    let snapshots = deployment.cluster.logs().matches("installing a snapshot").count();
    report(&format!("the node has caught up within {:.0?}, with {snapshots} snapshots", restarted.elapsed()))
}

fn spawn(run: &Run, name: &str, arguments: &str) -> Result<Process, String> {
    Process::spawn(&mut run.command(arguments), &run.data.join(format!("{name}.log")))
}

/// The transactions that commit in a second.
fn rate(deployment: &Deployment) -> Result<f64, String> {
    let ports = deployment.cluster.http_ports();
    let committed = || ports.iter().map(|port| Ok(metrics(*port, [COMMITTED])?[0])).sum::<Result<f64, String>>();
    let (before, began) = (committed()?, Instant::now());
    sleep(MEASURED);
    Ok((committed()? - before) / began.elapsed().as_secs_f64())
}

fn signal(pids: &[u32], signal: Signal) -> Result<(), String> {
    let mut pids = pids.iter().filter_map(|pid| Pid::from_raw(pid.cast_signed()));
    pids.try_for_each(|pid| kill_process(pid, signal)).map_err(|cause| format!("sending a signal: {cause}"))
}

fn pause(pids: &[u32], duration: Duration) -> Result<(), String> {
    signal(pids, Signal::STOP)?;
    sleep(duration);
    signal(pids, Signal::CONT)
}

/// Ends when the last lease is due.
fn expire_leases(deployment: &Deployment) -> Result<(), String> {
    let (port, due) = (deployment.cluster.http_ports()[0], Instant::now() + TIMEOUT);
    let call = |path: &str, body: serde_json::Value| send(port, "POST", path, &body.to_string(), TIMEOUT).map(drop);
    let attach = |lease: usize| {
        let ttl = due.saturating_duration_since(Instant::now()).as_secs();
        call("/v3/lease/grant", json!({ "ID": lease, "TTL": ttl }))?;
        call("/v3/kv/put", json!({ "key": BASE64.encode(format!("leased/{lease}/k")), "lease": lease }))
    };
    thread::scope(|scope| {
        let spawn = |first| scope.spawn(move || (first..=LEASES).step_by(LEASE_CLIENTS).try_for_each(attach));
        let clients: Vec<_> = (1..=LEASE_CLIENTS).map(spawn).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("a client does not panic"))
    })?;
    sleep(due.saturating_duration_since(Instant::now()));
    Ok(())
}

/// Kills a node, and starts it again after `meanwhile`. Ends when it is running, which may be before it has caught up.
fn restart(
    deployment: &mut Deployment,
    quota: &mut CpuQuota,
    meanwhile: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    signal(&Vec::from_iter(deployment.cluster.pids().nth(RESTARTED)), Signal::KILL)?;
    sleep(Duration::from_secs(2));
    meanwhile()?;
    deployment.cluster.restart(RESTARTED)?;
    deployment.cluster.pids().nth(RESTARTED).into_iter().try_for_each(|pid| quota.pass_to(pid))?;
    let port = deployment.cluster.http_ports()[RESTARTED];
    wait("the node to start", TIMEOUT, || get(port, "/livez").map(|_| true))
}

//! The parts `nodes` and `nodes-etcd`: three members under the Nodes and Pods of a large Kubernetes cluster.
//!
//! Invariant: both stores get the same objects and the same schedule of calls. They take turns, because each load
//! takes most of a small machine.

use std::cell::Cell;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use serde_json::json;

use super::api_server::ApiServer;
use super::objects::{Kind, Objects, POD_NAMESPACES, PODS_PER_NODE};
use super::phase::{Client, Meter, Summary};
use super::verify;
use crate::bench::failover::leader;
use crate::bench::scenario::{Run, TIMEOUT, report, wait};
use crate::bench::size::sleep;
use crate::deployment::{Deployment, Setup};
use crate::http::send;

pub(super) const DISK_BYTES: u64 = 4 << 30;
const NODES: usize = 5000;
const KINDS: [Kind; 3] = [Kind::Node, Kind::Lease, Kind::Pod];
const CLIENTS: usize = 50;
/// The kubelet's default.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// A kubelet reports an unchanged status every five minutes. Pods are read and updated at the same rate.
const RENEWALS_PER_STATUS: usize = 30;
/// A longer delay postpones the schedule, because a kubelet does not make up for missed renewals.
const BACKLOG_MAX: Duration = Duration::from_secs(1);
/// Calls are in flight when a process is killed.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// The default of `kubectl` and of informers.
const PAGE_OBJECTS: usize = 500;

#[derive(Clone, Copy)]
pub(super) enum Store {
    Sinew,
    Etcd,
}

pub(super) fn measure(run: &Run, store: Store, folder: &Path) -> Result<Vec<Summary>, String> {
    // These are the settings of `docs/kubernetes-store.md` and of kubeadm.
    let (label, program, arguments) = match store {
        Store::Sinew => ("Sinew", &run.options.binary, "serve --watch-progress-notify-interval=5s"),
        Store::Etcd => {
            ("etcd", &run.options.etcd, "--experimental-watch-progress-notify-interval=5s --snapshot-count=10000")
        }
    };
    let store = Deployment::start(program, &run.options.binary, Setup::plain(arguments), folder)?;
    let server = ApiServer::start(run, &format!("nodes-{label}"), &store, "")?;
    create_namespaces(server.port)?;
    let nodes = NODES * run.options.data_percent as usize / 100;
    let pods = nodes * PODS_PER_NODE;
    let kinds = KINDS.map(|kind| Objects::new(kind, if kind == Kind::Pod { pods } else { nodes }, |_| Bytes::new()));
    let rate = nodes as f64 / RENEW_INTERVAL.as_secs_f64() * (1.0 + 3.0 / RENEWALS_PER_STATUS as f64);
    let title = format!("{label}, three members: {nodes} Nodes, {pods} Pods, {rate:.0} calls/s scheduled");
    let mut meter = Meter::new(&title, server, store, folder)?;

    let duration = Duration::from_secs_f64(run.options.round_seconds.unwrap_or(30.0));
    let (schedule, mut restart_time) = (Mutex::new((0, None)), Duration::ZERO);
    let work = |client: &mut Client| act_as_kubelets(client, &kinds, &schedule);
    let clients = CLIENTS.min(nodes / 10);
    let summaries = vec![
        meter.create(CLIENTS, &kinds)?,
        meter.measure("steady", clients, &work, |_| Ok(duration))?,
        meter.measure("API server restarts", clients, &work, |meter| {
            restart_time = restart_server(meter)?;
            Ok(duration / 2)
        })?,
        meter.measure("leader is killed", clients, &work, |meter| kill_leader(meter).map(|()| duration / 2))?,
    ];
    verify::lists(&mut meter, &kinds, PAGE_OBJECTS)?;
    verify::keys(run, &meter, &kinds)?;
    report(&format!("The API server was ready, with its caches filled, {restart_time:.1?} after it was killed."))?;
    Ok(summaries)
}

/// A Pod is admitted only if its service account exists, which a controller would create.
fn create_namespaces(port: u16) -> Result<(), String> {
    let create = |path: &str, name: &str| {
        send(port, "POST", path, &json!({"metadata": {"name": name}}).to_string(), TIMEOUT).map(drop)
    };
    (0..POD_NAMESPACES).try_for_each(|nth| {
        create("/api/v1/namespaces", &format!("team-{nth}"))?;
        create(&format!("/api/v1/namespaces/team-{nth}/serviceaccounts"), "default")
    })
}

/// `schedule` has the number of the last renewal and, during a phase, the time at which it was due.
fn act_as_kubelets(
    client: &mut Client,
    [nodes, leases, pods]: &[Objects; 3],
    schedule: &Mutex<(usize, Option<Instant>)>,
) -> Result<(), String> {
    let lock = || schedule.lock().expect("a client does not panic");
    while !client.is_stopped() {
        let (renewal, due) = {
            let mut last = lock();
            let due = last.1.filter(|due| due.elapsed() < BACKLOG_MAX).unwrap_or_else(Instant::now);
            let due = due + RENEW_INTERVAL / nodes.count() as u32;
            *last = (last.0 + 1, Some(due));
            (last.0, due)
        };
        sleep(due.saturating_duration_since(Instant::now()))?;
        // A prime stride visits all objects, but not in the order of their keys.
        let [lease, other] = [renewal, renewal / RENEWALS_PER_STATUS].map(|nth| nth * 7919);
        // A failed call has been counted, and its object is written again at its next turn.
        let _ = client.attempt(|connection| leases.lock(lease).write(connection))?;
        let _ = match renewal % RENEWALS_PER_STATUS {
            0 => client.attempt(|connection| nodes.lock(other).write(connection))?,
            10 => client.attempt(|connection| pods.lock(other).read(connection))?,
            20 => client.attempt(|connection| pods.lock(other).write(connection))?,
            _ => Ok(()),
        };
    }
    lock().1 = None;
    Ok(())
}

/// Returns the time until the API server has read all objects again.
fn restart_server(meter: &mut Meter) -> Result<Duration, String> {
    sleep(KILL_DELAY)?;
    meter.sample()?;
    let killed = Instant::now();
    meter.server.restart()?;
    for kind in KINDS {
        // Only the watch cache serves this list, which is empty.
        meter.server.wait_for(&format!("{}?resourceVersion=0&labelSelector=absent", kind.path(None)))?;
    }
    Ok(killed.elapsed())
}

fn kill_leader(meter: &mut Meter) -> Result<(), String> {
    sleep(KILL_DELAY)?;
    // A saturated store may be in an election already.
    let position = Cell::new(0);
    wait("a leader", TIMEOUT, || {
        position.set(leader(&meter.store)?);
        Ok(true)
    })?;
    meter.sample()?;
    meter.store.cluster.kill(position.get());
    Ok(())
}

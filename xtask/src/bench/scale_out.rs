//! The scenarios of scale-out. Nodes that share two cores cannot be faster together, so each node gets a CPU quota, or
//! the figures compare the work of the busiest node.

use std::array::from_fn;
use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::cpu_quota::CpuQuota;
use super::figures::{median, number};
use super::scenario::{FACTOR_3, Run, SPREAD, metric, metrics, report};
use crate::deployment::{Deployment, SIX_NODES, Setup};
use crate::http::get;
use crate::output_of;

const SIZES: [usize; 3] = [3, 6, 9];
const FACTOR_ALL: &str = "--partitions=64 --replication-factor=all";
const ONE_DIRECTORY: &str = "--directories=1";
/// The offered load of each node.
const PUTS_PER_NODE: usize = 300;
/// The CPU time that a throttled node gets in each period of 100 ms.
const QUOTA_US: u32 = 12_000;
/// The number of rounds with a quota. Single rounds of one cluster differ by up to a half.
const THROTTLED_ROUNDS: u32 = 11;

/// The metrics that are counted for each request, with their labels and factors.
const COUNTS: [(&str, &str, f64); 6] = [
    ("sinew_allocations_total", "allocations", 1.0),
    ("sinew_rows_written_total", "rows", 1.0),
    ("sinew_commands_applied_total", "entries", 1.0),
    ("sinew_peer_sent_messages_total", "messages", 1.0),
    ("sinew_peer_sent_bytes_total", "bytes", 1.0),
    ("process_cpu_seconds_total", "us", 1e6),
];
/// By then the records of finished transactions have been deleted, which is part of their cost.
const RECORD_RETENTION: Duration = Duration::from_secs(34);

/// A kind of cluster and its load, which are measured at each of [`SIZES`].
struct Row {
    name: &'static str,
    label: &'static str,
    setup: Setup,
    keys: &'static str,
}

const HASHED: Setup = Setup::plain("serve --partitions=64 --replication-factor=3");
const FULLY_REPLICATED: Setup = Setup::plain("serve --partitions=64 --replication-factor=all");
/// The last two are controls, which cannot scale out.
const ROWS: [Row; 4] = [
    Row { name: "hashed", label: "64 hashed partitions", setup: HASHED, keys: SPREAD },
    Row { name: "automatic", label: "automatic partitions", setup: SIX_NODES, keys: "--keys=40000" },
    Row { name: "one-directory", label: "hashed, all keys in one directory", setup: HASHED, keys: ONE_DIRECTORY },
    Row { name: "factor-all", label: "hashed, replication factor all", setup: FULLY_REPLICATED, keys: SPREAD },
];

/// Writes the file from which `cargo xtask charts` draws the chart of scale-out.
///
/// Binaries run one after another, because dozens of idle nodes would take CPU time from those that are measured.
pub(super) fn throughput(run: &Run) -> Result<(), String> {
    let only = &run.options.only;
    if let Some(name) = only.iter().find(|name| ROWS.iter().all(|row| row.name != name.as_str())) {
        return Err(format!("unknown row `{name}`: choose from {}", ROWS.map(|row| row.name).join(", ")));
    }
    let mut points = Vec::new();
    for row in ROWS.iter().filter(|row| only.is_empty() || only.iter().any(|name| name == row.name)) {
        points.extend(series(run, row, &run.options.binary, row.label)?);
        for server in &run.options.against {
            let label = format!("{} ({})", row.label, server.display());
            let lacks_auto = output_of(Command::new(server).args(["partition", "auto", "--help"])).is_err();
            if row.setup.automatic_keys > 0 && lacks_auto {
                report(&format!("{label}: skipped, because this binary has no `partition auto`"))?;
            } else {
                points.extend(series(run, row, server, &label)?);
            }
        }
    }
    super::write(&run.options.output, &json!({"cores_per_node": f64::from(QUOTA_US) / 100_000.0, "points": points}))
}

pub(super) fn work_per_node(run: &Run) -> Result<(), String> {
    for size in SIZES {
        let (deployment, rate) = (run.start_settled(size, FACTOR_3)?, PUTS_PER_NODE * size);
        report_busiest(run, &deployment, "factor 3", SPREAD, rate)?;
        report_busiest(run, &deployment, "factor 3, the load of 3 nodes", SPREAD, PUTS_PER_NODE * 3)?;
        report_busiest(run, &deployment, "one directory", ONE_DIRECTORY, rate)?;
        drop(deployment);
        report_busiest(run, &run.start_settled(size, FACTOR_ALL)?, "factor all", SPREAD, rate)?;
    }
    report_busiest(run, &run.start_settled(3, "")?, "one partition", SPREAD, PUTS_PER_NODE * 3)
}

/// What each request causes on all nodes: at saturation (`counts`), and at a low rate in large clusters (`messages`).
pub(super) fn many_nodes(run: &Run) -> Result<(), String> {
    let only = &run.options.only;
    if let Some(name) = only.iter().find(|name| !["counts", "messages"].contains(&name.as_str())) {
        return Err(format!("unknown part `{name}`: choose counts or messages"));
    }
    let is_chosen = |part: &str| only.is_empty() || only.iter().any(|name| name == part);
    if is_chosen("counts") {
        for server in std::iter::once(&run.options.binary).chain(&run.options.against) {
            report_counts(run, server, 3)?;
            report_counts(run, server, 6)?;
        }
    }
    if is_chosen("messages") { report_messages(run) } else { Ok(()) }
}

/// The counts of all nodes together, for each request of 2,048 clients. A metric that `server` lacks is left out.
fn report_counts(run: &Run, server: &Path, size: usize) -> Result<(), String> {
    let deployment =
        Deployment::start(server, &run.options.binary, Setup { size, ..SIX_NODES }, &run.data.join("counts"))?;
    let keys = format!("--keys={}", SIX_NODES.automatic_keys);
    run.warm_up(&deployment, &keys)?;
    let (ports, endpoints) = (deployment.cluster.http_ports(), deployment.cluster.endpoints());
    let totals = || -> Result<[Option<f64>; COUNTS.len()], String> {
        let scrapes = ports.iter().map(|port| get(*port, "/metrics")).collect::<Result<Vec<_>, _>>()?;
        Ok(COUNTS.map(|(name, ..)| scrapes.iter().map(|text| metric(text, name)).sum()))
    };
    for workload in ["put", "get", "txn"] {
        let before = totals()?;
        let flags = format!("{keys} --workload={workload} --clients=2048 --timeout=1m {}", run.duration(10.0));
        let requests = number(&run.load(&endpoints, &flags)?, "/operations")?;
        if workload == "txn" && size > 3 {
            sleep(RECORD_RETENTION);
        }
        let mut figures = Vec::new();
        for ((_, label, scale), (before, after)) in COUNTS.into_iter().zip(before.into_iter().zip(totals()?)) {
            figures.extend(
                before.zip(after).map(|(before, after)| format!("{:.1} {label}", (after - before) * scale / requests)),
            );
        }
        report(&format!("{}, {size} nodes, {workload}: {}", server.display(), figures.join(", ")))?;
    }
    Ok(())
}

/// The messages and flushes of all nodes with 256 partitions, without requests and for each one at a low rate.
fn report_messages(run: &Run) -> Result<(), String> {
    const RATE: f64 = 200.0;
    for size in [10, 20, 30] {
        let deployment = run.start_settled(size, "--partitions=256 --replication-factor=3")?;
        let (ports, endpoints) = (deployment.cluster.http_ports(), deployment.cluster.endpoints());
        let names = [
            "sinew_peer_sent_messages_total",
            "etcd_disk_wal_fsync_duration_seconds_count",
            "sinew_remote_calls_total",
            "process_cpu_seconds_total",
        ];
        let totals = || {
            let add = |sum: [f64; 4], port: &u16| metrics(*port, names).map(|it| from_fn(|nth| sum[nth] + it[nth]));
            Ok::<_, String>((Instant::now(), ports.iter().try_fold([0.0; 4], add)?))
        };
        let per_second = |work: &dyn Fn() -> Result<(), String>| {
            let ((began, before), (), (ended, after)) = (totals()?, work()?, totals()?);
            Ok::<[f64; 4], String>(from_fn(|nth| (after[nth] - before[nth]) / (ended - began).as_secs_f64()))
        };
        let pause = || {
            sleep(Duration::from_secs_f64(run.options.round_seconds.unwrap_or(5.0)));
            Ok(())
        };
        pause()?;
        let idle = per_second(&pause)?;
        let [messages, flushes, _, cores] = idle;
        report(&format!("{size} nodes, idle: {messages:.0} messages/s, {flushes:.1} flushes/s, {cores:.2} cores"))?;
        for (workload, rate) in [("put", RATE), ("get", RATE), ("txn", RATE), ("lease", RATE / 10.0)] {
            let flags = format!("{SPREAD} --workload={workload} --keys=1000 --rate={rate} {}", run.duration(5.0));
            let (requests, began) = (Cell::new(0.0), Instant::now());
            let busy =
                per_second(&|| number(&run.load(&endpoints, &flags)?, "/operations").map(|it| requests.set(it)))?;
            let each = |nth: usize| (busy[nth] - idle[nth]) * began.elapsed().as_secs_f64() / requests.get();
            let [messages, flushes, calls] = from_fn(each);
            report(&format!("  {workload}: {messages:.1} messages, {calls:.1} calls, {flushes:.1} flushes each"))?;
        }
    }
    Ok(())
}

/// One series of the chart. The clusters take turns, so that a change in the machine's speed affects them all.
fn series(run: &Run, row: &Row, server: &Path, label: &str) -> Result<Vec<Value>, String> {
    let start = |size: usize| {
        let folder = run.data.join(format!("{size}-nodes"));
        let deployment = Deployment::start(server, &run.options.binary, Setup { size, ..row.setup }, &folder)?;
        run.warm_up(&deployment, row.keys).map(|()| deployment)
    };
    let deployments = SIZES.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let mut rates = vec![Vec::new(); deployments.len()];
    for _ in 0..run.rounds(THROTTLED_ROUNDS) {
        for (deployment, rounds) in deployments.iter().zip(&mut rates) {
            rounds.push(throttled_rate(run, deployment, row.keys)?);
        }
    }
    let baseline = median(&mut rates[0]);
    let point = |(size, mut rounds): (usize, Vec<f64>)| {
        let rate = median(&mut rounds);
        report(&format!(
            "{label}, {size} nodes: {rate:.0} puts per second, {:.2}x; rounds {rounds:.0?}",
            rate / baseline
        ))?;
        Ok(json!({"series": label, "nodes": size, "ops_per_second": rate, "rounds": rounds}))
    };
    SIZES.into_iter().zip(rates).map(point).collect()
}

/// The puts per second of one round in which each node has a CPU quota.
pub(super) fn throttled_rate(run: &Run, Deployment { cluster, .. }: &Deployment, keys: &str) -> Result<f64, String> {
    let quotas = cluster.pids().map(|pid| CpuQuota::impose(pid, QUOTA_US)).collect::<Result<Vec<_>, _>>()?;
    let flags = format!("{keys} --clients={} {}", 256 * quotas.len(), run.duration(5.0));
    Ok(number(&run.load(&cluster.endpoints(), &flags)?, "/ops_per_second")?.round())
}

/// Prints the work per put of the node with the most CPU time, from the median round.
fn report_busiest(run: &Run, deployment: &Deployment, label: &str, keys: &str, rate: usize) -> Result<(), String> {
    let (ports, endpoints) = (deployment.cluster.http_ports(), deployment.cluster.endpoints());
    let names =
        ["process_cpu_seconds_total", "etcd_disk_wal_fsync_duration_seconds_count", "sinew_peer_sent_bytes_total"];
    let work = || ports.iter().map(|port| metrics(*port, names)).collect::<Result<Vec<_>, _>>();
    let mut rounds = Vec::new();
    for _ in 0..run.rounds(3) {
        let before = work()?;
        let load = run.load(&endpoints, &format!("{keys} --rate={rate} {}", run.duration(2.0)))?;
        let puts = number(&load, "/operations")?;
        let per_put =
            before.iter().zip(work()?).map(|(before, after)| [0, 1, 2].map(|at| (after[at] - before[at]) / puts));
        rounds.extend(per_put.max_by(|a, b| a[0].total_cmp(&b[0])));
    }
    rounds.sort_by(|a, b| a[0].total_cmp(&b[0]));
    let [seconds, flushes, bytes] = rounds[rounds.len() / 2];
    let (size, cpu_us) = (ports.len(), seconds * 1e6);
    report(&format!("{size} nodes, {label}: {cpu_us:.0} us, {flushes:.2} flushes, {bytes:.0} bytes sent per put"))
}

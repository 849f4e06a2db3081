//! An operator's tasks, and the requests of a restricted user, in a cluster with TLS and authentication.
//!
//! Each measurement prepares what it needs without the delay. Those that add much data come last.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{BULK_TIMEOUT, Cell, Column, RANGES, SAMPLES, VALUE_BYTES, round_trip, timed};
use crate::bench::figures::number;
use crate::bench::scenario::Run;
use crate::cluster::{Process, clear};
use crate::deployment::{Deployment, bench_key};
use crate::output_of;
use crate::relay::Relays;

/// The user that may access only the keys of `sinew bench`.
const USER: &str = "restricted";
const TASKS: u64 = 1000;
const WORKERS: u64 = 64;
/// 5 MB/s, from enough clients for a latency of a second.
const HEAVY_WRITES: &str = "--rate=500 --clients=500";
const HEAVY_VALUE_BYTES: f64 = 10_000.0;

/// The label of each row, and its flags of `sinew bench`.
const REQUESTS: [(&str, &str); 5] = [
    ("put, in round trips", "--workload=put --warmup=0"),
    ("get, in round trips", "--workload=get --warmup=0"),
    ("ten adjacent keys, in round trips", "--workload=range --range-keys=10 --warmup=0"),
    ("a grant and a put with its lease, in round trips", "--workload=lease --warmup=0"),
    ("from a put to its event, watching all ranges, in round trips", "--workload=watch --watchers=1 --warmup=100ms"),
];

pub(super) fn measure(run: &Run, mut deployment: Deployment, relays: &Relays, keys: u64) -> Result<Column, String> {
    deployment.run(&format!("role add {USER}"))?;
    deployment.run(&format!("role grant-permission {USER} readwrite bench/ --prefix"))?;
    deployment.run(&format!("user add {USER} --no-password"))?;
    deployment.run(&format!("user grant-role {USER} {USER}"))?;
    let mut column = vec![("a new backup, until it has a snapshot".into(), backup(run, &deployment, relays)?)];
    column.extend(job(run, &deployment)?);
    column.push(("moving all replicas off a node".into(), drain(run, &deployment, relays)?));
    column.extend(splits(run, &deployment, relays, keys)?);

    deployment.switch_user(USER)?;
    let restricted = requests(run, &deployment, keys)?;
    deployment.switch_user("root")?;
    deployment.run("auth disable")?;
    let anonymous = requests(run, &deployment, keys)?;
    for (anonymous, (_, restricted)) in anonymous.into_iter().zip(restricted) {
        column.push(anonymous);
        column.push(("the same for a restricted user".into(), restricted));
    }
    Ok(column)
}

fn backup(run: &Run, deployment: &Deployment, relays: &Relays) -> Result<Cell, String> {
    let archive = run.data.join("archive");
    clear(&archive)?;
    let mut command = deployment.command(&deployment.cluster.endpoints(), "backup run --flush-every=1s");
    timed(relays, || {
        let mut process = Process::spawn(command.arg(&archive), &run.data.join("backup.log"))?;
        let deadline = Instant::now() + BULK_TIMEOUT;
        loop {
            // This fails until the archive has been created.
            let list = deployment.json(&deployment.cluster.endpoints(), &format!("backup list {}", archive.display()));
            if list.as_ref().is_ok_and(|list| list["snapshots"] == 1) {
                return Ok(());
            }
            if process.has_exited()? || Instant::now() > deadline {
                return Err(format!("the backup has stored no snapshot: {list:?}"));
            }
            thread::sleep(2 * round_trip(run));
        }
    })
}

fn job(run: &Run, deployment: &Deployment) -> Result<Column, String> {
    let tasks = TASKS * run.options.data_percent / 100;
    let file = run.data.join("tasks.jsonl");
    std::fs::write(&file, "\"task\"\n".repeat(tasks as usize))
        .map_err(|cause| format!("{}: {cause}", file.display()))?;
    let endpoints = deployment.cluster.endpoints();
    let start = Instant::now();
    output_of(deployment.command(&endpoints, "job submit distance").arg("--file").arg(&file))?;
    let submitted = Instant::now();
    let work = format!("job work distance --parallel={WORKERS} --lines");
    output_of(deployment.command(&endpoints, &work).args(["--", "cat"]))?;
    let rate = tasks as f64 / submitted.elapsed().as_secs_f64();
    // This fails if a task has failed.
    deployment.run("job status distance")?;
    let seconds = (submitted - start).as_secs_f64();
    Ok(vec![
        ("submitting a job".into(), Cell::new(seconds, format!("{seconds:.1} s"))),
        ("its tasks per second".into(), Cell::new(rate, format!("{rate:.0}"))),
    ])
}

fn drain(run: &Run, deployment: &Deployment, relays: &Relays) -> Result<Cell, String> {
    let drain = format!("node drain node{}", deployment.cluster.pids().count() - 1);
    let result = timed(relays, || deployment.run(&drain))?;
    prepare(run, deployment, relays, || deployment.run(&format!("{drain} --cancel")))?;
    Ok(result)
}

/// The first split shows mostly the fixed steps, and the second the rate of the copy.
fn splits(run: &Run, deployment: &Deployment, relays: &Relays, keys: u64) -> Result<Column, String> {
    let split = |key: &str| timed(relays, || deployment.run(&format!("partition split --at={key}")));
    let small = split(&bench_key(keys / RANGES / 2))?;
    let flags = format!("--prefix=large/ --keys={keys} --value-size={VALUE_BYTES}");
    prepare(run, deployment, relays, || deployment.prefill(&flags))?;
    let large = split(&bench_key(keys / 2).replace("bench/", "large/"))?;
    run.wait_settled(deployment)?;
    Ok(vec![
        ("splitting one of the ranges".into(), small),
        ("splitting a range with as many keys as all twelve".into(), large),
    ])
}

/// Runs `work` without the delay, and waits for the moves that it causes.
fn prepare<T>(
    run: &Run,
    deployment: &Deployment,
    relays: &Relays,
    work: impl FnOnce() -> Result<T, String>,
) -> Result<(), String> {
    relays.set_round_trip(Duration::ZERO);
    work()?;
    run.wait_settled(deployment)?;
    relays.set_round_trip(round_trip(run));
    Ok(())
}

fn requests(run: &Run, deployment: &Deployment, keys: u64) -> Result<Column, String> {
    let endpoints = deployment.cluster.endpoints();
    let mut column = Column::new();
    for (label, flags) in REQUESTS {
        let mut total_ms = 0.0;
        for (seed, endpoint) in (1..=SAMPLES).zip(endpoints.split(',').cycle()) {
            let flags = format!("{flags} --keys={keys} --clients=1 --total=1 --seed={seed}");
            total_ms += number(&load(deployment, endpoint, &flags)?, "/latency_us/p50")? / 1e3;
        }
        let round_trips = total_ms / (SAMPLES * round_trip(run)).as_millis() as f64;
        column.push((label.into(), Cell::new(round_trips, format!("{round_trips:.1}"))));
    }
    let writes = format!("--keys={keys} {HEAVY_WRITES} --value-size={HEAVY_VALUE_BYTES}");
    let flags = format!("--workload=watch --watchers=1 {writes} {}", run.duration(10.0));
    let heavy = load(deployment, &endpoints, &flags)?;
    let median = number(&heavy, "/latency_us/p50")? / 1e3;
    let p99 = number(&heavy, "/latency_us/p99")? / 1e3;
    let megabytes = number(&heavy, "/ops_per_second")? * HEAVY_VALUE_BYTES / 1e6;
    column.push((
        "the same under 5 MB/s of writes: median, p99".into(),
        Cell::new(median, format!("{median:.0}, {p99:.0} ms at {megabytes:.1} MB/s")),
    ));
    Ok(column)
}

/// The measurement of a run of `sinew bench`. No request may fail.
fn load(deployment: &Deployment, endpoints: &str, flags: &str) -> Result<Value, String> {
    let report = deployment.json(endpoints, &format!("bench --timeout=1m {flags}"))?;
    let load = &report["results"][0]["measurements"][0];
    if load["failed"] != 0 {
        return Err(format!("requests failed: {load}"));
    }
    Ok(load.clone())
}

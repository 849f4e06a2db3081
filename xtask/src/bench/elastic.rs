//! The scenarios in which a filled cluster changes: a node joins, a node is lost, or partitions split.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use procfs::process::Process;

use super::figures::number;
use super::scenario::{FACTOR_3, Run, SPREAD, TIMEOUT, items, report, wait};
use crate::cluster::Cluster;
use crate::http::Connection;

/// Among so many keys, hardly any is written twice.
const DISTINCT_KEYS: &str = "--keys=1000000000000 --duration=1h";
/// Each value is alone in its block, so it does not compress although all values are alike.
const LARGE_VALUE_BYTES: u64 = 256 * 1024;
/// More than etcd's limit of 8 GiB.
const LARGE_STORE_BYTES: u64 = 9 << 30;
/// The disk space for its replicas and their compactions.
const LARGE_STORE_DISK_BYTES: u64 = 60 << 30;
const REBUILD_TIMEOUT: Duration = Duration::from_secs(900);
/// The longest time that the moves to a new node may take.
const MOVES_TIMEOUT: Duration = Duration::from_secs(200);
const WRITERS: usize = 64;

pub(super) fn moves(run: &Run) -> Result<(), String> {
    // At half the peak rate, four nodes saturate two cores even without moves.
    [2.0, 4.0].into_iter().try_for_each(|divisor| moves_under_load(run, divisor))
}

/// The clients write at their peak rate divided by `divisor`.
fn moves_under_load(run: &Run, divisor: f64) -> Result<(), String> {
    let mut deployment = run.start_settled(3, FACTOR_3)?;
    let founders = deployment.cluster.endpoints();
    fill(run, &founders, 1 << 29)?.check()?;
    let rate = number(&run.load(&founders, &format!("{SPREAD} {}", run.duration(10.0)))?, "/ops_per_second")? / divisor;
    let flags = format!("{SPREAD} --rate={rate:.0} --clients=256 {}", run.duration(2.0));
    let p99_ms = || Ok::<_, String>(number(&run.load(&founders, &flags)?, "/latency_us/p99")? / 1e3);
    let steady = |label: &str| {
        let rounds = (0..run.rounds(5)).map(|_| p99_ms()).collect::<Result<Vec<_>, _>>()?;
        report(&format!("p99 {label}, at {rate:.0} puts per second: {rounds:.1?} ms"))
    };
    steady("before the moves")?;
    let token = deployment.run("node token")?;
    deployment.cluster.join(&run.options.binary, token.trim())?;
    let (started, mut moving) = (Instant::now(), vec![p99_ms()?]);
    while run.json(&founders, "node list")?["settled"] != true {
        if started.elapsed() > MOVES_TIMEOUT {
            return Err(format!("the moves have not ended after {MOVES_TIMEOUT:?}"));
        }
        moving.push(p99_ms()?);
    }
    report(&format!("p99 during the moves, which took {:.0?}: {moving:.1?} ms", started.elapsed()))?;
    steady("after the moves")
}

pub(super) fn large_store(run: &Run) -> Result<(), String> {
    run.check_free_space(share(run, LARGE_STORE_DISK_BYTES))?;
    let mut deployment = run.start_settled(6, &format!("{FACTOR_3} --quota-backend-bytes=10737418240"))?;
    let endpoints = deployment.cluster.endpoints();
    let small_keys = count_keys(run, &endpoints)?;
    let filled = fill(run, &endpoints, LARGE_STORE_BYTES)?;
    report_sizes(run, &deployment.cluster)?;

    deployment.run("node set --grace-period=10s --no-wait")?;
    deployment.cluster.kill(deployment.cluster.pids().count() - 1);
    let killed = Instant::now();
    wait("the rebuild", REBUILD_TIMEOUT, || {
        let list = run.json(&endpoints, "node list")?;
        Ok(list["settled"] == true && items(&list["nodes"]).any(|it| it["state"] == "dead" && it["replicas"] == 0))
    })?;
    report(&format!("rebuilt {:.0?} after the kill, with a grace period of 10 s", killed.elapsed()))?;
    report_sizes(run, &deployment.cluster)?;
    // Checked last, so that a long run yields its other figures.
    filled.check()?;
    let (found, expected) = (count_keys(run, &endpoints)?, small_keys + filled.keys);
    if found == expected { Ok(()) } else { Err(format!("the store has {found} keys instead of {expected}")) }
}

pub(super) fn growth(run: &Run) -> Result<(), String> {
    let deployment = run.start(3, "")?;
    let (cluster, endpoints, keys) = (&deployment.cluster, deployment.cluster.endpoints(), share(run, 1_000_000));
    run.load(&endpoints, &format!("{SPREAD} {DISTINCT_KEYS} --total={keys} --value-size=100 --clients=256"))?;
    report(&format!("{} keys", count_keys(run, &endpoints)?))?;
    report_pauses(cluster, "no change", || {
        sleep(Duration::from_secs_f64(run.options.round_seconds.unwrap_or(20.0)));
        Ok(())
    })?;
    for count in [8, 16] {
        let grow = || deployment.run(&format!("partition grow --to={count}")).map(drop);
        report_pauses(cluster, &format!("growth to {count} partitions"), grow)?;
    }
    report(&format!("{} keys", count_keys(run, &endpoints)?))
}

/// The number of large puts, and of those that failed.
struct Filled {
    keys: u64,
    failed: u64,
}

impl Filled {
    fn check(&self) -> Result<(), String> {
        if self.failed == 0 { Ok(()) } else { Err(format!("{} of {} large puts failed", self.failed, self.keys)) }
    }
}

/// The part of `amount` that `--data` selects.
fn share(run: &Run, amount: u64) -> u64 {
    amount * run.options.data_percent / 100
}

/// Writes this many bytes that do not compress.
fn fill(run: &Run, endpoints: &str, bytes: u64) -> Result<Filled, String> {
    let (started, keys) = (Instant::now(), share(run, bytes) / LARGE_VALUE_BYTES);
    let values = format!("--prefix=large/ --value-size={LARGE_VALUE_BYTES} --total={keys}");
    let flags = format!("{SPREAD} {DISTINCT_KEYS} {values} --clients=12 --timeout=1m");
    let load = run.load_with_failures(endpoints, &flags)?;
    report(&format!("{} MiB written in {:.0?}", (keys * LARGE_VALUE_BYTES) >> 20, started.elapsed()))?;
    report(&format!("large puts: errors {}, latency in microseconds {}", load["errors"], load["latency_us"]))?;
    Ok(Filled { keys, failed: keys - number(&load, "/operations")? as u64 })
}

/// The number of keys that one replica of each partition records, which may lag just after a write. Counting them with
/// a range would read all the values.
fn count_keys(run: &Run, endpoints: &str) -> Result<u64, String> {
    items(&run.json(endpoints, "partition list")?["partitions"]).map(|it| Ok(number(it, "/keys")? as u64)).sum()
}

/// Prints the stored size and the peak of resident memory of each node.
fn report_sizes(run: &Run, cluster: &Cluster) -> Result<(), String> {
    let list = run.json(&cluster.endpoints(), "node list")?;
    for (at, pid) in cluster.pids().enumerate() {
        let name = format!("node{at}");
        let node = items(&list["nodes"]).find(|node| node["name"] == name).ok_or(format!("no {name} in {list}"))?;
        let status = Process::new(pid.cast_signed()).and_then(|process| process.status());
        let peak_kib = status.map_err(|cause| format!("process {pid}: {cause}"))?.vmhwm;
        let peak_mib = peak_kib.ok_or_else(|| format!("{name} has exited"))? >> 10;
        let (replicas, stored_mib) = (&node["replicas"], number(node, "/used_bytes")? as u64 >> 20);
        report(&format!("{name}: {replicas} replicas, {stored_mib} MiB stored, at most {peak_mib} MiB resident"))?;
    }
    Ok(())
}

/// Prints the duration of `work`, and the longest pause of any writer, each in a directory of its own.
fn report_pauses(cluster: &Cluster, label: &str, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let (is_done, started, ports) = (&AtomicBool::new(false), Instant::now(), &cluster.http_ports());
    let pauses = std::thread::scope(|scope| {
        let write = |nth| move || longest_pause(ports[nth % ports.len()], &format!("writer{nth}/key"), is_done);
        let writers: Vec<_> = (0..WRITERS).map(|nth| scope.spawn(write(nth))).collect();
        let worked = work();
        // Members switch to the new partitions after the command has seen them.
        sleep(Duration::from_secs(2));
        is_done.store(true, Ordering::Relaxed);
        worked?;
        let pauses = writers.into_iter().map(|writer| writer.join().expect("a writer does not panic"));
        pauses.collect::<Result<Vec<_>, _>>().map_err(|cause| format!("a put failed: {cause}"))
    })?;
    let longest = pauses.into_iter().max().unwrap_or_default();
    report(&format!("{label}: {:.0?}, longest pause {longest:.0?}", started.elapsed()))
}

/// Writes one key through the JSON gateway until `is_done`, and returns the longest time between two acknowledgements.
fn longest_pause(port: u16, key: &str, is_done: &AtomicBool) -> Result<Duration, String> {
    let body = format!(r#"{{"key":"{}"}}"#, BASE64.encode(key));
    let mut connection = Connection::new(port, TIMEOUT);
    let mut longest = Duration::ZERO;
    let mut last = Instant::now();
    while !is_done.load(Ordering::Relaxed) {
        connection.send("POST", "/v3/kv/put", &body)?;
        longest = longest.max(last.elapsed());
        last = Instant::now();
        sleep(Duration::from_millis(10));
    }
    Ok(longest)
}

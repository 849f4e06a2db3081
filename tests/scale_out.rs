//! Benchmarks of scale-out: the work per node at several cluster sizes, latency during moves and growth, and a store
//! that is larger than any node. They print the figures of `docs/performance.md`, and assert only that requests
//! succeed.
//!
//! ```text
//! export SINEW_TEST_BINARY=$PWD/target/release/sinew
//! cargo test --test black_box scale_out -- --ignored --nocapture --test-threads 1
//! ```
//!
//! Nodes that share two cores cannot be faster together, so the figures compare the work of the busiest node.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use api::sinew::v1::node::State;
use api::sinew::v1::nodes_client::NodesClient;
use api::sinew::v1::partitions_client::PartitionsClient;
use api::sinew::v1::{ConfigureNodesRequest, ListNodesRequest, ListNodesResponse, ListPartitionsRequest};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::client::Client;
use crate::cluster::{Cluster, binary};
use crate::metrics::metrics;
use crate::scale::say;

const PARTITIONS: &str = "--partitions=64";
/// As many directories as `sinew bench` supports, so that all partitions get about the same load.
const SPREAD: &str = "--directories=1000";
/// The offered load of each node.
const PUTS_PER_NODE: usize = 300;
/// The processor time that a throttled node gets in each period of 100 ms.
const QUOTA_US: u64 = 12_000;
/// The number of rounds with a quota. Single rounds of one cluster differ by up to a half.
const THROTTLED_ROUNDS: usize = 11;
/// The directory of the CPU controller in cgroup version 1.
const CPU_CGROUPS: &str = "/sys/fs/cgroup/cpu";
/// Each value is alone in its block, so it does not compress although all values are alike.
const LARGE_VALUE_BYTES: u64 = 256 * 1024;
/// More than etcd's limit of 8 GiB.
const LARGE_STORE_BYTES: u64 = 9 << 30;
/// The longest wait for a rebuild.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(900);

/// Like `run`, but without its time limit.
fn measure(benchmark: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(benchmark);
}

/// Runs `sinew bench` against these nodes, and returns its measurement. No request may fail.
pub(crate) async fn bench(endpoints: Vec<String>, flags: &str) -> Value {
    let measurement = run_bench(endpoints, flags).await;
    assert_eq!(measurement["failed"], 0, "{measurement}");
    measurement
}

async fn run_bench(endpoints: Vec<String>, flags: &str) -> Value {
    let mut command = Command::new(binary());
    command.args(["bench", "-w", "json", "--warmup=0", "--endpoints", &endpoints.join(",")]).args(flags.split(' '));
    command.arg(format!("--connections={}", 2 * endpoints.len()));
    let output = tokio::task::spawn_blocking(move || command.output()).await.expect("a thread").expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("a JSON report");
    report["results"][0]["measurements"][0].clone()
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

async fn start(size: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(size, flags).await;
    cluster.settled().await;
    // The leaders move to their preferred nodes within a few election timeouts.
    bench(cluster.endpoints(), &format!("{SPREAD} --rate=300 --duration=5s")).await;
    cluster
}

/// Microseconds of processor time, flushes of the log and bytes sent to peers, of each node since its start.
async fn work(cluster: &Cluster) -> Vec<[f64; 3]> {
    let mut work = Vec::new();
    for at in cluster.running() {
        let metrics = metrics(cluster, at).await;
        let sum = |name| metrics.values(name, "").iter().sum::<f64>();
        let (seconds, flushes) = (sum("process_cpu_seconds_total"), sum("etcd_disk_wal_fsync_duration_seconds_count"));
        work.push([seconds * 1e6, flushes, sum("sinew_peer_sent_bytes_total")]);
    }
    work
}

/// Prints the work per put of the node with the most processor time, from the median of three rounds.
async fn report_busiest(cluster: &Cluster, label: &str, keys: &str, rate: usize) {
    let mut rounds = Vec::new();
    for _ in 0..3 {
        let before = work(cluster).await;
        let load = bench(cluster.endpoints(), &format!("{keys} --rate={rate} --duration=2s")).await;
        let puts = number(&load["operations"]);
        let after = work(cluster).await;
        let per_put =
            before.iter().zip(after).map(|(before, after)| [0, 1, 2].map(|at| (after[at] - before[at]) / puts));
        rounds.extend(per_put.max_by(|a, b| a[0].total_cmp(&b[0])));
    }
    rounds.sort_by(|a, b| a[0].total_cmp(&b[0]));
    let ([cpu, flushes, bytes], size) = (rounds[1], cluster.nodes.len());
    say(&format!("{size} nodes, {label}: {cpu:.0} us, {flushes:.2} flushes, {bytes:.0} bytes sent per put"));
}

/// The puts per second of a closed loop while each node has a CPU quota.
async fn throttled_rate(cluster: &Cluster, keys: &str) -> f64 {
    let set = |group: &Path, file: &str, value: String| std::fs::write(group.join(file), value).expect("a cgroup file");
    let name = |at| Path::new(CPU_CGROUPS).join(format!("sinew-bench-{}-{at}", std::process::id()));
    let groups: Vec<PathBuf> = cluster.running().into_iter().map(name).collect();
    if let Err(error) = groups.iter().try_for_each(std::fs::create_dir) {
        panic!("cannot create a cgroup in {CPU_CGROUPS}: {error}; this benchmark needs root and cgroup version 1");
    }
    for (at, group) in groups.iter().enumerate() {
        set(group, "cpu.cfs_quota_us", QUOTA_US.to_string());
        set(group, "cgroup.procs", cluster.pid(at).to_string());
    }
    let load = bench(cluster.endpoints(), &format!("{keys} --clients={} --duration=5s", 256 * groups.len())).await;
    for (at, group) in groups.iter().enumerate() {
        set(Path::new(CPU_CGROUPS), "cgroup.procs", cluster.pid(at).to_string());
        std::fs::remove_dir(group).expect("an empty cgroup");
    }
    number(&load["ops_per_second"]).round()
}

/// Returns one series of the chart. The clusters take turns, so that a change in the machine's speed affects them all.
async fn measure_throttled(clusters: &[Cluster], label: &str, keys: &str) -> Vec<Value> {
    let mut rates = vec![Vec::new(); clusters.len()];
    for _ in 0..THROTTLED_ROUNDS {
        for (cluster, rounds) in clusters.iter().zip(&mut rates) {
            rounds.push(throttled_rate(cluster, keys).await);
        }
    }
    let point = |(cluster, mut rounds): (&Cluster, Vec<f64>)| {
        let size = cluster.nodes.len();
        say(&format!("{size} nodes, {label}, with a CPU quota: {rounds:.0?} puts per second"));
        rounds.sort_by(f64::total_cmp);
        json!({"series": label, "nodes": size, "ops_per_second": rounds[THROTTLED_ROUNDS / 2], "rounds": rounds})
    };
    clusters.iter().zip(rates).map(point).collect()
}

async fn start_all_sizes(factor: &str) -> [Cluster; 3] {
    let flags = [PARTITIONS, factor];
    [start(3, &flags).await, start(6, &flags).await, start(9, &flags).await]
}

/// Writes the file from which `cargo xtask charts` draws the chart of scale-out.
#[test]
#[ignore = "a benchmark of eleven minutes that needs root; see the head of this file"]
fn throughput_with_cpu_quota() {
    let folder = xtask::root().join("docs/benchmarks");
    std::fs::create_dir_all(&folder).expect("the directory of the results");
    measure(async {
        let clusters = start_all_sizes("--replication-factor=3").await;
        let mut points = measure_throttled(&clusters, "replication factor 3", SPREAD).await;
        points.extend(measure_throttled(&clusters, "all keys in one directory", "--directories=1").await);
        drop(clusters);
        let clusters = start_all_sizes("--replication-factor=all").await;
        points.extend(measure_throttled(&clusters, "replication factor all", SPREAD).await);
        drop(clusters);
        points.extend(measure_throttled(&[start(3, &[]).await], "one partition", SPREAD).await);
        let results = json!({"cores_per_node": QUOTA_US as f64 / 100_000.0, "points": points});
        std::fs::write(folder.join("scale-out.json"), format!("{results:#}\n")).expect("the file of the results");
    });
}

#[test]
#[ignore = "a benchmark of three minutes; see the head of this file"]
fn work_per_node() {
    measure(async {
        for size in [3, 6, 9] {
            let rate = PUTS_PER_NODE * size;
            let cluster = start(size, &[PARTITIONS, "--replication-factor=3"]).await;
            report_busiest(&cluster, "factor 3", SPREAD, rate).await;
            report_busiest(&cluster, "factor 3, the load of 3 nodes", SPREAD, PUTS_PER_NODE * 3).await;
            report_busiest(&cluster, "one directory", "--directories=1", rate).await;
            drop(cluster);
            let cluster = start(size, &[PARTITIONS, "--replication-factor=all"]).await;
            report_busiest(&cluster, "factor all", SPREAD, rate).await;
        }
        let cluster = start(3, &[]).await;
        report_busiest(&cluster, "one partition", SPREAD, PUTS_PER_NODE * 3).await;
    });
}

async fn list(cluster: &Cluster) -> ListNodesResponse {
    let listed = NodesClient::new(cluster.client(0).channel()).list(ListNodesRequest {}).await;
    listed.expect("the list of nodes").into_inner()
}

/// Writes this many bytes that do not compress, and returns the number of puts that failed.
async fn fill(cluster: &Cluster, bytes: u64) -> f64 {
    let keys = bytes / LARGE_VALUE_BYTES;
    // Among so many keys, hardly any is written twice.
    let values = format!("--prefix=large/ --value-size={LARGE_VALUE_BYTES} --keys=1000000000000 --total={keys}");
    let flags = format!("{SPREAD} {values} --clients=12 --duration=1h --timeout=1m");
    let load = run_bench(cluster.endpoints(), &flags).await;
    say(&format!("large puts: errors {}, latency in microseconds {}", load["errors"], load["latency_us"]));
    keys as f64 - number(&load["operations"])
}

/// The number of keys that one replica of each partition records, which may lag just after a write. Counting them with
/// a range would read all the values.
async fn count_keys(cluster: &Cluster) -> u64 {
    let listed = PartitionsClient::new(cluster.client(0).channel()).list(ListPartitionsRequest::default()).await;
    listed.expect("the partitions").into_inner().partitions.iter().map(|partition| partition.keys).sum()
}

#[test]
#[ignore = "a benchmark of two minutes; see the head of this file"]
fn latency_during_moves() {
    measure(async {
        let mut cluster = start(3, &[PARTITIONS, "--replication-factor=3"]).await;
        assert_eq!(fill(&cluster, 1 << 29).await, 0.0);
        let founders = cluster.endpoints();
        let peak = number(&bench(founders.clone(), &format!("{SPREAD} --duration=10s")).await["ops_per_second"]);
        let half = format!("{SPREAD} --rate={:.0} --clients=256 --duration=2s", peak / 2.0);
        let p99_ms = async || number(&bench(founders.clone(), &half).await["latency_us"]["p99"]) / 1e3;
        let steady = async |label: &str| {
            let rounds = [p99_ms().await, p99_ms().await, p99_ms().await, p99_ms().await, p99_ms().await];
            say(&format!("p99 {label}, at {:.0} puts per second: {rounds:.1?} ms", peak / 2.0));
        };
        steady("before the moves").await;
        cluster.join(&[]).await;
        let mut moving = Vec::new();
        while moving.is_empty() || !list(&cluster).await.settled {
            assert!(moving.len() < 100, "the moves do not end");
            moving.push(p99_ms().await);
        }
        say(&format!("p99 during the moves: {moving:.1?} ms"));
        steady("after the moves").await;
    });
}

/// Writes one key again and again until `is_done`, and returns the longest time between two acknowledgements.
async fn longest_pause(client: Client, key: String, is_done: &Cell<bool>) -> Duration {
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    while !is_done.get() {
        client.put(&key, "").await.expect("a put");
        longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    longest
}

/// Prints the duration of `work`, and the longest pause of any of 64 writers, each in a directory of its own.
async fn report_pauses(cluster: &Cluster, label: &str, work: impl Future<Output = ()>) {
    let (is_done, started, clients) = (Cell::new(false), Instant::now(), cluster.clients());
    let writer = |nth: usize| longest_pause(clients[nth % clients.len()].clone(), format!("writer{nth}/key"), &is_done);
    let (pauses, ()) = tokio::join!(join_all((0..64).map(writer)), async {
        work.await;
        // Members switch to the new partitions after the command has seen them.
        tokio::time::sleep(Duration::from_secs(2)).await;
        is_done.set(true);
    });
    say(&format!("{label}: {:.0?}, longest pause {:.0?}", started.elapsed(), pauses.iter().max().expect("a writer")));
}

#[test]
#[ignore = "a benchmark of five minutes; see the head of this file"]
fn pauses_during_growth() {
    measure(async {
        let cluster = Cluster::start(3).await;
        let keys = "--keys=1000000000000 --total=1000000 --value-size=100 --clients=256 --duration=1h";
        bench(cluster.endpoints(), &format!("{SPREAD} {keys}")).await;
        say(&format!("{} keys", count_keys(&cluster).await));
        report_pauses(&cluster, "no change", tokio::time::sleep(Duration::from_secs(20))).await;
        for count in ["8", "16"] {
            let mut grow = cluster.client_command(0, &["partition", "grow", "--to", count]);
            let growing = async {
                let status = tokio::task::spawn_blocking(move || grow.status()).await;
                assert!(status.expect("a thread").expect("it starts").success());
            };
            report_pauses(&cluster, &format!("growth to {count} partitions"), growing).await;
        }
        say(&format!("{} keys", count_keys(&cluster).await));
    });
}

/// Prints the stored size and the peak of resident memory of each node.
async fn report_sizes(cluster: &Cluster) {
    let listed = list(cluster).await;
    for at in cluster.running() {
        let node = listed.nodes.iter().find(|node| node.name == cluster.nodes[at].name).expect("a member");
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(at))).expect("a process");
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak").trim();
        say(&format!(
            "{}: {} replicas, {} MiB stored, at most {peak} resident",
            node.name,
            node.replicas,
            node.bytes >> 20
        ));
    }
}

#[test]
#[ignore = "needs 60 GiB of disk space and half an hour; see the head of this file"]
fn more_data_than_any_node_holds() {
    measure(async {
        let space = rustix::fs::statvfs(std::env::temp_dir()).expect("the temporary directory");
        assert!(space.f_bavail * space.f_frsize > 60 << 30, "less than 60 GiB are free: set TMPDIR to a larger disk");
        let mut cluster = start(6, &[PARTITIONS, "--replication-factor=3", "--quota-backend-bytes=10737418240"]).await;
        let (started, small_keys) = (Instant::now(), count_keys(&cluster).await);
        let failed = fill(&cluster, LARGE_STORE_BYTES).await;
        say(&format!("{} MiB written in {:.0?}", LARGE_STORE_BYTES >> 20, started.elapsed()));
        report_sizes(&cluster).await;

        let grace = ConfigureNodesRequest { grace_period_ms: Some(10_000), ..Default::default() };
        NodesClient::new(cluster.client(0).channel()).configure(grace).await.expect("a shorter grace period");
        cluster.kill(5);
        let killed = Instant::now();
        let is_rebuilt = |listed: ListNodesResponse| {
            listed.settled && listed.nodes.iter().any(|node| node.state() == State::Dead && node.replicas == 0)
        };
        while !is_rebuilt(list(&cluster).await) {
            assert!(killed.elapsed() < REBUILD_TIMEOUT, "{:?}", list(&cluster).await);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        say(&format!("rebuilt {:.0?} after the kill, with a grace period of 10 s", killed.elapsed()));
        report_sizes(&cluster).await;
        // Checked last, so that a long run yields its other figures.
        assert_eq!(failed, 0.0, "puts failed");
        assert_eq!(count_keys(&cluster).await, small_keys + LARGE_STORE_BYTES / LARGE_VALUE_BYTES);
    });
}

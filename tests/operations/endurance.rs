//! A cluster under a steady load, with shortened periods, must not use more and more of its machine.
//!
//! In each round, a node joins, that node leaves, and the third member restarts, each under the same amount of load.
//! The load then pauses for a sample. Only processes that never restart are measured, because a restart hides a leak.
//!
//! The load is a sliding log under `partition auto`, leases, watches, a schedule, and a backup with a retention. The
//! test fails if the mean of a measure in the last quarter is more than a fifth above that in the second, or if splits,
//! merges, compactions, jobs or the backup have stopped. Idle CPU time is relative to that of a new, empty member.
//!
//! In a run of a few minutes, buffers and the archive are still filling, which also counts as growth. Some bounded
//! buffers, such as the index of the write-ahead log, take more than an hour to fill.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use api::sinew::v1::JoinTokenRequest;
use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::Status;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints};
use crate::support::background::Background;
use crate::support::client::{Client, put_request, revision};
use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::jobs::{self, job};
use crate::support::metrics::metrics;
use crate::support::migrate::start_follower;
use crate::support::partitions::{partition, wait_for_removal};
use crate::support::resources::{CpuTimes, disk_bytes, memory_bytes, open_files, threads};
use crate::support::scenario::{SCENARIO_TIMEOUT, eventually, random_value, run_with_timeout, say, seed, skip};
use crate::support::watch::{Stream, prefix};

const FLAGS: [&str; 4] =
    ["--auto-compaction-retention=20s", "--scrub-interval=1m", "--corrupt-check-time=1m", "--cache-bytes=4194304"];
/// Otherwise the freed buffers of the last snapshot, which are most of a backup's memory, count in some samples.
const PURGE_AT_ONCE: (&str, &str) = ("MIMALLOC_PURGE_DELAY", "0");
/// Each round creates a token, and a cluster allows only 64 valid ones.
const JOIN_TOKEN: JoinTokenRequest = JoinTokenRequest { ttl_ms: 600_000 };
const MEASURED: [usize; 2] = [0, 1];
const RESTARTED: usize = 2;
/// One for each quarter.
const ROUNDS_MIN: usize = 4;
/// The time for the setup, the last round and the final checks, after which the scenario counts as stuck.
const EXTRA_TIMEOUT: Duration = SCENARIO_TIMEOUT.saturating_mul(3);

const LOG: &str = "log/";
const ENTRY_BYTES: u64 = 2000;
/// The entries that the sliding log keeps, which are three times the size at which a partition is split.
const ENTRIES_KEPT: u64 = 750;
const BATCH_ENTRIES: u64 = 10;
const BATCH_PAUSE: Duration = Duration::from_millis(400);
const BATCHES_PER_STEP: usize = 10;
const LEASE_TTL_S: i64 = 3;

/// As long as the longest interval of the frequent tasks, so that each of them runs in every window.
const IDLE_WINDOW: Duration = Duration::from_secs(3);
const IDLE_WINDOWS: usize = 3;
const GROWTH_MAX: f64 = 1.2;

/// The name and the value of each measure, always in the same order.
type Sample = Vec<(&'static str, u64)>;

/// Appends entries and deletes the oldest, with leases and watches. One watch lasts for the whole scenario.
struct SlidingLog {
    writer: Client,
    /// The member that serves the watches.
    endpoint: String,
    watch: Stream,
    prng: base::Prng,
    appended: u64,
}

impl SlidingLog {
    async fn start(cluster: &Cluster) -> Self {
        let mut watch = Stream::open(&cluster.client(1)).await;
        watch.created(prefix(LOG)).await;
        let endpoint = cluster.nodes[1].endpoint();
        let mut log = Self { writer: cluster.client(0), endpoint, watch, prng: seed(0), appended: 0 };
        while log.appended < ENTRIES_KEPT {
            log.append_batch().await;
        }
        log
    }

    async fn run_step(&mut self) {
        for _ in 0..BATCHES_PER_STEP {
            // Like a client that crashes, this one neither cancels its watch nor revokes its lease.
            let visitor = Client::new(&self.endpoint);
            let mut watch = Stream::open(&visitor).await;
            watch.created(prefix(LOG)).await;
            let key = format!("lease/{}", self.appended);
            retry("a put with a lease", || async {
                let lease = visitor.grant(LEASE_TTL_S).await?;
                visitor.put_request(PutRequest { lease, ..put_request(&key, "v") }).await?;
                visitor.keep_alive(lease).await
            })
            .await;

            self.append_batch().await;
            let range_end = entry_key(self.appended - ENTRIES_KEPT).into();
            let oldest = DeleteRangeRequest { key: LOG.into(), range_end, ..Default::default() };
            retry("a delete", || async { self.writer.kv().delete_range(oldest.clone()).await }).await;
            sleep(BATCH_PAUSE).await;
        }
    }

    /// Returns when the watch has reported every new entry.
    async fn append_batch(&mut self) {
        let mut unreported = BTreeSet::new();
        let mut puts = Vec::new();
        let writer = &self.writer;
        for _ in 0..BATCH_ENTRIES {
            let key = entry_key(self.appended);
            let value = random_value(&mut self.prng, ENTRY_BYTES);
            unreported.insert(key.clone().into_bytes());
            puts.push(async move { retry("an append", || writer.put(&key, value.clone())).await });
            self.appended += 1;
        }
        join_all(puts).await;
        while !unreported.is_empty() {
            let response = self.watch.next().await;
            assert!(!response.canceled, "{response:?}");
            for pair in response.events.into_iter().filter_map(|event| event.kv) {
                unreported.remove(&pair.key[..]);
            }
        }
    }
}

/// A cluster with its clients.
struct Site {
    log: SlidingLog,
    backup: Background,
    worker: Background,
    /// The worker appends a byte for each job.
    finished_jobs: tempfile::NamedTempFile,
    archive: TestArchive,
    cluster: Cluster,
}

impl Site {
    /// `wrapper` runs the member that serves the watches.
    async fn start(wrapper: &[&str]) -> Self {
        let mut cluster = Cluster::prepare(3, &FLAGS);
        cluster.nodes[1].wrapper = wrapper.iter().map(ToString::to_string).collect();
        for at in 0..3 {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        fill_write_ahead_logs(&cluster).await;
        let log = SlidingLog::start(&cluster).await;
        partition(&cluster, 0, &["auto", "--split-bytes=500kB", "--merge-after=3s"]).await;

        let archive = TestArchive::in_directory();
        let periods = "--flush-every=1s --snapshot-every=20s --retention=1m";
        let command = format!("backup run {} {periods} {}", archive.url, endpoints(&cluster));
        let backup = start_follower(&command, &[PURGE_AT_ONCE]);
        backup.prints(RESTORABLE).await;

        let tasks = file("1\n");
        administer(&cluster, &["job", "schedule", "tick", "--cron=* * * * *", "--keep=1m", "-f", path(&tasks)]).await;
        let finished_jobs = file("");
        let script = format!("echo >> {}", path(&finished_jobs));
        let worker = jobs::start(job(&cluster, &["work", "tick", "--", "sh", "-c", &script]));
        Self { log, backup, worker, finished_jobs, archive, cluster }
    }

    async fn run_round(&mut self, round: usize) {
        let Self { cluster, log, .. } = self;
        let (joined, ()) = tokio::join!(cluster.join_with_token(JOIN_TOKEN, &FLAGS), log.run_step());
        cluster.settled().await;
        tokio::join!(remove(cluster, joined), log.run_step());
        tokio::join!(restart(cluster, round.is_multiple_of(2)), log.run_step());
        cluster.settled().await;
        for process in [&mut self.backup, &mut self.worker] {
            assert_eq!(process.exited(), None, "{}", process.output());
        }
    }

    async fn sample(&self) -> Sample {
        let pids = MEASURED.map(|at| self.cluster.pid(at));
        let backup = self.backup.pid().as_raw_nonzero().get();
        // The lower of two readings counts, because one may coincide with a snapshot.
        let backup_bytes = memory_bytes(backup);
        let idle_cpu = idle_cpu_percent(&pids).await;
        wait_for_removal(&self.cluster).await;
        let mut series = 0;
        for at in MEASURED {
            series += metrics(&self.cluster, at).await.0.lines().filter(|line| !line.starts_with('#')).count() as u64;
        }
        let sum = |measure: fn(i32) -> u64| pids.into_iter().map(measure).sum::<u64>();
        vec![
            ("memory KiB", sum(memory_bytes) / 1024),
            ("threads", sum(threads)),
            ("open files", sum(open_files)),
            ("disk KiB", self.disk_kib("").saturating_sub(self.disk_kib("RESERVE"))),
            ("series", series),
            ("idle CPU %", idle_cpu),
            ("backup memory KiB", memory_bytes(backup).min(backup_bytes) / 1024),
            ("backup files", open_files(backup)),
            ("archive KiB", disk_bytes(Path::new(&self.archive.url)) / 1024),
        ]
    }

    /// The size of this part of the measured members' data directories.
    fn disk_kib(&self, part: &str) -> u64 {
        MEASURED.iter().map(|at| disk_bytes(&self.cluster.nodes[*at].data_dir.join(part)) / 1024).sum()
    }

    /// Counters that must keep rising. Work that has stopped would not leak either.
    async fn progress(&self) -> Sample {
        let metrics = metrics(&self.cluster, 0).await;
        vec![
            ("splits", metrics.sum("sinew_splits_finished") as u64),
            ("merges", metrics.sum("sinew_merges_finished") as u64),
            ("compacted", metrics.sum("etcd_debugging_mvcc_compact_revision") as u64),
            ("jobs", fs::metadata(self.finished_jobs.path()).expect("a file").len()),
        ]
    }
}

/// Runs rounds for at least `duration`, and returns the measures that have grown too much.
async fn endure(duration: Duration, wrapper: &[&str]) -> Vec<&'static str> {
    let mut site = Site::start(wrapper).await;
    let started = Instant::now();
    let mut samples = Vec::new();
    let mut progress = Vec::new();
    while samples.len() < ROUNDS_MIN || started.elapsed() < duration {
        site.run_round(samples.len()).await;
        let sample = site.sample().await;
        let counters = site.progress().await;
        let engine = [("engine KiB", site.disk_kib("engine"))];
        let figures = sample.iter().chain(&engine).chain(&counters).map(|(name, value)| format!("{name} {value}"));
        say(&format!("{:>5} s: {}", started.elapsed().as_secs(), figures.collect::<Vec<_>>().join(", ")));
        samples.push(sample);
        progress.push(counters);
    }
    let grown = grown(&samples);

    // Even the shortest run then spans more than the minute between two jobs.
    let earlier = &progress[progress.len() - ROUNDS_MIN.max(progress.len() / 4)];
    for ((name, before), (_, after)) in earlier.iter().zip(site.progress().await) {
        assert!(after > *before, "`{name}` has stayed at {before}");
    }
    let last = retry("a put", || site.log.writer.put("last", "v")).await;
    site.archive.reaches(revision(last.header.as_ref())).await;
    grown
}

/// The measures whose mean in the last quarter exceeds that in the second by more than a fifth. Prints all means.
fn grown(samples: &[Sample]) -> Vec<&'static str> {
    let quarter = samples.len() / 4;
    let mut grown = Vec::new();
    for (at, (name, _)) in samples[0].iter().enumerate() {
        let mean = |part: &[Sample]| part.iter().map(|sample| sample[at].1 as f64).sum::<f64>() / quarter as f64;
        let second = mean(&samples[quarter..2 * quarter]);
        let last = mean(&samples[samples.len() - quarter..]);
        say(&format!("{name}: {second:.1} in the second quarter, {last:.1} in the last ({:.2}x)", last / second));
        if last > second * GROWTH_MAX {
            grown.push(*name);
        }
    }
    grown
}

/// The CPU time of idle processes, as a percentage of that of a new and empty member at the same time. The time itself
/// depends on what else the machine does. The quietest window counts, since others may have a merge or a snapshot.
async fn idle_cpu_percent(pids: &[i32]) -> u64 {
    let control = Cluster::start(1).await;
    let read = || [CpuTimes::of(pids), CpuTimes::of(&[control.pid(0)])];
    // The new member prepares its files, and the last leases expire.
    sleep(IDLE_WINDOW).await;
    let mut windows = Vec::new();
    for _ in 0..IDLE_WINDOWS {
        let before = read();
        sleep(IDLE_WINDOW).await;
        let after = read();
        windows.push([0, 1].map(|at| after[at].nanoseconds_since(&before[at])));
    }
    let [measured, reference] = windows.into_iter().min().expect("a window");
    100 * measured / reference.max(1)
}

/// A log grows to 16 segments before it rewrites the entries of an idle group, and then reuses their files. The light
/// load would reach that size only in the middle of the run, which would look like a leak.
async fn fill_write_ahead_logs(cluster: &Cluster) {
    let client = cluster.client(0);
    let write = async |megabytes: usize| {
        for _ in 0..megabytes {
            retry("a large put", || client.put(LOG, vec![0; 1_000_000])).await;
        }
        revision(retry("a delete", || client.delete(LOG)).await.header.as_ref())
    };
    write(8).await;
    partition(cluster, 0, &["split", "--at", LOG]).await;
    let last = write(200).await;
    // Later splits must not copy this history.
    administer(cluster, &["compaction", "--physical", &last.to_string(), "--command-timeout=1m"]).await;
    administer(cluster, &["defrag", "--cluster", "--command-timeout=1m"]).await;
}

async fn remove(cluster: &mut Cluster, at: usize) {
    administer(cluster, &["node", "remove", &cluster.nodes[at].name, "--no-wait"]).await;
    cluster.wait_exit(at).await;
    assert!(cluster.output(at).contains("was removed from the cluster"), "node {at} stopped for another reason");
    fs::remove_dir_all(&cluster.nodes[at].data_dir).expect("a data directory");
    fs::remove_file(&cluster.nodes[at].log).expect("a log");
}

async fn restart(cluster: &mut Cluster, is_graceful: bool) {
    if is_graceful {
        cluster.terminate(RESTARTED);
        assert!(cluster.wait_exit(RESTARTED).await.success());
    } else {
        cluster.kill(RESTARTED);
    }
    cluster.restart(RESTARTED);
    cluster.wait_ready().await;
}

/// Repeats a command until it succeeds.
async fn administer(cluster: &Cluster, arguments: &[&str]) {
    eventually(&arguments.join(" "), || async {
        let ran = cluster.command(0, arguments).await;
        if ran.code == Some(0) { Ok(()) } else { Err(format!("{ran:?}")) }
    })
    .await;
}

/// Repeats a request that may fail during an election.
async fn retry<T, F: Future<Output = Result<T, Status>>>(what: &str, request: impl Fn() -> F) -> T {
    eventually(what, || async { request().await.map_err(|status| status.to_string()) }).await
}

fn entry_key(number: u64) -> String {
    format!("{LOG}{number:010}")
}

#[test]
fn only_growth_of_more_than_a_fifth_after_the_first_quarter_is_a_leak() {
    let is_leak = |values: [u64; 8]| grown(&values.map(|value| vec![("measure", value)])) == ["measure"];
    assert!(is_leak([100, 100, 100, 100, 100, 100, 121, 121]));
    assert!(!is_leak([1, 50, 100, 100, 500, 500, 100, 138]));
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_planted_leak_is_found() {
        if !base::planted::IS_AVAILABLE || std::env::var_os("SINEW_TEST_BINARY").is_some() {
            return skip("only the debug build has the planted leak");
        }
        run_with_timeout(EXTRA_TIMEOUT, async {
            let grown = endure(Duration::ZERO, &["env", "PLANTED_LEAK=1"]).await;
            for leaked in ["memory KiB", "threads", "open files"] {
                assert!(grown.contains(&leaked), "`{leaked}` is not among {grown:?}");
            }
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_steady_load_uses_steady_resources() {
        let minutes = std::env::var("SINEW_TEST_MINUTES").map_or(60, |text| text.parse().expect("SINEW_TEST_MINUTES"));
        let duration = Duration::from_mins(minutes);
        run_with_timeout(duration + EXTRA_TIMEOUT, async {
            let grown = endure(duration, &[]).await;
            assert!(grown.is_empty(), "these have grown by more than a fifth: {grown:?}");
        });
    }
}

//! The operations of the scenario `size`. Each prepares the store, measures one step and prints its row.
//!
//! Invariant: an operation leaves all keys in place and all members running, so that any selection can follow it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::client::{Client, range_request};
use super::data::{Compression, Data, prefix};
use super::meter::{self, Costs, Counters, MEMBERS};
use super::{POLL_INTERVAL, check_signal, sleep, wait};
use crate::bench::figures::number;
use crate::bench::scenario::{Run, items, metrics, report};
use crate::cluster::{Cluster, Process, clear, free_ports};
use crate::http::get;
use crate::output_of;

/// Without a quota, because releases differ in what it counts.
const SERVE: [&str; 2] = ["serve", "--quota-backend-bytes=-1"];
/// The subdirectory for the files of commands, including temporary ones.
const FILES: &str = "files";
/// The time that a member gets for its cleanup after a compaction or a split.
const CLEANUP_PERIOD: Duration = Duration::from_secs(60);
/// Background work has ended once less than [`IDLE_BYTES_MAX`] are written in this time. Reads do not count, because
/// `partition auto` never stops sampling.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
const IDLE_BYTES_MAX: u64 = 2_000_000;
/// The interval of polls that cost the members some CPU time.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// At this pace, the history between two compactions is 5 % of the data.
const OVERWRITE_SECONDS: f64 = 600.0;
const PAGE_KEYS: u64 = 500;
const UNRELATED_WRITES: u64 = 3000;
/// How long the checked load continues once a new member serves reads.
const JOINED_PERIOD: Duration = Duration::from_secs(10);
/// The time between the start of `defrag` and SIGTERM.
const STOP_DELAY: Duration = Duration::from_millis(500);
/// The default `--split-bytes` of 512 MiB, relative to 4 GB.
const SPLIT_SHARE: f64 = (512 << 20) as f64 / 4e9;

pub(in crate::bench) struct Operation {
    pub(in crate::bench) name: &'static str,
    /// The disk space that it needs, as a multiple of data that compresses twofold.
    pub(super) disk_factor: u64,
    /// The operation that must run just before.
    pub(super) follows: Option<&'static str>,
    pub(super) compression: Compression,
    measure: fn(&mut Store) -> Result<(), String>,
}

/// In the order in which they run. `split` cannot be undone, and so is the last one of its store.
pub(in crate::bench) const OPERATIONS: &[Operation] = &[
    // Every store is loaded, and prints that row.
    Operation::new("load", 2, |_| Ok(())),
    Operation::new("restore", 3, restore),
    Operation::new("hashkv", 2, |store| store.measure_command("hashkv", "endpoint hashkv")),
    Operation::new("backup", 5, backup),
    Operation::new("extract", 7, extract).after("backup"),
    Operation::new("overwrite", 3, overwrite),
    Operation::new("page", 3, page).after("overwrite"),
    Operation::new("defrag", 3, defrag),
    Operation::new("stop", 3, stop),
    Operation::new("delete", 3, delete),
    Operation::new("split", 5, split),
    Operation { compression: Compression::Tenfold, ..Operation::new("join", 2, join) },
];

/// A running cluster that holds the data. Requests go to its first member.
pub(super) struct Store<'a> {
    run: &'a Run<'a>,
    data: &'a Data,
    folder: PathBuf,
    cluster: Cluster,
}

impl Operation {
    const fn new(name: &'static str, disk_factor: u64, measure: fn(&mut Store) -> Result<(), String>) -> Self {
        Self { name, disk_factor, follows: None, compression: Compression::Twofold, measure }
    }

    const fn after(self, name: &'static str) -> Self {
        Self { follows: Some(name), ..self }
    }
}

impl<'a> Store<'a> {
    pub(super) fn load(run: &'a Run, data: &'a Data, folder: &Path) -> Result<Self, String> {
        let folder = folder.canonicalize().map_err(|cause| format!("{}: {cause}", folder.display()))?;
        let cluster = Cluster::start(&run.options.binary, &folder.join(MEMBERS), 1, &SERVE, false)?;
        let mut store = Self { run, data, folder, cluster };
        let costs = store.serving(|store| store.client().fill(data, 0..data.keys).and_then(|()| wait_until_idle()))?;
        store.report("load", &costs, &written_per(&costs, data.bytes, "loaded"))?;
        Ok(store)
    }

    pub(super) fn measure(&mut self, operation: &Operation) -> Result<(), String> {
        if operation.follows.is_none() {
            clear(&self.folder.join(FILES))?;
        }
        (operation.measure)(self).map_err(|cause| format!("{}: {cause}", operation.name))
    }

    /// Measures `work` beside the small client.
    fn serving(&mut self, work: impl FnOnce(&mut Self) -> Result<(), String>) -> Result<Costs, String> {
        self.costs(Some(self.client()), work)
    }

    fn costs(
        &mut self,
        client: Option<Client>,
        work: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<Costs, String> {
        let (before, folder) = (self.received_bytes()?, self.folder.clone());
        let mut costs = meter::measure(&folder, client, || work(self))?;
        let since = |sum, (pid, bytes)| sum + bytes - before.get(&pid).unwrap_or(&0.0);
        costs.received_bytes = self.received_bytes()?.into_iter().fold(0.0, since);
        Ok(costs)
    }

    /// What each running member has received, by its process id.
    fn received_bytes(&self) -> Result<BTreeMap<u32, f64>, String> {
        let names = ["sinew_peer_received_bytes_total", "etcd_network_client_grpc_received_bytes_total"];
        let running = meter::children()?;
        let members = self.cluster.pids().zip(self.cluster.http_ports()).filter(|(pid, _)| running.contains(pid));
        members.map(|(pid, port)| Ok((pid, metrics(port, names)?.iter().sum()))).collect()
    }

    fn measure_command(&mut self, name: &str, arguments: &str) -> Result<(), String> {
        let costs = self.serving(|store| store.execute(arguments))?;
        self.report(name, &costs, "")
    }

    /// Measures one read, which must return the keys with these numbers.
    fn measure_range(&mut self, name: &str, request: &Value, numbers: &[u64]) -> Result<(), String> {
        let mut response = Value::Null;
        let costs = self.serving(|store| store.client().call("kv/range", request).map(|body| response = body))?;
        let found = items(&response["kvs"]).filter_map(|pair| pair["key"].as_str());
        if !found.eq(numbers.iter().map(|number| self.encoded_key(*number))) {
            return Err(format!("the response does not have the keys {numbers:?}"));
        }
        self.report(name, &costs, &format!("keys returned: {}", numbers.len()))
    }

    fn encoded_key(&self, number: u64) -> String {
        BASE64.encode(self.data.key(number))
    }

    fn report(&self, name: &str, costs: &Costs, result: &str) -> Result<(), String> {
        report(&costs.row(name, self.data.bytes, result))
    }

    fn client(&self) -> Client {
        Client { port: self.cluster.http_ports()[0] }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.join(FILES).join(name)
    }

    /// Starts a subcommand of `sinew`, without a practical timeout.
    fn spawn(&self, arguments: &str) -> Result<Process, String> {
        let (endpoints, files) = (self.cluster.endpoints(), self.folder.join(FILES));
        let mut command = self.run.command(&format!("{arguments} --endpoints={endpoints} --command-timeout=24h"));
        Process::spawn(command.env("TMPDIR", &files), &self.run.data.join("command.log"))
    }

    fn execute(&self, arguments: &str) -> Result<(), String> {
        let mut process = self.spawn(arguments)?;
        wait(&format!("`sinew {arguments}`"), POLL_INTERVAL, || process.has_exited())
    }

    /// Overwrites a tenth of the data and compacts, so that there is space to reclaim.
    fn make_garbage(&self) -> Result<(), String> {
        self.client().overwrite(self.data, self.data.bytes / 10, Duration::ZERO)?;
        self.client().compact()
    }

    fn stop_member(&mut self, at: usize) -> Result<(), String> {
        self.cluster.terminate(at)?;
        wait("a member to stop", POLL_INTERVAL, || self.cluster.has_stopped(at))
    }

    fn restart_member(&mut self, at: usize) -> Result<(), String> {
        self.cluster.restart(at)?;
        wait("a member to serve reads", POLL_INTERVAL, || self.cluster.is_healthy(at))
    }
}

/// Replaces the store by a restored one.
fn restore(store: &mut Store) -> Result<(), String> {
    let snapshot = store.file("saved.snap");
    store.execute(&format!("snapshot save {}", snapshot.display()))?;
    let members = store.folder.join(MEMBERS);
    store.cluster.kill(0);
    clear(&members)?;
    let costs = store.costs(None, |store| {
        store.cluster = Cluster::restore(&snapshot, &store.run.options.binary, &members, &SERVE)?;
        Ok(())
    })?;
    store.report("restore", &costs, "")?;
    fs::remove_file(&snapshot).map_err(|cause| format!("removing {}: {cause}", snapshot.display()))
}

/// Measures the first snapshot. The archive then gets some changes, for `extract` to replay.
fn backup(store: &mut Store) -> Result<(), String> {
    let (archive, port, mut process) = (store.file("archive"), free_ports(1)?[0], None);
    clear(&archive)?;
    let costs = store.serving(|store| {
        let arguments = format!("backup run {} --listen-metrics-urls=http://127.0.0.1:{port}", archive.display());
        let process = process.insert(store.spawn(&arguments)?);
        wait("the first snapshot", POLL_INTERVAL, || process.has_exited().map(|_| get(port, "/readyz").is_ok()))
    })?;
    let list = || store.run.json(&store.cluster.endpoints(), &format!("backup list {}", archive.display()));
    let share = number(&list()?, "/bytes")? / store.data.bytes as f64;
    store.report("backup", &costs, &format!("the archive has {share:.2} of the live data"))?;

    store.client().overwrite(store.data, store.data.bytes / 100, Duration::ZERO)?;
    let revision = store.client().put_small(0)?;
    wait("the changes to be archived", STATUS_INTERVAL, || {
        process.as_mut().map(Process::has_exited).transpose()?;
        Ok(items(&list()?["ranges"]).any(|range| range["to"]["revision"].as_u64() >= Some(revision)))
    })
}

fn extract(store: &mut Store) -> Result<(), String> {
    let (archive, snapshot) = (store.file("archive"), store.file("extracted.snap"));
    store.measure_command("extract", &format!("backup extract {} {}", archive.display(), snapshot.display()))
}

/// Overwrites as many bytes as the store has, and includes the cleanup.
fn overwrite(store: &mut Store) -> Result<(), String> {
    let duration = Duration::from_secs_f64(store.run.options.round_seconds.unwrap_or(OVERWRITE_SECONDS));
    let mut bytes = 0;
    let costs = store.serving(|store| {
        bytes = store.client().overwrite(store.data, store.data.bytes, duration)?;
        store.client().compact()?;
        sleep(CLEANUP_PERIOD)?;
        wait_until_idle()
    })?;
    store.report("overwrite", &costs, &written_per(&costs, bytes, "overwritten"))
}

/// Reads the second page of a list, at a revision that unrelated writes have followed.
fn page(store: &mut Store) -> Result<(), String> {
    let (client, first) = (store.client(), store.data.numbers("pods").start + PAGE_KEYS);
    let mut request = range_request("pods", json!({ "limit": PAGE_KEYS, "revision": client.put_small(0)? }));
    request["key"] = store.encoded_key(first).into();
    (0..UNRELATED_WRITES).try_for_each(|nth| check_signal().and_then(|()| client.put_small(nth).map(drop)))?;
    wait_until_idle()?;
    store.measure_range("page", &request, &(first..first + PAGE_KEYS).collect::<Vec<_>>())
}

fn defrag(store: &mut Store) -> Result<(), String> {
    store.make_garbage()?;
    store.measure_command("defrag", "defrag")
}

/// Measures the time from SIGTERM to the exit.
fn stop(store: &mut Store) -> Result<(), String> {
    store.make_garbage()?;
    let mut defrag = store.spawn("defrag")?;
    sleep(STOP_DELAY)?;
    let result = if defrag.has_exited()? { "**defrag had already finished**" } else { "during defrag" };
    let costs = store.costs(None, |store| store.stop_member(0).map(|()| drop(defrag)))?;
    store.report("stop", &costs, result)?;
    store.restart_member(0)?;
    wait_until_idle()
}

/// Deletes a tenth of the keys and compacts. Reads their range a minute later, and then writes them again.
fn delete(store: &mut Store) -> Result<(), String> {
    let costs = store.serving(|store| {
        store.execute(&format!("del --prefix {} --in-parts", prefix("events")))?;
        store.client().compact()?;
        sleep(CLEANUP_PERIOD)
    })?;
    store.report("delete", &costs, "a tenth of the keys")?;
    store.measure_range("empty", &range_request("events", json!({})), &[])?;
    store.client().fill(store.data, store.data.numbers("events"))?;
    wait_until_idle()
}

/// Includes the removal of the retired groups, and the cleanup.
fn split(store: &mut Store) -> Result<(), String> {
    let (client, started) = (store.client(), Instant::now());
    let (mut busy_at, mut splits) = (started, 0.0);
    let costs = store.serving(|store| {
        store.execute(&format!("partition auto --split-bytes={:.0}", store.data.bytes as f64 * SPLIT_SHARE))?;
        wait("the splits", STATUS_INTERVAL, || {
            let [finished, retired] = metrics(client.port, ["sinew_splits_finished", "sinew_groups_retired"])?;
            let is_settled = client.call("sinew/nodes/list", &json!({}))?["settled"] == true;
            if finished == 0.0 || finished > splits || retired > 0.0 || !is_settled {
                (busy_at, splits) = (Instant::now(), finished);
            }
            Ok(busy_at.elapsed() > CLEANUP_PERIOD)
        })?;
        wait_until_idle()
    })?;
    let partitions = number(&store.run.json(&store.cluster.endpoints(), "status")?, "/partitions")?;
    let written = written_per(&costs, store.data.bytes, "replicated");
    store.report("split", &costs, &format!("{written}; {partitions} partitions after {:.0?}", busy_at - started))
}

/// Measures the addition of a second member under the load of `sinew check cluster`, and then compares the members.
fn join(store: &mut Store) -> Result<(), String> {
    let token = output_of(&mut store.run.command(&format!("node token --endpoints={}", store.cluster.endpoints())))?;
    let history = store.run.data.join("history.jsonl");
    let mut check = store.spawn(&format!("check cluster --duration=24h --rate=100 --record={}", history.display()))?;
    let started = Instant::now();
    let mut joined_after = Duration::ZERO;
    let costs = store.serving(|store| {
        store.cluster.begin_join(&store.run.options.binary, &SERVE, token.trim())?;
        wait("the new member to serve reads", STATUS_INTERVAL, || {
            if check.has_exited() != Ok(false) {
                return Err("`sinew check cluster` has ended early: see command.log".to_owned());
            }
            store.cluster.is_healthy(1)
        })?;
        joined_after = started.elapsed();
        sleep(JOINED_PERIOD)?;
        check.interrupt()?;
        wait("the verdict of `sinew check cluster` in command.log", POLL_INTERVAL, || check.has_exited())?;
        wait_until_idle()
    })?;
    store.report("join", &costs, &format!("serves after {joined_after:.1?}; the history is possible"))?;

    let revision = store.client().put_small(0)?;
    wait("the new member to apply the last write", POLL_INTERVAL, || store.cluster.is_healthy(1))?;
    let arguments = format!("endpoint hashkv --rev={revision} --command-timeout=24h");
    let responses = store.run.json(&store.cluster.endpoints(), &arguments)?;
    match items(&responses).map(|response| response["HashKV"]["hash"].as_u64()).collect::<Vec<_>>()[..] {
        [Some(first), Some(second)] if first == second => Ok(()),
        _ => Err(format!("the members have different data: {responses}")),
    }
}

fn written_per(costs: &Costs, bytes: u64, kind: &str) -> String {
    format!("{:.1} bytes written per byte {kind}", costs.counters.written_bytes as f64 / bytes as f64)
}

/// Waits for the members' background work, so that it counts towards the operation that has caused it.
fn wait_until_idle() -> Result<(), String> {
    wait("the members to become idle", Duration::ZERO, || {
        let before = Counters::read()?;
        sleep(IDLE_PERIOD)?;
        Ok(Counters::read()?.since(before).written_bytes < IDLE_BYTES_MAX)
    })
}

//! The benchmarks with a method of their own, and what they share. They print figures, and fail only if a request fails
//! or the cluster is not in the state that they measure.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::options::Options;
use super::{distance, elastic, failover, floods, kubernetes, limits, queues, recovery, scale_out, size};
use crate::cluster::clear;
use crate::deployment::{Deployment, Setup};
use crate::http::get;
use crate::{output_of, target};

/// As many directories as `sinew bench` supports, so that all partitions get about the same load.
pub(super) const SPREAD: &str = "--directories=1000";
pub(super) const FACTOR_3: &str = "--partitions=64 --replication-factor=3";
pub(super) const HASHED: &str = "--partitions=16 --partition-rule==keys --replication-factor=3";
/// The longest wait for anything but a rebuild.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    measure: fn(&Run) -> Result<(), String>,
    uses_etcd: bool,
}

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("scale-out", "puts per second of nodes with CPU quotas", scale_out::throughput),
    Scenario::new("kubernetes", "the store of a Kubernetes API server", kubernetes::measure).with_etcd(),
    Scenario::new("failover", "the pause of writes after the leader is killed", failover::pauses).with_etcd(),
    Scenario::new("distance", "requests and operations with 50 ms between nodes", distance::measure).with_etcd(),
    Scenario::new("floods", "a small client's latency beside a greedy one", floods::latencies).with_etcd(),
    Scenario::new("recovery", "the rate ten seconds after a disturbance", recovery::rates),
    Scenario::new("limits", "the accuracy of rates and quotas", limits::measure),
    Scenario::new("queues", "Python workers, compared with RQ and Celery", queues::measure),
    Scenario::new("moves", "latency while a node joins", elastic::moves),
    Scenario::new("large-store", "more data than any node holds", elastic::large_store),
    Scenario::new("size", "the costs of routine operations in a large store", size::measure),
    Scenario::new("growth", "the pauses of writers while partitions split", elastic::growth),
];

/// One run of a scenario.
pub(super) struct Run<'a> {
    pub(super) root: &'a Path,
    pub(super) options: &'a Options,
    /// The directory for data and logs, which is kept after a failure.
    pub(super) data: PathBuf,
}

impl Scenario {
    const fn new(name: &'static str, about: &'static str, measure: fn(&Run) -> Result<(), String>) -> Self {
        Self { name, about, measure, uses_etcd: false }
    }

    const fn with_etcd(self) -> Self {
        Self { uses_etcd: true, ..self }
    }

    pub(super) fn run(&self, root: &Path, options: &Options) -> Result<(), String> {
        super::describe_run(options, self.uses_etcd)?;
        let run = Run { root, options, data: target(root).join("bench").join(self.name) };
        clear(&run.data)?;
        (self.measure)(&run).map_err(|cause| format!("{cause}\nthe logs are in {}", run.data.display()))?;
        clear(&run.data)
    }
}

impl Run<'_> {
    /// The flag of `sinew bench` for a load that takes `seconds`, unless `--duration` replaces them.
    pub(super) fn duration(&self, seconds: f64) -> String {
        format!("--duration={}s", self.options.round_seconds.unwrap_or(seconds))
    }

    pub(super) fn rounds(&self, default: u32) -> u32 {
        self.options.rounds.unwrap_or(default)
    }

    pub(super) fn check_free_space(&self, needed_bytes: u64) -> Result<(), String> {
        let space = rustix::fs::statvfs(&self.data).map_err(|cause| format!("{}: {cause}", self.data.display()))?;
        if space.f_bavail * space.f_frsize < needed_bytes {
            return Err(format!(
                "less than {} MiB are free: set CARGO_TARGET_DIR to a larger disk",
                needed_bytes >> 20
            ));
        }
        Ok(())
    }

    /// Replaces the data of any earlier cluster of this size, which must have stopped.
    pub(super) fn start(&self, size: usize, flags: &str) -> Result<Deployment, String> {
        Deployment::start_plain(&self.options.binary, size, flags, &self.data.join(format!("{size}-nodes")))
    }

    /// Starts Sinew with these flags and waits for its placement, or without flags three members of etcd.
    pub(super) fn start_store(&self, size: usize, flags: Option<&str>) -> Result<Deployment, String> {
        let Options { etcd, binary, .. } = self.options;
        match flags {
            None => Deployment::start(etcd, binary, Setup::plain(""), &self.data.join("etcd")),
            Some(flags) => self.start(size, flags).and_then(|cluster| self.wait_settled(&cluster).map(|()| cluster)),
        }
    }

    /// Starts a cluster, and waits until its replicas and leaders are in place.
    pub(super) fn start_settled(&self, size: usize, flags: &str) -> Result<Deployment, String> {
        let deployment = self.start(size, flags)?;
        self.warm_up(&deployment, SPREAD)?;
        Ok(deployment)
    }

    /// Waits for the placement, and then writes these keys slowly while the leaders move to their preferred nodes.
    pub(super) fn warm_up(&self, deployment: &Deployment, keys: &str) -> Result<(), String> {
        self.wait_settled(deployment)?;
        self.load(&deployment.cluster.endpoints(), &format!("{keys} --rate=300 {}", self.duration(5.0))).map(drop)
    }

    /// Waits until every node has joined, no replica is moving, and every partition is available.
    pub(super) fn wait_settled(&self, deployment: &Deployment) -> Result<(), String> {
        for endpoint in deployment.cluster.endpoints().split(',') {
            wait("the placement to settle", TIMEOUT, || {
                let list = deployment.json(endpoint, "node list")?;
                let is_joining = items(&list["nodes"]).any(|node| node["state"] == "joining");
                Ok(list["settled"] == true && !is_joining && items(&list["unavailable_partitions"]).count() == 0)
            })?;
        }
        Ok(())
    }

    /// A subcommand of `sinew`, whose arguments are separated by spaces.
    pub(super) fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(&self.options.binary);
        command.args(arguments.split_whitespace());
        command
    }

    pub(super) fn json(&self, endpoints: &str, arguments: &str) -> Result<Value, String> {
        let output = output_of(&mut self.command(&format!("{arguments} -w json --endpoints={endpoints}")))?;
        serde_json::from_str(&output).map_err(|cause| format!("unexpected output of `{arguments}`: {cause}"))
    }

    /// Runs `sinew bench`, and returns its measurement. No request may fail.
    pub(super) fn load(&self, endpoints: &str, flags: &str) -> Result<Value, String> {
        let load = self.load_with_failures(endpoints, flags)?;
        if load["failed"] == 0 { Ok(load) } else { Err(format!("requests failed: {load}")) }
    }

    pub(super) fn load_with_failures(&self, endpoints: &str, flags: &str) -> Result<Value, String> {
        let connections = 2 * endpoints.split(',').count();
        let report = self.json(endpoints, &format!("bench --warmup=0 --connections={connections} {flags}"))?;
        Ok(report["results"][0]["measurements"][0].clone())
    }
}

/// The elements of a JSON array.
pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// The sum over all series of each metric, from one scrape.
pub(super) fn metrics<const N: usize>(port: u16, names: [&str; N]) -> Result<[f64; N], String> {
    let (text, mut sums) = (get(port, "/metrics")?, [0.0; N]);
    for (name, sum) in names.into_iter().zip(&mut sums) {
        *sum = metric(&text, name).ok_or_else(|| format!("port {port} has no metric {name}"))?;
    }
    Ok(sums)
}

/// The sum over all series of one metric in the text of a scrape.
pub(super) fn metric(text: &str, name: &str) -> Option<f64> {
    let series = text.lines().filter_map(|line| line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{'])));
    series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|a, b| a + b)
}

/// Polls until `condition` holds. Its errors count only at the timeout.
pub(super) fn wait(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<bool, String>,
) -> Result<(), String> {
    let started = Instant::now();
    let deadline = started + timeout;
    loop {
        // A short wait ends soon after the event, and a long one adds little load.
        let interval = started.elapsed().clamp(Duration::from_millis(100), Duration::from_secs(1));
        match condition() {
            Ok(true) => return Ok(()),
            _ if Instant::now() < deadline => std::thread::sleep(interval),
            Ok(false) => return Err(format!("waited {timeout:?} for {what}")),
            Err(cause) => return Err(format!("waited {timeout:?} for {what}: {cause}")),
        }
    }
}

pub(super) fn report(line: &str) -> Result<(), String> {
    super::print(&format!("{line}\n"))
}

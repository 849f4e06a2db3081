//! The scenario `scale-out`. Nodes that share two cores cannot be faster together, so each node gets a CPU quota.

use std::path::Path;

use serde_json::{Value, json};

use super::cpu_quota::CpuQuota;
use super::figures::{median, number};
use super::scenario::{Run, SPREAD, report};
use crate::deployment::{Deployment, SIX_NODES, Setup};

const SIZES: [usize; 3] = [3, 6, 9];
const ONE_DIRECTORY: &str = "--directories=1";
/// The CPU time that a throttled node gets in each period of 100 ms.
const QUOTA_US: u32 = 12_000;
/// The number of rounds with a quota. Single rounds of one cluster differ by up to a half.
const THROTTLED_ROUNDS: u32 = 11;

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
            points.extend(series(run, row, server, &label)?);
        }
    }
    super::write(&run.options.output, &json!({"cores_per_node": f64::from(QUOTA_US) / 100_000.0, "points": points}))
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
fn throttled_rate(run: &Run, Deployment { cluster, .. }: &Deployment, keys: &str) -> Result<f64, String> {
    let quotas = cluster.pids().map(|pid| CpuQuota::impose(pid, QUOTA_US)).collect::<Result<Vec<_>, _>>()?;
    let flags = format!("{keys} --clients={} {}", 256 * quotas.len(), run.duration(5.0));
    Ok(number(&run.load(&cluster.endpoints(), &flags)?, "/ops_per_second")?.round())
}

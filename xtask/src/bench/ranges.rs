//! The scenarios about key ranges: partitions that are ranges against hashed partitions and a single one, and counts.

use super::elastic::report_pauses;
use super::figures::{median, number};
use super::scale_out::throttled_rate;
use super::scenario::{FACTOR_3, Run, SPREAD, metrics, report};
use super::side::cpu_us;
use crate::deployment::{Deployment, Setup, bench_key as key};

const KEYS: u64 = 200_000;
pub(super) const HASHED: &str = "--partitions=16 --partition-rule==keys --replication-factor=3";
pub(super) const ORDERED: &str = "--replication-factor=3";
const RANGE: &str = "--workload=range --range-keys=50 --clients=16";
/// The number of prefixes that are deleted.
const DELETES: u64 = 50;

/// A filled cluster, which is split into this many equal ranges.
fn start(run: &Run, label: &str, (size, flags): (usize, &str), ranges: u64) -> Result<Deployment, String> {
    let deployment = Deployment::start_plain(&run.options.binary, size, flags, &run.data.join(label))?;
    run.wait_settled(&deployment)?;
    deployment.split_evenly(KEYS, ranges)?;
    deployment.prefill(&format!("--keys={KEYS}"))?;
    run.wait_settled(&deployment)?;
    Ok(deployment)
}

/// The CPU time in microseconds, the remote calls and the applied entries of all nodes, for each of the operations
/// whose number `work` returns.
fn cost(deployment: &Deployment, work: impl FnOnce() -> Result<f64, String>) -> Result<[f64; 3], String> {
    let totals = || {
        let add = |sums: [f64; 3], port| {
            let [seconds, entries] = metrics(port, ["process_cpu_seconds_total", "sinew_commands_applied_total"])?;
            // A member that has made no call lacks this metric.
            let [calls] = metrics(port, ["sinew_remote_calls_total"]).unwrap_or_default();
            Ok::<_, String>([sums[0] + seconds, sums[1] + calls, sums[2] + entries])
        };
        deployment.cluster.http_ports().into_iter().try_fold([0.0; 3], add)
    };
    let (before, operations, after) = (totals()?, work()?, totals()?);
    let [seconds, calls, entries] = [0, 1, 2].map(|at| (after[at] - before[at]) / operations);
    Ok([seconds * 1e6, calls, entries])
}

/// Prints the cost of a load on clusters that take turns.
fn compare(run: &Run, what: &str, flags: &str, clusters: &[(&str, &Deployment)]) -> Result<(), String> {
    let (flags, mut rounds) = (format!("{flags} {}", run.duration(3.0)), vec![Vec::new(); clusters.len()]);
    for _ in 0..run.rounds(3) {
        for ((_, deployment), costs) in clusters.iter().zip(&mut rounds) {
            let load = || number(&run.load(&deployment.cluster.endpoints(), &flags)?, "/operations");
            costs.push(cost(deployment, load)?);
        }
    }
    clusters.iter().zip(rounds).try_for_each(|((label, _), costs)| {
        let [cpu_us, calls] = [0, 1].map(|at| median(&mut costs.iter().map(|cost| cost[at]).collect::<Vec<_>>()));
        report(&format!("{what}, {label}: {cpu_us:.0} us, {calls:.2} remote calls"))
    })
}

pub(super) fn costs(run: &Run) -> Result<(), String> {
    let (single, range) = (start(run, "single", (3, ""), 1)?, format!("--keys={KEYS} {RANGE}"));
    let (hashed, ordered) = (start(run, "hashed", (6, HASHED), 1)?, start(run, "ordered", (6, ORDERED), 16)?);
    let six = [("6 nodes, hashed", &hashed), ("6 nodes, ordered", &ordered)];
    compare(run, "range of 50", &range, &[("3 nodes, one partition", &single), six[0], six[1]])?;
    for (label, deployment) in six {
        let delete = |nth| deployment.run(&format!("del --prefix {}", &key(nth * KEYS / DELETES)[..31]));
        let [.., entries] =
            cost(deployment, || (0..DELETES).try_for_each(|nth| delete(nth).map(drop)).map(|()| DELETES as f64))?;
        report(&format!("delete of ten keys, {label}: {entries:.1} entries applied"))?;
    }
    drop(hashed);
    // The writers' keys are above all others.
    let (last, bound) = (key(KEYS - 1), key(KEYS - KEYS / 32));
    report_pauses(&ordered.cluster, "split", || ordered.run(&format!("partition split --at={bound}")).map(drop))?;
    let shown = run.json(&ordered.cluster.endpoints(), &format!("partition show {} {last}", key(KEYS - KEYS / 16)))?;
    let merge = format!("partition merge {} {}", shown[0]["partition"], shown[1]["partition"]);
    report_pauses(&ordered.cluster, "merge", || ordered.run(&merge).map(drop))?;
    drop(ordered);

    let hashed = start(run, "hashed", (3, "--partitions=256 --partition-rule==keys"), 1)?;
    let ordered = start(run, "ordered", (3, ""), 256)?;
    let clusters = [("one partition", &single), ("256 hashed", &hashed), ("256 ordered", &ordered)];
    compare(run, "range of 50 on 3 nodes", &range, &clusters)?;
    drop((single, hashed, ordered));

    let (hashed, ordered) = (start(run, "hashed", (9, HASHED), 1)?, start(run, "ordered", (9, ORDERED), 16)?);
    let watch = format!("--keys={KEYS} --workload=watch --watchers=9 --rate=20");
    compare(run, "event for one of nine watchers on 9 nodes", &watch, &[("hashed", &hashed), ("ordered", &ordered)])
}

/// Compares the CPU time of a count and of a first page over 1,000 values of 100 kB with etcd's.
pub(super) fn large_counts(run: &Run) -> Result<(), String> {
    const READS: u32 = 300;
    let sinew = &run.options.binary;
    for (label, server, arguments) in [("etcd", &run.options.etcd, ""), ("Sinew", sinew, "serve")] {
        let store =
            Deployment::start(server, sinew, Setup { size: 1, ..Setup::plain(arguments) }, &run.data.join(label))?;
        store.prefill("--keys=1000 --value-size=100000")?;
        for flags in ["--count-only -w fields", "--limit=1 --keys-only"] {
            let read = |_| store.run(&format!("get bench/ --prefix {flags}")).map(drop);
            // The first reads outlast the flushes of the writes.
            (0..READS).try_for_each(read)?;
            let before_us = cpu_us(&store.cluster)?;
            (0..READS).try_for_each(read)?;
            report(&format!("{label}, {flags}: {:.0} us", (cpu_us(&store.cluster)? - before_us) / f64::from(READS)))?;
        }
    }
    Ok(())
}

/// Compares automatic splits of one directory with 64 hashed partitions and many directories, under CPU quotas.
pub(super) fn throughput(run: &Run) -> Result<(), String> {
    for size in [6, 9] {
        let start = |label, flags| Deployment::start_plain(&run.options.binary, size, flags, &run.data.join(label));
        let clusters = [
            (start("hashed", FACTOR_3)?, SPREAD),
            (start("automatic", "--partitions=auto --replication-factor=3")?, "--directories=1"),
        ];
        for (deployment, keys) in &clusters {
            run.wait_settled(deployment)?;
            run.load(&deployment.cluster.endpoints(), &format!("{keys} --prefill --rate=1000 --duration=40s"))?;
            run.wait_settled(deployment)?;
        }
        let mut rates = [Vec::new(), Vec::new()];
        for _ in 0..run.rounds(7) {
            for ((deployment, keys), rounds) in clusters.iter().zip(&mut rates) {
                rounds.push(throttled_rate(run, deployment, keys)?);
            }
        }
        let [hashed, automatic] = rates.map(|mut rounds| median(&mut rounds));
        report(&format!("{size} nodes: {automatic} puts per second with auto, and {hashed} hashed"))?;
    }
    Ok(())
}

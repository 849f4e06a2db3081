//! The scenario `distance`: requests to clusters whose nodes are 50 ms apart. Clients connect without a delay.
//!
//! `requests` has the single requests, whose latency is reported in round trips. `operations` and `contention` have
//! the tables of those names. Each round of a table starts a new cluster, because its loads change the data.

mod contention;
mod operations;
mod requests;
mod table;

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use self::table::{Cell, Column};
use super::figures::number;
use super::scenario::Run;
use crate::deployment::{Deployment, Setup, bench_key};
use crate::output_of;
use crate::relay::Relays;

const DEFAULT_ROUND_TRIP: Duration = Duration::from_millis(50);
const KEYS: u64 = 20_000;
const VALUE_BYTES: usize = 2500;
const RANGES: u64 = 12;
const ROUNDS: u32 = 3;
/// The number of requests of each kind in a round. Every cluster's size divides it.
const SAMPLES: u32 = 18;
const BULK_TIMEOUT: Duration = Duration::from_secs(300);
/// The value of the last write in the history.
const LAST_VALUE: &str = "end-of-history";

/// The clusters. Those with more than three nodes are split into ranges.
const STORES: [(&str, Setup); 4] = [
    ("etcd", Setup::plain("")),
    ("one-partition", Setup::plain("serve")),
    ("six-nodes", Setup { size: 6, ..Setup::plain("serve --replication-factor=3") }),
    ("nine-nodes", Setup { size: 9, ..Setup::plain("serve --replication-factor=3") }),
];
const TABLES: [&str; 4] = ["round-trips", "bulk", "operations", "contention"];

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let only = &run.options.only;
    let names = STORES.map(|(name, _)| name);
    let known = [&names[..], &TABLES].concat();
    if let Some(unknown) = only.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("--only {unknown}: choose from {}", known.join(", ")));
    }
    let is_named = |name: &str| only.iter().any(|wanted| wanted == name);
    let is_chosen = |name: &str, among: &[&str]| is_named(name) || !among.iter().copied().any(is_named);
    let [has_round_trips, has_bulk, has_operations, has_contention] = TABLES.map(|table| is_chosen(table, &TABLES));
    let has_contention_flags = round_trip(run).is_zero() || run.options.cpu_percent.is_some();
    if has_contention_flags && (has_round_trips || has_bulk || has_operations) {
        return Err("--round-trip 0 and --cpu apply to one table: select it with --only contention".to_owned());
    }
    let stores: Vec<_> = STORES.into_iter().filter(|(name, _)| is_chosen(name, &names)).collect();
    let scaled_out: Vec<_> = stores.iter().copied().filter(|(_, setup)| setup.size > 3).collect();
    if is_named("operations") && scaled_out.is_empty() {
        return Err("--only operations: this table needs six-nodes or nine-nodes".to_owned());
    }
    let keys = KEYS * run.options.data_percent / 100;
    let rounds = run.rounds(ROUNDS);
    if has_round_trips {
        // These figures hardly depend on the machine's speed, and a round takes long.
        table::print("round trips: idle, busy", &stores, run.rounds(1), |setup| {
            let (deployment, _) = start(run, setup, keys, VALUE_BYTES)?;
            requests::measure(&deployment.cluster.http_ports(), keys, round_trip(run))
        })?;
    }
    if has_bulk {
        table::print(&format!("{keys} keys of {VALUE_BYTES} bytes"), &stores, rounds, |setup| {
            let (deployment, relays) = start(run, setup, keys, VALUE_BYTES)?;
            let reads = bulk_reads(run, &deployment, &relays)?;
            // The leases of the last load would expire during any later measurement.
            Ok(rates(run, &deployment, keys)?.into_iter().chain(reads).collect())
        })?;
    }
    if has_operations && !scaled_out.is_empty() {
        table::print("with TLS", &scaled_out, rounds, |setup| {
            let (deployment, relays) = start(run, Setup { is_secured: true, ..setup }, keys, VALUE_BYTES)?;
            operations::measure(run, deployment, &relays, keys)
        })?;
    }
    if has_contention {
        table::print(contention::title(run), &stores, rounds, |setup| contention::measure(run, setup))?;
    }
    Ok(())
}

fn round_trip(run: &Run) -> Duration {
    run.options.round_trip.unwrap_or(DEFAULT_ROUND_TRIP)
}

/// Starts and fills a cluster, and then turns on the delay. It replaces the data of the previous one.
fn start(run: &Run, setup: Setup, keys: u64, value_bytes: usize) -> Result<(Deployment, Relays), String> {
    let relays = Relays::default();
    let client = &run.options.binary;
    let server = if setup.arguments.is_empty() { &run.options.etcd } else { client };
    let deployment = Deployment::start_behind(Some(&relays), server, client, setup, &run.data.join("cluster"))?;
    if setup.size > 3 {
        run.wait_settled(&deployment)?;
        deployment.split_evenly(keys, RANGES)?;
    }
    deployment.prefill(&format!("--keys={keys} --value-size={value_bytes}"))?;
    deployment.run(&format!("put {} {LAST_VALUE}", bench_key(keys)))?;
    if setup.size > 3 {
        run.wait_settled(&deployment)?;
    }
    relays.set_round_trip(round_trip(run));
    Ok((deployment, relays))
}

fn rates(run: &Run, deployment: &Deployment, keys: u64) -> Result<Column, String> {
    let mut column = Column::new();
    for (label, workload) in [("puts per second", "put"), ("grants with a put per second", "lease")] {
        let flags = format!("--workload={workload} --keys={keys} --clients=64 {}", run.duration(10.0));
        let rate = number(&run.load(&deployment.cluster.endpoints(), &flags)?, "/ops_per_second")?;
        column.push((label.into(), Cell::new(rate, format!("{rate:.0}"))));
    }
    Ok(column)
}

/// Reads through the first node.
fn bulk_reads(run: &Run, deployment: &Deployment, relays: &Relays) -> Result<Column, String> {
    let endpoints = deployment.cluster.endpoints();
    let endpoint = endpoints.split(',').next().unwrap_or_default();
    let timeout = format!("--command-timeout={}s", BULK_TIMEOUT.as_secs());
    let command = |arguments: &str| deployment.command(endpoint, &format!("{arguments} {timeout}"));
    let file = run.data.join(format!("{endpoint}.snap"));
    Ok(vec![
        ("list of all keys".into(), timed(relays, || output_of(command("get --prefix bench/").stdout(Stdio::null())))?),
        ("snapshot".into(), timed(relays, || output_of(command("snapshot save").arg(&file)))?),
        ("a watch reads their history".into(), timed(relays, || read_history(deployment, endpoint))?),
    ])
}

/// The time that `work` takes, and the traffic between all nodes meanwhile.
fn timed<T>(relays: &Relays, work: impl FnOnce() -> Result<T, String>) -> Result<Cell, String> {
    let start = Instant::now();
    let before = relays.bytes();
    work()?;
    let megabytes = (relays.bytes() - before) as f64 / 1e6;
    let seconds = start.elapsed().as_secs_f64();
    Ok(Cell::new(seconds, format!("{seconds:.1} s, {megabytes:.0} MB")))
}

fn read_history(deployment: &Deployment, endpoint: &str) -> Result<(), String> {
    let mut command = deployment.command(endpoint, "watch --prefix bench/ --rev=1");
    let mut watch = command.stdout(Stdio::piped()).spawn().map_err(|cause| format!("{command:?}: {cause}"))?;
    let output = BufReader::new(watch.stdout.take().expect("the output is piped"));
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        sender.send(output.split(b'\n').map_while(Result::ok).any(|line| line == LAST_VALUE.as_bytes()))
    });
    let result = receiver.recv_timeout(BULK_TIMEOUT);
    watch.kill().and_then(|()| watch.wait()).map_err(|cause| format!("stopping the watch: {cause}"))?;
    match result {
        Ok(true) => Ok(()),
        Ok(false) => Err("the watch has ended before the last event".to_owned()),
        Err(_) => Err(format!("the watch has not caught up after {BULK_TIMEOUT:?}")),
    }
}

//! The scenario `distance`: requests to clusters whose nodes are 50 ms apart. Clients connect without a delay.
//!
//! `requests` has the single requests, whose latency is reported in round trips.

mod requests;

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::figures::number;
use super::scenario::{Run, report};
use crate::cluster::Cluster;
use crate::deployment::{Deployment, bench_key};
use crate::output_of;
use crate::relay::Relays;

const ROUND_TRIP: Duration = Duration::from_millis(50);
const KEYS: u64 = 20_000;
const VALUE_BYTES: usize = 2500;
const RANGES: u64 = 12;
/// The default number of requests of each kind. Every cluster's size divides it.
const SAMPLES: u32 = 18;
const BULK_TIMEOUT: Duration = Duration::from_secs(300);
/// The value of the last write in the history.
const LAST_VALUE: &str = "end-of-history";

/// Each cluster's name, size and arguments. Those with more than three nodes are split into ranges.
const STORES: [(&str, usize, &[&str]); 4] = [
    ("etcd", 3, &[]),
    ("one-partition", 3, &["serve"]),
    ("six-nodes", 6, &["serve", "--replication-factor=3"]),
    ("nine-nodes", 9, &["serve", "--replication-factor=3"]),
];

/// The results of one cluster, each with the label of its row.
type Column = Vec<(&'static str, String)>;

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let only = &run.options.only;
    let known = STORES.map(|(name, ..)| name);
    if let Some(unknown) = only.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("--only {unknown}: choose from {}", known.join(", ")));
    }
    let keys = KEYS * run.options.data_percent / 100;
    let mut names = Vec::new();
    let mut round_trips = Vec::new();
    let mut bulk = Vec::new();
    for (name, size, arguments) in STORES {
        if !only.is_empty() && !only.iter().any(|wanted| wanted == name) {
            continue;
        }
        crate::say(&format!("==> {name}"));
        let relays = Relays::default();
        let server = if arguments.is_empty() { &run.options.etcd } else { &run.options.binary };
        let cluster = Cluster::start_behind(&relays, server, &run.data.join(name), size, arguments)?;
        let deployment = Deployment::of(cluster, &run.options.binary);
        if size > 3 {
            run.wait_settled(&deployment)?;
            deployment.split_evenly(keys, RANGES)?;
        }
        deployment.prefill(&format!("--keys={keys} --value-size={VALUE_BYTES}"))?;
        deployment.run(&format!("put {} {LAST_VALUE}", bench_key(keys)))?;
        if size > 3 {
            run.wait_settled(&deployment)?;
        }
        relays.set_round_trip(ROUND_TRIP);
        let reads = bulk_reads(run, &deployment, &relays)?;
        round_trips.push(requests::measure(&deployment.cluster.http_ports(), keys, run.rounds(SAMPLES))?);
        // The leases of the last load would expire during any later measurement.
        bulk.push([rates(run, &deployment, keys)?, reads].concat());
        names.push(name);
    }
    print_table("round trips: idle, busy", &names, &round_trips)?;
    print_table(&format!("{keys} keys of {VALUE_BYTES} bytes"), &names, &bulk)
}

fn rates(run: &Run, deployment: &Deployment, keys: u64) -> Result<Column, String> {
    let mut column = Column::new();
    for (label, workload) in [("puts per second", "put"), ("grants with a put per second", "lease")] {
        let flags = format!("--workload={workload} --keys={keys} --clients=64 {}", run.duration(10.0));
        let rate = number(&run.load(&deployment.cluster.endpoints(), &flags)?, "/ops_per_second")?;
        column.push((label, format!("{rate:.0}")));
    }
    Ok(column)
}

/// The time of each read through the first node, and the traffic between all nodes meanwhile.
fn bulk_reads(run: &Run, deployment: &Deployment, relays: &Relays) -> Result<Column, String> {
    let endpoints = deployment.cluster.endpoints();
    let endpoint = endpoints.split(',').next().unwrap_or_default();
    let timeout = format!("--command-timeout={}s", BULK_TIMEOUT.as_secs());
    let command = |arguments: &str| deployment.command(endpoint, &format!("{arguments} {timeout}"));
    let timed = |read: &dyn Fn() -> Result<(), String>| {
        let start = Instant::now();
        let before = relays.bytes();
        read()?;
        let megabytes = (relays.bytes() - before) as f64 / 1e6;
        Ok::<_, String>(format!("{:.1} s, {megabytes:.0} MB", start.elapsed().as_secs_f64()))
    };
    let file = run.data.join(format!("{endpoint}.snap"));
    Ok(vec![
        ("list of all keys", timed(&|| output_of(command("get --prefix bench/").stdout(Stdio::null())).map(drop))?),
        ("snapshot", timed(&|| output_of(command("snapshot save").arg(&file)).map(drop))?),
        ("a watch reads their history", timed(&|| read_history(deployment, endpoint))?),
    ])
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

fn print_table(title: &str, names: &[&str], columns: &[Column]) -> Result<(), String> {
    report(&format!("| {title} | {} |\n|{}", names.join(" | "), "---|".repeat(names.len() + 1)))?;
    for (row, (label, _)) in columns[0].iter().enumerate() {
        let cells: Vec<&str> = columns.iter().map(|column| column[row].1.as_str()).collect();
        report(&format!("| {label} | {} |", cells.join(" | ")))?;
    }
    report("")
}

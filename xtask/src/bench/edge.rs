//! The scenario `edge`: what an edge's watchers cost the cluster, and what a local get costs the edge.

use super::figures::{median, number};
use super::scenario::{Run, TIMEOUT, metrics, report, wait};
use crate::cluster::{Process, clear, free_ports};
use crate::http::get;

const WATCHERS: u32 = 1000;
const WATCHES: &str = "etcd_debugging_mvcc_watcher_total";
const LABELS: [&str; 4] = [
    "the member, per put, with 1 direct watch",
    "the member, per put, with an edge that has 1,000 watchers",
    "the member, per serializable get",
    "the edge, per local get",
];

pub(super) fn cost(run: &Run) -> Result<(), String> {
    let deployment = run.start(1, "")?;
    let member = deployment.cluster.http_ports()[0];
    let gets = format!("--workload=stale-get --prefill=false {}", run.duration(4.0));
    let mut rounds = Vec::new();
    for _ in 0..run.rounds(5) {
        let direct = cost_of_watched_puts(run, member, member, 1)?;
        let at_member = cpu_us(run, member, &gets)?;
        let (_process, edge) = start_edge(run, member)?;
        let at_edge = cpu_us(run, edge, &gets)?;
        check(edge, "sinew_edge_forwarded_calls_total", 0)?;
        rounds.push([direct, cost_of_watched_puts(run, member, edge, WATCHERS)?, at_member, at_edge]);
    }
    for (at, label) in LABELS.into_iter().enumerate() {
        let mut costs: Vec<f64> = rounds.iter().map(|round| round[at]).collect();
        let middle = median(&mut costs);
        report(&format!("{label}: {middle:.1} us ({:.1} to {:.1})", costs[0], costs[costs.len() - 1]))?;
    }
    Ok(())
}

/// Starts an edge without data, and returns it with its port once it follows the member.
fn start_edge(run: &Run, member: u16) -> Result<(Process, u16), String> {
    let (port, folder) = (free_ports(1)?[0], run.data.join("edge"));
    clear(&folder)?;
    let flags = format!("edge --prefix=a/ --upstream=127.0.0.1:{member} --listen-client-urls=http://127.0.0.1:{port}");
    let process = Process::spawn(run.command(&flags).arg("--data-dir").arg(folder.join("data")), &folder.join("log"))?;
    wait("the edge", TIMEOUT, || get(port, "/readyz").map(|_| true))?;
    Ok((process, port))
}

/// The member's cost of a put, while `count` streams at the port `watched` receive it.
fn cost_of_watched_puts(run: &Run, member: u16, watched: u16, count: u32) -> Result<f64, String> {
    // At this rate, the workload only holds its streams open after its first put.
    let flags = format!(
        "bench --workload=watch --watchers={count} --prefix=a/ --keys=1000 --connections=1 --rate=0.001 --warmup=0 \
         --duration=2h --endpoints=127.0.0.1:{watched}"
    );
    let _watchers = Process::spawn(&mut run.command(&flags), &run.data.join("watchers.log"))?;
    wait("the watches", TIMEOUT, || check(watched, WATCHES, count).map(|()| true))?;
    let cost = cpu_us(run, member, &format!("--workload=put --rate=200 {}", run.duration(10.0)))?;
    check(watched, WATCHES, count)?;
    check(member, WATCHES, 1)?;
    Ok(cost)
}

/// Runs a load at a server, and returns the server's CPU time per operation.
fn cpu_us(run: &Run, port: u16, load: &str) -> Result<f64, String> {
    let [before] = metrics(port, ["process_cpu_seconds_total"])?;
    let load = run.load(&format!("127.0.0.1:{port}"), &format!("--prefix=a/ --keys=1000 {load}"))?;
    let [after] = metrics(port, ["process_cpu_seconds_total"])?;
    Ok((after - before) * 1e6 / number(&load, "/operations")?)
}

fn check(port: u16, name: &str, expected: u32) -> Result<(), String> {
    let [found] = metrics(port, [name])?;
    if found == f64::from(expected) { Ok(()) } else { Err(format!("{name} at port {port} is {found}, not {expected}")) }
}

//! The scenario `floods`: the latency of a small client while another one floods the same member.

use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use procfs::process::Process;
use serde_json::json;

use super::figures::median;
use super::ranges::HASHED;
use super::scenario::{Run, TIMEOUT, report};
use crate::cluster::send;
use crate::deployment::Deployment;

const LISTS: &str = "--workload=range --range-keys=1000 --keys=1000 --value-size=8000";
/// The flags of `sinew bench` for each flood, and whether etcd's memory stays within that of a small machine.
const FLOODS: [(&str, [&str; 2], bool); 4] = [
    ("200 lists of 8 MB", [LISTS, "--clients=200"], true),
    ("2,000 lists of 8 MB", [LISTS, "--clients=2000"], false),
    ("2,000 puts", ["--workload=put --prefix=puts/", "--clients=2000"], true),
    ("2,000 watch streams", ["--workload=watch --prefix=watched/", "--watchers=2000 --rate=200"], true),
];
/// The small client pauses for this long after each request.
const PAUSE: Duration = Duration::from_millis(25);

pub(super) fn latencies(run: &Run) -> Result<(), String> {
    for (flood, flags, suits_etcd) in FLOODS {
        report(&format!("{flood}: median and p99 of a get, a page of ten keys and a renewal"))?;
        let stores = [("etcd", 3, None), ("one partition", 3, Some("")), ("six nodes", 6, Some(HASHED))];
        for (label, size, store) in stores.into_iter().skip(usize::from(!suits_etcd)) {
            report(&format!("  {label}: {}", measure(run, &run.start_store(size, store)?, &flags.join(" "))?))?;
        }
    }
    Ok(())
}

fn measure(run: &Run, store: &Deployment, flood: &str) -> Result<String, String> {
    let (port, endpoints) = (store.cluster.http_ports()[0], store.cluster.endpoints());
    let endpoint = endpoints.split(',').next().unwrap_or_default();
    run.load(endpoint, &format!("{LISTS} --prefill --total=1"))?;
    let call = |path: &str, body: &str| send(port, "POST", &format!("/v3/{path}"), body, TIMEOUT);
    let (first, end) = (BASE64.encode("small/"), BASE64.encode("small0"));
    run.load(endpoint, "--prefix=small/ --keys=100 --prefill --total=1")?;
    call("lease/grant", &json!({ "ID": 1, "TTL": 600 }).to_string())?;
    let requests = [
        ("kv/range", json!({ "key": first })),
        ("kv/range", json!({ "key": first, "range_end": end, "limit": 10 })),
        ("lease/keepalive", json!({ "ID": 1 })),
    ];
    let seconds = run.options.round_seconds.unwrap_or(6.0);
    let flood = format!("bench --warmup=0 --connections=4 --timeout=1m --duration={seconds}s {flood}");
    let until = Instant::now() + Duration::from_secs_f64(seconds);
    let sample = |(path, body): &(&str, serde_json::Value)| {
        // The flood needs time to start.
        thread::sleep(Duration::from_secs_f64(seconds / 4.0));
        let (mut latencies_ms, mut failed) = (Vec::new(), 0);
        while latencies_ms.is_empty() || Instant::now() < until {
            let began = Instant::now();
            failed += usize::from(call(path, &body.to_string()).is_err());
            latencies_ms.push(began.elapsed().as_secs_f64() * 1e3);
            thread::sleep(PAUSE);
        }
        let (p50, p99) = (median(&mut latencies_ms), latencies_ms[latencies_ms.len() * 99 / 100]);
        format!("{p50:.0} and {p99:.0} ms{}", if failed > 0 { format!(" ({failed} failed)") } else { String::new() })
    };
    let (load, samples) = thread::scope(|scope| {
        let clients = requests.each_ref().map(|request| scope.spawn(move || sample(request)));
        (run.json(endpoint, &flood), clients.map(|client| client.join().expect("a client does not panic")))
    });
    let load = &load?["results"][0]["measurements"][0];
    let status = store.cluster.pids().next().and_then(|pid| Process::new(pid.cast_signed()).ok()?.status().ok());
    let peak_mib = status.and_then(|status| status.vmhwm).ok_or("the flooded member has stopped")? / 1024;
    let (done, failed) = (&load["operations"], &load["failed"]);
    Ok(format!("{}; peak {peak_mib} MiB; the flood completed {done}, and {failed} failed", samples.join(", ")))
}

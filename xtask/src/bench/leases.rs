//! The scenario `expiry`: many leases with keys in two partitions expire together, beside unrelated puts.

use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::figures::number;
use super::ranges::{HASHED, ORDERED};
use super::scenario::{Run, TIMEOUT, items, metrics, report};
use crate::deployment::{Deployment, bench_key};
use crate::http::send;

const LEASES: usize = 1500;
const TTL: Duration = Duration::from_secs(20);
const CLIENTS: usize = 15;

pub(super) fn expiry(run: &Run) -> Result<(), String> {
    for (label, flags, ranges) in [("hashed", HASHED, 1), ("ordered", ORDERED, 16)] {
        let deployment = run.start_settled(6, flags)?;
        deployment.split_evenly(2 * LEASES as u64, ranges)?;
        report(&format!("16 {label} partitions"))?;
        expire(run, &deployment)?;
    }
    Ok(())
}

fn expire(run: &Run, deployment: &Deployment) -> Result<(), String> {
    let (ports, endpoints) = (deployment.cluster.http_ports(), deployment.cluster.endpoints());
    let call = |nth: usize, path: &str, body: Value| {
        send(ports[nth % ports.len()], "POST", &format!("/v3/{path}"), &body.to_string(), TIMEOUT)
    };
    let attach = |lease: usize| {
        call(lease, "lease/grant", json!({ "ID": lease, "TTL": TTL.as_secs() }))?;
        let put = |nth| json!({ "key": BASE64.encode(bench_key(nth as u64)), "lease": lease });
        [lease, lease + LEASES].into_iter().try_for_each(|nth| call(lease, "kv/put", put(nth)).map(drop))
    };
    thread::scope(|scope| {
        let spawn = |first| scope.spawn(move || (first..=LEASES).step_by(CLIENTS).try_for_each(attach));
        let clients: Vec<_> = (1..=CLIENTS).map(spawn).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("a client does not panic"))
    })?;
    // A new leader gives every lease its full TTL at the same moment.
    let list = run.json(&endpoints, "node list")?;
    let voter = items(&list["nodes"]).find(|node| node["group_0"] == "voter");
    deployment.run(&format!("move-leader {}", voter.and_then(|it| it["id"].as_str()).ok_or("no other voter")?))?;
    let due = Instant::now() + TTL;
    thread::sleep(TTL - Duration::from_secs(1));

    let waits =
        || ports.iter().map(|port| Ok(metrics(*port, ["sinew_txn_waits_total"])?[0])).sum::<Result<f64, String>>();
    let [first, end] = [1, 2 * LEASES as u64 + 1].map(|nth| BASE64.encode(bench_key(nth)));
    let range = json!({ "key": first, "range_end": end, "count_only": true });
    let (before, flags) = (waits()?, format!("--prefix=other/ --rate=500 {}", run.duration(6.0)));
    let (gone_at, load) = thread::scope(|scope| {
        let load = scope.spawn(|| run.load(&endpoints, &flags));
        while call(0, "kv/range", range.clone())?.contains("\"count\"") && Instant::now() < due + TIMEOUT {
            thread::sleep(Duration::from_millis(50));
        }
        Ok::<_, String>((Instant::now(), load.join().expect("the load does not panic")?))
    })?;
    let (took, longest_ms) = (gone_at.saturating_duration_since(due), number(&load, "/latency_us/max")? / 1e3);
    report(&format!("the keys of {LEASES} leases are gone {took:.2?} after they were due"))?;
    report(&format!(
        "requests that waited for a conflict: {}; the longest put took {longest_ms:.0} ms",
        waits()? - before
    ))
}

//! The scenario `limits`: how exactly rates and quotas hold.

use std::thread;
use std::time::Instant;

use super::figures::number;
use super::floods::first_endpoint;
use super::scenario::{HASHED, Run, SPREAD, TIMEOUT, metrics, report};
use crate::deployment::Deployment;

const RATE: f64 = 500.0;

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let store = run.start_store(6, Some(HASHED))?;
    rate(run, &store)?;
    quota(run, &store)
}

fn rate(run: &Run, store: &Deployment) -> Result<(), String> {
    store.run(&format!("limit set rate --prefix=rate --writes-per-second={RATE}"))?;
    let stored_at = Instant::now();
    for port in store.cluster.http_ports() {
        while metrics(port, ["sinew_limit_max"]).is_err() && stored_at.elapsed() < TIMEOUT {}
    }
    report(&format!("a new limit applies on all six nodes within {:.0?}", stored_at.elapsed()))?;
    for clients in [64, 2000] {
        let flags = format!("--prefix=rate --clients={clients} {SPREAD} --duration=10s");
        let began = Instant::now();
        let load = run.load_with_failures(&first_endpoint(store), &flags)?;
        let share = number(&load, "/operations")? / began.elapsed().as_secs_f64() / RATE;
        report(&format!("{clients} writers reach {share:.3} of their rate; {} puts are refused", load["failed"]))?;
    }
    Ok(())
}

/// One client creates keys at 10 MB/s until well after the quota is reached, while another writes elsewhere.
fn quota(run: &Run, store: &Deployment) -> Result<(), String> {
    let endpoints = store.cluster.endpoints();
    store.run("limit set quota --prefix=quota --bytes=100MB")?;
    let filling = "--prefix=quota --value-size=10kB --rate=1000 --keys=1000000 --key-pattern=sequential";
    let (filled, other) = thread::scope(|scope| {
        let other = scope.spawn(|| run.load(&endpoints, "--prefix=other/ --rate=200 --duration=15s"));
        (run.load_with_failures(&endpoints, &format!("{filling} {SPREAD} --duration=15s")), other.join())
    });
    filled.and(other.expect("a load does not panic"))?;
    let used = number(&run.json(&endpoints, "limit list")?, "/limits/0/bounds/bytes/used")?;
    store.run("del --prefix quota --in-parts")?;
    let deleted_at = Instant::now();
    while store.run("put quota/new value").is_err() && deleted_at.elapsed() < TIMEOUT {}
    report(&format!(
        "a quota of 100 MB holds {:.0} MB; writes resume {:.0?} after a delete",
        used / 1e6,
        deleted_at.elapsed()
    ))
}

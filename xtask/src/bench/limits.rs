//! The scenario `limits`: what limits cost while they are not reached, and how exactly they hold when they are.

use std::thread;
use std::time::Instant;

use super::figures::{median, number};
use super::floods::first_endpoint;
use super::ranges::HASHED;
use super::scenario::{Run, SPREAD, TIMEOUT, metrics, report};
use crate::deployment::Deployment;

const UNREACHED: &str = "--writes-per-second=10000000 --reads-per-second=10000000 --bytes=1TB";
const RATE: f64 = 500.0;

pub(super) fn measure(run: &Run) -> Result<(), String> {
    cost(run)?;
    let store = run.start_store(6, Some(HASHED))?;
    rate(run, &store)?;
    quota(run, &store)
}

/// Two clusters take turns. In one, a hundred prefixes have rates and a quota, and every request is under one of them.
fn cost(run: &Run) -> Result<(), String> {
    let plain = run.start_store(3, Some(""))?;
    let limited = Deployment::start_plain(&run.options.binary, 3, "", &run.data.join("limited"))?;
    let set = |number| limited.run(&format!("limit set l{number} --prefix=p{number}/ {UNREACHED}"));
    thread::scope(|scope| {
        let setting: Vec<_> = (0..100).map(|number| scope.spawn(move || set(number))).collect();
        setting.into_iter().try_for_each(|thread| thread.join().expect("a command does not panic").map(drop))
    })?;
    for workload in ["put", "get"] {
        let flags = format!("--workload={workload} --prefix=p50/ --prefill {}", run.duration(2.0));
        let done = |store: &Deployment| number(&run.load(&store.cluster.endpoints(), &flags)?, "/operations");
        let mut ratios =
            (0..run.rounds(7)).map(|_| Ok(done(&limited)? / done(&plain)?)).collect::<Result<Vec<_>, String>>()?;
        report(&format!("{workload} with 100 limits: {:.3} of the throughput without", median(&mut ratios)))?;
    }
    Ok(())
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

//! The scenario `floods`: the latency of a small client while another one floods the same member.
//!
//! The control is the same client on a second cluster, at the same time: it competes only for the machine.

use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::figures::median;
use super::scenario::{HASHED, Run, TIMEOUT, report};
use crate::deployment::Deployment;
use crate::http::send;

const LISTS: &str = "--workload=range --range-keys=1000 --keys=1000 --value-size=8000";
/// The small client pauses for this long after each request.
const PAUSE: Duration = Duration::from_millis(25);
/// That of the lease with which the small client holds a lock.
const TTL_S: u32 = 5;

struct Flood {
    name: &'static str,
    /// For `sinew bench`.
    flags: [&'static str; 2],
    /// Whether its process is stopped while the small client runs, and so reads no response.
    is_frozen: bool,
    /// Whether etcd's memory stays within that of a small machine.
    suits_etcd: bool,
}

const FLOODS: [Flood; 5] = [
    Flood::of("200 lists of 8 MB", [LISTS, "--clients=200"]),
    Flood { is_frozen: true, ..Flood::of("200 lists that are not read", [LISTS, "--clients=200"]) },
    Flood { suits_etcd: false, ..Flood::of("2,000 lists of 8 MB", [LISTS, "--clients=2000"]) },
    Flood::of("2,000 puts", ["--workload=put --prefix=puts/", "--clients=2000"]),
    Flood::of("2,000 watch streams", ["--workload=watch --prefix=watched/", "--watchers=2000 --rate=200"]),
];

impl Flood {
    const fn of(name: &'static str, flags: [&'static str; 2]) -> Self {
        Self { name, flags, is_frozen: false, suits_etcd: true }
    }
}

pub(super) fn latencies(run: &Run) -> Result<(), String> {
    report("median and p99 in milliseconds of a get, a page of ten keys and a renewal")?;
    for (label, size, flags) in [("one partition", 3, Some("")), ("six nodes", 6, Some(HASHED)), ("etcd", 3, None)] {
        let start_control =
            |flags| Deployment::start_plain(&run.options.binary, size, flags, &run.data.join("control"));
        let control = flags.map(start_control).transpose()?;
        control.as_ref().map(|control| run.wait_settled(control)).transpose()?;
        for flood in FLOODS.iter().filter(|flood| flood.suits_etcd || flags.is_some()) {
            let measured = measure(run, flood, &run.start_store(size, flags)?, control.as_ref());
            // What happens to etcd is a result.
            let line = if flags.is_some() { measured? } else { measured.unwrap_or_else(|cause| cause) };
            report(&format!("{label}, {}: {line}", flood.name))?;
        }
    }
    Ok(())
}

fn measure(run: &Run, flood: &Flood, store: &Deployment, control: Option<&Deployment>) -> Result<String, String> {
    let endpoint = first_endpoint(store);
    run.load(&endpoint, &format!("{LISTS} --prefill --total=1"))?;
    let clients = [store].into_iter().chain(control).map(|store| SmallClient::start(run, store));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    let duration = Duration::from_secs_f64(run.options.round_seconds.unwrap_or(7.0));
    let flags = format!("--warmup=0 --connections=4 --timeout=1m --duration={duration:?} {}", flood.flags.join(" "));
    let mut command = run.command(&format!("bench -w json --endpoints={endpoint} {flags}"));
    let process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|cause| cause.to_string())?;
    let signal = |signal| match flood.is_frozen {
        true => kill_process(Pid::from_child(&process), signal).map_err(|cause| cause.to_string()),
        false => Ok(()),
    };
    let until = Instant::now() + duration;
    // The flood needs time to start.
    thread::sleep(duration / 5);
    signal(Signal::STOP)?;
    let samples: Result<Vec<_>, String> = thread::scope(|scope| {
        let sampling: Vec<_> = clients.iter().map(|client| scope.spawn(move || client.sample(until))).collect();
        sampling.into_iter().map(|client| client.join().expect("a client does not panic")).collect()
    });
    let released = clients.iter().try_for_each(SmallClient::release_lock);
    signal(Signal::CONT)?;
    let output = process.wait_with_output().map_err(|cause| cause.to_string())?;
    let load: Value = serde_json::from_slice(&output.stdout)
        .map_err(|_| format!("the flood has no result: {}", String::from_utf8_lossy(&output.stderr)))?;
    let status = store.cluster.pids().next().and_then(|pid| Process::new(pid.cast_signed()).ok()?.status().ok());
    let peak_mib = status.and_then(|status| status.vmhwm).ok_or("the flooded member has stopped")? / 1024;
    let (samples, load) = (released.and(samples)?.join("; control "), &load["results"][0]["measurements"][0]);
    Ok(format!(
        "{samples}; peak {peak_mib} MiB; the flood completed {}, and {} failed",
        load["operations"], load["failed"]
    ))
}

pub(super) fn first_endpoint(store: &Deployment) -> String {
    store.cluster.endpoints().split(',').next().unwrap_or_default().to_owned()
}

/// A client of the JSON gateway of a store's first member, which holds a lock.
struct SmallClient {
    port: u16,
    lease: Value,
    lock: Value,
}

impl SmallClient {
    fn start(run: &Run, store: &Deployment) -> Result<Self, String> {
        run.load(&first_endpoint(store), "--prefix=small/ --keys=100 --prefill --total=1")?;
        let mut client = Self { port: store.cluster.http_ports()[0], lease: Value::Null, lock: Value::Null };
        client.lease = client.call("lease/grant", &json!({ "TTL": TTL_S }))?["ID"].take();
        client.lock =
            client.call("lock/lock", &json!({ "name": BASE64.encode("lock"), "lease": client.lease }))?["key"].take();
        Ok(client)
    }

    /// Sends each kind of request on its own thread. Fails if any request does.
    fn sample(&self, until: Instant) -> Result<String, String> {
        let (first, end) = (BASE64.encode("small/"), BASE64.encode("small0"));
        let requests = [
            ("kv/range", json!({ "key": first })),
            ("kv/range", json!({ "key": first, "range_end": end, "limit": 10 })),
            ("lease/keepalive", json!({ "ID": self.lease })),
        ];
        let sample = |(path, body): &(&str, Value)| {
            let mut latencies_ms = Vec::new();
            while latencies_ms.is_empty() || Instant::now() < until {
                let began = Instant::now();
                self.call(path, body)?;
                latencies_ms.push(began.elapsed().as_secs_f64() * 1e3);
                thread::sleep(PAUSE);
            }
            let (p50, p99) = (median(&mut latencies_ms), latencies_ms[latencies_ms.len() * 99 / 100]);
            Ok(format!("{p50:.1}/{p99:.0}"))
        };
        let samples: Result<Vec<_>, String> = thread::scope(|scope| {
            let threads = requests.each_ref().map(|request| scope.spawn(move || sample(request)));
            threads.into_iter().map(|thread| thread.join().expect("a client does not panic")).collect()
        });
        Ok(samples?.join(", "))
    }

    fn release_lock(&self) -> Result<(), String> {
        let is_held = self.call("kv/deleterange", &json!({ "key": self.lock }))?["deleted"] == "1";
        is_held.ok_or_else(|| format!("the lock with a lease of {TTL_S} s was lost"))
    }

    fn call(&self, path: &str, body: &Value) -> Result<Value, String> {
        let response = send(self.port, "POST", &format!("/v3/{path}"), &body.to_string(), TIMEOUT)?;
        serde_json::from_str(&response).map_err(|cause| format!("{path}: {cause}: {response}"))
    }
}

//! Transactions on two keys in different ranges, through the JSON gateway. The clients are spread over all nodes.
//!
//! Failed requests are part of the result, so that the table can show a collapse. The simulator's tests in
//! `crates/verify/sim/tests/suite/contention` run the same workloads in virtual time.

use std::hash::{DefaultHasher, Hasher as _};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::{Cell, Column, RANGES, round_trip, start};
use crate::bench::cpu_quota::CpuQuota;
use crate::bench::scenario::{Run, TIMEOUT};
use crate::deployment::{Setup, bench_key};
use crate::http::Connection;
use crate::say;

const KEYS: u64 = 12_000;
const VALUE_BYTES: usize = 8;
const HOT: u64 = 0;
const ACCOUNTS: u64 = 24;
const ZIPF_EXPONENT: f64 = 0.99;
/// The default duration of a row, without its warm-up. Together they exceed the timeout of a request.
const SECONDS: f64 = 7.0;
const WARMUP_SHARE: f64 = 0.2;
/// Keeps a client whose requests are refused at once from taking all CPU time.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
enum Workload {
    Put,
    /// Checks that two keys exist, and puts both.
    Uniform,
    /// Checks the hot key, as the holder of a lock does, and puts another.
    Fenced,
    Zipf,
    Hot,
    HotWithRange,
    /// Reads two accounts, and puts both if neither has changed.
    Bank,
    /// Reads the hot key, and puts it and another if it has not changed.
    Counter,
}

/// The label of each row, and its number of clients.
const ROWS: [(&str, u64, Workload); 12] = [
    ("1 client, plain puts", 1, Workload::Put),
    ("1 client, uniform", 1, Workload::Uniform),
    ("64 clients, plain puts", 64, Workload::Put),
    ("64 clients, uniform", 64, Workload::Uniform),
    ("64 clients, fenced by one key", 64, Workload::Fenced),
    ("64 clients, Zipf 0.99", 64, Workload::Zipf),
    ("12 clients, one hot key", 12, Workload::Hot),
    ("64 clients, one hot key", 64, Workload::Hot),
    ("the same with a range compare", 64, Workload::HotWithRange),
    ("64 clients, bank", 64, Workload::Bank),
    ("12 clients, counter", 12, Workload::Counter),
    ("640 clients, one hot key", 640, Workload::Hot),
];

pub(super) fn title(run: &Run) -> &'static str {
    if round_trip(run).is_zero() {
        "commits per second (ms per request)"
    } else {
        "commits per second (round trips per request)"
    }
}

pub(super) fn measure(run: &Run, setup: Setup) -> Result<Column, String> {
    let (deployment, _) = start(run, setup, KEYS, VALUE_BYTES)?;
    let round_trip = round_trip(run);
    let limit = |percent: u32| -> Result<Vec<_>, String> {
        deployment.cluster.pids().map(|pid| CpuQuota::impose(pid, percent * 1000)).collect()
    };
    let _quotas = run.options.cpu_percent.map(limit).transpose()?;
    let duration = Duration::from_secs_f64(run.options.round_seconds.unwrap_or(SECONDS));
    let unit = round_trip.max(Duration::from_millis(1));
    let mut column = Column::new();
    for (label, clients, workload) in ROWS {
        let tally = load(&deployment.cluster.http_ports(), clients, workload, duration);
        let rate = f64::from(tally.commits) / duration.as_secs_f64();
        let latency = tally.waited.div_duration_f64(tally.requests * unit);
        let cell = Cell::new(rate, format!("{rate:.1} ({latency:.1})")).with_errors(tally.errors);
        if let Some(error) = tally.last_error {
            say(&format!("{label}: {} failed, the last with {error}", tally.errors));
        }
        column.push((label.into(), cell));
    }
    Ok(column)
}

#[derive(Default)]
struct Tally {
    /// Those within the measured time.
    commits: u32,
    /// Those that end after the warm-up, however late. A read and the swap that follows it count as one.
    requests: u32,
    /// The sum of their latencies.
    waited: Duration,
    /// Including those of the warm-up.
    errors: u32,
    last_error: Option<String>,
}

fn load(ports: &[u16], clients: u64, workload: Workload, duration: Duration) -> Tally {
    let zipf = &zipf_sums();
    let from = Instant::now() + duration.mul_f64(WARMUP_SHARE);
    let run_client = |number: u64| {
        // A single client visits all nodes in turn.
        let own = if clients == 1 { ports } else { std::slice::from_ref(&ports[number as usize % ports.len()]) };
        let connections = own.iter().map(|port| Connection::new(*port, TIMEOUT)).collect();
        let mut random = DefaultHasher::new();
        random.write_u64(number);
        Client { connections, random, zipf }.run(workload, from, from + duration)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..clients).map(|number| scope.spawn(move || run_client(number))).collect();
        let mut total = Tally::default();
        for thread in threads {
            let tally = thread.join().expect("a client does not panic");
            total.commits += tally.commits;
            total.requests += tally.requests;
            total.waited += tally.waited;
            total.errors += tally.errors;
            total.last_error = tally.last_error.or(total.last_error);
        }
        total
    })
}

/// The cumulative weight of each key.
fn zipf_sums() -> Vec<f64> {
    let mut sums = Vec::new();
    for rank in 1..=KEYS {
        sums.push(sums.last().unwrap_or(&0.0) + (rank as f64).powf(-ZIPF_EXPONENT));
    }
    sums
}

struct Client<'a> {
    connections: Vec<Connection>,
    random: DefaultHasher,
    zipf: &'a [f64],
}

impl Client<'_> {
    fn run(mut self, workload: Workload, from: Instant, until: Instant) -> Tally {
        let mut tally = Tally::default();
        while Instant::now() < until {
            self.connections.rotate_left(1);
            let began = Instant::now();
            let result = self.attempt(workload);
            let now = Instant::now();
            if now >= from {
                tally.requests += 1;
                tally.waited += now - began;
                tally.commits += u32::from(result == Ok(true) && now < until);
            }
            if let Err(error) = result {
                tally.errors += 1;
                tally.last_error = Some(error);
                thread::sleep(ERROR_BACKOFF);
            }
        }
        tally
    }

    /// Returns whether it has written.
    fn attempt(&mut self, workload: Workload) -> Result<bool, String> {
        let keys = self.draw_pair(workload).map(key);
        let exists = |key: &String| json!({ "key": key, "target": "VERSION", "result": "GREATER", "version": 0 });
        let mut compares = match workload {
            Workload::Put => return self.call("put", &put(&keys[0])).map(|_| true),
            Workload::Bank => self.read_revisions(&keys)?,
            Workload::Counter => self.read_revisions(&keys[..1])?,
            _ => keys.iter().map(exists).collect(),
        };
        if matches!(workload, Workload::HotWithRange) {
            // The hot key and its neighbour.
            compares[0]["range_end"] = key(HOT + 2 * RANGES).into();
        }
        let written = if matches!(workload, Workload::Fenced) { &keys[1..] } else { &keys[..] };
        let puts: Vec<_> = written.iter().map(|key| json!({ "request_put": put(key) })).collect();
        Ok(self.call("txn", &json!({ "compare": compares, "success": puts }))?["succeeded"] == true)
    }

    /// Reads keys, and returns the compares that hold until they change.
    fn read_revisions(&mut self, keys: &[String]) -> Result<Vec<Value>, String> {
        let gets: Vec<_> = keys.iter().map(|key| json!({ "request_range": { "key": key } })).collect();
        let response = self.call("txn", &json!({ "success": gets }))?;
        let is_unchanged = |(index, key): (usize, &String)| {
            let revision = response["responses"][index]["response_range"]["kvs"][0]["mod_revision"].as_str();
            let revision = revision.ok_or_else(|| format!("a key is missing in {response}"))?;
            Ok(json!({ "key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision }))
        };
        keys.iter().enumerate().map(is_unchanged).collect()
    }

    fn call(&mut self, method: &str, request: &Value) -> Result<Value, String> {
        let response = self.connections[0].send("POST", &format!("/v3/kv/{method}"), &request.to_string())?;
        serde_json::from_str(&response).map_err(|cause| format!("unexpected response {response}: {cause}"))
    }

    /// The numbers of two keys in different ranges.
    fn draw_pair(&mut self, workload: Workload) -> [u64; 2] {
        let first = match workload {
            Workload::Fenced | Workload::Hot | Workload::HotWithRange | Workload::Counter => HOT,
            Workload::Put | Workload::Uniform | Workload::Zipf | Workload::Bank => self.draw(workload),
        };
        loop {
            let second = self.draw(workload);
            if first % RANGES != second % RANGES {
                return [first, second];
            }
        }
    }

    fn draw(&mut self, workload: Workload) -> u64 {
        self.random.write_u8(0);
        let random = self.random.finish();
        match workload {
            Workload::Bank => random % ACCOUNTS,
            Workload::Zipf => {
                let point = random as f64 / u64::MAX as f64 * self.zipf[self.zipf.len() - 1];
                self.zipf.partition_point(|sum| *sum < point) as u64
            }
            _ => ACCOUNTS + random % (KEYS - ACCOUNTS),
        }
    }
}

/// In Base64. Consecutive numbers are in different ranges.
fn key(number: u64) -> String {
    BASE64.encode(bench_key(number % RANGES * (KEYS / RANGES) + number / RANGES))
}

fn put(key: &str) -> Value {
    json!({ "key": key, "value": BASE64.encode([0; VALUE_BYTES]) })
}

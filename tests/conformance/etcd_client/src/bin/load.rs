//! A load generator on the `etcd-client` library. `cargo xtask bench` uses it to measure what the requests of an
//! ordinary application cost.
//!
//! It uses the keys of `sinew bench`, runs on one thread, and prints the same JSON fields. Any error or implausible
//! response ends the run. That includes a missing key: `sinew bench --prefill` must have written them all.

use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, GetOptions, GetResponse, PutOptions, ResponseHeader, Txn, TxnOp,
    TxnOpResponse,
};
use tokio::task::JoinSet;

const USAGE: &str = "usage: load HOST:PORT,... put|get|range|cas|txn|lease SECONDS --keys=N (at least 50)";
const CLIENTS: usize = 64;
const CONNECTIONS: usize = 8;
const RANGE_KEYS: u64 = 50;
const VALUE_BYTES: usize = 256;
/// No lease expires during a benchmark, which would delete keys that other workloads read.
const LEASE_TTL_SECONDS: i64 = 86_400;
const TIMEOUT: Duration = Duration::from_secs(10);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone, Copy)]
enum Workload {
    Put,
    Get,
    Range,
    CompareAndSwap,
    Txn,
    Lease,
}

/// One client, which has one operation in flight.
struct Driver {
    client: Client,
    keys: u64,
    /// The revision of its last write.
    revision: i64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(cause) => {
            eprintln!("{cause}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, workload, seconds, keys] = arguments.as_slice() else { return Err(USAGE.into()) };
    let workload = match workload.as_str() {
        "put" => Workload::Put,
        "get" => Workload::Get,
        "range" => Workload::Range,
        "cas" => Workload::CompareAndSwap,
        "txn" => Workload::Txn,
        "lease" => Workload::Lease,
        _ => return Err(USAGE.into()),
    };
    let duration = seconds.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).ok_or(USAGE)?;
    let keys = keys.strip_prefix("--keys=").and_then(|count| count.parse::<u64>().ok());
    let keys = keys.filter(|count| *count >= RANGE_KEYS).ok_or(USAGE)?;
    let mut connections = Vec::new();
    for endpoint in endpoints.split(',').cycle().take(CONNECTIONS) {
        let mut client = Client::connect([endpoint], Some(ConnectOptions::new().with_timeout(TIMEOUT))).await?;
        // The library connects on the first call.
        client.get("bench/", None).await?;
        connections.push(client);
    }

    let started = Instant::now();
    let drivers = connections.into_iter().cycle().take(CLIENTS).map(|client| Driver { client, keys, revision: 0 });
    let tasks: JoinSet<_> = drivers.map(|driver| driver.run(workload, started + duration)).collect();
    let outcomes = tasks.join_all().await;
    let elapsed = started.elapsed();

    let mut latencies = outcomes.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    latencies.sort_unstable();
    let count = latencies.len();
    let percentile = |percent: usize| latencies.get(count * percent / 100).ok_or("no operation completed");
    let (p50, p99) = (percentile(50)?.as_micros(), percentile(99)?.as_micros());
    let rate = count as f64 / elapsed.as_secs_f64();
    println!(r#"{{"operations":{count},"failed":0,"ops_per_second":{rate},"latency_us":{{"p50":{p50},"p99":{p99}}}}}"#);
    Ok(())
}

impl Driver {
    /// Runs one operation at a time until `deadline`, and returns their latencies.
    async fn run(mut self, workload: Workload, deadline: Instant) -> Fallible<Vec<Duration>> {
        let mut latencies = Vec::new();
        while Instant::now() < deadline {
            let (number, sent) = (random_below(self.keys), Instant::now());
            match workload {
                Workload::Put => self.put(number, None).await?,
                Workload::Get => self.get(number).await.map(drop)?,
                Workload::Range => self.range(number.min(self.keys - RANGE_KEYS)).await?,
                Workload::CompareAndSwap => self.compare_and_swap(number).await?,
                Workload::Txn => self.put_two(number).await?,
                Workload::Lease => self.grant_and_put(number).await?,
            }
            latencies.push(sent.elapsed());
        }
        Ok(latencies)
    }

    async fn put(&mut self, number: u64, options: Option<PutOptions>) -> Fallible<()> {
        let response = self.client.put(key(number), random_value(), options).await?;
        self.on_write(response.header())
    }

    /// Returns the revision of the key.
    async fn get(&mut self, number: u64) -> Fallible<i64> {
        check_keys(&self.client.get(key(number), None).await?, number, 1)
    }

    async fn range(&mut self, first: u64) -> Fallible<()> {
        let options = GetOptions::new().with_range(key(first + RANGE_KEYS));
        check_keys(&self.client.get(key(first), Some(options)).await?, first, RANGE_KEYS).map(drop)
    }

    /// Updates a key as Kubernetes does. A conflict with another client counts as an operation.
    async fn compare_and_swap(&mut self, number: u64) -> Fallible<()> {
        let revision = self.get(number).await?;
        let txn = Txn::new()
            .when([Compare::mod_revision(key(number), CompareOp::Equal, revision)])
            .and_then([TxnOp::put(key(number), random_value(), None)])
            .or_else([TxnOp::get(key(number), None)]);
        let response = self.client.txn(txn).await?;
        match (response.succeeded(), response.op_responses().as_slice()) {
            (true, [TxnOpResponse::Put(_)]) => self.on_write(response.header()),
            (false, [TxnOpResponse::Get(current)]) if check_keys(current, number, 1)? > revision => Ok(()),
            _ => Err(format!("unexpected response to a comparison with revision {revision}: {response:?}").into()),
        }
    }

    async fn put_two(&mut self, first: u64) -> Fallible<()> {
        let second = (first + 1 + random_below(self.keys - 1)) % self.keys;
        let puts = [first, second].map(|number| TxnOp::put(key(number), random_value(), None));
        let response = self.client.txn(Txn::new().and_then(puts)).await?;
        match (response.succeeded(), response.op_responses().as_slice()) {
            (true, [TxnOpResponse::Put(_), TxnOpResponse::Put(_)]) => self.on_write(response.header()),
            _ => Err(format!("unexpected response to two puts: {response:?}").into()),
        }
    }

    async fn grant_and_put(&mut self, number: u64) -> Fallible<()> {
        let lease = self.client.lease_grant(LEASE_TTL_SECONDS, None).await?;
        if lease.id() == 0 || lease.ttl() != LEASE_TTL_SECONDS {
            return Err(format!("unexpected response to a grant: {lease:?}").into());
        }
        self.put(number, Some(PutOptions::new().with_lease(lease.id()))).await
    }

    fn on_write(&mut self, header: Option<&ResponseHeader>) -> Fallible<()> {
        let revision = header.ok_or("a response has no header")?.revision();
        if revision <= self.revision {
            return Err(format!("a write got revision {revision} after one with {}", self.revision).into());
        }
        self.revision = revision;
        Ok(())
    }
}

/// Checks that the response has the `count` keys from `first` on, with their values. Returns the first one's revision.
fn check_keys(response: &GetResponse, first: u64, count: u64) -> Fallible<i64> {
    let pairs = response.kvs();
    let is_complete = pairs.len() as u64 == count
        && pairs[0].key() == key(first).as_bytes()
        && pairs[pairs.len() - 1].key() == key(first + count - 1).as_bytes()
        && pairs.is_sorted_by(|a, b| a.key() < b.key())
        && pairs.iter().all(|pair| pair.value().len() == VALUE_BYTES);
    if !is_complete {
        let problem = format!("a read of {count} keys from {} returned missing or wrong data", key(first));
        return Err(format!("{problem}; was `sinew bench --prefill` run with the same --keys?").into());
    }
    Ok(pairs[0].mod_revision())
}

fn key(number: u64) -> String {
    format!("bench/{number:026}")
}

fn random_below(limit: u64) -> u64 {
    RandomState::new().hash_one(0_u8) % limit
}

/// Each put has a new value. Repeated values would favour Sinew, which compresses its tables, while etcd does not.
fn random_value() -> Vec<u8> {
    let random = RandomState::new();
    (0..VALUE_BYTES / size_of::<u64>()).flat_map(|at| random.hash_one(at).to_le_bytes()).collect()
}

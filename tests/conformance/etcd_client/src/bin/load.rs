//! A load generator on the `etcd-client` library. `cargo xtask bench` uses it to show the rates that an ordinary
//! application reaches.
//!
//! It sends the default load of `sinew bench` from one thread, and prints the same JSON fields. Any error ends the run,
//! including a get that finds no value: `sinew bench --prefill` must have written the keys.

use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use etcd_client::{Client, ConnectOptions, KvClient};
use tokio::task::JoinSet;

const USAGE: &str = "usage: load HOST:PORT,... put|get SECONDS";
const CLIENTS: usize = 64;
const CONNECTIONS: usize = 8;
const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Copy)]
enum Workload {
    Put,
    Get,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, workload, seconds] = arguments.as_slice() else { return Err(USAGE.into()) };
    let workload = match workload.as_str() {
        "put" => Workload::Put,
        "get" => Workload::Get,
        _ => return Err(USAGE.into()),
    };
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut connections = Vec::new();
    for endpoint in endpoints.split(',').cycle().take(CONNECTIONS) {
        let mut client = Client::connect([endpoint], Some(ConnectOptions::new().with_timeout(TIMEOUT))).await?;
        // The library connects on the first call.
        client.get("bench/", None).await?;
        connections.push(client);
    }

    let started = Instant::now();
    let clients = connections.iter().cycle().take(CLIENTS);
    let tasks: JoinSet<_> = clients.map(|client| drive(client.kv_client(), workload, started + duration)).collect();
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

/// Sends one request at a time until `deadline`, and returns their latencies.
async fn drive(mut client: KvClient, workload: Workload, deadline: Instant) -> Result<Vec<Duration>, Failure> {
    let random = RandomState::new();
    let mut latencies = Vec::new();
    while Instant::now() < deadline {
        let key = format!("bench/{:026}", random.hash_one(latencies.len()) % KEYS);
        let sent = Instant::now();
        match workload {
            Workload::Put => {
                client.put(key, random_value(), None).await?;
            }
            Workload::Get => {
                client.get(key, None).await?.kvs().first().ok_or("a key is missing: run sinew bench --prefill")?;
            }
        }
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}

/// Each put has a new value. Repeated values would favour Sinew, which compresses its tables, while etcd does not.
fn random_value() -> Vec<u8> {
    let random = RandomState::new();
    (0..VALUE_BYTES / size_of::<u64>()).flat_map(|at| random.hash_one(at).to_le_bytes()).collect()
}

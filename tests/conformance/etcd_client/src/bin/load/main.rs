//! The client on the `etcd-client` library that runs the steps `grpc` of `cargo xtask bench`.
//!
//! usage: load HOST:PORT,... KEYS
//!
//! Each line of input is a step: an operation and its parameters, as in `get count=100 span=50 keys-only`. The response
//! is a line of JSON with the number of operations. Any error or wrong response ends the program. Watches and leases
//! last until then. `keys`, `coordination`, `administration` and `gateway` have the operations.
//!
//! Most take `count`, the number of operations, and `clients`, the number in flight, or repeat for `seconds`. Their
//! keys are the first `keys` of `sinew bench`, in a fixed scattered order, between any `prefix` and `suffix`.

mod administration;
mod coordination;
mod gateway;
mod keys;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use etcd_client::{Client, ConnectOptions, KvClient, WatchStream};
use futures_util::future::try_join_all;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

/// A multiple of each cluster's size, so that all nodes receive the same load.
const CONNECTIONS: usize = 6;
/// A prime, so that its multiples visit every key before they repeat.
const STRIDE: usize = 7919;
const TIMEOUT: Duration = Duration::from_secs(60);

type Fallible<T = ()> = Result<T, Box<dyn Error>>;

/// What remains from one step to the next.
#[derive(Default)]
struct Session {
    endpoints: Vec<String>,
    clients: Vec<Client>,
    /// The revision at the last `mark`.
    marked: i64,
    leases: RefCell<BTreeMap<usize, i64>>,
    watches: Vec<WatchStream>,
}

struct Step {
    parameters: HashMap<String, String>,
    keys: usize,
    latencies: RefCell<Vec<Duration>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Fallible {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, keys] = arguments.as_slice() else { return Err("usage: load HOST:PORT,... KEYS".into()) };
    let mut session = Session { endpoints: endpoints.split(',').map(str::to_owned).collect(), ..Session::default() };
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let (operation, parameters) = line.split_once(' ').unwrap_or((&line, ""));
        let pairs = parameters.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, "")));
        let parameters = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let mut step = Step { parameters, keys: keys.parse()?, latencies: RefCell::default() };
        step.keys = step.number("keys", step.keys);
        tokio::time::timeout(TIMEOUT, run(&mut session, operation, &step)).await??;

        let mut latencies = step.latencies.take();
        latencies.sort_unstable();
        let [p50, p99] =
            [50, 99].map(|share| latencies.get(latencies.len() * share / 100).map_or(0, Duration::as_micros));
        let operations = latencies.len().max(step.number("count", 1));
        println!(r#"{{"operations":{operations},"latency_us":{{"p50":{p50},"p99":{p99}}}}}"#);
    }
    Ok(())
}

async fn run(session: &mut Session, operation: &str, step: &Step) -> Fallible {
    match operation {
        "connect" => session.connect(step).await,
        "mark" => keys::revision(session).await.map(|revision| session.marked = revision),
        "fill" => keys::fill(session, step).await,
        "put" => step.repeat(async |nth| keys::put(session, step, nth).await).await,
        "get" => step.repeat(async |nth| keys::get(session, step, nth).await).await,
        "delete" => step.repeat(async |nth| keys::delete(session, step, nth).await).await,
        "txn" => step.repeat(async |nth| keys::txn(session, step, nth).await).await,
        "cas" => step.repeat(async |nth| keys::compare_and_swap(session, step, nth).await).await,
        "watch" => coordination::watch(session, step).await,
        "receive" => coordination::receive(session, step).await,
        "observe" => coordination::observe(session, step).await,
        "post" => gateway::post(session, step).await,
        "grant" | "renew" | "inspect" | "revoke" | "lock" | "elect" => {
            step.repeat(async |nth| coordination::with_lease(session, operation, step, nth).await).await
        }
        _ => step.repeat(async |nth| administration::run(session, operation, step, nth).await).await,
    }
}

impl Session {
    /// Opens `connections`, as `user` if there is one.
    async fn connect(&mut self, step: &Step) -> Fallible {
        let user = step.parameters.get("user");
        let options = user.map(|name| ConnectOptions::new().with_user(name, administration::PASSWORD));
        if let Some(endpoint) = step.parameters.get("endpoint") {
            self.endpoints = vec![endpoint.clone()];
        }
        self.clients.clear();
        for endpoint in self.endpoints.iter().cycle().take(step.number("connections", CONNECTIONS)) {
            let mut client = Client::connect([endpoint], options.clone()).await?;
            // The library connects on the first call, which a store with authentication may refuse.
            let _ = client.get(key(0), None).await;
            self.clients.push(client);
        }
        Ok(())
    }

    fn client(&self, nth: usize) -> &Client {
        &self.clients[nth % self.clients.len()]
    }

    fn kv(&self, nth: usize) -> KvClient {
        self.client(nth).kv_client().max_decoding_message_size(usize::MAX)
    }

    fn lease(&self, nth: usize) -> i64 {
        let leases = self.leases.borrow();
        leases[&(nth % leases.len())]
    }
}

impl Step {
    fn has(&self, name: &str) -> bool {
        self.parameters.contains_key(name)
    }

    fn text(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str, default: usize) -> usize {
        self.parameters.get(name).map_or(default, |text| text.parse().expect("the table of cases has a number here"))
    }

    /// The number of the first among `span` adjacent keys.
    fn position(&self, nth: usize) -> usize {
        nth * STRIDE % (self.keys + 1 - self.number("span", 1))
    }

    fn key(&self, nth: usize) -> String {
        format!("{}{}{}", self.text("prefix"), key(self.position(nth)), self.text("suffix"))
    }

    /// Each value is new. Repeated values would favour Sinew, which compresses its tables, while etcd does not.
    fn value(&self) -> Vec<u8> {
        let random = RandomState::new();
        (0..self.value_bytes() / size_of::<u64>()).flat_map(|at| random.hash_one(at).to_le_bytes()).collect()
    }

    fn value_bytes(&self) -> usize {
        self.number("value", 256)
    }

    async fn repeat(&self, operation: impl AsyncFn(usize) -> Fallible) -> Fallible {
        let count = self.number("count", 1);
        let seconds = self.parameters.get("seconds").map_or(Ok(0.0), |text| text.parse())?;
        let deadline = Instant::now() + Duration::try_from_secs_f64(seconds)?;
        let next = Cell::new(0);
        let client = async || -> Fallible {
            while next.get() < count || Instant::now() < deadline {
                let sent = Instant::now();
                operation(next.replace(next.get() + 1)).await?;
                self.latencies.borrow_mut().push(sent.elapsed());
            }
            Ok(())
        };
        try_join_all((0..self.number("clients", 1)).map(|_| client())).await.map(drop)
    }
}

fn key(number: usize) -> String {
    format!("bench/{number:026}")
}

fn check(holds: bool, expected: &str) -> Fallible {
    if holds { Ok(()) } else { Err(format!("a wrong response: expected {expected}").into()) }
}

//! The latency of single requests through the JSON gateway, alone and beside other writers.
//!
//! Each measurement prepares what it needs, times one step, and uses leases that outlast the run.

use std::io::{BufReader, Lines};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::{Cell, Column, SAMPLES};
use crate::bench::scenario::{TIMEOUT, items};
use crate::deployment::bench_key;
use crate::http::{Connection, send};

/// The clients that put other keys in a busy cluster.
const WRITERS: u64 = 16;
/// Long enough for a new watch, or a request for a lock, to have nothing left to do but wait, even at 200 ms.
const SETTLING_TIME: Duration = Duration::from_secs(2);

type Timed = Result<Duration, String>;
type Measurement = fn(&Sample) -> Timed;

const ROWS: [(&str, Measurement); 13] = [
    ("put", |sample| timed(|| sample.put(&Value::Null))),
    ("transaction with two keys", Sample::transact),
    ("get", |sample| timed(|| sample.call("kv/range", &sample.own_key()))),
    ("100 keys of a list over all ranges", Sample::list),
    ("first put with a lease", |sample| sample.grant().and_then(|lease| timed(|| sample.put(&lease)))),
    ("a free lock, with a new lease", |sample| sample.grant().and_then(|lease| timed(|| sample.lock(&lease)))),
    ("from an unlock until the next client has the lock", Sample::hand_over),
    ("renewal of a lease", Sample::renew),
    ("revocation of a lease with one key", Sample::revoke),
    ("new watch", |sample| timed(|| sample.watch(&sample.own_key()))),
    ("1,000 new watches on one stream", Sample::watch_many),
    ("from sending a put to its event: one key", |sample| sample.event(&sample.own_key())),
    ("the same, watching all ranges", |sample| sample.event(&all_keys())),
];

/// The mean round trips of each row, over all nodes and keys of all ranges.
pub(super) fn measure(ports: &[u16], keys: u64, round_trip: Duration) -> Result<Column, String> {
    let all_rows = |phase: &str| -> Result<Vec<f64>, String> {
        let mut means = Vec::new();
        for (row, (label, measurement)) in ROWS.iter().enumerate() {
            let mut total = Duration::ZERO;
            for number in 0..SAMPLES {
                let sample = Sample::new(ports, keys, number.into(), &format!("{phase}-{row}"));
                total += measurement(&sample).map_err(|cause| format!("{label}: {cause}"))?;
            }
            means.push(total.div_duration_f64(SAMPLES * round_trip));
        }
        Ok(means)
    };
    // The first read of a replica after a split takes one more round trip. Most of the few gets would be such reads.
    for node in 0..ports.len() as u64 {
        Sample::new(ports, keys, node, "first").list()?;
    }
    let idle = all_rows("idle")?;
    let is_done = AtomicBool::new(false);
    let write = |writer: u64| {
        let mut number = writer;
        while !is_done.load(Ordering::Relaxed) {
            Sample::new(ports, keys, number, "other").put(&Value::Null)?;
            number += WRITERS;
        }
        Ok::<_, String>(())
    };
    let busy = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        let busy = all_rows("busy");
        is_done.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().expect("a writer does not panic")?;
        }
        busy
    })?;
    let cell = |row: usize| Cell::new(idle[row], format!("{:.1}, {:.1}", idle[row], busy[row]));
    Ok(ROWS.iter().enumerate().map(|(row, &(label, _))| (label.into(), cell(row))).collect())
}

/// A client of one node, with a key that no other uses.
#[derive(Clone)]
struct Sample {
    port: u16,
    /// That of another node.
    next_port: u16,
    /// In Base64.
    key: String,
    /// In another range, if there are several.
    other_key: String,
    /// The number of keys in all ranges.
    keys: u64,
}

impl Sample {
    fn new(ports: &[u16], keys: u64, number: u64, name: &str) -> Self {
        // Multiples of the golden ratio are spread evenly, and in no fixed relation to the node.
        let position = (number as f64 * 0.618_034).fract() * keys as f64;
        let key = |position: u64| BASE64.encode(format!("{}-{name}-{number}", bench_key(position % keys)));
        let port = |number: u64| ports[number as usize % ports.len()];
        Self {
            port: port(number),
            next_port: port(number + 1),
            key: key(position as u64),
            other_key: key(position as u64 + keys / 2),
            keys,
        }
    }

    fn call(&self, method: &str, request: &Value) -> Result<Value, String> {
        parse(&send(self.port, "POST", &format!("/v3/{method}"), &request.to_string(), TIMEOUT)?)
    }

    fn own_key(&self) -> Value {
        json!({ "key": self.key })
    }

    fn put(&self, lease: &Value) -> Result<Value, String> {
        self.call("kv/put", &json!({ "key": self.key, "lease": lease }))
    }

    fn grant(&self) -> Result<Value, String> {
        Ok(self.call("lease/grant", &json!({ "TTL": 86_400 }))?["ID"].take())
    }

    fn lock(&self, lease: &Value) -> Result<Value, String> {
        self.call("lock/lock", &json!({ "name": self.key, "lease": lease }))
    }

    fn list(&self) -> Timed {
        let mut request = all_keys();
        request["limit"] = json!(100);
        // The time to encode the values as JSON would count as round trips.
        request["keys_only"] = json!(true);
        timed(|| self.call("kv/range", &request))
    }

    fn hand_over(&self) -> Timed {
        let next = Self { port: self.next_port, next_port: self.port, ..self.clone() };
        let next_lease = next.grant()?;
        let held = self.lock(&self.grant()?)?;
        thread::scope(|scope| {
            let waiter = scope.spawn(|| next.lock(&next_lease).map(|_| Instant::now()));
            thread::sleep(SETTLING_TIME);
            let start = Instant::now();
            self.call("lock/unlock", &json!({ "key": held["key"] }))?;
            let locked = waiter.join().expect("the waiter does not panic")?;
            locked.checked_duration_since(start).ok_or_else(|| "two clients have held the lock".to_owned())
        })
    }

    fn transact(&self) -> Timed {
        let puts = [&self.key, &self.other_key].map(|key| json!({ "request_put": { "key": key } }));
        timed(|| self.call("kv/txn", &json!({ "success": puts })))
    }

    fn renew(&self) -> Timed {
        let request = json!({ "ID": self.grant()? }).to_string();
        timed(|| {
            let mut responses = Connection::new(self.port, TIMEOUT).stream("/v3/lease/keepalive", &request)?;
            wait_for(&mut responses, |response| !response["TTL"].is_null())
        })
    }

    fn revoke(&self) -> Timed {
        let lease = self.grant()?;
        self.put(&lease)?;
        timed(|| self.call("lease/revoke", &json!({ "ID": lease })))
    }

    fn watch(&self, keys: &Value) -> Result<Lines<BufReader<TcpStream>>, String> {
        let request = json!({ "create_request": keys }).to_string();
        let mut responses = Connection::new(self.port, TIMEOUT).stream("/v3/watch", &request)?;
        wait_for(&mut responses, |response| response["created"] == true)?;
        Ok(responses)
    }

    /// Watches keys of all ranges.
    fn watch_many(&self) -> Timed {
        const WATCHES: u64 = 1000;
        let create = |id: u64| {
            let key = BASE64.encode(format!("{}-watched", bench_key(id * self.keys / WATCHES)));
            json!({ "create_request": { "key": key, "watch_id": id } }).to_string()
        };
        let requests: Vec<_> = (1..=WATCHES).map(create).collect();
        let last = json!(WATCHES.to_string());
        timed(|| {
            let mut responses = Connection::new(self.port, TIMEOUT).stream("/v3/watch", &requests.join("\n"))?;
            wait_for(&mut responses, |response| response["watch_id"] == last)
        })
    }

    fn event(&self, keys: &Value) -> Timed {
        let mut responses = self.watch(keys)?;
        let is_own = |response: &Value| items(&response["events"]).any(|event| event["kv"]["key"] == self.key);
        thread::scope(|scope| {
            let watcher = scope.spawn(move || wait_for(&mut responses, is_own).map(|()| Instant::now()));
            thread::sleep(SETTLING_TIME);
            let start = Instant::now();
            self.put(&Value::Null)?;
            Ok(watcher.join().expect("the watcher does not panic")? - start)
        })
    }
}

fn all_keys() -> Value {
    json!({ "key": BASE64.encode("bench/"), "range_end": BASE64.encode("bench0") })
}

fn wait_for(responses: &mut Lines<BufReader<TcpStream>>, is_wanted: impl Fn(&Value) -> bool) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    for line in responses.take_while(|_| Instant::now() < deadline) {
        let response = parse(&line.map_err(|cause| format!("reading a stream: {cause}"))?)?;
        if response["result"].is_null() || response["result"]["canceled"] == true {
            return Err(format!("a stream has failed: {response}"));
        }
        if is_wanted(&response["result"]) {
            return Ok(());
        }
    }
    Err("a stream has ended or timed out".to_owned())
}

fn parse(response: &str) -> Result<Value, String> {
    serde_json::from_str(response).map_err(|cause| format!("unexpected response {response}: {cause}"))
}

fn timed<T>(request: impl FnOnce() -> Result<T, String>) -> Timed {
    let start = Instant::now();
    request()?;
    Ok(start.elapsed())
}

//! The requests of the scenario `size`, through a member's JSON gateway: bulk writes, and the small client.
//!
//! Invariant: every failed request is counted, printed or returned.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::data::{Data, prefix};
use super::{POLL_INTERVAL, sleep};
use crate::bench::scenario::TIMEOUT;
use crate::http::send;
use crate::say;

const WRITERS: usize = 4;
/// The puts in one transaction of a bulk write.
const BATCH_KEYS: u64 = 32;
/// A bulk write is repeated after a failure, so that one stall does not end a long run.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The small client pauses for this long before each request.
const SMALL_INTERVAL: Duration = Duration::from_micros(33_334);
/// The default of `sinew` and `etcdctl`.
const SMALL_TIMEOUT: Duration = Duration::from_secs(5);
const SMALL_KEYS: u64 = 100;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(30);

/// Held during a compaction, which would fail if one at a later revision overtook it.
static COMPACTING: Mutex<()> = Mutex::new(());

#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) port: u16,
}

/// What the small client has observed.
#[derive(Clone, Copy, Default)]
pub(super) struct Service {
    /// The longest time between two successful responses.
    pub(super) pause: Duration,
    pub(super) failures: u64,
}

impl Client {
    pub(super) fn call(self, path: &str, body: &Value) -> Result<Value, String> {
        let response = send(self.port, "POST", &format!("/v3/{path}"), &body.to_string(), TIMEOUT)?;
        serde_json::from_str(&response).map_err(|cause| format!("{path}: {cause}: {response}"))
    }

    /// Writes one of the small client's keys, and returns the revision.
    pub(super) fn put_small(self, nth: u64) -> Result<u64, String> {
        let response = self.call("kv/put", &small_request(nth))?;
        let revision = response["header"]["revision"].as_str().and_then(|text| text.parse().ok());
        revision.ok_or_else(|| format!("no revision in {response}"))
    }

    /// Compacts all history.
    pub(super) fn compact(self) -> Result<(), String> {
        let _compacting = COMPACTING.lock().expect("a compaction does not panic");
        self.call("kv/compaction", &json!({ "revision": self.put_small(0)? })).map(drop)
    }

    /// Writes these keys in order, as fast as possible.
    pub(super) fn fill(self, data: &Data, numbers: Range<u64>) -> Result<(), String> {
        self.write(data, numbers.end - numbers.start, Duration::ZERO, &|nth| numbers.start + nth).map(drop)
    }

    /// Overwrites about `bytes` in random keys, evenly over `duration`. Returns the exact number of bytes.
    pub(super) fn overwrite(self, data: &Data, bytes: u64, duration: Duration) -> Result<u64, String> {
        self.write(data, bytes / (data.bytes / data.keys), duration, &|_| data.random_number())
    }

    /// Runs the small client until `is_done`. Puts and gets alternate, and the history is compacted periodically.
    pub(super) fn observe(self, is_done: &AtomicBool) -> Service {
        thread::scope(|scope| {
            let compactions = scope.spawn(|| self.compact_periodically(is_done));
            let (mut service, mut last) = (Service::default(), Instant::now());
            for (nth, path) in (0..).flat_map(|nth| [(nth, "/v3/kv/put"), (nth, "/v3/kv/range")]) {
                match send(self.port, "POST", path, &small_request(nth).to_string(), SMALL_TIMEOUT) {
                    Ok(_) => service.pause = service.pause.max(std::mem::replace(&mut last, Instant::now()).elapsed()),
                    Err(cause) => count_failure(&mut service.failures, &cause),
                }
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
                thread::sleep(SMALL_INTERVAL);
            }
            let pause = service.pause.max(last.elapsed());
            Service { pause, failures: service.failures + compactions.join().expect("a compaction does not panic") }
        })
    }

    /// Returns the number of failures.
    fn compact_periodically(self, is_done: &AtomicBool) -> u64 {
        let (mut failures, mut due) = (0, Instant::now() + COMPACTION_INTERVAL);
        while !is_done.load(Ordering::Relaxed) {
            if Instant::now() >= due {
                due = Instant::now() + COMPACTION_INTERVAL;
                self.compact().unwrap_or_else(|cause| count_failure(&mut failures, &cause));
            }
            thread::sleep(POLL_INTERVAL);
        }
        failures
    }

    fn write(
        self,
        data: &Data,
        count: u64,
        duration: Duration,
        number: &(dyn Fn(u64) -> u64 + Sync),
    ) -> Result<u64, String> {
        let (next, started) = (AtomicU64::new(0), Instant::now());
        let write = || {
            let mut bytes = 0;
            loop {
                let first = next.fetch_add(BATCH_KEYS, Ordering::Relaxed);
                if first >= count {
                    return Ok(bytes);
                }
                sleep(duration.mul_f64(first as f64 / count as f64).saturating_sub(started.elapsed()))?;
                let mut numbers: Vec<u64> = (first..count.min(first + BATCH_KEYS)).map(number).collect();
                // A transaction may put a key only once.
                numbers.sort_unstable();
                numbers.dedup();
                self.write_batch(data, &numbers)?;
                bytes += numbers.iter().map(|number| data.pair_bytes(*number)).sum::<u64>();
            }
        };
        thread::scope(|scope| {
            let writers = [(); WRITERS].map(|()| scope.spawn(write));
            writers.into_iter().map(|writer| writer.join().expect("a writer does not panic")).sum()
        })
    }

    fn write_batch(self, data: &Data, numbers: &[u64]) -> Result<(), String> {
        let put = |number: &u64| {
            let (key, value) = (BASE64.encode(data.key(*number)), data.value(*number));
            format!(r#"{{"request_put":{{"key":"{key}","value":"{value}"}}}}"#)
        };
        let body = format!(r#"{{"success":[{}]}}"#, numbers.iter().map(put).collect::<Vec<_>>().join(","));
        let attempt = || send(self.port, "POST", "/v3/kv/txn", &body, TIMEOUT).map(drop);
        for _ in 1..ATTEMPTS_MAX {
            let Err(cause) = attempt() else { return Ok(()) };
            sleep(RETRY_BACKOFF)?;
            say(&format!("retrying a bulk write: {cause}"));
        }
        attempt()
    }
}

/// A request for all keys of a resource, with these other fields.
pub(super) fn range_request(resource: &str, mut fields: Value) -> Value {
    let prefix = prefix(resource);
    fields["range_end"] = BASE64.encode(format!("{}0", prefix.trim_end_matches('/'))).into();
    fields["key"] = BASE64.encode(prefix).into();
    fields
}

/// A put or a get: the gateway ignores the value of a get.
fn small_request(nth: u64) -> Value {
    let key = format!("{}node-{}", prefix("leases"), nth % SMALL_KEYS);
    json!({ "key": BASE64.encode(key), "value": BASE64.encode(format!("{nth:0100}")) })
}

fn count_failure(failures: &mut u64, cause: &str) {
    if *failures == 0 {
        say(&format!("a request of the small client failed: {cause}"));
    }
    *failures += 1;
}

//! A member's recent past, for the console: an hour of its counters, busiest clients and busiest [`prefixes`], and its
//! last slow calls.
//!
//! Invariant: everything is in memory and bounded, to under 2 MiB in total. The recorder samples counters that exist
//! anyway, so it adds no work to a request, and it sends nothing until a console calls one of the methods below.

pub(crate) mod prefixes;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{ClientLoad, MethodLoad, Node};
use member::clock;
use member::metrics::calls::kv::KvCalls;
use member::metrics::process;
use member::state::MemberState;
use parking_lot::Mutex;
use tls::certificate::{self, CertificateInfo, Expiry};

use prefixes::{PrefixMinute, PrefixMinutes};

/// The calls with which the console fetches another member's records. Their requests are empty.
pub(crate) const RESOURCES: &str = "/sinew.v1.Members/Resources";
pub(crate) const SAMPLES: &str = "/sinew.v1.Members/Samples";
pub(crate) const MINUTES: &str = "/sinew.v1.Members/Minutes";
pub(crate) const SLOW_CALLS: &str = "/sinew.v1.Members/SlowCalls";
/// It may be called from [`base::ClusterVersion::PREFIX_HISTORY`] on.
pub(crate) const PREFIXES: &str = "/sinew.v1.Members/Prefixes";

/// Samples are taken at multiples of this on the wall clock, so that those of different members can be added up. It
/// equals the window of the clients' rates, so consecutive samples miss no call.
pub(crate) const SAMPLE_INTERVAL_MS: u64 = 10_000;
pub(crate) const RETENTION_MS: u64 = 3_600_000;
pub(crate) const SLOW_CALLS_MAX: usize = 256;
/// The clients of a minute, for each of the three measures by which they are ranked.
pub(crate) const CLIENTS_MAX: usize = 8;

const MINUTE_MS: u64 = 60_000;
const SAMPLES_MAX: usize = (RETENTION_MS / SAMPLE_INTERVAL_MS) as usize + 1;
const MINUTES_MAX: usize = (RETENTION_MS / MINUTE_MS) as usize + 1;
/// A timer that fires slightly early must not cause two samples.
const SLEEP_MS_MIN: u64 = 1_000;
const METHODS_MAX: usize = 4;
const OTHER_METHODS: &str = "others";
const USER_CHARACTERS_MAX: usize = 100;
const KEYS_CHARACTERS_MAX: usize = 512;

/// What a member uses of its machine, and how long its certificates last.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Resources {
    #[prost(uint64, tag = "1")]
    pub(crate) stored_bytes: u64,
    /// Of the disk of the data or that of the log, whichever has less.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) disk_free_bytes: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) disk_bytes: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    pub(crate) memory_bytes: Option<u64>,
    /// The average between the last two samples.
    #[prost(double, optional, tag = "5")]
    pub(crate) cpu_cores: Option<f64>,
    /// This and the next field are those of [`Node`].
    #[prost(int64, tag = "6")]
    pub(crate) certificate_expires_unix_seconds: i64,
    #[prost(bool, tag = "7")]
    pub(crate) certificate_expires_soon: bool,
}

impl Resources {
    /// Everything that needs no earlier sample.
    pub(crate) fn measure(state: &MemberState) -> Self {
        let (disk_free_bytes, disk_bytes) = state.metrics.fullest_disk().unzip();
        let is_due = |it: &CertificateInfo| it.expiry(certificate::now()) == Expiry::Soon;
        let certificates = state.certificates.kept().into_iter().map(|(_, kept)| kept.facts);
        let next = certificates.min_by_key(|it| (!is_due(it), it.not_after));
        Self {
            stored_bytes: state.stores.stored_bytes(),
            disk_free_bytes,
            disk_bytes,
            memory_bytes: process::resident_bytes(),
            cpu_cores: None,
            certificate_expires_unix_seconds: next.as_ref().map_or(0, |it| it.not_after),
            certificate_expires_soon: next.as_ref().is_some_and(is_due),
        }
    }

    pub(crate) fn add_to(self, node: &mut Node) {
        (node.disk_free_bytes, node.disk_bytes) = self.disk_free_bytes.zip(self.disk_bytes).unwrap_or_default();
        node.certificate_expires_unix_seconds = self.certificate_expires_unix_seconds;
        node.certificate_expires_soon = self.certificate_expires_soon;
    }
}

/// One reading of a member's counters.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Sample {
    #[prost(uint64, tag = "1")]
    pub(crate) unix_ms: u64,
    /// The time since the previous sample, on a monotonic clock.
    #[prost(uint64, tag = "2")]
    pub(crate) elapsed_ms: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) calls: KvCalls,
    #[prost(message, required, tag = "4")]
    pub(crate) resources: Resources,
}

/// The response to [`SAMPLES`], oldest first.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Samples {
    #[prost(message, repeated, tag = "1")]
    pub(crate) samples: Vec<Sample>,
}

/// The busiest clients of one minute, with their average rates.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Minute {
    /// Its start.
    #[prost(uint64, tag = "1")]
    pub(crate) unix_ms: u64,
    #[prost(uint32, tag = "2")]
    samples: u32,
    #[prost(message, repeated, tag = "3")]
    pub(crate) clients: Vec<ClientLoad>,
}

/// The response to [`MINUTES`], oldest first.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Minutes {
    #[prost(message, repeated, tag = "1")]
    pub(crate) minutes: Vec<Minute>,
}

/// A line of the log of slow requests.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct SlowCall {
    /// When it ended.
    #[prost(uint64, tag = "1")]
    pub(crate) unix_ms: u64,
    #[prost(string, tag = "2")]
    pub(crate) method: String,
    #[prost(string, tag = "3")]
    pub(crate) keys: String,
    #[prost(string, tag = "4")]
    pub(crate) user: String,
    #[prost(string, tag = "5")]
    pub(crate) address: String,
    #[prost(string, tag = "6")]
    pub(crate) code: String,
    #[prost(uint64, tag = "7")]
    pub(crate) took_ms: u64,
    /// In the order of [`member::shared::call_timing::Stage`].
    #[prost(uint64, repeated, tag = "8")]
    pub(crate) stages_ms: Vec<u64>,
    #[prost(uint64, tag = "9")]
    pub(crate) response_bytes: u64,
    /// The slow calls since the previous one that the log's rate limit has omitted.
    #[prost(uint64, tag = "10")]
    pub(crate) omitted: u64,
}

/// The response to [`SLOW_CALLS`], oldest first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct SlowCalls {
    #[prost(message, repeated, tag = "1")]
    pub(crate) calls: Vec<SlowCall>,
}

/// The records of this member.
#[derive(Default)]
pub(crate) struct Recorder {
    samples: Mutex<VecDeque<Sample>>,
    minutes: Mutex<VecDeque<Minute>>,
    prefixes: Mutex<VecDeque<PrefixMinute>>,
    slow_calls: Mutex<VecDeque<SlowCall>>,
}

impl Recorder {
    /// Takes samples until its thread stops.
    pub(crate) async fn run(self: Arc<Self>, state: Arc<MemberState>) {
        let mut last: Option<(Instant, Duration)> = None;
        loop {
            let (now, cpu, unix_ms) = (Instant::now(), process::cpu_time(), clock::unix_ms());
            let since = last.replace((now, cpu)).map(|(then, before)| (now - then, cpu.saturating_sub(before)));
            let cpu_cores = since.map(|(elapsed, used)| used.div_duration_f64(elapsed));
            let sample = Sample {
                unix_ms,
                elapsed_ms: since.map_or(0, |(elapsed, _)| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)),
                calls: state.metrics.calls.kv(),
                resources: Resources { cpu_cores, ..Resources::measure(&state) },
            };
            push(&mut self.samples.lock(), sample, SAMPLES_MAX);
            if since.is_some() {
                self.record_clients(unix_ms, state.clients.loads(now, &BTreeMap::new()).0);
                prefixes::record(&mut self.prefixes.lock(), unix_ms, state.hot_prefixes.rates(now).0);
            }
            let next_ms = (unix_ms + SLEEP_MS_MIN).next_multiple_of(SAMPLE_INTERVAL_MS);
            tokio::time::sleep_until((now + Duration::from_millis(next_ms - unix_ms)).into()).await;
        }
    }

    pub(crate) fn record_slow_call(&self, call: SlowCall) {
        let (keys, user) = (truncate(&call.keys, KEYS_CHARACTERS_MAX), truncate(&call.user, USER_CHARACTERS_MAX));
        push(&mut self.slow_calls.lock(), SlowCall { keys, user, ..call }, SLOW_CALLS_MAX);
    }

    pub(crate) fn resources(&self, state: &MemberState) -> Resources {
        let cpu_cores = self.samples.lock().back().and_then(|sample| sample.resources.cpu_cores);
        Resources { cpu_cores, ..Resources::measure(state) }
    }

    pub(crate) fn samples(&self) -> Samples {
        Samples { samples: self.samples.lock().clone().into() }
    }

    pub(crate) fn minutes(&self) -> Minutes {
        Minutes { minutes: self.minutes.lock().clone().into() }
    }

    pub(crate) fn prefixes(&self) -> PrefixMinutes {
        PrefixMinutes { minutes: self.prefixes.lock().clone().into() }
    }

    pub(crate) fn slow_calls(&self) -> SlowCalls {
        SlowCalls { calls: self.slow_calls.lock().clone().into() }
    }

    /// Adds the rates of the interval that ends at `unix_ms` to the averages of its minute.
    fn record_clients(&self, unix_ms: u64, loads: Vec<ClientLoad>) {
        let unix_ms = minute_of(unix_ms);
        let mut minutes = self.minutes.lock();
        let before = minutes.pop_back_if(|minute| minute.unix_ms == unix_ms).unwrap_or_default();
        let samples = before.samples + 1;
        let share = 1.0 / f64::from(samples);
        let earlier = before.clients.into_iter().map(|load| scale(load, 1.0 - share));
        let loads = earlier.chain(loads.into_iter().map(|load| scale(load, share)));
        let clients = ClientLoad::busiest(loads, CLIENTS_MAX).into_iter().map(fold_rare_methods).collect();
        push(&mut minutes, Minute { unix_ms, samples, clients }, MINUTES_MAX);
    }
}

/// The start of the minute that contains the interval which ends at `unix_ms`.
fn minute_of(unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(SAMPLE_INTERVAL_MS / 2) / MINUTE_MS * MINUTE_MS
}

fn push<T>(ring: &mut VecDeque<T>, item: T, items_max: usize) {
    if ring.len() == items_max {
        ring.pop_front();
    }
    ring.push_back(item);
}

fn truncate(text: &str, characters_max: usize) -> String {
    match text.char_indices().nth(characters_max) {
        Some((end, _)) => [&text[..end], "…"].concat(),
        None => text.to_owned(),
    }
}

fn scale(mut load: ClientLoad, factor: f64) -> ClientLoad {
    load.methods.iter_mut().for_each(|method| method.calls_per_second *= factor);
    ClientLoad {
        user: truncate(&load.user, USER_CHARACTERS_MAX),
        received_bytes_per_second: load.received_bytes_per_second * factor,
        sent_bytes_per_second: load.sent_bytes_per_second * factor,
        waiting_per_second: load.waiting_per_second * factor,
        queued: 0,
        ..load
    }
}

/// Bounds the list of methods, and keeps their sum.
fn fold_rare_methods(mut load: ClientLoad) -> ClientLoad {
    let all = load.calls_per_second();
    if load.methods.len() > METHODS_MAX {
        load.methods.retain(|method| method.name != OTHER_METHODS);
        load.methods.truncate(METHODS_MAX);
        let calls_per_second = all - load.calls_per_second();
        load.methods.push(MethodLoad { name: OTHER_METHODS.to_owned(), calls_per_second });
        load.methods.shrink_to_fit();
    }
    load
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn load(user: &str, methods: usize, calls_per_second: f64) -> ClientLoad {
        let methods = (0..methods).map(|number| MethodLoad { name: format!("KV/{number}"), calls_per_second });
        ClientLoad { user: user.to_owned(), methods: methods.collect(), ..ClientLoad::default() }
    }

    #[test]
    fn a_flood_stays_in_its_minute_as_an_average() {
        let recorder = Recorder::default();
        for sample in 1..=12 {
            let flood = (sample == 5 || sample == 6).then(|| load("flood", 10, 300.0));
            recorder
                .record_clients(sample * SAMPLE_INTERVAL_MS, flood.into_iter().chain([load("a", 1, 6.0)]).collect());
        }
        let describe = |load: &ClientLoad| format!("{} {:.0}", load.user, load.calls_per_second());
        let minutes = recorder.minutes().minutes.into_iter();
        let found: Vec<(u64, Vec<_>)> =
            minutes.map(|it| (it.unix_ms, it.clients.iter().map(describe).collect())).collect();
        assert_eq!(found, [(0, vec!["flood 1000".to_owned(), "a 6".to_owned()]), (MINUTE_MS, vec!["a 6".to_owned()])]);
    }

    #[test]
    fn many_clients_with_long_names_fill_only_a_bounded_hour() {
        let (recorder, long) = (Recorder::default(), "😀".repeat(600));
        for minute in 1..=70 {
            let client = |number: u32| ClientLoad {
                sent_bytes_per_second: f64::from(number),
                waiting_per_second: f64::from(number % 16),
                ..load(&format!("{number}{long}"), 20, f64::from(40 - number))
            };
            recorder.record_clients(minute * MINUTE_MS, (0..40).map(client).collect());
        }
        for _ in 0..300 {
            recorder.record_slow_call(SlowCall { keys: "k".repeat(3000), user: long.clone(), ..SlowCall::default() });
        }
        let (minutes, slow) = (recorder.minutes(), recorder.slow_calls());
        assert_eq!((minutes.minutes.len(), slow.calls.len()), (MINUTES_MAX, SLOW_CALLS_MAX));
        let bytes = minutes.encoded_len() + slow.encoded_len();
        assert!(bytes < 1 << 20, "{bytes} bytes");
    }

    #[test]
    fn golden_bytes_of_the_responses() {
        let some = [2, 3, 4].map(Some);
        let [disk_free_bytes, disk_bytes, memory_bytes] = some;
        let resources = Resources {
            stored_bytes: 1,
            disk_free_bytes,
            disk_bytes,
            memory_bytes,
            cpu_cores: Some(2.0),
            ..Default::default()
        };
        let due =
            Resources { certificate_expires_unix_seconds: 9, certificate_expires_soon: true, ..Default::default() };
        assert_eq!(due.encode_to_vec(), b"\x30\x09\x38\x01");
        let sample = Sample { unix_ms: 5, elapsed_ms: 6, calls: KvCalls::default(), resources };
        let expected =
            b"\x0a\x19\x08\x05\x10\x06\x1a\x00\x22\x11\x08\x01\x10\x02\x18\x03\x20\x04\x29\0\0\0\0\0\0\0\x40";
        assert_eq!(Samples { samples: vec![sample] }.encode_to_vec(), expected);
        let minute = Minute { unix_ms: 1, samples: 2, clients: vec![load("u", 0, 0.0)] };
        assert_eq!(Minutes { minutes: vec![minute] }.encode_to_vec(), b"\x0a\x09\x08\x01\x10\x02\x1a\x03\x0a\x01u");
        let [method, keys, user, address, code] = ["m", "k", "u", "a", "c"].map(String::from);
        let (took_ms, stages_ms, response_bytes, omitted) = (2, vec![3], 4, 5);
        let call =
            SlowCall { unix_ms: 1, method, keys, user, address, code, took_ms, stages_ms, response_bytes, omitted };
        let expected =
            b"\x0a\x1a\x08\x01\x12\x01m\x1a\x01k\x22\x01u\x2a\x01a\x32\x01c\x38\x02\x42\x01\x03\x48\x04\x50\x05";
        assert_eq!(SlowCalls { calls: vec![call] }.encode_to_vec(), expected);
    }
}

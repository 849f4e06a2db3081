//! `sinew check perf`: etcdctl's write performance check, with the same load models, output and exit codes.
//!
//! Invariant: it writes only under a prefix that was empty, and deletes the keys afterwards. It passes only if no write
//! failed, 90% of the rate was reached, and the maximum and standard deviation of the latency are within their limits.

use std::collections::BTreeMap;
use std::io::Write;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest};
use base::Prng;
use bytes::Bytes;
use connect::{Client, Failure, Settings, progress_bar, terminal};
use indicatif::ProgressBar;
use mvcc::end_of_prefix;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use tonic::transport::Channel;

use crate::args::{CleanupArgs, Load, PerfArgs};

/// Key size after the prefix, and value size, as in etcdctl.
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;
/// etcdctl's thresholds: the fraction of the target rate, the slowest write, and the standard deviation.
const THROUGHPUT_MIN: f64 = 0.9;
const SLOWEST_MAX_S: f64 = 0.5;
const DEVIATION_MAX_S: f64 = 0.1;

/// The parameters of a load.
#[derive(Debug, Clone, Copy)]
struct Model {
    writes_per_second: u32,
    clients: u32,
}

impl Load {
    const fn model(self) -> Model {
        match self {
            Self::Small => Model { writes_per_second: 150, clients: 50 },
            Self::Medium => Model { writes_per_second: 1_000, clients: 200 },
            Self::Large => Model { writes_per_second: 8_000, clients: 500 },
            Self::ExtraLarge => Model { writes_per_second: 15_000, clients: 1_000 },
        }
    }
}

/// Runs the load and prints whether the cluster sustained it.
///
/// # Errors
/// Returns [`Failure::Silent`] if the check failed, which is already printed. Also fails if the cluster is unreachable.
pub(crate) fn run(arguments: &PerfArgs, settings: &Settings) -> Result<(), Failure> {
    block_on(check(arguments, settings))
}

/// Runs a check whose clients are local tasks.
pub(crate) fn block_on(check: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Request(format!("cannot start the clients: {error}")))?;
    LocalSet::new().block_on(&runtime, check)
}

async fn check(arguments: &PerfArgs, settings: &Settings) -> Result<(), Failure> {
    let client = Client::new(settings);
    let deletion = deletion_of_unused(&client, &arguments.prefix).await?;
    let model = arguments.load.model();
    let channels = connect(&client, settings, model.clients).await?;
    let credentials = Credentials::new(&client, &channels).await?;
    let interrupted = tokio::signal::ctrl_c();
    let measured = tokio::select! {
        measured = drive(arguments, model, channels, credentials) => Some(measured),
        _ = interrupted => None,
    };
    let deleted = client.delete_in_parts(deletion).await?;
    let Some(measured) = measured else { return Err(Failure::Silent) };
    clean_up(&arguments.cleanup, &client, settings, &deleted).await?;
    let (text, passed) = verdict(model, &measured);
    let mut out = terminal::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    if passed { Ok(()) } else { Err(Failure::Silent) }
}

/// The request that deletes the keys of a check. Fails if the prefix already has keys.
pub(crate) async fn deletion_of_unused(client: &Client, prefix: &str) -> Result<DeleteRangeRequest, Failure> {
    let range_end = end_of_prefix(prefix.as_bytes());
    let key = Bytes::from(prefix.to_owned());
    let before = RangeRequest { key: key.clone(), range_end: range_end.clone(), limit: 1, ..Default::default() };
    if !client.range(before).await?.kvs.is_empty() {
        return Err(Failure::Usage(format!(
            "prefix {prefix:?} has keys. Delete with 'sinew del --prefix {prefix}' first"
        )));
    }
    Ok(DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// Compacts and defragments after the keys were `deleted`, if the flags say so.
pub(crate) async fn clean_up(
    arguments: &CleanupArgs,
    client: &Client,
    settings: &Settings,
    deleted: &DeleteRangeResponse,
) -> Result<(), Failure> {
    let mut out = terminal::stdout();
    if arguments.auto_compact {
        let revision = deleted.header.map_or(0, |header| header.revision);
        writeln!(out, "Compacting with revision {revision}")?;
        client.compact(CompactionRequest { revision, physical: true }).await?;
        writeln!(out, "Compacted with revision {revision}")?;
    }
    if arguments.auto_defrag {
        for endpoint in &settings.endpoints {
            writeln!(out, "Defragmenting {endpoint:?}")?;
            client.only(endpoint).defragment().await?;
            writeln!(out, "Defragmented {endpoint:?}")?;
        }
    }
    Ok(())
}

/// A connection for each client, to the endpoints in turn.
pub(crate) async fn connect(client: &Client, settings: &Settings, clients: u32) -> Result<Vec<Channel>, Failure> {
    let mut channels = Vec::new();
    for endpoint in settings.endpoints.iter().cycle().take(clients as usize) {
        let channel = client.connect(endpoint).await;
        channels.push(channel.map_err(|reason| Failure::Request(format!("{endpoint}: {reason}")))?);
    }
    Ok(channels)
}

/// The credentials for the writes. All connections share one token, which is slow to obtain and stays valid while in
/// use.
pub(crate) struct Credentials {
    client: Client,
    token: Option<String>,
}

impl Credentials {
    pub(crate) async fn new(client: &Client, channels: &[Channel]) -> Result<Rc<Self>, Status> {
        let token = match channels.first() {
            Some(channel) => client.token(channel.clone()).await?,
            None => None,
        };
        Ok(Rc::new(Self { client: client.clone(), token }))
    }

    /// Sends a put once.
    pub(crate) async fn put(&self, client: &mut KvClient<Channel>, request: PutRequest) -> Result<(), Status> {
        let request = self.client.with_metadata(self.token.clone(), request)?;
        client.put(request).await.map(drop)
    }
}

/// The results of the writes.
#[derive(Debug, Default)]
struct Measured {
    latencies: Vec<Duration>,
    errors: BTreeMap<String, u64>,
    elapsed: Duration,
}

/// Writes at the model's rate. A client takes the next write that is due; what is late is done at once.
async fn drive(arguments: &PerfArgs, model: Model, channels: Vec<Channel>, credentials: Rc<Credentials>) -> Measured {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
    let schedule = Rc::new(Schedule {
        begin: Instant::now(),
        duration: arguments.duration,
        interval: Duration::from_secs(1) / model.writes_per_second,
        taken: std::cell::Cell::new(0),
        random: std::cell::RefCell::new(Prng::new(now)),
        bar: progress_bar(arguments.duration.as_secs(), "{pos:>4} / {len} s [{bar:40}] {percent:>3}%"),
    });
    let prefix: Arc<str> = arguments.prefix.as_str().into();
    let mut clients = JoinSet::new();
    for channel in channels {
        let (schedule, prefix, credentials) = (Rc::clone(&schedule), Arc::clone(&prefix), Rc::clone(&credentials));
        clients.spawn_local(write(KvClient::new(channel), schedule, prefix, credentials));
    }
    let mut all = Measured::default();
    while let Some(one) = clients.join_next().await {
        let one = one.expect("a client does not panic");
        all.latencies.extend(one.latencies);
        for (reason, count) in one.errors {
            *all.errors.entry(reason).or_default() += count;
        }
    }
    all.elapsed = schedule.begin.elapsed();
    schedule.bar.finish_and_clear();
    all
}

/// The schedule of the writes.
struct Schedule {
    begin: Instant,
    duration: Duration,
    interval: Duration,
    taken: std::cell::Cell<u32>,
    random: std::cell::RefCell<Prng>,
    bar: ProgressBar,
}

impl Schedule {
    /// Waits until the next write is due and returns its key, or `None` if the run is over.
    async fn next(&self) -> Option<[u8; KEY_BYTES]> {
        let number = self.taken.get();
        self.taken.set(number + 1);
        let at = self.interval * number;
        if at >= self.duration || self.begin.elapsed() >= self.duration {
            return None;
        }
        self.bar.set_position(at.as_secs());
        sleep_until(self.begin + at).await;
        let mut key = [0; KEY_BYTES];
        key[..8].copy_from_slice(&self.random.borrow_mut().next_u64().to_be_bytes());
        Some(key)
    }
}

async fn write(
    mut client: KvClient<Channel>,
    schedule: Rc<Schedule>,
    prefix: Arc<str>,
    credentials: Rc<Credentials>,
) -> Measured {
    let mut measured = Measured::default();
    let value = Bytes::from_static(&[0; VALUE_BYTES]);
    while let Some(key) = schedule.next().await {
        let request =
            PutRequest { key: [prefix.as_bytes(), &key].concat().into(), value: value.clone(), ..Default::default() };
        let begin = Instant::now();
        match credentials.put(&mut client, request).await {
            Ok(()) => measured.latencies.push(begin.elapsed()),
            Err(status) => *measured.errors.entry(status.message().to_owned()).or_default() += 1,
        }
    }
    measured
}

/// Returns etcdctl's output for these results, and whether the cluster passed.
fn verdict(model: Model, measured: &Measured) -> (String, bool) {
    let mut lines = Vec::new();
    let mut passed = true;
    if !measured.errors.is_empty() {
        passed = false;
        lines.push("FAIL: too many errors".to_owned());
        lines.extend(measured.errors.iter().map(|(reason, count)| format!("FAIL: ERROR({reason}) -> {count}")));
    }
    let mut report = |is_good: bool, good: String, bad: String| {
        passed &= is_good;
        lines.push(if is_good { good } else { bad });
    };
    let seconds: Vec<f64> = measured.latencies.iter().map(Duration::as_secs_f64).collect();
    let count = seconds.len() as f64;
    let rate = count / measured.elapsed.as_secs_f64().max(f64::MIN_POSITIVE);
    let shown = rate as u64 + 1;
    report(
        rate / f64::from(model.writes_per_second) > THROUGHPUT_MIN,
        format!("PASS: Throughput is {shown} writes/s"),
        format!("FAIL: Throughput too low: {shown} writes/s"),
    );
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    report(
        slowest <= SLOWEST_MAX_S,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    );
    let mean = seconds.iter().sum::<f64>() / count.max(1.0);
    let squares: f64 = seconds.iter().map(|each| (each - mean).powi(2)).sum();
    let deviation = (squares / count.max(1.0)).sqrt();
    report(
        deviation <= DEVIATION_MAX_S,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    );
    lines.push(if passed { "PASS" } else { "FAIL" }.to_owned());
    (lines.join("\n") + "\n", passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(latencies_ms: &[u64], seconds: u64) -> Measured {
        let latencies = latencies_ms.iter().map(|ms| Duration::from_millis(*ms)).collect();
        Measured { latencies, errors: BTreeMap::new(), elapsed: Duration::from_secs(seconds) }
    }

    const MODEL: Model = Model { writes_per_second: 2, clients: 1 };

    #[test]
    fn a_cluster_that_carries_the_load_passes() {
        let (text, passed) = verdict(MODEL, &measured(&[2, 4, 2, 4], 2));
        assert_eq!(
            text,
            "PASS: Throughput is 3 writes/s\nPASS: Slowest request took 0.004000s\nPASS: Stddev is 0.001000s\nPASS\n"
        );
        assert!(passed);
    }

    #[test]
    fn each_missed_threshold_alone_fails_the_check() {
        let (text, passed) = verdict(MODEL, &measured(&[2, 2, 2], 2));
        assert!(!passed && text.starts_with("FAIL: Throughput too low: 2 writes/s\n") && text.ends_with("\nFAIL\n"));
        let one_slow = [&[501][..], &[2; 29]].concat();
        let (text, passed) = verdict(MODEL, &measured(&one_slow, 2));
        assert!(!passed && text.contains("Slowest request took too long: 0.501000s\nPASS: Stddev is"), "{text}");
        let (text, passed) = verdict(MODEL, &measured(&[2, 2, 490, 490], 2));
        assert!(!passed && text.contains("Stddev too high: 0.244000s\nFAIL\n"), "{text}");
        let mut failing = measured(&[2, 4, 2, 4], 2);
        failing.errors.insert("etcdserver: too many requests".to_owned(), 7);
        let (text, passed) = verdict(MODEL, &failing);
        assert!(
            !passed && text.starts_with("FAIL: too many errors\nFAIL: ERROR(etcdserver: too many requests) -> 7\n")
        );
        assert!(!verdict(MODEL, &measured(&[], 60)).1, "nothing was written at all");
    }
}

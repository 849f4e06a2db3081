//! `sinew check datascale`: etcdctl's check of memory usage, with the same load models and output.
//!
//! Invariant: like `perf`, it writes only under a prefix that was empty, and deletes the keys afterwards.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::Write as _;
use std::pin::Pin;
use std::rc::Rc;

use api::etcdserverpb::PutRequest;
use api::etcdserverpb::kv_client::KvClient;
use base::Prng;
use bytes::Bytes;
use connect::{Client, Failure, Settings, progress_bar, root_cause, terminal};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::client::GrpcService as _;
use tonic::codegen::Body as _;
use tonic::transport::Channel;

use crate::args::{DatascaleArgs, Scale};
use crate::perf::{self, Credentials};

/// The size of a key after the prefix, and of a value, as in etcdctl.
const KEY_BYTES: usize = 512;
const VALUE_BYTES: usize = 512;
const METRIC: &str = "process_resident_memory_bytes";
const METRICS_BYTES_MAX: usize = 64 << 20;

/// Runs the load and prints the growth of the first endpoint's memory.
///
/// # Errors
/// Returns [`Failure::Silent`] if a write failed, which is already printed. Also fails if the cluster is unreachable.
pub(crate) fn run(arguments: &DatascaleArgs, settings: &Settings) -> Result<(), Failure> {
    perf::block_on(check(arguments, settings))
}

async fn check(arguments: &DatascaleArgs, settings: &Settings) -> Result<(), Failure> {
    let (keys, clients) = match arguments.load {
        Scale::Small => (10_000, 50),
        Scale::Medium => (100_000, 200),
        Scale::Large => (1_000_000, 500),
        Scale::ExtraLarge => (3_000_000, 1_000),
    };
    let client = Client::new(settings);
    let deletion = perf::deletion_of_unused(&client, &arguments.prefix).await?;
    let channels = perf::connect(&client, settings, clients).await?;
    let credentials = Credentials::new(&client, &channels).await?;
    let first = channels.first().expect("every load has clients").clone();
    let before = resident_bytes(first.clone(), settings).await?;
    let mut out = terminal::stdout();
    writeln!(
        out,
        "Start data scale check for work load [{keys} key-value pairs, {} bytes per key-value, {clients} concurrent \
         clients].",
        KEY_BYTES + VALUE_BYTES
    )?;
    let errors = tokio::select! {
        errors = write(&arguments.prefix, keys, channels, credentials) => Some(errors),
        _ = tokio::signal::ctrl_c() => None,
    };
    let after = resident_bytes(first, settings).await;
    let deleted = client.delete_in_parts(deletion).await?;
    let Some(errors) = errors else { return Err(Failure::Silent) };
    perf::clean_up(&arguments.cleanup, &client, settings, &deleted).await?;
    if !errors.is_empty() {
        writeln!(out, "FAIL: too many errors")?;
        for (reason, count) in errors {
            writeln!(out, "FAIL: ERROR({reason}) -> {count}")?;
        }
        return Err(Failure::Silent);
    }
    let used_mib = (after? - before) / f64::from(1 << 20);
    Ok(writeln!(out, "PASS: Approximate system memory used : {used_mib:.2} MB.")?)
}

/// Creates the keys, and returns how often each error occurred.
async fn write(prefix: &str, keys: u64, channels: Vec<Channel>, credentials: Rc<Credentials>) -> BTreeMap<String, u64> {
    let bar = progress_bar(keys, "{human_pos} / {human_len} [{bar:40}] {percent:>3}%");
    let taken = Rc::new(Cell::new(0));
    let errors = Rc::new(RefCell::new(BTreeMap::new()));
    let mut clients = JoinSet::new();
    for channel in channels {
        let prefix = prefix.to_owned();
        let bar = bar.clone();
        let taken = Rc::clone(&taken);
        let errors = Rc::clone(&errors);
        let credentials = Rc::clone(&credentials);
        clients.spawn_local(async move {
            let mut client = KvClient::new(channel);
            while taken.get() < keys {
                let number = taken.replace(taken.get() + 1);
                if let Err(status) = credentials.put(&mut client, request(&prefix, number)).await {
                    *errors.borrow_mut().entry(status.message().to_owned()).or_default() += 1;
                }
                bar.inc(1);
            }
        });
    }
    clients.join_all().await;
    bar.finish_and_clear();
    errors.take()
}

/// The keys are created in a random order, as in etcdctl.
fn request(prefix: &str, number: u64) -> PutRequest {
    let mut key = prefix.as_bytes().to_vec();
    key.extend(Prng::new(number).next_u64().to_be_bytes());
    key.resize(prefix.len() + KEY_BYTES, 0);
    PutRequest { key: key.into(), value: Bytes::from_static(&[0; VALUE_BYTES]), ..Default::default() }
}

async fn resident_bytes(channel: Channel, settings: &Settings) -> Result<f64, Failure> {
    let failed = |reason: String| Failure::Request(format!("cannot read {METRIC} from the first endpoint: {reason}"));
    let metrics = timeout(settings.command_timeout, metrics(channel)).await;
    let metrics = metrics.map_err(|_| failed("the request timed out".to_owned()))?.map_err(failed)?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(METRIC)?.trim().parse().ok());
    value.ok_or_else(|| failed("/metrics does not have it".to_owned()))
}

/// Requests `/metrics` on the connection of a client.
async fn metrics(mut channel: Channel) -> Result<String, String> {
    let mut request = http::Request::new(tonic::body::Body::empty());
    *request.uri_mut() = http::Uri::from_static("/metrics");
    poll_fn(|context| channel.poll_ready(context)).await.map_err(|error| root_cause(&error))?;
    let response = channel.call(request).await.map_err(|error| root_cause(&error))?;
    if !response.status().is_success() {
        return Err(format!("/metrics has the status {}", response.status()));
    }
    let mut body = response.into_body();
    let mut text = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame = frame.map_err(|error| root_cause(&error))?;
        text.extend_from_slice(&frame.into_data().unwrap_or_default());
        if text.len() > METRICS_BYTES_MAX {
            return Err(format!("/metrics exceeds {} MiB", METRICS_BYTES_MAX >> 20));
        }
    }
    Ok(String::from_utf8_lossy_owned(text))
}

//! Watches all keys of a run and measures how long each event takes to reach each watcher.
//!
//! Latency is measured from when the put was sent or due. The writers and watchers share a process, and so a clock. The
//! value of an event identifies its put ([`crate::template::stamp`]).
//!
//! Invariant: every successful put is awaited at every watcher, and a delivery that does not arrive in time counts as a
//! failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request};
use hdrhistogram::Histogram;
use mvcc::end_of_prefix;
use parking_lot::Mutex;
use prost::Message;
use tokio::task::JoinSet;

use super::{Outcome, latency_histogram, nanoseconds};
use crate::client::{Call, CallError, Caller, Channel, Messages, framed};
use crate::template;

/// Interval between checks for outstanding deliveries at the end of a phase.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Puts that have not yet reached all watchers.
#[derive(Clone)]
pub(crate) struct Deliveries(Arc<Mutex<Inner>>);

struct Inner {
    watchers: u64,
    /// By stamp: the start time, and the number of watchers that have not received the put.
    open: HashMap<u64, (Instant, u64)>,
    latency_ns: Histogram<u64>,
    /// The error of the first watch that ended unexpectedly.
    lost: Option<CallError>,
}

impl Deliveries {
    fn new(watchers: usize) -> Self {
        let watchers = watchers as u64;
        let inner = Inner { watchers, open: HashMap::new(), latency_ns: latency_histogram(), lost: None };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Registers a put whose latency is measured from `since`.
    pub(crate) fn sent(&self, stamp: u64, since: Instant) {
        let mut inner = self.0.lock();
        let watchers = inner.watchers;
        inner.open.insert(stamp, (since, watchers));
    }

    /// Stops tracking a failed put, which may or may not produce an event.
    pub(crate) fn forget(&self, stamp: u64) {
        self.0.lock().open.remove(&stamp);
    }

    fn arrived(&self, stamp: u64, now: Instant) {
        let mut inner = self.0.lock();
        let Some((since, missing)) = inner.open.get_mut(&stamp) else { return };
        let waited = now.saturating_duration_since(*since);
        *missing -= 1;
        if *missing == 0 {
            inner.open.remove(&stamp);
        }
        inner.latency_ns.saturating_record(nanoseconds(waited));
    }

    /// Waits for outstanding deliveries, and converts an outcome that counts puts into one that counts deliveries.
    pub(crate) async fn settle(&self, puts: Outcome, timeout: Duration) -> Outcome {
        let until = Instant::now() + timeout;
        while Instant::now() < until && !self.0.lock().open.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut inner = self.0.lock();
        let missing = inner.open.drain().map(|(_, (_, watchers))| watchers).sum::<u64>();
        let latency_ns = std::mem::replace(&mut inner.latency_ns, latency_histogram());
        let arrived = latency_ns.len();
        let mut outcome = Outcome { latency_ns, completed: arrived, succeeded: arrived, ..puts };
        outcome.failed += missing;
        if missing > 0 {
            let reason =
                inner.lost.as_ref().map_or("not delivered in time".to_owned(), |error| format!("watch: {error}"));
            *outcome.errors.entry(reason).or_insert(0) += missing;
        }
        outcome
    }
}

/// Open watches, which end on drop.
pub(crate) struct Watchers {
    pub(crate) deliveries: Deliveries,
    _tasks: JoinSet<()>,
}

impl Watchers {
    /// Opens `count` watches of everything that begins with `prefix`, each on a stream of its own, spread over the
    /// channels.
    ///
    /// # Errors
    /// If a watch is refused.
    pub(crate) async fn open(channels: &[Arc<Channel>], count: usize, prefix: &str) -> Result<Self, CallError> {
        let deliveries = Deliveries::new(count);
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let mut caller = Caller::new(&channels[number % channels.len()]);
            let request = framed(&create_request(prefix));
            let mut messages = caller.open(Call::Watch, request, number / channels.len()).await?;
            let created = WatchResponseView::decode(messages.next().await?);
            if !created.is_ok_and(|response| response.created && !response.canceled) {
                return Err(CallError::Protocol("a watch was not created".to_owned()));
            }
            tasks.spawn(follow(messages, deliveries.clone()));
        }
        Ok(Self { deliveries, _tasks: tasks })
    }
}

async fn follow(mut messages: Messages, deliveries: Deliveries) {
    let error = loop {
        let message = match messages.next().await {
            Ok(message) => message,
            Err(error) => break error,
        };
        let now = Instant::now();
        let response = match WatchResponseView::decode(message) {
            Ok(response) if response.canceled => break CallError::Protocol("a watch was cancelled".to_owned()),
            Ok(response) => response,
            Err(error) => break CallError::Protocol(format!("malformed message: {error}")),
        };
        let pairs = response.events.into_iter().filter_map(|event| event.pair);
        for stamp in pairs.filter_map(|pair| template::stamp_of(&pair.value)) {
            deliveries.arrived(stamp, now);
        }
    };
    deliveries.0.lock().lost.get_or_insert(error);
}

fn create_request(prefix: &str) -> WatchRequest {
    let (key, range_end) = (prefix.as_bytes().to_vec(), end_of_prefix(prefix.as_bytes()));
    let create = WatchCreateRequest { key: key.into(), range_end, ..Default::default() };
    WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) }
}

// The fields of a WatchResponse that are used.

#[derive(Clone, PartialEq, Message)]
struct WatchResponseView {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
}

#[derive(Clone, PartialEq, Message)]
struct Event {
    #[prost(message, optional, tag = "2")]
    pair: Option<Pair>,
}

#[derive(Clone, PartialEq, Message)]
struct Pair {
    #[prost(bytes = "bytes", tag = "5")]
    value: bytes::Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_server::start;
    use fake_server::Reply;

    #[tokio::test]
    async fn every_put_counts_once_at_every_watcher() {
        let deliveries = Deliveries::new(2);
        let now = Instant::now();
        deliveries.sent(1, now);
        deliveries.sent(2, now);
        deliveries.sent(3, now);
        deliveries.forget(2);
        for stamp in [1, 1, 1, 2, 3, 7] {
            deliveries.arrived(stamp, now + Duration::from_millis(3));
        }
        let outcome = deliveries.settle(Outcome::new(), Duration::from_millis(1)).await;
        assert_eq!((outcome.succeeded, outcome.failed), (3, 1), "one watcher never saw the third");
        assert!((2_990_000..3_010_000).contains(&outcome.latency_ns.max()), "{}", outcome.latency_ns.max());
        assert_eq!(outcome.errors.get("not delivered in time"), Some(&1));
        deliveries.sent(4, now);
        deliveries.arrived(4, now);
        deliveries.arrived(4, now);
        let outcome = deliveries.settle(Outcome::new(), Duration::from_secs(60)).await;
        assert_eq!((outcome.succeeded, outcome.failed), (2, 0), "each phase begins at nothing");
    }

    #[tokio::test]
    async fn exceeding_the_stream_limit_is_an_error() {
        let created = vec![0x18, 1];
        let server = start(move |_, _| Reply::Open(created.clone())).await;
        let first = Channel::connect(&[Arc::clone(&server)], 0).await.expect("a connection");
        let second = Channel::connect(&[server], 0).await.expect("a connection");
        let channels = [first, second];
        let open = async |channels| Watchers::open(channels, fake_server::STREAMS_MAX, "").await.map(drop);
        assert_eq!(open(&channels[..1]).await, Err(CallError::Full(fake_server::STREAMS_MAX)));
        assert_eq!(open(&channels).await, Ok(()));
    }

    #[test]
    fn a_prefix_is_watched_as_a_range() {
        let range_end = |prefix: &str| match create_request(prefix).request_union {
            Some(watch_request::RequestUnion::CreateRequest(create)) => create.range_end.to_vec(),
            other => panic!("{other:?}"),
        };
        assert_eq!(range_end("bench/"), b"bench0");
        assert_eq!(range_end(""), [0]);
    }
}

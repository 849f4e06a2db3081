//! A watch stream with timeouts, the requests that it takes, and checks of its events.

use std::time::Duration;

use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use api::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::support::client::{Client, prefix_request, put};
use crate::support::scenario::TIMEOUT;

/// Long enough for anything that is on its way to arrive.
const QUIET: Duration = Duration::from_millis(300);
const LAST_KEY: &str = "last";

/// A stream of watches.
pub(crate) struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    pub(crate) async fn open(client: &Client) -> Self {
        Self::try_open(client, false).await.expect("a stream")
    }

    pub(crate) async fn try_open(client: &Client, needs_leader: bool) -> Result<Self, Status> {
        Self::start(client, needs_leader, None).await
    }

    /// Sends the first request with the call, and returns when the response headers have arrived.
    pub(crate) async fn open_with(client: &Client, create: WatchCreateRequest) -> Self {
        Self::start(client, false, Some(RequestUnion::CreateRequest(create))).await.expect("a stream")
    }

    async fn start(client: &Client, needs_leader: bool, first: Option<RequestUnion>) -> Result<Self, Status> {
        let (requests, outgoing) = mpsc::channel(100_000);
        if first.is_some() {
            requests.try_send(WatchRequest { request_union: first }).expect("an empty channel");
        }
        let mut request = Request::new(ReceiverStream::new(outgoing));
        if needs_leader {
            request.metadata_mut().insert("hasleader", "true".parse().expect("metadata"));
        }
        let mut watch = WatchClient::new(client.channel()).max_decoding_message_size(usize::MAX);
        let responses = watch.watch(request).await?.into_inner();
        Ok(Self { requests, responses })
    }

    fn send(&self, request: RequestUnion) {
        self.requests.try_send(WatchRequest { request_union: Some(request) }).expect("room for a request");
    }

    pub(crate) fn create(&self, create: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(create));
    }

    pub(crate) fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub(crate) fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    pub(crate) async fn try_next(&mut self) -> Result<WatchResponse, Status> {
        let next = tokio::time::timeout(TIMEOUT, self.responses.message()).await.expect("a response in time");
        next.map(|response| response.expect("the stream goes on"))
    }

    pub(crate) async fn next(&mut self) -> WatchResponse {
        self.try_next().await.expect("a response")
    }

    /// The next response of a watch that may be idle for any time.
    pub(crate) async fn next_without_timeout(&mut self) -> WatchResponse {
        self.responses.message().await.expect("a response").expect("the stream continues")
    }

    /// Creates a watch; the answer must be the next response.
    pub(crate) async fn created(&mut self, create: WatchCreateRequest) -> WatchResponse {
        self.create(create);
        let response = self.next().await;
        assert!(response.created && response.events.is_empty(), "{response:?}");
        response
    }

    /// As many events as wanted, from as many responses as that takes.
    pub(crate) async fn events(&mut self, count: usize) -> Vec<Event> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.canceled && !response.created, "{response:?}");
            events.extend(response.events);
        }
        assert_eq!(events.len(), count, "too many events: {events:?}");
        events
    }

    pub(crate) async fn says_nothing(&mut self) {
        let next = tokio::time::timeout(QUIET, self.responses.message()).await;
        assert!(next.is_err(), "nothing should come: {next:?}");
    }
}

pub(crate) fn key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) fn prefix(prefix: &str) -> WatchCreateRequest {
    let range = prefix_request(prefix);
    WatchCreateRequest { key: range.key, range_end: range.range_end, ..Default::default() }
}

pub(crate) fn from(start_revision: i64, create: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..create }
}

/// An event in short: `a=1@5 was 0`, `-a@6`.
fn short(event: &Event) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let kv = event.kv.as_ref().expect("every event has a key");
    let before = event.prev_kv.as_ref().map_or_default(|kv| format!(" was {}", text(&kv.value)));
    match event.r#type {
        0 => format!("{}={}@{}{before}", text(&kv.key), text(&kv.value), kv.mod_revision),
        _ => format!("-{}@{}{before}", text(&kv.key), kv.mod_revision),
    }
}

pub(crate) fn shorts(events: &[Event]) -> Vec<String> {
    events.iter().map(short).collect()
}

pub(crate) fn revisions(events: &[Event]) -> Vec<i64> {
    events.iter().map(|event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision)).collect()
}

/// The events up to revision `last`. Each response must have whole revisions, above those of the one before.
pub(crate) async fn events_through(stream: &mut Stream, last: i64) -> Vec<Event> {
    let mut events = Vec::new();
    while revisions(&events).last() < Some(&last) {
        let response = stream.next().await;
        let found = revisions(&response.events);
        assert!(found.is_sorted() && revisions(&events).last() < found.first(), "{response:?} follows {events:?}");
        events.extend(response.events);
    }
    events
}

/// Collects the revision and key of every event from `start` through [`LAST_KEY`], on a stream that must not end.
pub(crate) async fn watch_everything(client: &Client, start: i64) -> JoinHandle<Vec<(i64, String)>> {
    let everything = WatchCreateRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let mut stream = Stream::open(client).await;
    stream.created(from(start, everything)).await;
    tokio::spawn(async move {
        let mut events: Vec<(i64, String)> = Vec::new();
        while events.last().is_none_or(|(_, key)| key != LAST_KEY) {
            let response = stream.next().await;
            assert!(!response.canceled, "{response:?}");
            let pairs = response.events.into_iter().filter_map(|event| event.kv);
            events.extend(pairs.map(|pair| (pair.mod_revision, pair.key.escape_ascii().to_string())));
        }
        assert!(events.is_sorted_by_key(|(revision, _)| *revision), "events are out of order");
        events.sort();
        events
    })
}

/// Ends the watches. They must have seen what a new watch finds in the history.
pub(crate) async fn assert_complete(watches: Vec<JoinHandle<Vec<(i64, String)>>>, client: &Client, start: i64) {
    let last = put(client, LAST_KEY, "").await;
    let history = watch_everything(client, start).await.await.expect("the history");
    assert_eq!(history.last().map(|(revision, _)| *revision), Some(last));
    for watch in watches {
        let seen = watch.await.expect("the watch continues");
        let difference = seen.iter().zip(&history).find(|(seen, stored)| seen != stored);
        assert!(seen == history, "{} events instead of {}: {difference:?}", seen.len(), history.len());
    }
}

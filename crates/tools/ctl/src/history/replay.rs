//! Replays the retained events of some keys, from a cluster or from a snapshot file.

use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use api::mvccpb::Event;
use connect::client::describe;
use connect::{Client, Failure, Settings};
use tokio::time::{Instant, timeout};

use crate::snapshot::SnapshotKeys;

/// How long a historical watch may be idle before progress is requested. The interval doubles up to the maximum.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The number of progress notifications required. etcd before 3.5.8 may send one before it has read the history.
const CONFIRMATIONS: u32 = 2;
/// The capacity of the request queue.
const REQUESTS_AHEAD: usize = 4;

/// Receives the events of a replay, in order.
pub(super) trait Collector: Clone {
    /// The last revision that it needs.
    fn until(&self) -> i64;

    fn take(&mut self, event: Event);

    /// Whether it has all its events. `confirmed` means that the server has no more events to send.
    fn is_complete(&self, confirmed: bool) -> bool;
}

/// Where the history is read from.
pub(super) enum Source {
    Cluster(Box<Client>),
    File(Box<dyn SnapshotKeys>),
}

impl Source {
    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        match self {
            Self::Cluster(client) => client.range(request).await,
            Self::File(saved) => saved.range(request).map_err(Failure::from),
        }
    }

    /// The oldest readable revision, as far as it is known before a replay.
    pub(super) fn floor(&self) -> Result<i64, Failure> {
        match self {
            Self::Cluster(_) => Ok(0),
            Self::File(saved) => saved.floor().map_err(Failure::from),
        }
    }

    /// Gives `collector` the events of the keys of `range`, starting at revision `from`. If `from` is compacted,
    /// returns the oldest revision that is not.
    pub(super) async fn replay(
        &self,
        range: &RangeRequest,
        from: i64,
        collector: &mut impl Collector,
        settings: &Settings,
    ) -> Result<Option<i64>, Failure> {
        match self {
            Self::Cluster(client) => {
                let (key, range_end) = (range.key.clone(), range.range_end.clone());
                let create = WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
                collect(client, settings, create, collector).await
            }
            Self::File(saved) => {
                let events = saved.events(from).map_err(Failure::from)?;
                events.into_iter().for_each(|event| collector.take(event));
                Ok(None)
            }
        }
    }
}

/// Collects the events of a watch from the first endpoint that delivers all of them.
async fn collect(
    client: &Client,
    settings: &Settings,
    create: WatchCreateRequest,
    collector: &mut impl Collector,
) -> Result<Option<i64>, Failure> {
    let mut errors = Vec::new();
    for endpoint in &settings.endpoints {
        let mut received = collector.clone();
        match collect_from(client, endpoint, create.clone(), settings.command_timeout, &mut received).await {
            Ok(new_floor) => {
                *collector = received;
                return Ok(new_floor);
            }
            Err(reason) => errors.push(format!("{endpoint}: {reason}")),
        }
    }
    Err(Failure::Request(format!("cannot read the history ({})", errors.join("; "))))
}

async fn collect_from(
    client: &Client,
    endpoint: &str,
    create: WatchCreateRequest,
    idle_timeout: Duration,
    collector: &mut impl Collector,
) -> Result<Option<i64>, String> {
    let stream = client.watch(endpoint, vec![create.clone()], REQUESTS_AHEAD).await;
    let mut stream = stream.map_err(|error| error.to_string())?;
    let (mut last_event, mut interval, mut confirmations, mut id) = (Instant::now(), PROGRESS_INTERVAL, 0, None);
    while !collector.is_complete(confirmations >= CONFIRMATIONS) {
        if last_event.elapsed() > idle_timeout {
            return Err(format!(
                "no history received for {idle_timeout:?}; if the history is long, increase --command-timeout"
            ));
        }
        let Ok(response) = timeout(interval, stream.responses.message()).await else {
            // The second watch serves only as a barrier. etcd before 3.5.8 reports progress while it is still reading
            // the history, but creates no watch during that time, so the progress response has to wait too. If the
            // queue is full, earlier requests are pending and no more are needed.
            let later = WatchCreateRequest { start_revision: 0, ..create.clone() };
            let _ = stream.send(RequestUnion::CreateRequest(later));
            stream.request_progress();
            interval = (interval * 2).min(PROGRESS_INTERVAL_MAX);
            continue;
        };
        let response = response.map_err(|status| describe(&status))?.ok_or("the stream ended")?;
        if response.canceled {
            return match response.compact_revision {
                0 => Err(response.cancel_reason),
                floor => Ok(Some(floor)),
            };
        }
        if response.created {
            id.get_or_insert(response.watch_id);
        } else if id == Some(response.watch_id) && !response.events.is_empty() {
            (last_event, interval, confirmations) = (Instant::now(), PROGRESS_INTERVAL, 0);
            response.events.into_iter().for_each(|event| collector.take(event));
        } else if response.events.is_empty()
            && response.header.is_some_and(|header| header.revision >= collector.until())
        {
            confirmations += 1;
        }
    }
    Ok(None)
}

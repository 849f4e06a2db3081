//! Watches for applications. `raw::watcher` resumes them.
//!
//! Invariant: a watch delivers every event once and in order, or ends with an error. Each has its own connection, so
//! that one whose events are not taken cannot use up the flow-control window of other calls.

use std::time::Duration;

use api::etcdserverpb::WatchCreateRequest;
use api::mvccpb::KeyValue;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::raw::follow::complete_revision;
use crate::raw::requests::{owned, prefix_range};
use crate::raw::server_error::watch_cancellation;
use crate::raw::watcher::Watcher;
use crate::raw::{AttemptError, Feature};

/// How often an idle watch advances its revision, so that it can resume after a compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The events that are queued for the application. Beyond them, the server waits.
const QUEUED_EVENTS_MAX: usize = 256;

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The new value; `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision, which the events of one transaction share.
    pub revision: i64,
}

/// The changes of a key or a prefix. It resumes at any member, after an outage of any length.
#[derive(Debug)]
pub struct Watch {
    events: mpsc::Receiver<Result<Event, Error>>,
}

/// One resumed watch, with the revision up to which it is complete.
pub(crate) struct Changes {
    client: Client,
    watcher: Watcher,
}

impl Client {
    /// Watches the keys with this prefix, from now on.
    pub async fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        self.watch_range(prefix_range(&owned(prefix)), None).await
    }

    /// Watches one key, from now on.
    pub async fn watch_key(&self, key: impl AsRef<[u8]>) -> Result<Watch, Error> {
        self.watch_range((owned(key), Bytes::new()), None).await
    }

    /// Watches the keys with this prefix for changes after a revision, such as that of [`Pages`](crate::Pages).
    pub async fn watch_after(&self, prefix: impl AsRef<[u8]>, revision: i64) -> Result<Watch, Error> {
        self.watch_range(prefix_range(&owned(prefix)), Some(revision.max(0))).await
    }

    async fn watch_range(&self, range: (Bytes, Bytes), after: Option<i64>) -> Result<Watch, Error> {
        let current = self.current_revision(range.0.clone()).await?;
        // In some releases of etcd, a progress notification may overtake events.
        let has_progress = match self.require(Feature::Consistency).await {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::Unsupported => false,
            Err(error) => return Err(error),
        };
        let changes = Changes::new(self, range, after.unwrap_or(current), has_progress);
        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = changes.forward(&sender) => {}
            }
        });
        Ok(Watch { events })
    }
}

impl Watch {
    /// Waits for the next event. Cancel-safe. An error, such as [`ErrorKind::Compacted`], ends the watch.
    pub async fn next(&mut self) -> Result<Event, Error> {
        self.events.recv().await.unwrap_or_else(|| Err(Error::new(ErrorKind::Invalid, "the watch has ended")))
    }
}

impl Changes {
    pub(crate) fn new(client: &Client, (key, range_end): (Bytes, Bytes), after: i64, has_progress: bool) -> Self {
        let mut watcher =
            Watcher::persistent(&client.connection().connector, has_progress.then_some(PROGRESS_INTERVAL));
        watcher.watch(WatchCreateRequest {
            key,
            range_end,
            start_revision: after.saturating_add(1),
            ..Default::default()
        });
        Self { client: client.clone(), watcher }
    }

    /// The events of zero or more whole revisions, and the revision up to which all have been returned.
    pub(crate) async fn next(&mut self) -> Result<(Vec<Event>, i64), Error> {
        let log = |message: String| -> Result<(), Error> {
            tracing::debug!("watch: {message}");
            Ok(())
        };
        let response = self.watcher.next(log).await?.response;
        if response.compact_revision > 0 {
            let floor = response.compact_revision;
            let message = format!("the changes before revision {floor} are compacted: list the keys and watch again");
            return Err(Error::new(ErrorKind::Compacted, message));
        }
        if response.canceled {
            return Err(AttemptError::Refused(watch_cancellation(&response.cancel_reason)).into());
        }
        let complete = complete_revision(&response);
        self.client.advance_session(complete);
        let events = response.events.into_iter().map(|event| {
            let is_put = event.r#type() == EventType::Put;
            let KeyValue { key, value, mod_revision, .. } = event.kv.unwrap_or_default();
            Event { key, value: is_put.then_some(value), revision: mod_revision }
        });
        Ok((events.collect(), complete))
    }

    /// Sends events until the watch fails or is dropped.
    async fn forward(mut self, sender: &mpsc::Sender<Result<Event, Error>>) {
        loop {
            let items = match self.next().await {
                Ok((events, _)) => events.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            };
            for item in items {
                let is_last = item.is_err();
                if sender.send(item).await.is_err() || is_last {
                    return;
                }
            }
        }
    }
}

//! Watches for applications, each of which queues the events of a `feed`.
//!
//! Invariant: a watch delivers every event once and in order, or ends with an error.

use std::time::Duration;

use api::mvccpb::event::EventType;
use api::mvccpb::{self, KeyValue};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::feed::{Feed, Interruption};
use crate::raw::Feature;
use crate::raw::requests::{owned, prefix_range};

/// A watch that keeps losing its stream resumes at most this often.
const RESUME_INTERVAL: Duration = Duration::from_secs(1);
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

    pub(crate) async fn watch_range(&self, range: (Bytes, Bytes), after: Option<i64>) -> Result<Watch, Error> {
        let earlier_epoch = self.history().epoch();
        self.read_history().await?;
        let current = self.current_revision(range.0.clone()).await?;
        // The caller's revision is older than a new history that these calls have found.
        let epoch = if after.is_some() { earlier_epoch } else { self.history().epoch() };
        // In some releases of etcd, a progress notification may overtake events.
        let has_progress = match self.require(Feature::Consistency).await {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::Unsupported => false,
            Err(error) => return Err(error),
        };
        let feed = Feed::new(self, range, epoch, after.unwrap_or(current), has_progress);
        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = forward(feed, &sender) => {}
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

/// Sends events until the watch fails or is dropped.
async fn forward(mut feed: Feed, sender: &mpsc::Sender<Result<Event, Error>>) {
    let mut resumable = Instant::now();
    loop {
        let items = match feed.next().await {
            Ok((events, _)) => events.into_iter().map(|event| Ok(convert(event))).collect(),
            Err(Interruption::Ended(error)) => vec![Err(error)],
            Err(Interruption::Disconnected(error)) => {
                tracing::debug!(%error, "resuming a watch");
                sleep_until(resumable).await;
                resumable = Instant::now() + RESUME_INTERVAL;
                continue;
            }
        };
        for item in items {
            let is_last = item.is_err();
            if sender.send(item).await.is_err() || is_last {
                return;
            }
        }
    }
}

fn convert(event: mvccpb::Event) -> Event {
    let is_put = event.r#type() == EventType::Put;
    let KeyValue { key, value, mod_revision, .. } = event.kv.unwrap_or_default();
    Event { key, value: is_put.then_some(value), revision: mod_revision }
}

//! Watches for applications, each of which queues the events of a `feed`.
//!
//! Invariant: a watch delivers every event once and in order, or ends with an error.

use std::collections::VecDeque;
use std::mem::DropGuard;
use std::time::Duration;

use api::mvccpb::event::EventType;
use api::mvccpb::{self, KeyValue};
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::feed::{Feed, Interruption, Progress};
use crate::raw::Feature;
use crate::raw::history::Epoch;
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
    queue: watch::Sender<Queue>,
    source: Source,
    task: AbortHandle,
}

#[derive(Debug, Clone)]
struct Source {
    range: (Bytes, Bytes),
    epoch: Epoch,
    progress: Progress,
}

/// The events that have not been returned.
#[derive(Debug, Clone)]
struct Queue {
    events: VecDeque<Event>,
    /// All events up to this revision have been queued.
    complete: i64,
    /// Why no further ones follow.
    end: Option<Error>,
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

    /// Watches a range, or one key if its end is empty.
    #[doc(hidden)]
    pub async fn watch_range(&self, range: (Bytes, Bytes), after: Option<i64>) -> Result<Watch, Error> {
        let earlier_epoch = self.history().epoch();
        self.read_history().await?;
        let current = self.current_revision(range.0.clone()).await?;
        // The caller's revision is older than a new history that these calls have found.
        let epoch = if after.is_some() { earlier_epoch } else { self.history().epoch() };
        let progress = if self.supports(Feature::Consistency).await? { Progress::Trusted } else { Progress::Unused };
        let queue = Queue { events: VecDeque::new(), complete: after.unwrap_or(current), end: None };
        Ok(Watch::start(self, Source { range, epoch, progress }, queue))
    }
}

impl Watch {
    /// Waits for the next event. Cancel-safe. An error, such as [`ErrorKind::Compacted`], ends the watch.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            self.ready().await;
            if let Some(next) = self.try_next() {
                return next;
            }
        }
    }

    fn start(client: &Client, source: Source, queue: Queue) -> Self {
        let feed = Feed::new(client, source.range.clone(), source.epoch, queue.complete, source.progress);
        let queue = watch::Sender::new(queue);
        // The task is also dropped if it panics, or its runtime shuts down.
        let filled = DropGuard::new(queue.clone(), |queue| end(&queue, stopped()));
        let task = tokio::spawn(async move {
            let error = forward(feed, &filled).await;
            end(&filled, error);
        });
        Self { queue, source, task: task.abort_handle() }
    }
}

#[doc(hidden)]
impl Watch {
    /// The result of [`Watch::next`], unless that would wait.
    pub fn try_next(&self) -> Option<Result<Event, Error>> {
        let mut next = None;
        self.queue.send_if_modified(|queue| {
            next = queue.events.pop_front().map(Ok).or_else(|| queue.end.clone().map(Err));
            queue.events.len() + 1 == QUEUED_EVENTS_MAX
        });
        next
    }

    /// Waits until [`Watch::try_next`] has a result.
    pub fn ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut queue = self.queue.subscribe();
        async move { drop(queue.wait_for(|queue| !queue.events.is_empty() || queue.end.is_some()).await) }
    }

    /// Ends the watch after the events that it has received.
    pub fn stop(&self) {
        self.task.abort();
        end(&self.queue, stopped());
    }

    /// A watch for a forked child, which continues from the same event. It must be called within the runtime of
    /// `client`.
    #[must_use]
    pub fn continued_with(&self, client: &Client) -> Self {
        Self::start(client, self.source.clone(), self.queue.borrow().clone())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Queues events until the watch fails.
async fn forward(mut feed: Feed, queue: &watch::Sender<Queue>) -> Error {
    let mut resumable = Instant::now();
    let mut taken = queue.subscribe();
    loop {
        drop(taken.wait_for(|queue| queue.events.len() < QUEUED_EVENTS_MAX && queue.end.is_none()).await);
        match feed.next().await {
            Ok((events, complete)) => {
                queue.send_if_modified(|queue| {
                    let has_events = !events.is_empty();
                    queue.events.extend(events.into_iter().map(convert));
                    queue.complete = complete;
                    has_events
                });
            }
            Err(Interruption::Ended(error)) => return error,
            Err(Interruption::Disconnected(error)) => {
                tracing::debug!(%error, "resuming a watch");
                sleep_until(resumable).await;
                resumable = Instant::now() + RESUME_INTERVAL;
            }
        }
    }
}

/// Only the first error counts.
fn end(queue: &watch::Sender<Queue>, error: Error) {
    queue.send_modify(|queue| {
        queue.end.get_or_insert(error);
    });
}

fn stopped() -> Error {
    Error::new(ErrorKind::Invalid, "the watch has ended")
}

fn convert(event: mvccpb::Event) -> Event {
    let is_put = event.r#type() == EventType::Put;
    let KeyValue { key, value, mod_revision, .. } = event.kv.unwrap_or_default();
    Event { key, value: is_put.then_some(value), revision: mod_revision }
}

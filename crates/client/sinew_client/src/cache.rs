//! A local copy of a prefix, which a watch keeps current.
//!
//! Invariants: the copy is always the state at one revision. Its age is reset only when it has reached the revision of
//! a linearizable read, so a silent or lagging member cannot make it look fresh. It is loaded again after a lost
//! connection, because nothing less would reveal reverted disks whose revision has caught up.

use std::collections::BTreeMap;
use std::time::Duration;

use api::mvccpb::KeyValue;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::feed::{Feed, Interruption, Progress};
use crate::options::Consistency;
use crate::raw::history::{Dependency, Epoch};
use crate::raw::requests::{owned, prefix_range};
use crate::raw::{AttemptError, Feature};

/// The delay between the reads that confirm the copy, and between loads.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pairs of a copy, by their keys.
pub(crate) type Pairs = BTreeMap<Bytes, KeyValue>;

/// The keys with a prefix, in memory. During an outage it keeps its contents, and its [age](Cache::age) grows. Clones
/// share the copy.
#[derive(Debug, Clone)]
pub struct Cache {
    state: watch::Receiver<State>,
    source: Source,
    task: AbortHandle,
}

#[derive(Debug, Clone)]
struct Source {
    client: Client,
    prefix: Bytes,
}

#[derive(Debug, Clone)]
struct State {
    pairs: Pairs,
    /// Rises whenever the pairs change.
    version: u64,
    epoch: Epoch,
    revision: i64,
    /// The copy has every write that was acknowledged before this.
    confirmed: Instant,
    error: Option<Error>,
    /// Whether that is the error of a load, and no outage explains it.
    is_refused: bool,
}

impl Client {
    /// Loads the keys with this prefix, and keeps them current until the cache is dropped.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        let source =
            Source { client: self.with_consistency(Consistency::Strong).at_revision(0), prefix: owned(prefix) };
        let (loaded, feed) = Box::pin(load(&source)).await?;
        Ok(Cache::start(source, loaded, Some(feed)))
    }
}

impl Cache {
    /// The value of a key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.state.borrow().pairs.get(key.as_ref()).map(|pair| pair.value.clone())
    }

    /// All keys and values, at one revision.
    pub fn snapshot(&self) -> BTreeMap<Bytes, Bytes> {
        values(&self.state.borrow().pairs)
    }

    /// The revision of the copy.
    pub fn revision(&self) -> i64 {
        self.state.borrow().revision
    }

    /// The copy reflects every write that was acknowledged more than this long ago: up to about 2 s while connected.
    pub fn age(&self) -> Duration {
        self.state.borrow().confirmed.elapsed()
    }

    /// Why the copy must be loaded again, until that has succeeded.
    pub fn error(&self) -> Option<Error> {
        self.state.borrow().error.clone()
    }

    /// Waits until the copy has reached a revision, such as that of a put, for at most the client's timeout.
    pub async fn wait_for(&self, revision: i64) -> Result<(), Error> {
        if timeout(self.source.client.timeout(), self.reaches(revision)).await == Ok(true) {
            return Ok(());
        }
        let message =
            format!("the cache is at revision {} instead of {revision}, and {:.1?} old", self.revision(), self.age());
        Err(self.error().unwrap_or_else(|| Error::new(ErrorKind::Unavailable, message)))
    }

    /// Waits for another version than `seen`, and reads it. Cancel-safe.
    pub(crate) async fn read_changed<T>(
        &mut self,
        seen: &mut Option<u64>,
        read: impl FnOnce(&Pairs) -> T,
    ) -> Result<T, Error> {
        let last = *seen;
        let changed = self.state.wait_for(|state| Some(state.version) != last).await;
        let state = changed.map_err(|_| Error::new(ErrorKind::Invalid, "the runtime of the cache has shut down"))?;
        *seen = Some(state.version);
        Ok(read(&state.pairs))
    }

    /// Without a feed, the copy is loaded again first.
    fn start(source: Source, state: State, feed: Option<Feed>) -> Self {
        let (sender, state) = watch::channel(state);
        let maintained = source.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = maintain(&maintained, &sender, feed) => {}
            }
        });
        Self { state, source, task: task.abort_handle() }
    }
}

#[doc(hidden)]
impl Cache {
    /// Reads the pairs, unless the cluster refuses to update them.
    pub fn read<T>(&self, read: impl FnOnce(&Pairs) -> T) -> Result<T, Error> {
        let state = self.state.borrow();
        match &state.error {
            Some(error) if state.is_refused => Err(error.clone()),
            Some(_) | None => Ok(read(&state.pairs)),
        }
    }

    /// Changes whenever the result of [`Cache::read`] may have changed.
    pub fn read_version(&self) -> u64 {
        self.state.borrow().read_version()
    }

    /// Waits until the copy has another [`Cache::read_version`], or is no longer updated.
    pub async fn changed(&self, seen: u64) {
        drop(self.state.clone().wait_for(|state| state.read_version() != seen).await);
    }

    /// Waits until the copy is loaded, refused, or no longer updated.
    pub async fn loaded(&self) {
        drop(self.state.clone().wait_for(|state| state.error.is_none() || state.is_refused).await);
    }

    /// Waits until the copy has a revision of the current history. Returns false if it is no longer updated.
    pub async fn reaches(&self, revision: i64) -> bool {
        let mut state = self.state.clone();
        let is_valid = |state: &State| state.epoch == self.source.client.epoch();
        state.wait_for(|state| is_valid(state) && state.revision >= revision).await.is_ok()
    }

    /// Stops updating the copy, for all clones.
    pub fn stop(&self) {
        self.task.abort();
    }

    /// A cache for a forked child, which has this copy until it has loaded its own. It must be called within the
    /// runtime of `client`.
    #[must_use]
    pub fn continued_with(&self, client: &Client) -> Self {
        let source = Source { client: client.with_options_of(&self.source.client), prefix: self.source.prefix.clone() };
        let error = Some(Error::new(ErrorKind::Unavailable, "the copy is inherited from the parent process"));
        Self::start(source, State { error, ..self.state.borrow().clone() }, None)
    }
}

impl State {
    fn read_version(&self) -> u64 {
        2 * self.version + u64::from(self.is_refused)
    }
}

pub(crate) fn values(pairs: &Pairs) -> BTreeMap<Bytes, Bytes> {
    pairs.iter().map(|(key, pair)| (key.clone(), pair.value.clone())).collect()
}

/// Copies the bytes, because a slice would keep the whole response in memory.
fn insert(pairs: &mut Pairs, pair: &KeyValue) {
    let key = owned(&pair.key);
    pairs.insert(key.clone(), KeyValue { key, value: owned(&pair.value), ..*pair });
}

/// Also returns the later changes. Their connection is older than the list, so no restart in between goes unnoticed.
async fn load(Source { client, prefix }: &Source) -> Result<(State, Feed), Error> {
    client.read_history().await?;
    let epoch = client.epoch();
    let progress = if client.supports(Feature::Consistency).await? { Progress::Trusted } else { Progress::Untrusted };
    let mut feed = Feed::new(client, prefix_range(prefix), epoch, 0, progress);
    feed.connect(client.timeout()).await?;
    let confirmed = Instant::now();
    let (listed, revision) = client.list_with_revision(prefix.clone()).await?;
    feed.start_after(revision);
    let mut pairs = Pairs::new();
    for pair in listed {
        insert(&mut pairs, &pair);
    }
    Ok((State { pairs, version: 0, epoch, revision, confirmed, error: None, is_refused: false }, feed))
}

/// Follows the prefix, and loads it again after any error, such as a compaction.
async fn maintain(source: &Source, state: &watch::Sender<State>, mut feed: Option<Feed>) {
    let mut loadable = Instant::now();
    loop {
        if let Some(feed) = feed.take() {
            let (complete, reached) = watch::channel(state.borrow().revision);
            let Err(error) = tokio::try_join!(follow(feed, state, complete), confirm(source, state, reached));
            tracing::debug!(%error, "reloading a cache");
            state.send_modify(|state| state.error = Some(error));
        }
        sleep_until(loadable).await;
        let result = Box::pin(load(source)).await;
        loadable = Instant::now() + POLL_INTERVAL;
        match result {
            Ok((mut loaded, next)) => {
                let has_changed = state.borrow().pairs != loaded.pairs;
                loaded.version = state.borrow().version + u64::from(has_changed);
                state.send_replace(loaded);
                feed = Some(next);
            }
            Err(error) => state.send_modify(|state| on_failed_load(source, state, error)),
        }
    }
}

fn on_failed_load(source: &Source, state: &mut State, error: Error) {
    let is_refused = !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Tls | ErrorKind::Compacted);
    if is_refused && !state.is_refused {
        tracing::warn!("the cache of {} cannot be updated, and keeps retrying: {error}", source.prefix.escape_ascii());
    }
    // An outage does not lift a refusal.
    if is_refused || !state.is_refused {
        state.error = Some(error);
        state.is_refused = is_refused;
    }
}

/// Applies changes. `complete` repeats the revision, because a receiver of `state` would keep the task alive.
async fn follow(mut feed: Feed, state: &watch::Sender<State>, complete: watch::Sender<i64>) -> Result<!, Error> {
    loop {
        let (events, revision) = match feed.next().await {
            Ok(changes) => changes,
            Err(Interruption::Disconnected(error) | Interruption::Ended(error)) => return Err(error),
        };
        state.send_modify(|state| {
            state.version += u64::from(!events.is_empty());
            for event in &events {
                let Some(pair) = &event.kv else { continue };
                match event.r#type() {
                    EventType::Put => insert(&mut state.pairs, pair),
                    EventType::Delete => drop(state.pairs.remove(&pair.key)),
                }
            }
            state.revision = revision;
        });
        complete.send_replace(feed.reported());
    }
}

/// Resets the age whenever the copy has reached the revision of a new read.
async fn confirm(
    Source { client, prefix }: &Source,
    state: &watch::Sender<State>,
    mut reached: watch::Receiver<i64>,
) -> Result<!, Error> {
    let epoch = state.borrow().epoch;
    loop {
        sleep(POLL_INTERVAL).await;
        let sent = Instant::now();
        let revision = client.current_revision(prefix_range(prefix).0).await?;
        client.history().check(Dependency::Revisions(epoch)).map_err(AttemptError::Refused)?;
        let waiting = timeout(client.timeout(), reached.wait_for(|&reached| reached >= revision));
        if !matches!(waiting.await, Ok(Ok(_))) {
            return Err(Error::new(ErrorKind::Unavailable, format!("the watch has not reached revision {revision}")));
        }
        state.send_modify(|state| state.confirmed = sent);
    }
}

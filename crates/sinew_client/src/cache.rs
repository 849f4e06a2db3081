//! A local copy of a prefix, which a watch keeps current.
//!
//! Invariants: the copy is always the state at one revision. Its age is reset only when it has reached the revision of
//! a linearizable read, so a silent or lagging member cannot make it look fresh.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::options::Consistency;
use crate::raw::Feature;
use crate::raw::requests::{owned, prefix_range};
use crate::watch::{Changes, Event};

/// The delay between the reads that confirm the copy, and before it is loaded again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The keys with a prefix, in memory. During an outage it keeps its contents, and its [age](Cache::age) grows. Clones
/// share the copy.
#[derive(Debug, Clone)]
pub struct Cache {
    state: watch::Receiver<State>,
    timeout: Duration,
}

#[derive(Debug)]
struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    revision: i64,
    /// The copy has every write that was acknowledged before this.
    confirmed: Instant,
    error: Option<Error>,
}

impl Client {
    /// Loads the keys with this prefix, and keeps them current until the cache is dropped.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        let (client, prefix) = (self.with_consistency(Consistency::Strong), owned(prefix));
        // The age depends on progress notifications, which may overtake events in some releases of etcd.
        client.require(Feature::Consistency).await?;
        let (sender, state) = watch::channel(load(&client, &prefix).await?);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = maintain(&client, &prefix, &sender) => {}
            }
        });
        Ok(Cache { state, timeout: self.timeout() })
    }
}

impl Cache {
    /// The value of a key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.state.borrow().pairs.get(key.as_ref()).cloned()
    }

    /// All keys and values, at one revision.
    pub fn snapshot(&self) -> BTreeMap<Bytes, Bytes> {
        self.state.borrow().pairs.clone()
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
        if timeout(self.timeout, reaches(self.state.clone(), revision)).await == Ok(true) {
            return Ok(());
        }
        let message =
            format!("the cache is at revision {} instead of {revision}, and {:.1?} old", self.revision(), self.age());
        Err(self.error().unwrap_or_else(|| Error::new(ErrorKind::Unavailable, message)))
    }
}

async fn reaches(mut state: watch::Receiver<State>, revision: i64) -> bool {
    state.wait_for(|state| state.revision >= revision).await.is_ok()
}

async fn load(client: &Client, prefix: &Bytes) -> Result<State, Error> {
    let confirmed = Instant::now();
    let (pairs, revision) = client.list_with_revision(prefix.clone()).await?;
    // Copies, because a slice would keep the whole response in memory.
    let pairs = pairs.into_iter().map(|pair| (owned(pair.key), owned(pair.value))).collect();
    Ok(State { pairs, revision, confirmed, error: None })
}

/// Follows the prefix, and loads it again after any error, such as a compaction.
async fn maintain(client: &Client, prefix: &Bytes, state: &watch::Sender<State>) {
    loop {
        let (complete, reached) = watch::channel(state.borrow().revision);
        let Err(mut error) =
            tokio::try_join!(follow(client, prefix, state, complete), confirm(client, prefix, state, reached));
        let loaded = loop {
            state.send_modify(|state| state.error = Some(error));
            sleep(POLL_INTERVAL).await;
            match load(client, prefix).await {
                Ok(loaded) => break loaded,
                Err(next) => error = next,
            }
        };
        state.send_replace(loaded);
    }
}

/// Applies changes. `complete` repeats the revision, because a receiver of `state` would keep the task alive.
async fn follow(
    client: &Client,
    prefix: &Bytes,
    state: &watch::Sender<State>,
    complete: watch::Sender<i64>,
) -> Result<Infallible, Error> {
    let mut changes = Changes::new(client, prefix_range(prefix), *complete.borrow(), true);
    loop {
        let (events, revision) = changes.next().await?;
        state.send_modify(|state| {
            for Event { key, value, .. } in events {
                match value {
                    Some(value) => state.pairs.insert(owned(key), owned(value)),
                    None => state.pairs.remove(&key),
                };
            }
            state.revision = state.revision.max(revision);
            complete.send_replace(state.revision);
        });
    }
}

/// Resets the age whenever the copy has reached the revision of a new read.
async fn confirm(
    client: &Client,
    prefix: &Bytes,
    state: &watch::Sender<State>,
    mut reached: watch::Receiver<i64>,
) -> Result<Infallible, Error> {
    let mut previous = *reached.borrow();
    loop {
        sleep(POLL_INTERVAL).await;
        let sent = Instant::now();
        let revision = client.current_revision(prefix_range(prefix).0).await?;
        if revision < std::mem::replace(&mut previous, revision) {
            return Err(Error::new(
                ErrorKind::Compacted,
                "the revision of the cluster has decreased, as after a restore",
            ));
        }
        let waiting = timeout(client.timeout(), reached.wait_for(|&reached| reached >= revision));
        if !matches!(waiting.await, Ok(Ok(_))) {
            return Err(Error::new(ErrorKind::Unavailable, format!("the watch has not reached revision {revision}")));
        }
        state.send_modify(|state| state.confirmed = sent);
    }
}

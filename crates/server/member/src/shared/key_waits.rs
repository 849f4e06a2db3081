//! Lets requests wait for a change of a key. Requests for locks and elections wait here for the key before theirs.
//!
//! Invariant: a request that registers *before* it reads the state is woken by every change that the read did not show.
//! It may also be woken without such a change, so it must read again. Dropping a [`Wait`], as when the client goes
//! away, deregisters it at once.
//!
//! The apply thread reports the changes of local replicas, and the feed those of remote partitions. The feed reports a
//! change as soon as one holder has it, so if [`KeyWaits::has_feed`], the invariant holds only for linearizable reads.
//!
//! Neither reports the changes of a partition after the prepare of a transaction that is still open, and one that waits
//! for a lost partition stays open. A request that must not wait for it uses [`Wait::changed_or_poll`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::Revision;
use bytes::Bytes;
use mvcc::{Change, EventKind, Span, end_of_prefix};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::feed::{SharedFeed, Subscription};
use crate::errors::{self, Error};

/// The maximum number of waiting requests per node.
const WAITS_MAX: usize = 65_536;
/// The maximum number of keys that [`Wait::take_changed_keys`] reports, and the maximum size of each.
const CHANGED_KEYS_MAX: usize = 8192;
const CHANGED_KEY_BYTES_MAX: usize = 256;
/// The backoff before a waiting request repeats a read that failed for a transient reason.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

type Waiters = BTreeMap<u64, Arc<Signal>>;

#[derive(Debug, Default)]
struct Signal {
    notify: Notify,
    /// See [`Wait::deleted_at`].
    deleted_at: AtomicI64,
    /// See [`Wait::take_changed_keys`].
    changed_keys: Mutex<Option<BTreeSet<Bytes>>>,
}

impl Signal {
    fn record(&self, key: Option<&[u8]>) {
        let mut changed = self.changed_keys.lock();
        match (changed.as_mut(), key) {
            (Some(keys), Some(key)) if keys.len() < CHANGED_KEYS_MAX && key.len() <= CHANGED_KEY_BYTES_MAX => {
                keys.insert(Bytes::copy_from_slice(key));
            }
            _ => *changed = None,
        }
    }
}

#[derive(Debug, Default)]
struct Waiting {
    keys: BTreeMap<Bytes, Waiters>,
    prefixes: BTreeMap<Bytes, Waiters>,
    /// The subscription of each request, from when the feed has started.
    subscriptions: Option<BTreeMap<u64, Subscription>>,
}

/// The requests that wait, by key and by prefix.
#[derive(Debug, Default)]
pub struct KeyWaits {
    count: AtomicUsize,
    next: AtomicU64,
    waiting: Mutex<Waiting>,
    /// Absent if only the apply thread reports changes.
    feed: Option<Arc<SharedFeed>>,
    poll: Notify,
}

/// The changes that a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum On {
    /// A change of this key.
    Key(Bytes),
    /// A change of any key with this prefix.
    Prefix(Bytes),
}

impl On {
    fn span(&self) -> Span {
        match self {
            Self::Key(key) => Span::Key(key.clone()),
            Self::Prefix(prefix) => Span::new(prefix, &end_of_prefix(prefix)),
        }
    }
}

/// Why a request was woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wakeup {
    /// A change was reported.
    Change,
    /// Changes may be held back, which only a linearizable read shows.
    Poll,
}

/// One registered request.
#[derive(Debug)]
pub struct Wait {
    waits: Arc<KeyWaits>,
    on: On,
    number: u64,
    signal: Arc<Signal>,
}

impl Wait {
    /// Returns when the request has been woken since the last call, or since the registration.
    pub async fn changed(&self) {
        self.signal.notify.notified().await;
    }

    /// Like [`Self::changed`], but also returns periodically while a partition is unavailable.
    pub async fn changed_or_poll(&self) -> Wakeup {
        tokio::select! {
            () = self.changed() => Wakeup::Change,
            () = self.waits.poll.notified() => Wakeup::Poll,
        }
    }

    /// For [`On::Key`]: the highest revision at which the key was reported as deleted, or 0. Not every deletion is.
    pub fn deleted_at(&self) -> Revision {
        Revision(self.signal.deleted_at.load(Ordering::SeqCst))
    }

    /// Like [`Self::changed`], but returns false instead of waiting.
    pub fn take_changed(&self) -> bool {
        pin!(self.signal.notify.notified()).enable()
    }

    /// The keys that have changed since the last call. `None` if they are unknown or too many, and for the first call.
    pub fn take_changed_keys(&self) -> Option<BTreeSet<Bytes>> {
        // With this lock, the result includes every change that has already woken another request.
        let _waiting = self.waits.waiting.lock();
        self.signal.changed_keys.lock().replace(BTreeSet::new())
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let mut waiting = self.waits.waiting.lock();
        if let Some(subscriptions) = &mut waiting.subscriptions {
            subscriptions.remove(&self.number);
        }
        let (map, key) = match &self.on {
            On::Key(key) => (&mut waiting.keys, key),
            On::Prefix(prefix) => (&mut waiting.prefixes, prefix),
        };
        if let Some(waiters) = map.get_mut(key) {
            waiters.remove(&self.number);
            if waiters.is_empty() {
                map.remove(key);
            }
        }
        self.waits.count.fetch_sub(1, Ordering::SeqCst);
    }
}

impl KeyWaits {
    /// Starts without any waiting request.
    pub fn new(feed: &Arc<SharedFeed>) -> Self {
        Self { feed: Some(Arc::clone(feed)), ..Self::default() }
    }

    /// Whether changes are also reported from other members, so that waiting requests must read linearizably.
    pub fn has_feed(&self) -> bool {
        self.feed.as_ref().is_some_and(|feed| feed.is_enabled())
    }

    /// Subscribes to the keys of all present and future requests in the feed, once that has started. The present ones
    /// are woken, because a replica may have stopped reporting before this call.
    pub(crate) fn join_feed(&self, feed: &Arc<SharedFeed>) {
        let mut waiting = self.waiting.lock();
        let keys = waiting.keys.iter().map(|(key, waiters)| (On::Key(key.clone()), waiters));
        let prefixes = waiting.prefixes.iter().map(|(prefix, waiters)| (On::Prefix(prefix.clone()), waiters));
        let mut subscriptions = BTreeMap::new();
        for (on, waiters) in keys.chain(prefixes) {
            subscriptions.extend(waiters.keys().map(|number| (*number, feed.subscribe(on.span()))));
            wake(Some(waiters), None);
        }
        waiting.subscriptions = Some(subscriptions);
    }

    /// Registers a request, which must read the state after that, and only then wait.
    pub fn register(self: &Arc<Self>, on: On) -> Result<Wait, Error> {
        if self.count.fetch_add(1, Ordering::SeqCst) >= WAITS_MAX {
            self.count.fetch_sub(1, Ordering::SeqCst);
            return Err(errors::overloaded());
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let signal = Arc::<Signal>::default();
        let mut waiting = self.waiting.lock();
        let (map, key) = match &on {
            On::Key(key) => (&mut waiting.keys, key),
            On::Prefix(prefix) => (&mut waiting.prefixes, prefix),
        };
        map.entry(key.clone()).or_default().insert(number, Arc::clone(&signal));
        if let Some((subscriptions, feed)) = waiting.subscriptions.as_mut().zip(self.feed.as_ref()) {
            subscriptions.insert(number, feed.subscribe(on.span()));
        }
        Ok(Wait { waits: Arc::clone(self), on, number, signal })
    }

    /// Whether any request waits. The caller must check again after it has written the state: a request that registered
    /// in between may have read the old state.
    pub(crate) fn any(&self) -> bool {
        self.count.load(Ordering::SeqCst) > 0
    }

    /// Wakes the requests that wait for these changes. The changes must be visible to readers.
    pub(crate) fn changed(&self, changes: &[Change]) {
        let waiting = self.waiting.lock();
        for event in changes.iter().flat_map(|change| &change.events) {
            let waiters = waiting.keys.get(&event.kv.key);
            if event.kind == EventKind::Delete {
                for signal in waiters.into_iter().flat_map(BTreeMap::values) {
                    signal.deleted_at.fetch_max(event.kv.mod_revision.0, Ordering::SeqCst);
                }
            }
            wake(waiters, Some(&event.kv.key[..]));
            wake_prefixes(&waiting.prefixes, &event.kv.key);
        }
    }

    /// Wakes the requests that are in [`Wait::changed_or_poll`].
    pub(crate) fn poll(&self) {
        self.poll.notify_waiters();
    }

    /// Wakes all requests, when it is not known what has changed.
    pub(crate) fn anything(&self) {
        let waiting = self.waiting.lock();
        for waiters in waiting.keys.values().chain(waiting.prefixes.values()) {
            wake(Some(waiters), None);
        }
    }
}

/// Repeats the read of a waiting request until the cluster serves or rejects it. An outage does not end a request that
/// waits for a local replica, and it must not end one that waits for a remote partition either.
pub async fn read_when_available<T, F>(mut read: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match read().await {
            Err(Error::NotDone(reason)) => tracing::debug!(%reason, "a waiting request cannot read its key"),
            result => return result,
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

/// Wakes the waiters of each prefix of `key`, without visiting all other prefixes.
fn wake_prefixes(prefixes: &BTreeMap<Bytes, Waiters>, key: &[u8]) {
    let mut end = Bound::Included(key);
    while let Some((prefix, waiters)) = prefixes.range::<[u8], _>((Bound::Unbounded, end)).next_back() {
        let common = &key[..prefix.iter().zip(key).take_while(|(one, other)| one == other).count()];
        if common.len() == prefix.len() {
            wake(Some(waiters), Some(key));
            end = Bound::Excluded(common);
        } else {
            end = Bound::Included(common);
        }
    }
}

/// `key` is the key that has changed, if it is known.
fn wake(waiters: Option<&Waiters>, key: Option<&[u8]>) {
    for signal in waiters.into_iter().flat_map(BTreeMap::values) {
        signal.record(key);
        // If the request is not in `changed` now, its next call returns at once.
        signal.notify.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{Event, KeyValue};

    use super::*;

    fn change(key: &'static str) -> Change {
        let kv = KeyValue { key: key.into(), mod_revision: Revision(2), ..Default::default() };
        Change { revision: Revision(2), events: vec![Event { kind: EventKind::Delete, kv, prev_kv: None }] }
    }

    async fn woken(wait: &Wait) -> bool {
        tokio::time::timeout(Duration::ZERO, wait.changed()).await.is_ok()
    }

    #[test]
    fn a_change_wakes_all_prefixes_of_its_key_and_no_other() {
        let waits = Arc::<KeyWaits>::default();
        let prefixes = ["", "a", "aa", "aab", "ab", "aba", "abc", "b"];
        let registered = prefixes.map(|prefix| waits.register(On::Prefix(prefix.into())).unwrap());
        for key in ["0", "a", "aac", "abb", "abcd", "c"] {
            waits.changed(&[change(key)]);
            assert_eq!(registered.each_ref().map(Wait::take_changed), prefixes.map(|it| key.starts_with(it)), "{key}");
        }
    }

    #[test]
    fn a_waiter_learns_only_of_the_deletions_of_its_key() {
        let waits = Arc::<KeyWaits>::default();
        let wait = waits.register(On::Key("a".into())).unwrap();
        let mut put = change("a");
        put.events[0].kind = EventKind::Put;
        waits.changed(&[put, change("b")]);
        assert_eq!(wait.deleted_at(), Revision(0));
        waits.changed(&[change("a")]);
        assert_eq!(wait.deleted_at(), Revision(2));
    }

    #[test]
    fn changed_keys_are_reported_completely_or_not_at_all() {
        let waits = Arc::<KeyWaits>::default();
        let wait = waits.register(On::Prefix("a".into())).unwrap();
        assert_eq!(wait.take_changed_keys(), None);
        waits.changed(&[change("a1"), change("b"), change("a1")]);
        assert_eq!(wait.take_changed_keys(), Some(BTreeSet::from([Bytes::from("a1")])));
        waits.anything();
        waits.changed(&[change("a2")]);
        assert_eq!(wait.take_changed_keys(), None);
        for number in 0..=CHANGED_KEYS_MAX {
            wait.signal.record(Some(&number.to_be_bytes()[..]));
        }
        assert_eq!(wait.take_changed_keys(), None);
        assert_eq!(wait.take_changed_keys(), Some(BTreeSet::new()));
    }

    #[test]
    fn a_change_is_taken_once() {
        let waits = Arc::<KeyWaits>::default();
        let wait = waits.register(On::Key("a".into())).unwrap();
        assert!(!wait.take_changed());
        waits.changed(&[change("a")]);
        assert_eq!((wait.take_changed(), wait.take_changed()), (true, false));
    }

    #[tokio::test]
    async fn a_waiter_is_woken_only_for_its_key_or_prefix() {
        let waits = Arc::<KeyWaits>::default();
        let key = waits.register(On::Key("a/1".into())).unwrap();
        let prefix = waits.register(On::Prefix("a/".into())).unwrap();
        waits.changed(&[change("a/2")]);
        assert_eq!((woken(&key).await, woken(&prefix).await), (false, true));
        waits.changed(&[change("a/1")]);
        assert_eq!((woken(&key).await, woken(&prefix).await), (true, true));
        waits.changed(&[change("b")]);
        assert_eq!((woken(&key).await, woken(&prefix).await), (false, false));
        waits.anything();
        assert_eq!((woken(&key).await, woken(&prefix).await), (true, true));
    }

    #[tokio::test]
    async fn a_poll_wakes_only_the_waiters_that_accept_it() {
        let waits = Arc::<KeyWaits>::default();
        let [polling, other] = ["a", "b"].map(|key| waits.register(On::Key(key.into())).unwrap());
        let (wakeup, ()) = tokio::join!(biased; polling.changed_or_poll(), async { waits.poll() });
        assert_eq!((wakeup, other.take_changed()), (Wakeup::Poll, false));
        waits.changed(&[change("a")]);
        assert_eq!(polling.changed_or_poll().await, Wakeup::Change);
    }

    #[tokio::test]
    async fn a_dropped_waiter_is_deregistered() {
        let waits = Arc::<KeyWaits>::default();
        let wait = waits.register(On::Key("a".into())).unwrap();
        assert!(waits.any());
        drop(wait);
        assert!(!waits.any() && waits.waiting.lock().keys.is_empty());
    }
}

//! Connects [`procedures::remote::feed`], which the simulator runs too, to the node, the stores and the hubs.
//!
//! Invariant: a member serves the feed calls of others whether or not its own feed is enabled. Its calls to its own
//! replicas take the same path, without a connection.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, NodeId, Revision};
use bytes::Bytes;
use mvcc::{EventBudget, EventCache, EventQuery, View};
use procedures::remote::HolderError;
use procedures::remote::feed::{self, Barrier, Feed, FeedHost, Fetched, Next, POLL_TIMEOUT, Page, Poll, Replicas};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{debug, warn};
use watch_hub::PageRead;

use super::{LocalMember, OnLearner, ServerHost};
use crate::clock;
use crate::errors::Error;
use crate::state::MemberState;
use crate::watch::LocalHub;

/// The minimum time between two warnings about failed fetches.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How often the waiters for locks read their keys while a partition is unavailable.
const WAITER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Fetches changes and history from holders.
pub struct Feeds {
    pub(super) state: Arc<MemberState>,
    pub(super) member: Arc<LocalMember>,
}

impl Feeds {
    /// Sends the fetches of the member's feed, from when it starts until `stop` changes. One client thread runs this.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            () = self.state.feed.started() => self.state.key_waits.join_feed(&self.state.feed),
            _ = stop.changed() => return,
        }
        let mut moved = self.state.stores.held_changed();
        let (mut fetches, mut next_warning, mut epoch) = (JoinSet::new(), Instant::default(), 0);
        loop {
            let now = clock::now();
            let (planned, deadline, followed) = self.state.feed.with(|feed| {
                feed.pass_idle().into_iter().for_each(|step| self.state.publisher.publish_step(&Arc::new(step)));
                let planned = self.state.locator.with(|locator| feed.plan(locator, now));
                (planned, feed.deadline(), self.state.stores.routing.epoch())
            });
            if std::mem::replace(&mut epoch, followed) != followed {
                // See `Feed::switch`.
                self.state.key_waits.anything();
            }
            for fetch in planned {
                let feeds = Arc::clone(&self);
                fetches.spawn(async move { feed::fetch(&feeds.host(), fetch).await });
            }
            self.state.feed.advanced.notify_waiters();
            let backoff = deadline.map(|deadline| deadline.since(now));
            tokio::select! {
                () = self.state.feed.changed.notified() => {}
                Ok(()) = moved.changed() => {}
                () = tokio::time::sleep(backoff.unwrap_or_default()), if backoff.is_some() => {}
                Some(fetched) = fetches.join_next() => {
                    let fetched = fetched.expect("a fetch task fails only if the node stops");
                    if let Some((holder, error)) = fetched.unexpected_error().filter(|_| now >= next_warning) {
                        warn!(%holder, ?error, "cannot fetch changes for watches");
                        next_warning = now + WARNING_INTERVAL;
                    }
                    self.publish(fetched);
                }
                _ = stop.changed() => return,
            }
        }
    }

    /// Makes the waiters for locks poll while a partition is unavailable, until `stop` changes: a transaction with that
    /// partition may hold back the changes of theirs. One client thread runs this.
    pub async fn poll_waiters(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        while tokio::time::timeout(WAITER_POLL_INTERVAL, stop.changed()).await.is_err() {
            if self.state.key_waits.any() && self.state.locator.has_unavailable_partition() {
                self.state.key_waits.poll();
            }
        }
    }

    /// Reads a page of history that ends at `until` at the latest, which the revision oracle must have reached. Waits
    /// for as long as one of the partitions is unavailable or sealed, and fails if one has been split.
    pub(crate) async fn history(
        &self,
        partitions: &[GroupId],
        query: &EventQuery,
        until: Revision,
        budget: EventBudget,
    ) -> Result<Page, Error> {
        Ok(feed::history(&self.host(), partitions, query, until, budget).await?)
    }

    /// Reads a page of history for a watch; see [`feed::page`].
    pub async fn page(&self, hub: &LocalHub, read: &PageRead) -> Result<Page, Error> {
        let turn = self.member.blocking.history_permit().await?;
        let host = self.host();
        Ok(turn.hold_briefly(pin!(feed::page(&host, hub.number, read))).await?)
    }

    /// Passes the result of a fetch to the hubs and to the requests that wait for a key.
    fn publish(&self, fetched: Fetched) {
        let steps = self.state.feed.with(|feed| {
            let steps: Vec<_> = feed.receive(fetched).into_iter().map(Arc::new).collect();
            steps.iter().for_each(|step| self.state.publisher.publish_step(step));
            steps
        });
        if steps.iter().any(|step| step.changes.is_none()) {
            self.state.key_waits.anything();
        } else if self.state.key_waits.any() {
            for change in steps.iter().flat_map(|step| step.changes.iter().flatten()) {
                self.state.key_waits.changed(std::slice::from_ref(&**change));
            }
        }
    }

    fn host(&self) -> ServerHost<'_> {
        self.member.host(OnLearner::Serve)
    }
}

impl LocalMember {
    /// Serves a feed call of a member, which may be this one.
    pub(super) async fn serve_feed(
        self: &Arc<Self>,
        from: NodeId,
        partitions: &[GroupId],
        body: Bytes,
    ) -> Result<Bytes, HolderError> {
        let deadline = tokio::time::Instant::now() + POLL_TIMEOUT;
        let mut poll = Poll::start(&**self, from, partitions, body)?;
        self.state.publisher.polls_changed.notify_waiters();
        loop {
            let (applied, changed) =
                (self.state.stores.freshness.advanced.notified(), self.state.publisher.polls_changed.notified());
            let next = poll.next(&**self);
            if next == Next::Respond || tokio::time::Instant::now() >= deadline {
                return poll.finish(&**self);
            }
            for barrier in poll.take_barriers(&**self) {
                tokio::spawn(Arc::clone(self).pass_barrier(barrier));
            }
            if next == Next::Read {
                let member = Arc::clone(self);
                poll = self.blocking.read_history(move || poll.read(&*member).map(|()| poll)).await??;
                continue;
            }
            tokio::select! {
                () = applied => {}
                () = changed => {}
                () = tokio::time::sleep_until(deadline) => {}
            }
        }
    }

    async fn pass_barrier(self: Arc<Self>, barrier: Barrier) {
        let partition = barrier.partition;
        // After a failure the call times out, and its caller tries another holder.
        if let Err(error) =
            self.node.barrier(vec![partition], barrier.keys(), barrier.grants.clone(), OnLearner::Serve).await
        {
            debug!(%partition, %error, "cannot settle a partition for watches");
        }
        self.holder(|holder| holder.barrier_ended(&barrier));
        self.state.publisher.polls_changed.notify_waiters();
    }
}

impl Replicas for LocalMember {
    fn holder<T>(&self, with: impl FnOnce(&mut feed::Holder) -> T) -> T {
        with(&mut self.state.publisher.holder.lock())
    }

    fn view(&self, partition: GroupId) -> Option<Box<dyn View>> {
        self.state.stores.open_each(&[partition]).ok()?.pop()
    }

    fn event_cache(&self) -> &EventCache {
        &self.state.stores.event_cache
    }

    fn complete_to(&self, partition: GroupId, keys: Option<&[txn::Span]>) -> Revision {
        self.state.stores.freshness.with(|freshness| freshness.readable_to(&[partition], keys))
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn leaderless(&self) -> BTreeSet<GroupId> {
        let leaders = self.state.node_status.leaders();
        leaders.into_iter().filter(|(_, leader)| leader.is_none()).map(|(group, _)| group).collect()
    }

    fn newest_rule(&self) -> u32 {
        self.state.stores.routing.newest_rule()
    }

    fn checks_permissions(&self) -> bool {
        self.state.access.state.is_enabled()
    }
}

impl FeedHost for ServerHost<'_> {
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T {
        self.member.state.feed.with(with)
    }

    fn checks_permissions(&self) -> bool {
        self.member.checks_permissions()
    }
}

//! The interface through which watches reach the cluster's partitions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{EventCache, Span, State, View};
use watch_hub::Source;

use crate::errors::Error;
use crate::shared::feed::{self, SharedFeed};
use crate::shared::mailbox::Mailbox;
use crate::store::Stores;

/// The future of [`Partitions::read_barrier`].
pub type PendingBarrier = Pin<Box<dyn Future<Output = Result<Revision, Error>> + Send>>;

/// One client thread's access to the partitions.
pub trait Partitions: Send + Sync {
    /// The groups that replicate the partitions, ascending.
    fn groups(&self) -> Vec<GroupId>;

    /// The partitions that hold these keys, or have held them since revision `start`.
    fn source_of(&self, span: &Span, start: Revision) -> Source;

    /// The member's feed, once it is enabled. From then on [`Self::stores`] may fail, and watches do not use it.
    fn feed(&self) -> Option<&SharedFeed>;

    /// Views of the current local stores of a source, which may be sealed.
    fn stores(&self, source: &Source) -> Result<Vec<Box<dyn View>>, Fault>;

    /// The events that have recently been read from those stores.
    fn event_cache(&self) -> &EventCache;

    /// The newest revision and the highest compaction floor of a source. With a feed, this is the newest revision that
    /// the member knows, and no floor.
    fn state(&self, source: &Source) -> Result<State, Fault>;

    /// Waits until this member has published everything that will ever be at or below the current revision in these
    /// partitions, and returns that revision. If `groups` is empty, only the revision oracle is contacted.
    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier;
}

/// The partitions of the cluster: this member's replicas, or its feed once that is enabled.
pub struct ClusterPartitions {
    stores: Arc<Stores>,
    mailbox: Arc<Mailbox>,
    feed: Arc<SharedFeed>,
}

impl ClusterPartitions {
    /// Reads from `stores`, and waits through `mailbox` and `feed`.
    pub const fn new(stores: Arc<Stores>, mailbox: Arc<Mailbox>, feed: Arc<SharedFeed>) -> Self {
        Self { stores, mailbox, feed }
    }
}

impl Partitions for ClusterPartitions {
    fn groups(&self) -> Vec<GroupId> {
        self.stores.routing.partitions()
    }

    fn source_of(&self, span: &Span, start: Revision) -> Source {
        feed::source_of(&self.stores, span, start)
    }

    fn feed(&self) -> Option<&SharedFeed> {
        Some(&*self.feed).filter(|feed| feed.is_enabled())
    }

    fn stores(&self, source: &Source) -> Result<Vec<Box<dyn View>>, Fault> {
        match source.partitions() {
            Some(groups) => Ok(self.stores.open_each(groups)?),
            None => Ok(self.stores.open_each(&self.groups())?),
        }
    }

    fn event_cache(&self) -> &EventCache {
        &self.stores.event_cache
    }

    fn state(&self, source: &Source) -> Result<State, Fault> {
        if self.feed().is_none() {
            match self.stores(source) {
                // The feed was enabled, and a replica deleted, in the meantime.
                Err(_) if self.feed().is_some() => {}
                stores => return mvcc::newest_state(&stores?),
            }
        }
        Ok(State { revision: self.stores.revision()?, ..State::FRESH })
    }

    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier {
        let (stores, mailbox, feed) = (Arc::clone(&self.stores), Arc::clone(&self.mailbox), Arc::clone(&self.feed));
        Box::pin(async move {
            if !stores.routing.has_several() {
                // A watch need not wait for more than the local state.
                return Ok(stores.revision()?);
            }
            let enabled = || Some(&*feed).filter(|feed| feed.is_enabled());
            let (local, revision) = match enabled() {
                Some(feed) => {
                    let (revision, grants) = mailbox.read_grants().await?;
                    feed.with(|feed| feed.learn_grants(grants));
                    (Vec::new(), revision)
                }
                None => (groups.clone(), mailbox.read_partitions(groups.clone()).await?),
            };
            stores.freshness.completed(&local, revision);
            // If the feed was enabled during the barrier, as it is when a partition is sealed, the local replicas have
            // not published all their steps.
            match enabled() {
                Some(feed) if !feed.settle(&groups, revision).await => {
                    Err(Error::unavailable("sinew: the partitions are no longer watched"))
                }
                Some(_) | None => Ok(revision),
            }
        })
    }
}

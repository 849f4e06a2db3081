//! The interface through which watches reach the cluster's partitions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{State, View};
use placement::Reach;
use watch_hub::Source;

use crate::errors::Error;
use crate::shared::mailbox::Mailbox;
use crate::store::{Layout, Stores};

/// The future of [`Partitions::read_barrier`].
pub(crate) type PendingBarrier = Pin<Box<dyn Future<Output = Result<Revision, Error>> + Send>>;

/// One client thread's access to the partitions.
pub(crate) trait Partitions: Send + Sync {
    /// The groups that replicate the partitions, ascending.
    fn groups(&self) -> Vec<GroupId>;

    /// The partitions that hold this range, in etcd's encoding, or have held it since revision `start`.
    fn source_of(&self, key: &[u8], range_end: &[u8], start: Revision) -> Source;

    /// Views of the current local stores of a source.
    fn stores(&self, source: Source) -> Result<Vec<Box<dyn View>>, Fault>;

    /// Waits until this member has applied everything that will ever be at or below the current revision in these
    /// partitions, and returns that revision, as [`node::Request::ReadPartitions`] does. If `groups` is empty, only the
    /// revision oracle is contacted.
    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier;
}

/// The newest revision and the highest compaction floor in any store of a source.
pub(super) fn state_of(partitions: &dyn Partitions, source: Source) -> Result<State, Fault> {
    mvcc::newest_state(&partitions.stores(source)?)
}

/// This member's replicas of the partitions.
pub(crate) struct HeldPartitions {
    stores: Arc<Stores>,
    mailbox: Arc<Mailbox>,
}

impl HeldPartitions {
    pub(crate) const fn new(stores: Arc<Stores>, mailbox: Arc<Mailbox>) -> Self {
        Self { stores, mailbox }
    }
}

impl Partitions for HeldPartitions {
    fn groups(&self) -> Vec<GroupId> {
        self.stores.groups(Reach::All)
    }

    fn source_of(&self, key: &[u8], range_end: &[u8], start: Revision) -> Source {
        let routing = self.stores.routing();
        if self.stores.newest_rule() > routing.known() {
            // A partition has applied a rule that the local routing table lacks, and the rule may cover these keys.
            return Source::All;
        }
        match routing.reach(key, range_end, start) {
            Reach::One(partition) => Source::Partition(partition.group()),
            Reach::All => Source::All,
        }
    }

    fn stores(&self, source: Source) -> Result<Vec<Box<dyn View>>, Fault> {
        match source {
            Source::Partition(group) => Ok(vec![self.stores.of(group)?.view()]),
            Source::All => self.stores.views(),
        }
    }

    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier {
        let (stores, mailbox) = (Arc::clone(&self.stores), Arc::clone(&self.mailbox));
        Box::pin(async move {
            match stores.layout() {
                // A watch need not wait for more than the local state.
                Layout::Single => Ok(stores.state()?.revision),
                Layout::Partitioned(_) => mailbox
                    .read_partitions(groups.clone())
                    .await
                    .inspect(|revision| stores.completed(&groups, *revision)),
            }
        })
    }
}

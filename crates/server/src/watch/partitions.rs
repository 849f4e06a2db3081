//! The interface through which watches reach the cluster's partitions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{State, View};
use node::{Request, Response};
use placement::Reach;
use tonic::Status;
use watch_hub::Source;

use crate::errors;
use crate::shared::mailbox::{Answer, Mailbox};
use crate::store::stores::Stores;

/// The future of [`Partitions::settle`].
pub(crate) type PendingBarrier = Pin<Box<dyn Future<Output = Result<Revision, Status>> + Send>>;

/// One client thread's access to the partitions.
pub(crate) trait Partitions: Send + Sync {
    /// The groups that replicate the partitions, ascending.
    fn groups(&self) -> &[GroupId];

    /// The partitions that hold this range, given as in etcd, or have held it since revision `start`.
    fn source_of(&self, key: &[u8], range_end: &[u8], start: Revision) -> Source;

    /// The stores of a source, as they are here and now.
    fn stores(&self, source: Source) -> Vec<Box<dyn View>>;

    /// Waits until this member has applied whatever will ever be at or below the present revision in these partitions,
    /// and returns that revision, as [`node::Request::ReadPartitions`] does. If `groups` is empty, the clock alone is
    /// asked.
    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier;
}

/// The newest revision in any store of a source, and the highest floor.
pub(super) fn state_of(partitions: &dyn Partitions, source: Source) -> Result<State, Fault> {
    mvcc::joined::newest(&partitions.stores(source))
}

/// The partitions as this member has them.
pub(crate) struct HeldPartitions {
    stores: Arc<Stores>,
    groups: Vec<GroupId>,
    mailbox: Arc<Mailbox>,
}

impl HeldPartitions {
    pub(crate) fn new(stores: Arc<Stores>, mailbox: Arc<Mailbox>) -> Self {
        let groups = stores.groups(Reach::All);
        Self { stores, groups, mailbox }
    }
}

impl Partitions for HeldPartitions {
    fn groups(&self) -> &[GroupId] {
        &self.groups
    }

    fn source_of(&self, key: &[u8], range_end: &[u8], start: Revision) -> Source {
        let routing = self.stores.routing();
        if self.stores.newest_rule() > routing.known() {
            // A rule is on its way, and what it says of these keys is not known here.
            return Source::All;
        }
        match routing.reach(key, range_end, start) {
            Reach::One(partition) => Source::Partition(partition.group()),
            Reach::All => Source::All,
        }
    }

    fn stores(&self, source: Source) -> Vec<Box<dyn View>> {
        match source {
            Source::Partition(group) => vec![self.stores.of(group).view()],
            Source::All => self.stores.views(),
        }
    }

    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier {
        let (stores, mailbox) = (Arc::clone(&self.stores), Arc::clone(&self.mailbox));
        Box::pin(async move {
            if !stores.has_several() {
                // With one partition, a watch need not wait for more than the local state.
                return stores.state().map(|state| state.revision).map_err(|fault| errors::fault(&fault));
            }
            match mailbox
                .ask(Request::ReadPartitions { groups: groups.clone() })
                .answer()
                .await
                .ok_or_else(errors::stopped)?
            {
                Answer::Node(Response::ReadReadyAt(revision)) => {
                    stores.completed(&groups, revision);
                    Ok(revision)
                }
                Answer::Node(response) => Err(errors::refused(&response)),
                Answer::Applied(..) => Err(Status::internal("a read was answered like a write")),
            }
        })
    }
}

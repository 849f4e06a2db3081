//! The one interface between a request that takes several steps and the member that runs it.
//!
//! Such a request is an `async fn` without a runtime, a clock or IO, so the server and the simulator run the same code.
//! Each of them implements [`Member`] once. A feature that needs more adds a subtrait: see
//! [`crate::read`], [`crate::procedure`], [`crate::split`] and the directories of [`crate::remote`].
//!
//! Invariant: each asynchronous method sends at most one request to the local node, and never retries it.

mod error;
#[cfg(test)]
pub(crate) mod test_cluster;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Revision};
use mvcc::View;
use txn::Span;

use crate::call::Caller;
use crate::consistency::Freshness;
use crate::routing::Routing;
pub use error::{Failure, HostError};
pub(crate) use wait::within;
pub use wait::{if_leader_responds, retry_moved, wait_for_move};

/// The memory of a large page, which is released with the last clone.
pub type PageMemory = Arc<dyn std::fmt::Debug + Send + Sync>;

/// The member that runs one request, or serves one call. Any of the futures may be dropped before it completes.
pub trait Member: Caller {
    /// Why a request failed. A rejection by the state machine is not an error but an [`mvcc::Outcome`].
    type Error: HostError;

    /// The partitions and their rules as the local replica of group 0 has them.
    fn routing(&self) -> Arc<Routing>;

    /// [`Routing::epoch`] of the current routing. It is called for every read, so it must be cheap.
    fn epoch(&self) -> u32;

    /// Whether this member knows a leader of group 0.
    fn has_leader(&self) -> bool;

    /// Whether a partition can be remote on this member, which implies that there are several. Until then, requests
    /// need not consult the locator.
    fn has_remote_calls(&self) -> bool;

    /// The current state of the local replica of a group. It must fail if this member has no readable one.
    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Self::Error>;

    /// Runs `with` on the member's freshness. It must not call the member.
    fn freshness<T>(&self, with: impl FnOnce(&mut Freshness) -> T) -> T;

    /// Waits until the local replica of group 0 has every write that was acknowledged before the call.
    fn catch_up(&self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Returns the revision oracle's current revision, once the local replicas of these partitions, if any, are
    /// complete up to it, and group 0 has the users and roles of that moment. If `keys` are given, only those are
    /// complete; see [`node::Request::ReadKeys`]. The member records the result in its freshness.
    fn barrier(
        &self,
        partitions: Vec<GroupId>,
        keys: Option<Vec<Span>>,
    ) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// Runs a read that may be slow.
    fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Self::Error>>;

    /// [`Self::barrier`] for all keys.
    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Self::Error>> {
        self.barrier(partitions, None)
    }

    /// All partitions of the cluster, in ascending order.
    fn partitions(&self) -> Vec<GroupId> {
        self.routing().partitions()
    }

    /// [`Self::view`] of each of these partitions.
    fn views(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, Self::Error> {
        partitions.iter().map(|partition| self.view(*partition)).collect()
    }

    /// See [`Freshness::complete_to`]. A holder calls this before it reads, so the simulator checks the result.
    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        self.freshness(|freshness| freshness.complete_to(partitions))
    }

    /// Records that a client receives this revision of these partitions, so that no later read returns an older one.
    fn acknowledge(&self, partitions: &[GroupId], revision: Revision) {
        self.freshness(|freshness| freshness.acknowledge(partitions, revision));
    }

    /// Reserves memory for a large page of a list or a snapshot, if that much is free.
    fn reserve_page(&self, _bytes: usize) -> Option<PageMemory> {
        None
    }

    /// Waits for `timeout`, unless the routing has left `epoch`. A member should also return as soon as it does.
    fn wait_for_routing(&self, epoch: u32, timeout: Duration) -> impl Future<Output = ()> {
        async move {
            if self.epoch() == epoch {
                self.pause(timeout).await;
            }
        }
    }
}

/// A view for [`Member::run`]. If the closure held the trait object itself, the compiler could not prove the future to
/// be `Send`.
pub(crate) struct Store(pub(crate) Box<dyn View>);

impl Store {
    pub(crate) fn view(&self) -> &dyn View {
        &*self.0
    }
}

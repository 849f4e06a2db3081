//! The interface between a snapshot and the member that saves it or serves its pages.

use base::{GroupId, Revision};
use mvcc::View;

use super::pins::Pins;
use crate::remote::Caller;

/// The member that saves one snapshot, or serves one call.
pub trait Host {
    /// Why a request to the local node failed.
    type Error;
    /// Calls other members.
    type Caller: Caller;

    /// The connections to other members.
    fn caller(&self) -> &Self::Caller;

    /// Whether this member knows a leader of group 0.
    fn has_leader(&self) -> bool;

    /// The size of the pages to request.
    fn page_bytes(&self) -> usize;

    /// A view of the local replica of a group. It must fail if this member has none.
    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Self::Error>;

    /// The pins that all calls to this member share. While there are any, the host calls [`Pins::expire`] regularly.
    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T;

    /// Waits until the local replica of group 0 has every write that was acknowledged before the call.
    fn catch_up(&self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Returns the revision oracle's current revision, once the local replicas of these partitions, if any, are
    /// complete up to it.
    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// Runs a read that may be slow.
    fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Self::Error>>;
}

//! What a read of local replicas needs of its member, and the view that it gets.

use std::sync::Arc;

use base::Revision;
use mvcc::View;
use placement::Reach;

use crate::remote;
use crate::routing::Layout;

/// The member that runs one read.
pub trait Host: remote::read::Host {
    /// The current layout. It is called for every read, so it must be cheap.
    fn layout(&self) -> Layout;

    /// Fails if the data of the cluster is known to be corrupt.
    fn check_intact(&self) -> Result<(), Self::Error>;

    /// The local replicas of these of several partitions, joined at a revision; `None` if that is compacted. It must
    /// fail if one of them is not readable.
    fn open_at(&self, reach: Reach, revision: Revision) -> Result<Option<Box<dyn View>>, Self::Error>;

    /// Completes once a local replica has applied commands after this call, or earlier.
    fn advanced(&self) -> impl Future<Output = ()>;
}

/// The local state that a read sees.
#[derive(Clone)]
pub enum ReadView {
    /// The store of group 0 at the time of the read. With one partition, that is all data.
    Meta,
    /// One or all of several partitions, all at the same revision.
    At(Arc<dyn View>, Reach, Revision),
}

impl ReadView {
    /// Whether the view has every key of the cluster.
    pub const fn has_all_keys(&self) -> bool {
        matches!(self, Self::Meta | Self::At(_, Reach::All, _))
    }
}

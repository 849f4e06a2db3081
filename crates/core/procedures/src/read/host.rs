//! What a read of local replicas needs of its member, and the view that it gets.

use std::sync::Arc;

use base::Revision;
use mvcc::{RangeRequest, View};
use placement::Reach;

use crate::remote;
use crate::routing::{Layout, Routing};

/// The member that runs one read.
pub trait ReadHost: remote::read::RemoteReadHost {
    /// The current layout. It is called for every read, so it must be cheap.
    fn layout(&self) -> Layout;

    /// Fails if the data of the cluster is known to be corrupt.
    fn check_intact(&self) -> Result<(), Self::Error>;

    /// The local replicas of these of several partitions, joined at a revision; `None` if that is compacted. It must
    /// fail if one of them is not readable.
    fn open_at(&self, reach: &Reach, revision: Revision) -> Result<Option<Box<dyn View>>, Self::Error>;

    /// Completes once a local replica has applied commands after this call, or earlier.
    fn advanced(&self) -> impl Future<Output = ()>;
}

/// The local state that a read sees.
#[derive(Clone)]
pub enum ReadView {
    /// The store of group 0 at the time of the read. With one partition, that is all data.
    Meta,
    /// Some or all of several partitions, all at the same revision.
    At(Arc<dyn View>, Reach, Revision),
}

impl ReadView {
    /// For a view that was opened for `range`: whether it also has the keys from an earlier one up to that range.
    pub fn has_keys_from(&self, routing: Arc<Routing>, range: &RangeRequest) -> impl Fn(&[u8]) -> bool + use<> {
        let reach = if let Self::At(_, reach, _) = self { reach.clone() } else { Reach::All };
        let (range_end, revision) = (range.range_end.clone(), range.revision);
        move |key| reach == Reach::All || reach == routing.reach(key, &range_end, revision)
    }
}

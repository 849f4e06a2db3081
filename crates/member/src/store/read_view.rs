//! The state that a read sees.
//!
//! Invariant: a view of several partitions shows all of them at the same revision.

use std::sync::Arc;

use base::Revision;
use mvcc::View;
use placement::Reach;

use super::{StoreError, Stores};

/// The state that a read sees.
#[derive(Clone)]
pub(crate) enum ReadView {
    /// The store of group 0 at the time of the read. With one partition, that is all data.
    Meta,
    /// One or all of several partitions, at a revision.
    At(Arc<dyn View>, Reach, Revision),
}

impl ReadView {
    /// Opens these partitions at a revision.
    pub(crate) fn at(stores: &Stores, reach: Reach, revision: Revision) -> Result<Self, StoreError> {
        Ok(Self::At(stores.open(reach, Some(revision))?.into(), reach, revision))
    }

    /// Runs `read` on this view.
    pub(crate) fn read<T>(&self, stores: &Stores, read: impl FnOnce(&dyn View) -> T) -> T {
        match self {
            Self::Meta => read(&*stores.cluster()),
            Self::At(view, ..) => read(&**view),
        }
    }

    /// Whether the view has every key of the cluster.
    pub(crate) const fn has_all_keys(&self) -> bool {
        matches!(self, Self::Meta | Self::At(_, Reach::All, _))
    }

    pub(crate) const fn bookmark(&self) -> Bookmark {
        match self {
            Self::Meta => Bookmark(None),
            Self::At(_, reach, revision) => Bookmark(Some((*reach, *revision))),
        }
    }
}

/// Identifies a [`ReadView`] for a read that continues later, without keeping files open.
#[derive(Clone, Copy)]
pub(crate) struct Bookmark(Option<(Reach, Revision)>);

impl Bookmark {
    pub(crate) fn reopen(self, stores: &Stores) -> Result<ReadView, StoreError> {
        self.0.map_or(Ok(ReadView::Meta), |(reach, revision)| ReadView::at(stores, reach, revision))
    }
}

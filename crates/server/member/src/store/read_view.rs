//! Reads the state that [`procedures::read`] has opened.

use base::Revision;
use mvcc::View;
use placement::Reach;
use procedures::read::ReadView;

use super::{StoreError, Stores};

/// Runs `read` on a view.
pub(crate) fn read_in<T>(stores: &Stores, view: &ReadView, read: impl FnOnce(&dyn View) -> T) -> T {
    match view {
        ReadView::Meta => read(&*stores.cluster()),
        ReadView::At(view, ..) => read(&**view),
    }
}

/// Identifies a [`ReadView`] for a read that continues later, without keeping files open.
pub(crate) struct Bookmark(Option<(Reach, Revision)>);

impl Bookmark {
    pub(crate) fn of(view: &ReadView) -> Self {
        match view {
            ReadView::Meta => Self(None),
            ReadView::At(_, reach, revision) => Self(Some((reach.clone(), *revision))),
        }
    }

    pub(crate) fn reopen(&self, stores: &Stores) -> Result<ReadView, StoreError> {
        let Some((reach, revision)) = &self.0 else { return Ok(ReadView::Meta) };
        Ok(ReadView::At(stores.open(reach, Some(*revision))?.into(), reach.clone(), *revision))
    }
}

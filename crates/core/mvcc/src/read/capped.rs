//! Hides the revisions of a partition that the cluster has not reached.
//!
//! During an import, a partition applies a batch before the cursor of group 0 advances past it.
//!
//! Invariant: the hidden revisions count as [`State::ahead`], like those behind an open transaction, so a
//! [`Joined`](crate::Joined) view of the store ignores their rows.

use std::ops::Bound;

use base::{Fault, Revision};
use bytes::Bytes;

use crate::store::engine::{Scan, View};
use crate::store::keys;
use crate::store::state::{State, state};

/// A view of one store whose revision is at most `revision_max`.
#[must_use]
pub fn capped(store: Box<dyn View>, revision_max: Revision) -> Box<dyn View> {
    Box::new(Capped { store, revision_max })
}

struct Capped {
    store: Box<dyn View>,
    revision_max: Revision,
}

impl View for Capped {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if key != keys::STATE {
            return self.store.get(key);
        }
        let state = state(&*self.store)?;
        let revision = state.revision.min(self.revision_max);
        Ok(Some(State { revision, ahead: state.newest().0.abs_diff(revision.0), ..state }.encode()))
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        self.store.scan(from, to)
    }

    fn pin(&self) {
        self.store.pin();
    }
}

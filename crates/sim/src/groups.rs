//! A container with one value per group. Groups are numbered from 0, without gaps.

use std::ops::{Index, IndexMut};

use base::GroupId;

/// One `T` per group, indexed by [`GroupId`].
pub(crate) struct ByGroup<T>(Vec<T>);

impl<T> ByGroup<T> {
    /// Iterates in the order of group IDs.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (GroupId, &T)> {
        self.0.iter().enumerate().map(|(number, one)| (GroupId(number as u64), one))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut T)> {
        self.0.iter_mut().enumerate().map(|(number, one)| (GroupId(number as u64), one))
    }
}

impl<T> FromIterator<T> for ByGroup<T> {
    /// The values must be in the order of group IDs.
    fn from_iter<I: IntoIterator<Item = T>>(all: I) -> Self {
        Self(all.into_iter().collect())
    }
}

impl<T> Index<GroupId> for ByGroup<T> {
    type Output = T;

    fn index(&self, group: GroupId) -> &T {
        &self.0[group.0 as usize]
    }
}

impl<T> IndexMut<GroupId> for ByGroup<T> {
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        &mut self.0[group.0 as usize]
    }
}

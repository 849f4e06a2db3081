//! A container with one value per group. Indexing it with a group that it lacks panics.

use std::ops::{Index, IndexMut};

use base::GroupId;

/// One `T` per group, indexed by [`GroupId`].
pub(crate) struct ByGroup<T>(Vec<Option<T>>);

impl<T> ByGroup<T> {
    /// Values for some groups only, which must be in ascending order.
    pub(crate) fn sparse(values: impl IntoIterator<Item = (GroupId, T)>) -> Self {
        let mut slots = Vec::new();
        for (group, value) in values {
            slots.resize_with(group.0 as usize, || None);
            slots.push(Some(value));
        }
        Self(slots)
    }

    /// Adds, replaces or removes the value of a group.
    pub(crate) fn set(&mut self, group: GroupId, value: Option<T>) {
        self.0.resize_with(self.0.len().max(group.0 as usize + 1), || None);
        self.0[group.0 as usize] = value;
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&T> {
        self.0.get(group.0 as usize)?.as_ref()
    }

    /// Iterates in the order of group IDs.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (GroupId, &T)> {
        self.0.iter().enumerate().filter_map(|(number, slot)| Some((GroupId(number as u64), slot.as_ref()?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut T)> {
        self.0.iter_mut().enumerate().filter_map(|(number, slot)| Some((GroupId(number as u64), slot.as_mut()?)))
    }
}

impl<T> FromIterator<T> for ByGroup<T> {
    /// Values for all groups, in the order of group IDs.
    fn from_iter<I: IntoIterator<Item = T>>(all: I) -> Self {
        Self(all.into_iter().map(Some).collect())
    }
}

impl<T> Index<GroupId> for ByGroup<T> {
    type Output = T;

    fn index(&self, group: GroupId) -> &T {
        self.get(group).unwrap_or_else(|| panic!("the node has no replica of {group}"))
    }
}

impl<T> IndexMut<GroupId> for ByGroup<T> {
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        let slot = self.0.get_mut(group.0 as usize).and_then(Option::as_mut);
        slot.unwrap_or_else(|| panic!("the node has no replica of {group}"))
    }
}

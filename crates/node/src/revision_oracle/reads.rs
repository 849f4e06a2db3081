//! Cross-partition reads, which read all their partitions at one revision.
//!
//! Invariant: the revision is obtained first. Then the end of each partition's log is requested from its leader, under
//! a number that belongs to this revision alone. Once the local replicas have applied that much, no more writes at or
//! below the revision can appear in any of them.

use std::collections::BTreeMap;

use base::{GroupId, Revision};

use super::End;

/// A read, and the partitions that it is about.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Read<R> {
    pub(super) reader: R,
    pub(super) groups: Vec<GroupId>,
    /// How many revisions must be left unused before its own.
    pub(super) skipped: u32,
}

/// Reads that share a revision.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Round<R> {
    /// The oracle's response.
    pub(super) revision: Option<Revision>,
    /// Partitions that are not settled here, with the end of their logs if that is known.
    pub(super) unsettled: BTreeMap<GroupId, Option<End>>,
    pub(super) reads: Vec<Read<R>>,
    /// The first revisions of the request, which no command gets.
    pub(super) skipped: u32,
}

impl<R> Round<R> {
    pub(super) fn new(reads: Vec<Read<R>>, skipped: u32) -> Self {
        let unsettled = reads.iter().flat_map(|read| &read.groups).map(|group| (*group, None)).collect();
        Self { revision: None, unsettled, reads, skipped }
    }

    /// The partitions whose leaders have not responded.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = GroupId> {
        self.unsettled.iter().filter(|(_, end)| end.is_none()).map(|(group, _)| *group)
    }

    /// Takes a leader's response. Only the first one counts.
    pub(super) fn answered(&mut self, group: GroupId, end: End) {
        if let Some(known) = self.unsettled.get_mut(&group) {
            known.get_or_insert(end);
        }
    }

    /// Removes and returns the reads that can be served now.
    pub(super) fn take_ready(&mut self, has_reached: impl Fn(GroupId, End, Revision) -> bool) -> Vec<(R, Revision)> {
        let Some(revision) = self.revision else { return Vec::new() };
        self.unsettled.retain(|group, end| !end.is_some_and(|end| has_reached(*group, end, revision)));
        let unsettled = &self.unsettled;
        let is_ready = |read: &mut Read<R>| !read.groups.iter().any(|group| unsettled.contains_key(group));
        self.reads.extract_if(.., is_ready).map(|read| (read.reader, revision)).collect()
    }
}

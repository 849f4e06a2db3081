//! Merges the changes of several partitions into one order, for the watches that span them.
//!
//! Invariant: a change is released only when no partition can produce another at or below its revision, and all changes
//! of one revision are released as one. The buffer is bounded: on overflow the oldest changes are dropped, and watches
//! read them from history, which has the same order.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::Change;

/// The order of the events of a revision that spans partitions. It is the order in which the hub's history has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// The first event of each partition, then the second, as in [`mvcc::Joined`].
    Interleaved,
    /// One partition after the other, which does not depend on the events that a host has left out.
    ByPartition,
}

#[derive(Debug)]
pub(crate) struct Merge {
    /// By revision; a revision may have changes in several partitions.
    waiting: BTreeMap<Revision, Vec<(GroupId, Arc<Change>)>>,
    bytes: usize,
    pub(crate) bytes_max: usize,
    /// The revision up to which each partition's changes were received.
    reached: BTreeMap<GroupId, Revision>,
    /// Up to here changes may be missing.
    gap_to: Revision,
    /// Everything up to here was released. `None` at first, when what preceded the first change is unknown.
    settled: Option<Revision>,
    /// The number of the first query since buffering started. After the result of an earlier one, changes may be
    /// missing.
    first_query: u64,
    /// The last change that a watch waits for.
    awaited: Revision,
}

impl Merge {
    pub(crate) fn new(bytes_max: usize, first_query: u64) -> Self {
        let (waiting, reached) = (BTreeMap::new(), BTreeMap::new());
        let (gap_to, awaited) = (Revision(0), Revision(0));
        Self { waiting, bytes: 0, bytes_max, reached, gap_to, settled: None, first_query, awaited }
    }

    /// Makes a new buffer continue after `settled`, with the steps of each partition from where it has `reached`.
    pub(crate) fn resumed(self, settled: Revision, reached: BTreeMap<GroupId, Revision>) -> Self {
        Self { reached, settled: Some(settled), ..self }
    }

    /// Lets each new partition continue where the slowest of those that it replaces has ended. `successors` has an
    /// entry for every old partition. The buffered changes stay, unless they will be received again.
    pub(crate) fn inherit(&mut self, successors: &BTreeMap<GroupId, Vec<GroupId>>) {
        let before = std::mem::take(&mut self.reached);
        for (partition, successors) in successors {
            let reached = before.get(partition).copied().unwrap_or_default();
            for successor in successors {
                self.reached.entry(*successor).and_modify(|other| *other = reached.min(*other)).or_insert(reached);
            }
        }
        for (revision, changes) in &mut self.waiting {
            changes.retain(|(partition, change)| {
                let successors = successors.get(partition).map_or(&[][..], Vec::as_slice);
                let repeating = successors.iter().filter(|successor| self.reached[*successor] < *revision).count();
                // The change may belong to a successor that repeats it, or to one that does not.
                if repeating > 0 && repeating < successors.len() || successors.is_empty() {
                    self.gap_to = self.gap_to.max(*revision);
                }
                self.bytes -= if repeating > 0 { change.memory_bytes() } else { 0 };
                repeating == 0
            });
        }
        self.waiting.retain(|_, changes| !changes.is_empty());
    }

    /// Settles what has been received from all of these partitions, without a query. Returns that revision, and the
    /// result of [`Self::settle`].
    pub(crate) fn release_received(
        &mut self,
        partitions: &[GroupId],
    ) -> Option<(Revision, Revision, Vec<Arc<Change>>)> {
        let through = self.settled.and(partitions.iter().map(|partition| self.reached(*partition)).min())?;
        let (known_from, changes) = self.settle(self.first_query, through, Order::ByPartition)?;
        Some((through, known_from, changes))
    }

    /// A partition's store went from revision `before` to `after`.
    pub(crate) fn take_in(
        &mut self,
        partition: GroupId,
        (before, after): (Revision, Revision),
        changes: Option<&[Arc<Change>]>,
        is_awaited: impl Fn(&Change) -> bool,
    ) {
        let reached = self.reached.entry(partition).or_default();
        let known_to = if changes.is_some() { before } else { after };
        if known_to > *reached {
            self.gap_to = self.gap_to.max(known_to);
        }
        let settled = self.settled.unwrap_or_default();
        for change in changes.unwrap_or_default().iter().filter(|change| change.revision > settled.max(*reached)) {
            if is_awaited(change) {
                self.awaited = self.awaited.max(change.revision);
            }
            self.bytes += change.memory_bytes();
            self.waiting.entry(change.revision).or_default().push((partition, Arc::clone(change)));
        }
        *reached = after.max(*reached);
        while self.bytes > self.bytes_max
            && let Some((revision, dropped)) = self.waiting.pop_first()
        {
            self.bytes -= bytes(&dropped);
            self.gap_to = self.gap_to.max(revision);
        }
    }

    /// The revision up to which the changes of a partition were received.
    pub(crate) fn reached(&self, partition: GroupId) -> Revision {
        self.reached.get(&partition).copied().unwrap_or_default()
    }

    /// A revision up to which these partitions have no unreleased change for the current watches. Without such changes
    /// no query is sent, so it may be far above the settled one.
    pub(crate) fn idle_through(&self, partitions: &[GroupId]) -> Option<Revision> {
        self.settled.filter(|settled| self.awaited.max(self.gap_to) <= *settled)?;
        partitions.iter().map(|partition| self.reached(*partition)).min()
    }

    /// There is a watch that has not been matched with what waits.
    pub(crate) fn await_buffered(&mut self) {
        let last = self.waiting.last_key_value().map(|(revision, _)| *revision);
        self.awaited = self.awaited.max(last.unwrap_or_default());
    }

    /// Whether a query is needed to settle more. Changes that match no watch can wait until they fill half of the
    /// buffer.
    pub(crate) fn is_waiting(&self) -> bool {
        self.settled.is_none_or(|settled| self.awaited.max(self.gap_to) > settled) || self.bytes > self.bytes_max / 2
    }

    /// Settles everything up to `revision`, the result of the query with this number. Returns the released changes, and
    /// the revision after which they have no gap.
    pub(crate) fn settle(
        &mut self,
        query: u64,
        revision: Revision,
        order: Order,
    ) -> Option<(Revision, Vec<Arc<Change>>)> {
        let last = self.waiting.last_key_value().map(|(last, _)| *last);
        let revision = last.filter(|_| planted(Defect::WatchUnsettled)).unwrap_or(revision);
        if query < self.first_query || self.settled.is_some_and(|settled| settled >= revision) {
            return None;
        }
        let known_from = self.settled.map_or(revision, |settled| self.gap_to.clamp(settled, revision));
        self.settled = Some(revision);
        let later = self.waiting.split_off(&Revision(revision.0 + 1));
        let mut leaving = Vec::new();
        for (at, changes) in std::mem::replace(&mut self.waiting, later) {
            self.bytes -= bytes(&changes);
            if at > known_from {
                leaving.push(as_one(changes, order));
            }
        }
        Some((known_from, leaving))
    }
}

fn bytes(changes: &[(GroupId, Arc<Change>)]) -> usize {
    changes.iter().map(|(_, change)| change.memory_bytes()).sum()
}

/// All changes of one revision.
fn as_one(mut changes: Vec<(GroupId, Arc<Change>)>, order: Order) -> Arc<Change> {
    changes.sort_by_key(|(partition, _)| *partition);
    if planted(Defect::WatchRevisionSplit) {
        changes.truncate(1);
    }
    if let [(_, only)] = &changes[..] {
        return Arc::clone(only);
    }
    let revision = changes[0].1.revision;
    if order == Order::ByPartition {
        let events = changes.iter().flat_map(|(_, change)| change.events.iter().cloned()).collect();
        return Arc::new(Change { revision, events });
    }
    let longest = changes.iter().map(|(_, change)| change.events.len()).max().unwrap_or(0);
    let nth = |at| changes.iter().filter_map(move |(_, change)| change.events.get(at).cloned());
    Arc::new(Change { revision, events: (0..longest).flat_map(nth).collect() })
}

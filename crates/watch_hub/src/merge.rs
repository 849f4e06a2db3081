//! Brings the changes of all partitions into one order, for watches whose keys lie in several.
//!
//! Invariant: a change leaves when nothing at or below its revision is still to come from any partition, and all
//! changes of one revision leave together, as one. What waits is bounded: beyond that the oldest is dropped, and
//! watches read it from history, where `mvcc::joined` gives the same order.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::Change;

use super::steps;

#[derive(Debug)]
pub(crate) struct Merge {
    /// By revision; a revision may have changes in several partitions.
    waiting: BTreeMap<Revision, Vec<(GroupId, Arc<Change>)>>,
    bytes: usize,
    bytes_max: usize,
    /// How far the changes of each partition have come.
    reached: BTreeMap<GroupId, Revision>,
    /// Up to here changes may be missing.
    gap_to: Revision,
    /// Everything up to here has left. Nothing at first: then nobody knows what came before the first change.
    settled: Option<Revision>,
    /// A question has been asked since changes are taken in. Behind the answer to an earlier one some may be missing.
    is_asked: bool,
    /// The last change that a watch waits for.
    awaited: Revision,
}

impl Merge {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let (waiting, reached) = (BTreeMap::new(), BTreeMap::new());
        let (gap_to, awaited) = (Revision(0), Revision(0));
        Self { waiting, bytes: 0, bytes_max, reached, gap_to, settled: None, is_asked: false, awaited }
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
            self.bytes += steps::bytes(change);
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

    /// There is a watch that has not been matched with what waits.
    pub(crate) fn look_again(&mut self) {
        let last = self.waiting.last_key_value().map(|(revision, _)| *revision);
        self.awaited = self.awaited.max(last.unwrap_or_default());
    }

    /// Whether somebody waits to hear that more is settled. Changes that concern nobody can wait, until they take half
    /// of the room.
    pub(crate) fn is_waiting(&self) -> bool {
        self.settled.is_none_or(|settled| self.awaited.max(self.gap_to) > settled) || self.bytes > self.bytes_max / 2
    }

    /// All partitions are asked how far they are.
    pub(crate) fn asked(&mut self) {
        self.is_asked = true;
    }

    /// Nothing at or below `revision` is still to come. Returns the changes that leave with that, and the revision
    /// behind which none is missing among them.
    pub(crate) fn settle(&mut self, revision: Revision) -> Option<(Revision, Vec<Arc<Change>>)> {
        let last = self.waiting.last_key_value().map(|(last, _)| *last);
        let revision = last.filter(|_| planted(Defect::WatchUnsettled)).unwrap_or(revision);
        if !self.is_asked || self.settled.is_some_and(|settled| settled >= revision) {
            return None;
        }
        let known_from = self.settled.map_or(revision, |settled| self.gap_to.clamp(settled, revision));
        self.settled = Some(revision);
        let later = self.waiting.split_off(&Revision(revision.0 + 1));
        let mut leaving = Vec::new();
        for (at, changes) in std::mem::replace(&mut self.waiting, later) {
            self.bytes -= bytes(&changes);
            if at > known_from {
                leaving.push(as_one(changes));
            }
        }
        Some((known_from, leaving))
    }
}

fn bytes(changes: &[(GroupId, Arc<Change>)]) -> usize {
    changes.iter().map(|(_, change)| steps::bytes(change)).sum()
}

/// All changes of one revision, in the order in which history has them.
fn as_one(mut changes: Vec<(GroupId, Arc<Change>)>) -> Arc<Change> {
    changes.sort_by_key(|(partition, _)| *partition);
    if planted(Defect::WatchRevisionSplit) {
        changes.truncate(1);
    }
    if let [(_, only)] = &changes[..] {
        return Arc::clone(only);
    }
    let revision = changes[0].1.revision;
    let longest = changes.iter().map(|(_, change)| change.events.len()).max().unwrap_or(0);
    let nth = |at| changes.iter().filter_map(move |(_, change)| change.events.get(at).cloned());
    Arc::new(Change { revision, events: (0..longest).flat_map(nth).collect() })
}

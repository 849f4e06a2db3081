//! Holds back the changes that the partitions of a standby have applied above the import cursor.
//!
//! Invariant: no watch receives a revision that a linearizable read would reject as being in the future. Memory is
//! bounded: if a partition gets far ahead, its changes are dropped, and watches read them from history.

use std::collections::BTreeMap;

use base::limits::WATCH_RECENT_BYTES_MAX;
use base::{GroupId, Revision};
use mvcc::Change;

use super::steps::Step;

/// Filters the steps of several partitions on their way to the hubs.
#[derive(Debug, Default)]
pub struct HeldSteps {
    /// The cursor of group 0; `None` unless the cluster is a standby.
    cursor: Option<Revision>,
    held: BTreeMap<GroupId, Held>,
    /// The size of all held changes.
    bytes: usize,
}

/// The consecutive steps of one partition above the cursor, as one.
#[derive(Debug)]
struct Held {
    before: Revision,
    after: Revision,
    changes: Option<Vec<Change>>,
}

impl HeldSteps {
    /// Takes a step of a partition, and returns the part of it that is visible.
    pub fn push(
        &mut self,
        group: GroupId,
        before: Revision,
        after: Revision,
        changes: Option<Vec<Change>>,
    ) -> Option<Step> {
        let mut step = Held { before, after, changes };
        if let Some(earlier) = self.held.remove(&group) {
            self.bytes -= earlier.bytes();
            step = earlier.followed_by(step);
        }
        self.release(group, step)
    }

    /// Group 0 has reached this cursor, or has finished the import. Returns the steps that become visible.
    pub fn advance(&mut self, cursor: Option<Revision>) -> Vec<Step> {
        (self.cursor, self.bytes) = (cursor, 0);
        std::mem::take(&mut self.held).into_iter().filter_map(|(group, step)| self.release(group, step)).collect()
    }

    /// Returns the part of a step up to the cursor, and holds the rest.
    fn release(&mut self, group: GroupId, step: Held) -> Option<Step> {
        let Held { before, after, mut changes } = step;
        let visible = self.cursor.map_or(after, |cursor| cursor.max(before).min(after));
        if visible < after {
            let split = |changes: &mut Vec<Change>| {
                changes.split_off(changes.partition_point(|change| change.revision <= visible))
            };
            let mut rest = Held { before: visible, after, changes: changes.as_mut().map(split) };
            if self.bytes + rest.bytes() > WATCH_RECENT_BYTES_MAX {
                rest.changes = None;
            }
            self.bytes += rest.bytes();
            self.held.insert(group, rest);
        }
        (visible != before).then(|| Step::of(group, before, visible, changes))
    }
}

impl Held {
    fn bytes(&self) -> usize {
        self.changes.iter().flatten().map(Change::memory_bytes).sum()
    }

    /// Both steps as one. A step that does not continue this one comes from a snapshot, and has no changes.
    fn followed_by(self, next: Self) -> Self {
        let both = self.changes.zip(next.changes).filter(|_| self.after == next.before);
        let changes = both.map(|(earlier, later)| earlier.into_iter().chain(later).collect());
        Self { before: self.before, after: next.after, changes }
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{Event, EventKind, KeyValue};

    use super::*;

    /// The revisions before and after a step, and those of its changes.
    type Summary = (i64, i64, Option<Vec<i64>>);

    fn summary(step: Step) -> Summary {
        let revisions = step.changes.map(|changes| changes.iter().map(|change| change.revision.0).collect());
        (step.before.0, step.after.0, revisions)
    }

    /// Pushes a step with one change of this size at each revision.
    fn push(steps: &mut HeldSteps, before: i64, after: i64, value_bytes: usize) -> Option<Summary> {
        let kv = KeyValue { value: vec![0; value_bytes].into(), ..KeyValue::default() };
        let events = vec![Event { kind: EventKind::Put, kv, prev_kv: None }];
        let changes = (before + 1..=after).map(|at| Change { revision: Revision(at), events: events.clone() });
        steps.push(GroupId(1), Revision(before), Revision(after), Some(changes.collect())).map(summary)
    }

    fn advance(steps: &mut HeldSteps, cursor: Option<i64>) -> Vec<Summary> {
        steps.advance(cursor.map(Revision)).into_iter().map(summary).collect()
    }

    #[test]
    fn changes_above_the_cursor_wait_for_it() {
        let steps = &mut HeldSteps::default();
        assert_eq!(advance(steps, Some(5)), []);
        assert_eq!(push(steps, 4, 6, 1), Some((4, 5, Some(vec![5]))));
        assert_eq!(push(steps, 6, 8, 1), None);
        assert_eq!(advance(steps, Some(5)), []);
        assert_eq!(advance(steps, Some(7)), [(5, 7, Some(vec![6, 7]))]);
        assert_eq!(advance(steps, None), [(7, 8, Some(vec![8]))]);
        assert_eq!(push(steps, 8, 9, 1), Some((8, 9, Some(vec![9]))));
    }

    #[test]
    fn a_snapshot_or_too_many_changes_leave_a_step_without_changes() {
        let steps = &mut HeldSteps::default();
        advance(steps, Some(5));
        push(steps, 5, 6, 1);
        assert!(steps.push(GroupId(1), Revision(0), Revision(9), None).is_none());
        assert_eq!(advance(steps, Some(9)), [(5, 9, None)]);
        push(steps, 9, 12, WATCH_RECENT_BYTES_MAX / 2);
        assert_eq!((steps.bytes, advance(steps, Some(12))), (0, vec![(9, 12, None)]));
    }
}

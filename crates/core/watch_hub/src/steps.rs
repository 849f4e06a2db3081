//! A queue, bounded by bytes, that carries the steps of the state machine to a hub.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use base::{GroupId, Revision};
use mvcc::Change;

/// One step of a state machine, from one revision to another.
#[derive(Debug)]
pub struct Step {
    /// The group whose state machine it is.
    pub group: GroupId,
    /// The revision before the step.
    pub before: Revision,
    /// The revision after it.
    pub after: Revision,
    /// The changes in between, if they were collected.
    pub changes: Option<Vec<Arc<Change>>>,
    bytes: usize,
}

impl Step {
    /// The step from `before` to `after`, where there is one partition.
    #[must_use]
    pub fn new(before: Revision, after: Revision, changes: Option<Vec<Change>>) -> Self {
        Self::of(GroupId(0), before, after, changes)
    }

    /// The step from `before` to `after` in one of several partitions.
    #[must_use]
    pub fn of(group: GroupId, before: Revision, after: Revision, changes: Option<Vec<Change>>) -> Self {
        let bytes = changes.iter().flatten().map(Change::memory_bytes).sum();
        let changes = changes.map(|changes| changes.into_iter().map(Arc::new).collect());
        Self { group, before, after, changes, bytes }
    }
}

/// Steps that wait for a hub. When they exceed the bound, the oldest are dropped; the hub notices the gap and reads
/// history instead. If a group has no later step that would show the gap, one without changes takes its place.
#[derive(Debug, Default)]
pub struct StepQueue {
    steps: VecDeque<Arc<Step>>,
    bytes: usize,
    /// How far the dropped steps of such groups went.
    lost: BTreeMap<GroupId, Revision>,
}

impl StepQueue {
    /// Queues a step. The latest one stays, however large it is.
    pub fn push(&mut self, step: Arc<Step>, bytes_max: usize) {
        self.bytes += step.bytes;
        self.steps.push_back(step);
        while self.bytes > bytes_max && self.steps.len() > 1 {
            let Some(dropped) = self.pop_kept() else { break };
            if !self.steps.iter().any(|later| later.group == dropped.group) {
                self.lost.insert(dropped.group, dropped.after);
            }
        }
    }

    /// The number of steps that [`StepQueue::pop`] will return.
    #[must_use]
    pub fn count(&self) -> usize {
        self.lost.len() + self.steps.len()
    }

    /// Takes the oldest step.
    pub fn pop(&mut self) -> Option<Arc<Step>> {
        match self.lost.pop_first() {
            Some((group, after)) => Some(Arc::new(Step::of(group, after, after, None))),
            None => self.pop_kept(),
        }
    }

    fn pop_kept(&mut self) -> Option<Arc<Step>> {
        let step = self.steps.pop_front()?;
        self.bytes -= step.bytes;
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{Event, EventKind, KeyValue};

    use super::*;

    fn step(revision: i64, value_bytes: usize) -> Arc<Step> {
        let kv = KeyValue { value: vec![0; value_bytes].into(), ..KeyValue::default() };
        let events = vec![Event { kind: EventKind::Put, kv, prev_kv: None }];
        let change = Change { revision: Revision(revision), events };
        Arc::new(Step::new(Revision(revision - 1), Revision(revision), Some(vec![change])))
    }

    #[test]
    fn a_queue_that_is_not_read_drops_its_oldest_steps() {
        let mut queue = StepQueue::default();
        for revision in 2..100 {
            queue.push(step(revision, 1000), 10_000);
        }
        queue.push(step(100, 1_000_000), 10_000);
        assert_eq!(queue.steps.len(), 1, "the latest stays");
        queue.push(step(101, 1000), 10_000);
        let kept: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|step| step.after.0).collect();
        assert_eq!((kept, queue.bytes), (vec![101], 0));
    }

    #[test]
    fn a_dropped_step_without_a_successor_in_its_group_is_reported() {
        let mut queue = StepQueue::default();
        let of = |group, revision| {
            Arc::new(Step { group: GroupId(group), ..Arc::into_inner(step(revision, 1000)).unwrap() })
        };
        for (group, revision) in [(1, 2), (2, 3), (1, 4), (1, 5)] {
            queue.push(of(group, revision), 2_900);
        }
        assert_eq!(queue.count(), 3);
        let kept = std::iter::from_fn(|| queue.pop()).map(|step| (step.group.0, step.after.0, step.changes.is_some()));
        assert_eq!(kept.collect::<Vec<_>>(), [(2, 3, false), (1, 4, true), (1, 5, true)]);
    }
}

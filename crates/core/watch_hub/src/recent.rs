//! The latest changes, in order, shared by all watchers of a hub.
//!
//! Invariant: it holds every change from `first` to `current`, without a gap. Older changes were dropped to bound its
//! memory, and are read from history.

use std::collections::VecDeque;
use std::sync::Arc;

use base::Revision;
use mvcc::Change;

/// Recent changes, shared by reference.
#[derive(Debug)]
pub(crate) struct Recent {
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    first: Revision,
    current: Revision,
}

/// Memory of a change besides its keys and values, per event, roughly.
const EVENT_OVERHEAD_BYTES: usize = 256;

impl Recent {
    /// Holds nothing; the next change is the one after `current`.
    pub(crate) fn new(current: Revision) -> Self {
        Self { changes: VecDeque::new(), bytes: 0, first: Revision(current.0 + 1), current }
    }

    /// Discards everything and continues after `current`.
    pub(crate) fn restart(&mut self, current: Revision) {
        *self = Self::new(current);
    }

    /// The first revision held.
    pub(crate) fn first(&self) -> Revision {
        self.first
    }

    /// Everything up to here has been taken in.
    pub(crate) fn current(&self) -> Revision {
        self.current
    }

    /// Adds the next change, and evicts the oldest ones beyond `bytes_max`.
    pub(crate) fn push(&mut self, change: Arc<Change>, bytes_max: usize) {
        let revision = change.revision;
        assert!(revision > self.current, "change {revision} after {}", self.current);
        self.bytes += bytes(&change);
        self.current = revision;
        self.changes.push_back(change);
        // A change that is too large by itself stays until the next one, because watchers are waiting for it.
        while self.bytes > bytes_max && self.changes.len() > 1 {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes -= bytes(&oldest);
            self.first = Revision(oldest.revision.0 + 1);
        }
    }

    /// Nothing changed up to here.
    pub(crate) fn advance(&mut self, revision: Revision) {
        self.current = self.current.max(revision);
    }

    /// The change of exactly this revision.
    pub(crate) fn get(&self, revision: Revision) -> Option<&Arc<Change>> {
        let at = self.changes.binary_search_by_key(&revision, |change| change.revision).ok()?;
        self.changes.get(at)
    }

    /// The changes from `revision` on.
    pub(crate) fn from(&self, revision: Revision) -> impl Iterator<Item = &Arc<Change>> {
        assert!(revision >= self.first, "{revision} was evicted: the first revision is {}", self.first);
        let at = self.changes.partition_point(|change| change.revision < revision);
        self.changes.range(at..)
    }
}

fn bytes(change: &Change) -> usize {
    let pair = |kv: &mvcc::KeyValue| kv.key.len() + kv.value.len();
    let event = |event: &mvcc::Event| EVENT_OVERHEAD_BYTES + pair(&event.kv) + event.prev_kv.as_ref().map_or(0, pair);
    change.events.iter().map(event).sum()
}

#[cfg(test)]
mod tests {
    use mvcc::{Event, EventKind, KeyValue};

    use super::*;

    fn change(revision: i64, value_bytes: usize) -> Arc<Change> {
        let kv = KeyValue { key: "k".into(), value: vec![0; value_bytes].into(), ..KeyValue::default() };
        let event = Event { kind: EventKind::Put, kv, prev_kv: None };
        Arc::new(Change { revision: Revision(revision), events: vec![event] })
    }

    fn revisions(recent: &Recent, from: i64) -> Vec<i64> {
        recent.from(Revision(from)).map(|change| change.revision.0).collect()
    }

    #[test]
    fn the_oldest_changes_are_evicted_at_capacity() {
        let mut recent = Recent::new(Revision(4));
        for revision in 5..=8 {
            recent.push(change(revision, 700), 3000);
        }
        assert_eq!((recent.first(), recent.current()), (Revision(6), Revision(8)));
        assert_eq!(revisions(&recent, 7), [7, 8]);
        assert!(recent.get(Revision(5)).is_none());
        assert_eq!(recent.get(Revision(6)).map(|change| change.revision), Some(Revision(6)));
    }

    #[test]
    fn a_change_that_is_too_large_stays_until_the_next() {
        let mut recent = Recent::new(Revision(1));
        recent.push(change(2, 10_000), 1000);
        assert_eq!(revisions(&recent, 2), [2]);
        recent.push(change(3, 1), 1000);
        assert_eq!((recent.first(), revisions(&recent, 3)), (Revision(3), vec![3]));
    }
}

//! The waiting tasks whose last run was lost. Each may have crashed its worker, so a worker gets one at a time.
//!
//! Invariant: the scans of a queue pass over these tasks. So whenever one is not kept here, a later scan starts over.

use std::collections::{BTreeMap, BTreeSet};

use crate::task::IdleTask;

/// The most that are kept.
const KEPT_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// By number.
    waiting: BTreeMap<u32, IdleTask>,
    /// The numbers of those whose claims are in flight.
    pub(super) claimed: BTreeSet<u32>,
    /// One may wait that is not kept.
    has_missed: bool,
}

impl Suspects {
    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> {
        self.waiting.keys().copied()
    }

    pub(super) fn insert(&mut self, idle: IdleTask) {
        let has_space = self.waiting.len() < KEPT_MAX || self.waiting.contains_key(&idle.index);
        if !has_space {
            return self.on_missed();
        }
        let id = idle.past.id().map(str::to_owned);
        // Another task may have the same number.
        self.has_missed |= self.waiting.insert(idle.index, idle).is_some_and(|other| other.past.id() != id.as_deref());
    }

    pub(super) fn take(&mut self, number: u32) -> Option<IdleTask> {
        self.waiting.remove(&number)
    }

    /// Forgets the tasks with these numbers, whose keys have changed. The next scan covers those keys.
    pub(super) fn forget(&mut self, numbers: &BTreeSet<u32>) {
        self.waiting.retain(|number, _| !numbers.contains(number));
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }

    /// One was removed, but not claimed.
    pub(super) const fn on_missed(&mut self) {
        self.has_missed = true;
    }

    /// Whether a scan must start over now.
    pub(super) fn take_missed(&mut self) -> bool {
        self.waiting.is_empty() && std::mem::take(&mut self.has_missed)
    }
}

//! The shared claims that a pool has made, until it deletes their keys.
//!
//! Invariant: a key is deleted only after each of its runs has ended in the store, or has got a key of its own.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use bytes::Bytes;

/// How long the deletion of a key waits for another write, so that it needs no log entry of its own.
const CLOSE_DELAY_MS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct SharedClaims {
    /// The key of each run's claim, by the number of its task.
    of_runs: BTreeMap<u32, Bytes>,
    /// How many runs each claim has left.
    left: BTreeMap<Bytes, usize>,
    ended: Vec<Bytes>,
    /// When those are deleted at the latest, once that is decided.
    close_ms: Option<u64>,
}

impl SharedClaims {
    pub(super) fn insert(&mut self, key: &Bytes, runs: impl Iterator<Item = u32>) {
        for index in runs {
            // The claim of a replaced run is left to the reaper.
            self.leave_to_reaper(index);
            self.of_runs.insert(index, key.clone());
            *self.left.entry(key.clone()).or_default() += 1;
        }
    }

    pub(super) fn on_run_ended(&mut self, index: u32) {
        let Some(key) = self.of_runs.remove(&index) else { return };
        let Some(left) = self.left.get_mut(&key) else { return };
        *left -= 1;
        if *left == 0 || planted(Defect::SharedClaimClosedEarly) {
            self.left.remove(&key);
            self.ended.push(key);
        }
    }

    /// Keeps the key of a run's claim, because the pool cannot end that run.
    pub(super) fn leave_to_reaper(&mut self, index: u32) {
        if let Some(key) = self.of_runs.remove(&index) {
            self.left.remove(&key);
        }
    }

    /// The keys to delete now. `is_writing` says whether the pool has other steps to send.
    pub(super) fn take_ended(&mut self, is_writing: bool, now_ms: u64) -> Vec<Bytes> {
        if self.ended.is_empty() || !is_writing && now_ms < *self.close_ms.get_or_insert(now_ms + CLOSE_DELAY_MS) {
            return Vec::new();
        }
        self.close_ms = None;
        std::mem::take(&mut self.ended)
    }

    /// When to call [`Self::take_ended`] again, if there is a key to delete.
    pub(super) fn close_ms(&self) -> Option<u64> {
        (!self.ended.is_empty()).then(|| self.close_ms.unwrap_or(0))
    }
}

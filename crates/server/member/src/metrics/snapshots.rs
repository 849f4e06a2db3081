//! Metrics of snapshot transfers between members.

use std::sync::atomic::{AtomicUsize, Ordering};

use node::SnapshotCounts;

use super::gauge;

/// The latest counts, set by the node thread.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    sending: AtomicUsize,
    receiving: AtomicUsize,
    waiting: AtomicUsize,
}

impl Snapshots {
    pub(crate) fn set(&self, counts: SnapshotCounts) {
        self.sending.store(counts.sending, Ordering::Relaxed);
        self.receiving.store(counts.receiving, Ordering::Relaxed);
        self.waiting.store(counts.waiting, Ordering::Relaxed);
    }

    pub(super) fn render(&self, out: &mut String) {
        for (name, help, count) in [
            ("sinew_snapshots_sending", "Snapshots that are being sent to other members.", &self.sending),
            ("sinew_snapshots_receiving", "Snapshots that are being received or installed.", &self.receiving),
            ("sinew_snapshots_waiting", "Replicas that wait for a snapshot from this member.", &self.waiting),
        ] {
            gauge(out, name, help, count.load(Ordering::Relaxed));
        }
    }
}

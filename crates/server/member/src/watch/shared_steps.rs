//! The queue between the apply thread and one hub, shared by both threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::{GroupId, limits};
use parking_lot::Mutex;
use tokio::sync::Notify;
use watch_hub::{Source, Step, StepQueue};

/// A [`StepQueue`] that receives only the steps that the hub's watches need.
#[derive(Debug, Default)]
pub(crate) struct SharedSteps {
    /// The sources of the hub's watches, see [`bits_of`]. Set before the hub reads the state that a watch starts from,
    /// so no later step is missed.
    wanted: AtomicU64,
    queue: Mutex<StepQueue>,
    pub(crate) arrived: Notify,
}

impl SharedSteps {
    /// Starts keeping the steps of this source too.
    pub(crate) fn want(&self, source: &Source) {
        self.wanted.fetch_or(bits_of(source), Ordering::SeqCst);
    }

    /// Keeps only the steps of these sources. If there are none, the queue is emptied.
    pub(crate) fn want_only<'a>(&self, sources: impl Iterator<Item = &'a Source>) {
        let wanted = sources.map(bits_of).fold(0, |all, bits| all | bits);
        self.wanted.store(wanted, Ordering::SeqCst);
        if wanted == 0 {
            *self.queue.lock() = StepQueue::default();
        }
    }

    pub(crate) fn is_wanted(&self, group: GroupId) -> bool {
        self.wanted.load(Ordering::SeqCst) & bit_of(group) != 0
    }

    /// The number of queued steps.
    pub(crate) fn count(&self) -> usize {
        self.queue.lock().count()
    }

    pub(crate) fn put(&self, step: &Arc<Step>) {
        self.queue.lock().push(Arc::clone(step), limits::WATCH_RECENT_BYTES_MAX);
        self.arrived.notify_one();
    }

    pub(crate) fn take(&self) -> Option<Arc<Step>> {
        self.queue.lock().pop()
    }
}

/// A bit for each partition of a source. Partitions may share a bit, since a hub ignores steps that it does not need.
fn bits_of(source: &Source) -> u64 {
    source.partitions().map_or(u64::MAX, |groups| groups.iter().fold(0, |bits, group| bits | bit_of(*group)))
}

const fn bit_of(group: GroupId) -> u64 {
    1 << (group.0 % u64::BITS as u64)
}

//! The views that a holder keeps between the pages of a download, so that compactions do not overtake it.
//!
//! Invariant: pins are only a cache. Without its pin, a request opens the same rows again, or fails because their
//! revision has been compacted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use mvcc::SavedKeys;

/// A pin that is not used for this time is released, because it retains the engine's old files and write buffers.
pub(super) const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a download renews a pin whose next page it does not need yet. The rest of the timeout allows for a client
/// that stalls and for a call that times out.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The most pins of one member. A further one replaces the least recently used.
pub(super) const PINS_MAX: usize = 8;

/// What a pinned view shows, and for which download.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PinId {
    pub(super) download: u64,
    pub(super) revision: Revision,
    pub(super) partitions: Vec<GroupId>,
}

struct Pin {
    view: Arc<SavedKeys>,
    used_at: Instant,
}

/// The pinned views of one member.
#[derive(Default)]
pub struct Pins(BTreeMap<PinId, Pin>);

impl Pins {
    /// Whether no view is pinned.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Releases the pins of downloads that were abandoned.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, pin| now < pin.used_at + PIN_TIMEOUT);
    }

    pub(super) fn get(&self, id: &PinId) -> Option<Arc<SavedKeys>> {
        self.0.get(id).map(|pin| Arc::clone(&pin.view))
    }

    /// Adds or renews a pin.
    pub(super) fn keep(&mut self, id: PinId, view: Arc<SavedKeys>, now: Instant) {
        self.release(&id);
        if self.0.len() == PINS_MAX
            && let Some(oldest) = self.0.iter().min_by_key(|(_, pin)| pin.used_at).map(|(id, _)| id.clone())
        {
            self.release(&oldest);
        }
        self.0.insert(id, Pin { view, used_at: now });
    }

    pub(super) fn release(&mut self, id: &PinId) {
        self.0.remove(id);
    }
}

//! The share of a memory budget that a large response holds on its way to the client.
//!
//! Invariant: the share only shrinks while the response is sent. That of a stream is replaced for each chunk.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::shared::fair_queue::Permit;

/// The unit of the memory budgets. A smaller response does not count.
pub const UNIT_BYTES: usize = 64 * 1024;

/// Holds a large response's share of the budget until the client has received the response or has disconnected. Its
/// clones refer to the same share.
#[derive(Clone, Default)]
pub struct ResponsePermit(Arc<Mutex<Option<Permit>>>);

impl ResponsePermit {
    pub(super) fn new(permit: Permit) -> Self {
        Self(Arc::new(Mutex::new(Some(permit))))
    }

    pub(super) fn replace(&self, permit: Option<Permit>) {
        *self.0.lock() = permit;
    }

    /// Takes over the share of another permit.
    pub(super) fn take_from(&self, other: &Self) {
        let share = other.0.lock().take();
        self.replace(share);
    }

    /// Puts a permit into the extensions of its response, where the client port finds it.
    pub fn attach<M>(permit: Option<Self>, mut response: tonic::Response<M>) -> tonic::Response<M> {
        if let Some(permit) = permit {
            response.extensions_mut().insert(permit);
        }
        response
    }

    /// The size of the share.
    pub fn bytes(&self) -> usize {
        self.0.lock().as_ref().map_or(0, Permit::units) * UNIT_BYTES
    }

    /// Keeps only what this many unsent bytes need.
    pub fn shrink_to(&self, bytes: usize) {
        if let Some(permit) = &mut *self.0.lock() {
            permit.shrink_to(units(bytes));
        }
    }

    /// Whether it holds memory for which a request of another connection waits.
    pub fn is_needed_elsewhere(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|permit| permit.units() > 0 && permit.is_needed_elsewhere())
    }
}

pub(super) const fn units(bytes: usize) -> usize {
    bytes / UNIT_BYTES
}

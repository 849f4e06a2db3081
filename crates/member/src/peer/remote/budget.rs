//! Bounds the memory that a holder spends on remote calls.
//!
//! Invariant: the bytes of calls in progress and of unsent replies count against one budget per member.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::limits::ENTRY_BYTES_MAX;
use bytes::Bytes;

use crate::memory::responses_bytes_max;

/// The bytes in use. Its clones share them.
#[derive(Clone, Default)]
pub(super) struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Takes a share, unless the budget does not cover it.
    pub(super) fn reserve(&self, bytes: usize) -> Option<Charge> {
        let charge = self.charge(bytes);
        // Under any memory limit, the largest write must fit.
        (self.0.load(Ordering::Relaxed) <= responses_bytes_max().max(2 * ENTRY_BYTES_MAX)).then_some(charge)
    }

    /// Counts encoded replies until the connection drops them. Their calls have been executed, so they are sent even if
    /// they exceed the budget.
    pub(super) fn hold(&self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Unsent { _charge: self.charge(bytes.len()), bytes })
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Charge { budget: self.clone(), bytes }
    }
}

/// A share of the budget, until this is dropped.
pub(super) struct Charge {
    budget: Budget,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct Unsent {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

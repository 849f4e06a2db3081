//! The size limit of one response: the bytes that a transaction reads, and the previous values that its writes return.
//!
//! Invariant: once exceeded, the budget stays exceeded, and nothing more is collected for that response. What a command
//! writes never depends on the budget, since only the node that serves the client collects a response.

use base::Threshold;

/// The bytes of pairs that one partition may read for a cross-partition transaction. They are sent to the member that
/// serves the client.
pub const FOUND_BYTES_MAX: usize = Threshold::FoundBytes.production();
/// The number of pairs that one partition may read at past revisions for a cross-partition transaction.
pub const PAST_PAIRS_MAX: usize = Threshold::PastPairs.production();

/// The bytes of key-value pairs that still fit into a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Budget {
    left: usize,
    exceeded: bool,
}

impl Budget {
    pub(crate) const fn new(bytes: usize) -> Self {
        Self { left: bytes, exceeded: false }
    }

    /// For commands whose response is not needed: nothing is collected.
    pub(crate) const fn none() -> Self {
        Self { left: 0, exceeded: true }
    }

    /// Deducts `bytes` if they fit, and returns whether they did.
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        self.exceeded |= bytes > self.left;
        if !self.exceeded {
            self.left -= bytes;
        }
        !self.exceeded
    }

    /// Marks the budget as exceeded.
    pub(crate) fn exceed(&mut self) {
        self.exceeded = true;
    }

    pub(crate) const fn left(&self) -> usize {
        self.left
    }

    /// Whether anything may still be gathered.
    pub(crate) const fn is_open(&self) -> bool {
        !self.exceeded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_fits_after_the_budget_is_first_exceeded() {
        let mut budget = Budget::new(10);
        assert!(budget.take(6));
        assert!(!budget.take(5));
        assert!(!budget.take(1), "a response must not have gaps");
        assert!(!budget.is_open());
        assert!(!Budget::none().take(0));
    }
}

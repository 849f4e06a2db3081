//! Bounds the memory that a holder spends on remote calls.
//!
//! Invariant: the bytes of calls in progress and of unsent replies count against one budget per member.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::limits::ENTRY_BYTES_MAX;
use bytes::Bytes;
use procedures::remote::{Call, large_page};

use crate::memory::{response_bytes_max, responses_bytes_max};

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

    /// Takes the share for a large page that a call requests, or else reduces the call to a usual page. Large pages
    /// leave half of the budget free, so that they cause no refusal of other calls. The values of a delete cannot be
    /// divided, so a page of any size also fits while little else is in use.
    pub(super) fn fit_page(&self, call: &mut Call) -> Option<Charge> {
        let page = large_page(call)?;
        let charge = self.charge(page.bytes.min(response_bytes_max()));
        let used = self.0.load(Ordering::Relaxed);
        if used <= responses_bytes_max() / 2 || used - charge.bytes <= responses_bytes_max() / 8 {
            return Some(charge);
        }
        call.body = page.usual_body;
        None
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

#[cfg(test)]
mod tests {
    use procedures::remote::Service;

    use super::*;

    /// `body` builds a request around the encoded size of its page.
    fn check(service: Service, usual_size: &[u8], body: fn(&[u8]) -> Vec<u8>) {
        let budget = Budget::default();
        let _unsent = budget.charge(responses_bytes_max() / 2 - (5 << 20));
        let large = body(b"\x80\x80\x80\x02");
        let mut call = Call { service, partitions: Vec::new(), body: large.clone().into() };
        let _first = budget.fit_page(&mut call).expect("4 MiB are free");
        assert_eq!(call.body, large);
        assert!(budget.fit_page(&mut call).is_none());
        assert_eq!(call.body, body(usual_size));
    }

    #[test]
    fn a_holder_that_is_short_of_memory_returns_usual_pages() {
        check(Service::Read, b"\x80\x80\x10", |size| {
            [b"\x01\x0a\x02\x01\x01", size, b"\0\x01a\x01b\x04\0\0\0\0\0\0\0"].concat()
        });
        check(Service::Snapshot, b"\x80\x80\x20", |size| [b"\x07\0\0\0\0\0\0\0\xd8\x04\x02ca", size].concat());
        check(Service::Feed, b"\x80\x80\x80\x01", history);
    }

    fn history(deleted_size: &[u8]) -> Vec<u8> {
        [b"\x02\x02\x01a\x01b\x04\x08\x03\x07\x09", deleted_size].concat()
    }

    #[test]
    fn a_holder_serves_one_of_the_largest_deletes_at_a_time() {
        let budget = Budget::default();
        let _other_calls = budget.charge(1 << 20);
        let body = history(b"\x80\x80\x80\x80\x01").into();
        let mut call = Call { service: Service::Feed, partitions: Vec::new(), body };
        let _first = budget.fit_page(&mut call).expect("256 MiB are free");
        assert!(budget.fit_page(&mut call).is_none());
        assert!(budget.reserve(ENTRY_BYTES_MAX).is_some());
    }
}

//! The size of the pages of lists and snapshots. Each page costs a round trip, so only large ones keep a distant link
//! busy.
//!
//! Invariant: a page exceeds the usual size only with memory from [`Member::reserve_page`]. Nothing waits for that
//! memory, so a lack of it costs only round trips.

use base::Instant;
use bytes::Bytes;
use mvcc::partial::LARGE_PAGE_BYTES_MAX;

use crate::host::{Member, PageMemory};

/// What the pages of one merge share, so that its first holders leave memory for the others.
const MERGE_BYTES_MAX: usize = 6 * LARGE_PAGE_BYTES_MAX;
/// A link must be able to carry this many pages within the timeout of a request.
const PAGES_PER_TIMEOUT_MIN: u32 = 4;

/// What a call for a page above the usual size requests.
#[derive(Debug)]
pub struct LargePage {
    /// The size of the page.
    pub bytes: usize,
    /// The body of the same call for a usual page, which a holder serves instead if it is short of memory.
    pub usual_body: Bytes,
}

/// The size of a page that is being requested.
#[derive(Debug)]
pub(super) struct PageSize {
    pub(super) bytes: usize,
    /// It must be kept until the page has been consumed.
    pub(super) memory: Option<PageMemory>,
    requested_at: Instant,
}

impl PageSize {
    /// A size that needs no reservation.
    pub(super) fn usual(member: &impl Member, bytes: usize) -> Self {
        Self { bytes, memory: None, requested_at: member.now() }
    }

    /// As much of `wanted_bytes` as the memory allows, for a merge that has `other_pages` too.
    pub(super) fn reserve(member: &impl Member, usual_bytes: usize, wanted_bytes: usize, other_pages: usize) -> Self {
        let mut bytes = wanted_bytes.min(LARGE_PAGE_BYTES_MAX).min(MERGE_BYTES_MAX / (other_pages + 1));
        while bytes > usual_bytes {
            if let Some(memory) = member.reserve_page(bytes) {
                return Self { bytes, memory: Some(memory), requested_at: member.now() };
            }
            bytes /= 2;
        }
        Self::usual(member, usual_bytes)
    }

    /// The largest page that may follow this one, which has just arrived. On a slow link, a larger one could time out.
    pub(super) fn next_bytes_max(&self, member: &impl Member, received_bytes: usize) -> usize {
        let allowed_us = (member.retry_timeout() / PAGES_PER_TIMEOUT_MIN).as_micros();
        let elapsed_us = member.now().since(self.requested_at).as_micros().max(1);
        usize::try_from(allowed_us.saturating_mul(received_bytes as u128) / elapsed_us).unwrap_or(usize::MAX)
    }
}

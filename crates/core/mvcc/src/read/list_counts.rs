//! Remembers how many keys remain after each page of a list, so that the next page need not count them again.
//!
//! A count visits up to two buckets in every partition (see `key_counts`). With hundreds of partitions that may be
//! every key, and the cost of a paged list would grow with the square of its length.
//!
//! Invariant: an entry is the number of keys in a span at one revision. That number never changes, so entries need no
//! invalidation, and a response is the same with and without them.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Mutex, MutexGuard, PoisonError};

use base::{Fault, Revision};
use bytes::Bytes;

use crate::model::command::RangeRequest;
use crate::model::outcome::RangeResult;
use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::read::range::{Collector, RangeResponse, ResponseLimit, collect, range_whole};
use crate::read::scan;
use crate::read::stream::RangeStream;
use crate::store::engine::View;
use crate::store::state::{resolve, state};

/// The number of pages that are remembered.
const ENTRIES_MAX: usize = 256;
/// A page is not remembered if its last key and its range end together are longer.
const ENTRY_BYTES_MAX: usize = 4096;
/// Clients spread their pages over the members. The keys of this many pages that others served are counted one by one.
const SKIPPED_PAGES_MAX: u64 = 8;

/// The counts of the lists that a member has recently served.
#[derive(Debug, Default)]
pub struct ListCounts(Mutex<VecDeque<Rest>>);

/// The keys after a page.
#[derive(Debug, Clone)]
struct Rest {
    revision: Revision,
    key: Bytes,
    range_end: Bytes,
    count: u64,
}

impl ListCounts {
    /// Like [`range_whole`]. Every `view` must be of the same cluster, and complete up to its revision within the
    /// range. `has_keys_from` is whether it also has the keys from an earlier one up to the range.
    pub fn range_whole<'a>(
        &self,
        view: &dyn View,
        has_keys_from: &dyn Fn(&[u8]) -> bool,
        request: &RangeRequest,
        limit: impl Into<ResponseLimit<'a>>,
    ) -> Result<Option<RangeResponse>, ReadError> {
        let limit = limit.into();
        if !is_page(request) {
            return range_whole(view, request, limit);
        }
        request.validate()?;
        let state = state(view)?;
        let at = resolve(view, &state, request.revision)?;
        let revision = at.map_or(state.revision, Revision);
        let count = match self.nearest(revision, request).filter(|rest| has_keys_from(&rest.key)) {
            Some(rest) => rest.count_from(view, at, request)?,
            None => None,
        };
        let collector = Collector::new(request, limit.bytes_max, true).with_sink(limit.sink);
        let (result, None) = collect(view, &state, at, collector, limit.reserve, count)? else {
            return Ok(None);
        };
        self.remember(revision, request, &result);
        Ok(Some(RangeResponse { revision: state.revision, result }))
    }

    /// For a page that is read through several views: a key at or before its start, and the number of keys from there
    /// to the end of its range. `None` if no such number is known at the revision that the request names.
    #[must_use]
    pub fn known(&self, request: &RangeRequest) -> Option<(Bytes, u64)> {
        let rest = is_page(request).then(|| self.nearest(request.revision, request))??;
        Some((rest.key, rest.count))
    }

    /// The shortest known rest that includes the requested range.
    fn nearest(&self, revision: Revision, request: &RangeRequest) -> Option<Rest> {
        let includes =
            |rest: &&Rest| rest.revision == revision && rest.range_end == request.range_end && rest.key <= request.key;
        self.entries().iter().filter(includes).min_by_key(|rest| rest.count).cloned()
    }

    /// Records how many keys follow a response that was read at `revision`, if it is a page of a list.
    pub fn remember(&self, revision: Revision, request: &RangeRequest, page: &RangeResult) {
        let Some(last) = page.kvs.last().filter(|_| page.more && is_page(request)) else { return };
        // A whole response that has more is as long as the limit.
        let Some(count) = page.count.unsigned_abs().checked_sub(request.limit.unsigned_abs()) else { return };
        if last.key.len() + request.range_end.len() > ENTRY_BYTES_MAX {
            return;
        }
        // The range end is copied, because it may be a slice of a large buffer.
        let (key, range_end) = ([&last.key[..], &[0]].concat().into(), Bytes::copy_from_slice(&request.range_end));
        let mut entries = self.entries();
        entries.truncate(ENTRIES_MAX - 1);
        entries.push_front(Rest { revision, key, range_end, count });
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<Rest>> {
        // A panic cannot leave an entry half written.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Rest {
    /// The number of its keys from the start of `request` on; `None` if those before are too many, or may change.
    fn count_from(self, view: &dyn View, at: Option<i64>, request: &RangeRequest) -> Result<Option<u64>, Fault> {
        let (mut skipped, skipped_max) = (0, request.limit.unsigned_abs().saturating_mul(SKIPPED_PAGES_MAX));
        if self.key < request.key {
            // The read has not waited for transactions on the keys before its range.
            for store in view.stores() {
                let state = state(&**store)?;
                if state.ahead > 0 && state.revision < self.revision {
                    return Ok(None);
                }
            }
            scan::visit_headers(view, &Span::Range(self.key, request.key.clone()), at, &mut |_, _| {
                skipped += 1;
                Ok(if skipped > skipped_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }
        Ok(self.count.checked_sub(skipped).filter(|_| skipped <= skipped_max))
    }
}

/// Whether the response has the first keys of a range whose bounds do not cross.
fn is_page(request: &RangeRequest) -> bool {
    request.limit > 0
        && !request.count_only
        && !request.skips_count
        && RangeStream::supports(request)
        && Span::new(&request.key, &request.range_end).contains(&request.key)
}

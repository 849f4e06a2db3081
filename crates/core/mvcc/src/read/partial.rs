//! Reads whose partitions are in several views, possibly on several nodes: a [`Query`] of each view, and the assembly
//! of their results.
//!
//! Invariant: if the views show disjoint partitions at one revision, and the pairs of all their pages are offered to an
//! [`Assembler`] in key order, the result equals that of [`range_whole`](crate::range_whole) on one joined view.
//!
//! A [`Page`] covers an interval of keys, and has those pairs of the interval that can be part of the response: the
//! first `limit + 1`, or the best `limit + 1` if the request sorts. So each key is visited once whatever the order, and
//! any view of the same partitions can continue after a page.

use std::ops::ControlFlow;

use base::Fault;
use bytes::Bytes;

use crate::model::command::{Compare, RangeRequest, Txn};
use crate::model::outcome::{KeyValue, RangeResult};
use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::model::validate::Limits;
use crate::read::compare;
use crate::read::range::{Collector, PAIR_OVERHEAD_BYTES, PairSink, Tally, selected, sort, stored_bytes, visit_for};
use crate::store::engine::View;
use crate::store::state::{resolve, state};

/// The [stored bytes](stored_bytes) of a usual page, unless it has a single larger pair.
pub const PAGE_BYTES_MAX: usize = 256 * 1024;
/// The same for a page for which the caller has reserved memory.
pub const LARGE_PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The pairs of a page of any size. Small pairs take several times their stored bytes in memory.
pub const PAGE_PAIRS_MAX: usize = PAGE_BYTES_MAX / PAIR_OVERHEAD_BYTES;

/// What is read in one view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    /// The first page of a range. A later page is the first page of the rest of the range.
    Page {
        /// The range.
        range: RangeRequest,
        /// Whether to count all keys of the range.
        counts: bool,
        /// The size of the page. It is reduced to [`LARGE_PAGE_BYTES_MAX`].
        bytes_max: usize,
    },
    /// The compares of a transaction.
    Compares(Vec<Compare>),
    /// Ranges of single keys, as far as their pairs fit into [`PAGE_BYTES_MAX`]. It needs
    /// [`ClusterVersion::BATCHED_REQUESTS`](base::ClusterVersion::BATCHED_REQUESTS).
    Keys(Vec<RangeRequest>),
}

/// The result of a [`Query`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// For [`Query::Page`].
    Page(Page),
    /// For [`Query::Compares`]: one result for each compare.
    Compares(Vec<Compared>),
    /// For [`Query::Keys`]: one page for each of the first ranges.
    Keys(Vec<Page>),
}

/// The pairs of an interval of keys that can be part of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The pairs, in key order.
    pub kvs: Vec<KeyValue>,
    /// All keys of the range, including those after this page; 0 if they were not counted.
    pub count: u64,
    /// The first key after the interval; `None` if no later key can be part of the response.
    pub next: Option<Bytes>,
}

/// The result of a compare in some of the partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compared {
    /// Whether these partitions have a key in the range of the compare.
    pub has_keys: bool,
    /// Whether all those keys pass, or without keys, whether a missing key passes.
    pub holds: bool,
}

impl Compared {
    /// The result in the partitions of both. A key is missing only if it is missing in both.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        match (self.has_keys, other.has_keys) {
            (true, true) => Self { has_keys: true, holds: self.holds && other.holds },
            (true, false) => self,
            (false, _) => other,
        }
    }
}

impl Query {
    /// Whether the query reads only single keys.
    #[must_use]
    pub fn is_cheap(&self) -> bool {
        match self {
            Self::Page { range, .. } => range.range_end.is_empty(),
            Self::Compares(compares) => compares.iter().all(|compare| compare.range_end.is_empty()),
            Self::Keys(ranges) => ranges.iter().all(|range| range.range_end.is_empty()),
        }
    }

    /// Validates and runs the query.
    pub fn run(&self, view: &dyn View) -> Result<Found, ReadError> {
        match self {
            Self::Page { range, counts, bytes_max } => {
                page(view, range, *counts, LARGE_PAGE_BYTES_MAX.min(*bytes_max)).map(Found::Page)
            }
            Self::Compares(compares) => {
                Txn { compares: compares.clone(), ..Txn::default() }.validate(&Limits::SHARED)?;
                let compared =
                    |each| compare::evaluate(view, each).map(|(has_keys, holds)| Compared { has_keys, holds });
                Ok(Found::Compares(compares.iter().map(compared).collect::<Result<_, Fault>>()?))
            }
            Self::Keys(ranges) => first_pages(view, ranges).map(Found::Keys),
        }
    }
}

/// Builds the response to a range from the pairs of pages.
pub struct Assembler<'a>(Collector<'a>);

impl<'a> Assembler<'a> {
    /// For a response whose pairs may take at most `bytes_max` stored bytes.
    #[must_use]
    pub fn new(request: &'a RangeRequest, bytes_max: usize, sink: Option<&'a dyn PairSink>) -> Self {
        Self(Collector::new(request, bytes_max, true).with_sink(sink))
    }

    /// Whether no further pair can change the response.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.is_full()
    }

    /// The limit for the pages that follow once `offered` pairs have been offered; 0 is none.
    #[must_use]
    pub fn limit_after(&self, offered: usize) -> i64 {
        let limit = match self.0.limit {
            usize::MAX => 0,
            limit if self.0.first_wins => limit.saturating_sub(offered).max(1),
            limit => limit,
        };
        i64::try_from(limit).unwrap_or(i64::MAX)
    }

    /// Takes the next pair in key order.
    pub fn offer(&mut self, mut kv: KeyValue) {
        if !self.0.first_wins && self.0.limit != usize::MAX {
            // Most pairs are dropped again, and the others must not keep the buffers of their pages alive.
            (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
        }
        self.0.offer(kv);
    }

    /// The response for a range of `count` keys; `None` if it is too large.
    #[must_use]
    pub fn finish(self, count: u64) -> Option<RangeResult> {
        let (kvs, more, stopped_at) = self.0.finish();
        stopped_at.is_none().then(|| RangeResult { kvs, more, count: i64::try_from(count).unwrap_or(i64::MAX) })
    }
}

fn first_pages(view: &dyn View, ranges: &[RangeRequest]) -> Result<Vec<Page>, ReadError> {
    let mut pages = Vec::with_capacity(ranges.len());
    let mut bytes = 0;
    for range in ranges {
        let page = page(view, range, true, PAGE_BYTES_MAX)?;
        bytes += page.kvs.iter().map(stored_bytes).sum::<usize>();
        if bytes > PAGE_BYTES_MAX && !pages.is_empty() {
            break;
        }
        pages.push(page);
    }
    Ok(pages)
}

fn page(view: &dyn View, request: &RangeRequest, counts: bool, bytes_max: usize) -> Result<Page, ReadError> {
    request.validate()?;
    let state = state(view)?;
    let at = resolve(view, &state, request.revision)?;
    let span = Span::new(&request.key, &request.range_end);
    let known_count = if counts { (at.is_none() && span.is_everything()).then_some(state.keys) } else { Some(0) };
    let mut builder = PageBuilder::new(request, bytes_max);
    let mut tally = Tally::default();
    // Only the first page counts, and the later ones begin after what it has skipped.
    let span = if counts { tally.skip_to_last_keys(view, &state, at, request)?.unwrap_or(span) } else { span };
    visit_for(request, view, &span, at, &mut |key, row| {
        if builder.is_full() {
            let is_enough = known_count.is_some() || (request.skips_count && !request.count_only);
            return Ok(if is_enough { ControlFlow::Break(()) } else { tally.pass(key, &row) });
        }
        tally.count += 1;
        if let Some(kv) = selected(request, key, &row)? {
            builder.offer(kv);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let count = tally.finish(view, &span, at)?;
    Ok(builder.finish(known_count.unwrap_or(count)))
}

struct PageBuilder<'a> {
    request: &'a RangeRequest,
    first_wins: bool,
    /// One more than the limit, so that the response can report `more`.
    pairs_max: usize,
    bytes_max: usize,
    bytes: usize,
    kvs: Vec<KeyValue>,
    next: Option<Bytes>,
}

impl<'a> PageBuilder<'a> {
    fn new(request: &'a RangeRequest, bytes_max: usize) -> Self {
        let Collector { limit, first_wins, .. } = Collector::new(request, bytes_max, true);
        let pairs_max = limit.saturating_add(1);
        Self { request, first_wins, pairs_max, bytes_max, bytes: 0, kvs: Vec::new(), next: None }
    }

    fn is_full(&self) -> bool {
        self.request.count_only || self.next.is_some() || (self.first_wins && self.kvs.len() >= self.pairs_max)
    }

    /// What a pair takes of the page: so much that at most [`PAGE_PAIRS_MAX`] fit.
    fn size_of(&self, kv: &KeyValue) -> usize {
        stored_bytes(kv).max(self.bytes_max.div_ceil(PAGE_PAIRS_MAX))
    }

    fn offer(&mut self, kv: KeyValue) {
        let size = self.size_of(&kv);
        if !self.kvs.is_empty() && self.bytes + size > self.bytes_max {
            self.keep_best();
            // Continuing with less than half of the page free would sort again after a few pairs.
            if self.bytes + size > self.bytes_max / 2 {
                self.next = Some(kv.key);
                return;
            }
        }
        self.bytes += size;
        self.kvs.push(kv);
    }

    fn keep_best(&mut self) {
        if self.kvs.len() > self.pairs_max {
            sort(self.request, &mut self.kvs);
            self.kvs.truncate(self.pairs_max);
            self.kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            self.bytes = self.kvs.iter().map(|kv| self.size_of(kv)).sum();
        }
    }

    fn finish(mut self, count: u64) -> Page {
        self.keep_best();
        Page { kvs: self.kvs, count, next: self.next }
    }
}

#[cfg(test)]
mod tests {
    use base::codec::{decode, encode};

    use super::*;

    #[test]
    fn a_large_page_of_small_pairs_can_be_decoded() {
        let request = RangeRequest::default();
        let mut builder = PageBuilder::new(&request, LARGE_PAGE_BYTES_MAX);
        while !builder.is_full() {
            builder.offer(KeyValue { key: "k".into(), ..KeyValue::default() });
        }
        let page: Page = decode(encode(&builder.finish(0)), "end of page").unwrap();
        assert_eq!(page.kvs.len(), PAGE_PAIRS_MAX);
    }
}

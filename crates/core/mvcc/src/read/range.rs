//! Range reads of the latest or a past revision, with all options of the protocol.
//!
//! Invariant: `count` and `more` do not depend on how many pairs the response carries. Pairs beyond the limit are
//! counted, not decoded or copied.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use base::{Fault, LeaseId, Revision, Threshold};
use bytes::Bytes;

use crate::model::command::{RangeRequest, SortOrder, SortTarget};
use crate::model::outcome::{KeyValue, RangeResult};
use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::read::key_counts;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::omitted_values::omit_values;
use crate::store::rows;
use crate::store::state::{State, resolve, state};

/// Revisions, version and lease of a pair, roughly as they are sent.
pub(crate) const PAIR_OVERHEAD_BYTES: usize = 16;

/// The memory of a pair beyond its [`stored_bytes`]: the structure, and the headers of the allocations behind it. It
/// exceeds the size of most keys.
pub const PAIR_MEMORY_BYTES: usize = size_of::<KeyValue>() + 64;

/// The stored bytes of the pairs that a [`PairSink`] gets at a time.
const SINK_BYTES: usize = 256 << 10;

/// Takes the first pairs of a large response while the others are still read, so that they are never all in memory
/// twice. The result then has only the remaining pairs, which include the last one.
pub trait PairSink: Sync {
    /// A read begins, so the pairs of an earlier attempt are obsolete.
    fn clear(&self);

    /// Takes the next pairs.
    fn append(&self, kvs: Vec<KeyValue>);
}

/// The limits of a response that is of use only if it is whole.
#[derive(Clone, Copy)]
pub struct ResponseLimit<'a> {
    /// The [stored bytes](stored_bytes) of its pairs.
    pub bytes_max: usize,
    /// Reserves this many further bytes of memory while the pairs are read. If it returns false, the read stops as if
    /// the response were too large.
    pub reserve: &'a dyn Fn(usize) -> bool,
    /// Only a range in key order uses it.
    pub sink: Option<&'a dyn PairSink>,
}

impl From<usize> for ResponseLimit<'_> {
    fn from(bytes_max: usize) -> Self {
        Self { bytes_max, reserve: &|_| true, sink: None }
    }
}

/// The response to a read outside a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeResponse {
    /// Revision for the header: the current one, also when the past was read.
    pub revision: Revision,
    /// The body of the response.
    pub result: RangeResult,
}

/// Runs `request` in full. The caller bounds the response, with the limit or with [`range_within`].
pub fn range(view: &dyn View, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
    let (response, stopped_at) = range_within(view, request, usize::MAX)?;
    assert!(stopped_at.is_none(), "an unbounded read stopped at {stopped_at:?}");
    Ok(response)
}

/// Runs `request`, returning at most `bytes_max` stored bytes of pairs, but at least one pair. If pairs were omitted,
/// `more` is set and the first omitted key is returned as well: the caller continues from there at the same explicit
/// revision. A response that must be sorted is always complete; a limit bounds its memory, but `bytes_max` does not.
pub fn range_within(
    view: &dyn View,
    request: &RangeRequest,
    bytes_max: usize,
) -> Result<(RangeResponse, Option<Bytes>), ReadError> {
    request.validate()?;
    let state = state(view)?;
    let at = resolve(view, &state, request.revision)?;
    let (result, stopped_at) = evaluate(view, &state, at, request, bytes_max.into(), false)?;
    Ok((RangeResponse { revision: state.revision, result }, stopped_at))
}

/// Runs `request` if its pairs are within `limit`. Otherwise stops reading and returns `None`, whatever the sort order.
pub fn range_whole<'a>(
    view: &dyn View,
    request: &RangeRequest,
    limit: impl Into<ResponseLimit<'a>>,
) -> Result<Option<RangeResponse>, ReadError> {
    request.validate()?;
    let state = state(view)?;
    let at = resolve(view, &state, request.revision)?;
    let (result, stopped_at) = evaluate(view, &state, at, request, limit.into(), true)?;
    Ok(stopped_at.is_none().then_some(RangeResponse { revision: state.revision, result }))
}

/// Runs a request whose revision has been resolved. `state` describes `view`. With `whole`, the read stops as soon as
/// the response exceeds `limit`; otherwise the rest of the range is still counted.
pub(crate) fn evaluate(
    view: &dyn View,
    state: &State,
    at: Option<i64>,
    request: &RangeRequest,
    limit: ResponseLimit<'_>,
    whole: bool,
) -> Result<(RangeResult, Option<Bytes>), Fault> {
    let collector = Collector::new(request, limit.bytes_max, whole).with_sink(limit.sink);
    collect(view, state, at, collector, limit.reserve, None)
}

/// Implements [`evaluate`]. The caller may already know the number of keys in the range.
pub(super) fn collect(
    view: &dyn View,
    state: &State,
    at: Option<i64>,
    mut collector: Collector<'_>,
    reserve: &dyn Fn(usize) -> bool,
    known_count: Option<u64>,
) -> Result<(RangeResult, Option<Bytes>), Fault> {
    let (request, whole) = (collector.request, collector.whole);
    let span = Span::new(&request.key, &request.range_end);
    // The number of all keys is known, so a bounded read of everything need not walk to the end to count.
    let known_count = (at.is_none() && span.is_everything()).then_some(state.keys).or(known_count);
    let mut tally = Tally::default();
    let span = tally.skip_to_last_keys(view, state, at, request)?.unwrap_or(span);
    if !(request.count_only && known_count.is_some()) {
        visit_for(request, view, &span, at, &mut |key, row| {
            if !collector.is_full() {
                tally.count += 1;
                if let Some(kv) = selected(request, key, &row)? {
                    collector.offer(kv);
                    collector.reserve_with(reserve);
                }
                return Ok(ControlFlow::Continue(()));
            }
            let enough = known_count.is_some() || request.skips_count || (whole && collector.stopped_at.is_some());
            Ok(if enough { ControlFlow::Break(()) } else { tally.pass(key, &row) })
        })?;
    }
    let count = tally.finish(view, &span, at)?;
    let (kvs, more, stopped_at) = collector.finish();
    let count = known_count.unwrap_or(count);
    Ok((RangeResult { kvs, more, count: i64::try_from(count).unwrap_or(i64::MAX) }, stopped_at))
}

/// [Visits](scan::visit) a span, without the large values that the request does not need.
pub(super) fn visit_for(
    request: &RangeRequest,
    view: &dyn View,
    span: &Span,
    at: Option<i64>,
    each: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    omit_values(request.count_only || omits_values(request), || scan::visit(view, span, at, each))
}

fn omits_values(request: &RangeRequest) -> bool {
    request.keys_only && request.sort_target != SortTarget::Value
}

/// Runs a request on all pairs of its range, which are in key order.
pub(crate) fn range_of_pairs<'a>(request: &RangeRequest, pairs: impl Iterator<Item = &'a KeyValue>) -> RangeResult {
    let mut collector = Collector::new(request, usize::MAX, false);
    let mut count = 0;
    for kv in pairs {
        count += 1;
        if !collector.is_full()
            && let Some(kv) = projected(request, kv.clone())
        {
            collector.offer(kv);
        }
    }
    let (kvs, more, _) = collector.finish();
    RangeResult { kvs, more, count }
}

/// Counts the keys of a range.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) count: u64,
    /// Keys that were visited only to be counted. A large value counts as several.
    passed: usize,
    /// From here on nothing is counted yet.
    rest: Option<Bytes>,
}

impl Tally {
    /// A key of which nothing but its existence matters. Breaks when the others are better counted together.
    pub(crate) fn pass(&mut self, key: Bytes, row: &[u8]) -> ControlFlow<()> {
        self.passed += 1 + row.len() / (Threshold::BucketBytes.production() / Threshold::BucketKeys.production());
        if Threshold::CountedKeys.is_exceeded_by(self.passed) {
            self.rest = Some(key);
            return ControlFlow::Break(());
        }
        self.count += 1;
        ControlFlow::Continue(())
    }

    /// For a request for the last keys of a range: the end of the range, with more keys than the limit. The keys before
    /// it are counted here. `None` if the whole range must be visited.
    pub(super) fn skip_to_last_keys(
        &mut self,
        view: &dyn View,
        state: &State,
        at: Option<i64>,
        request: &RangeRequest,
    ) -> Result<Option<Span>, Fault> {
        let is_descending = request.sort_target == SortTarget::Key && request.sort_order == SortOrder::Descend;
        let is_limited = request.limit > 0 && request.limit.unsigned_abs() < state.keys;
        if !is_descending || !is_limited || request.count_only || request.range_end.is_empty() {
            return Ok(None);
        }
        let span = Span::new(&request.key, &request.range_end);
        let Some(first) = omit_values(true, || first_of_last_keys(view, &span, at, request))? else { return Ok(None) };
        self.count += key_counts::count(view, &Span::Range(request.key.clone(), first.clone()), at)?;
        Ok(Some(span.starting_at(first)))
    }

    /// All keys of `span`.
    pub(crate) fn finish(self, view: &dyn View, span: &Span, at: Option<i64>) -> Result<u64, Fault> {
        let Some(from) = self.rest else { return Ok(self.count) };
        Ok(self.count + key_counts::count(view, &span.starting_at(from), at)?)
    }
}

/// A key from which on `span` has more selected keys than the limit of the request, if there is one.
fn first_of_last_keys(
    view: &dyn View,
    span: &Span,
    at: Option<i64>,
    request: &RangeRequest,
) -> Result<Option<Bytes>, Fault> {
    let (from, to) = keys::current_bounds(span);
    let mut selected_keys = 0;
    // Keys that were deleted since `at` are not seen here. They only make the result longer than it need be.
    for found in view.scan(from, to).rev() {
        let (row_key, row) = found?;
        let (key, header) = (keys::user_key(&row_key), rows::read_header(&row)?);
        let is_selected = match at {
            Some(at) if header.modified > at => header.create <= at && !has_filters(request),
            _ => selected(request, key.clone(), &row)?.is_some(),
        };
        selected_keys += i64::from(is_selected);
        if selected_keys > request.limit {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Gathers the pairs of a response.
pub(super) struct Collector<'a> {
    request: &'a RangeRequest,
    pub(super) limit: usize,
    /// The response is the first pairs that pass, in key order; otherwise the best ones of all have to be found.
    pub(super) first_wins: bool,
    sorted_by_key: bool,
    bytes_left: usize,
    /// The response is of use only if it is whole: bytes count also when it must be sorted.
    whole: bool,
    /// The stored bytes of all pairs so far, and the most memory that they have taken.
    held: usize,
    reserved: usize,
    kvs: Vec<KeyValue>,
    stopped_at: Option<Bytes>,
    sink: Option<&'a dyn PairSink>,
    /// The number and the stored bytes of the pairs that the sink has taken.
    sunk_pairs: usize,
    sunk_bytes: usize,
}

impl<'a> Collector<'a> {
    pub(super) fn new(request: &'a RangeRequest, bytes_max: usize, whole: bool) -> Self {
        let filtered = has_filters(request);
        let sorted_by_key = request.sort_target == SortTarget::Key && request.sort_order != SortOrder::Descend;
        // etcd takes the first `limit` + 1 keys also when it then sorts them by another field, unless an order is
        // named or a filter set. Odd, but visible.
        let first_wins = sorted_by_key || (request.sort_order == SortOrder::None && !filtered);
        let limit = usize::try_from(request.limit).unwrap_or(if request.limit > 0 { usize::MAX } else { 0 });
        let limit = if limit == 0 { usize::MAX } else { limit };
        Self {
            request,
            limit,
            first_wins,
            sorted_by_key,
            bytes_left: bytes_max,
            whole,
            held: 0,
            reserved: 0,
            kvs: Vec::new(),
            stopped_at: None,
            sink: None,
            sunk_pairs: 0,
            sunk_bytes: 0,
        }
    }

    pub(super) fn with_sink(self, sink: Option<&'a dyn PairSink>) -> Self {
        sink.inspect(|sink| sink.clear());
        Self { sink, ..self }
    }

    /// The limit of `kvs`.
    const fn pairs_max(&self) -> usize {
        self.limit - self.sunk_pairs
    }

    /// Whether no further pair can change the response. One more than the limit is kept, for `more`.
    pub(super) fn is_full(&self) -> bool {
        self.request.count_only || self.stopped_at.is_some() || (self.first_wins && self.kvs.len() > self.pairs_max())
    }

    /// Takes the next [`selected`] pair in key order.
    pub(super) fn offer(&mut self, kv: KeyValue) {
        let size = stored_bytes(&kv);
        if self.sorted_by_key && self.kvs.len() < self.pairs_max() {
            if size > self.bytes_left && !self.kvs.is_empty() {
                self.stopped_at = Some(kv.key);
                return;
            }
            self.bytes_left = self.bytes_left.saturating_sub(size);
            self.maybe_sink();
        }
        self.held = self.held.saturating_add(size);
        self.kvs.push(kv);
        // Keep the memory of a limited sort in proportion to the limit, and to the bytes.
        let many = self.kvs.len() >= self.limit.saturating_mul(2).saturating_add(64);
        let much = self.whole && self.held / 2 > self.bytes_left;
        if !self.first_wins && (many || much) {
            self.keep_best();
        }
        if !self.sorted_by_key && much && self.response_bytes() > self.bytes_left {
            self.abandon();
        }
    }

    fn maybe_sink(&mut self) {
        if let Some(sink) = self.sink
            && self.held - self.sunk_bytes >= SINK_BYTES
        {
            let capacity = self.kvs.len();
            self.sunk_pairs += self.kvs.len();
            self.sunk_bytes = self.held;
            sink.append(std::mem::replace(&mut self.kvs, Vec::with_capacity(capacity)));
        }
    }

    /// Reserves the memory by which the pairs have grown, or else stops.
    fn reserve_with(&mut self, reserve: &dyn Fn(usize) -> bool) {
        let lacking = (self.held + self.kvs.len() * PAIR_MEMORY_BYTES).saturating_sub(self.reserved);
        self.reserved += lacking;
        if lacking > 0 && self.stopped_at.is_none() && !reserve(lacking) {
            self.abandon();
        }
    }

    /// Drops what cannot be part of the response any more.
    fn keep_best(&mut self) {
        sort(self.request, &mut self.kvs);
        self.kvs.truncate(self.limit.saturating_add(1));
        self.held = self.kvs.iter().map(stored_bytes).sum();
    }

    /// Bytes of the pairs that would be sent.
    fn response_bytes(&self) -> usize {
        self.kvs.iter().take(self.limit).map(stored_bytes).sum()
    }

    fn abandon(&mut self) {
        self.stopped_at = self.kvs.pop().map(|kv| kv.key);
    }

    pub(super) fn finish(mut self) -> (Vec<KeyValue>, bool, Option<Bytes>) {
        if !self.sorted_by_key {
            sort(self.request, &mut self.kvs);
            if self.whole && self.stopped_at.is_none() && self.response_bytes() > self.bytes_left {
                self.abandon();
            }
        }
        let more = self.kvs.len() > self.pairs_max() || self.stopped_at.is_some();
        self.kvs.truncate(self.pairs_max());
        if self.request.keys_only {
            for kv in &mut self.kvs {
                kv.value = Bytes::new();
            }
        }
        (self.kvs, more, self.stopped_at)
    }
}

/// The pair in a row, without the fields that the request does not need; `None` if a filter excludes it.
#[inline]
pub(super) fn selected(request: &RangeRequest, key: Bytes, row: &Bytes) -> Result<Option<KeyValue>, Fault> {
    let header = rows::read_header(row)?;
    Ok(projected(request, rows::key_value(key, &header, row)))
}

#[inline]
fn projected(request: &RangeRequest, mut kv: KeyValue) -> Option<KeyValue> {
    if !passes(request, &kv) {
        return None;
    }
    if omits_values(request) {
        // etcd serves these from its index, which does not store leases.
        kv.value = Bytes::new();
        kv.lease = LeaseId(0);
    }
    Some(kv)
}

/// The size of a pair in a response, including overhead.
#[must_use]
pub fn stored_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + PAIR_OVERHEAD_BYTES
}

/// Whether the request filters by revision.
pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision]
        .iter()
        .any(|filter| filter.0 != 0)
}

fn passes(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |revision: Revision, min: Revision, max: Revision| {
        (min.0 == 0 || revision >= min) && (max.0 == 0 || revision <= max)
    };
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts by the target; ties stay in ascending key order whatever the direction (etcd leaves ties undefined).
pub(super) fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let by_target = |a: &KeyValue, b: &KeyValue| match request.sort_target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
        SortTarget::Unknown => Ordering::Equal,
    };
    kvs.sort_by(|a, b| {
        let order = by_target(a, b);
        let order = if request.sort_order == SortOrder::Descend { order.reverse() } else { order };
        order.then_with(|| a.key.cmp(&b.key))
    });
}

//! Merges the pages of one range from several holders.
//!
//! Invariant: pairs come in key order, all from one revision, and at most one page per holder is in memory. The next
//! page of a holder is requested only when its first key is the next key of the merge. If the range has a limit, that
//! also holds for the first page of a partition whose lower bound is inside the range.

use std::collections::VecDeque;

use base::GroupId;
use bytes::Bytes;
use futures_util::future::try_join;
use mvcc::partial::{Assembler, Found, LARGE_PAGE_BYTES_MAX, PAGE_BYTES_MAX, Page, Query};
use mvcc::{KeyValue, PAIR_MEMORY_BYTES, PairSink, RangeRequest, RangeResult, RangeStream, stored_bytes};
use placement::PartitionId;

use super::host::{Error, RemoteReadHost};
use super::message::{At, Body, Request};
use super::scatter::{Header, scatter};
use crate::host::PageMemory;
use crate::remote::page_size::{LargePage, PageSize};
use node::protocol::CallGrants;

/// [`RemoteReadHost::may_hold`] is called whenever a read has received this many further bytes.
const RESERVATION_STEP_BYTES: usize = 64 * 1024;

/// See [`crate::remote::large_page`].
pub(crate) fn large_page(body: &Bytes) -> Option<LargePage> {
    let (_, encoded) = CallGrants::split(body.clone()).ok()?;
    let grants = &body[..body.len() - encoded.len()];
    let mut request = Request::decode(encoded).ok()?;
    let Some(Query::Page { bytes_max, .. }) = &mut request.query else { return None };
    let bytes = std::mem::replace(bytes_max, PAGE_BYTES_MAX).min(LARGE_PAGE_BYTES_MAX);
    (bytes > PAGE_BYTES_MAX).then(|| LargePage { bytes, usual_body: [grants, &request.encode()].concat().into() })
}

/// A range whose first pages have arrived.
#[derive(Debug)]
pub(super) struct Merge {
    range: RangeRequest,
    /// From the first pages.
    pub(super) header: Header,
    /// All keys in the range.
    pub(super) count: u64,
    sources: Vec<Source>,
}

/// The rest of the range in the partitions that one response covered.
#[derive(Debug, Default)]
struct Source {
    partitions: Vec<GroupId>,
    kvs: VecDeque<KeyValue>,
    /// Where the next page starts.
    next: Option<Bytes>,
    /// The size of that page, if there is memory for it.
    wanted_bytes: usize,
    /// That of `kvs`.
    memory: Option<PageMemory>,
}

/// The size limit of one response, which may have several ranges.
pub(super) struct Budget {
    left: usize,
    received: usize,
    received_pairs: usize,
}

impl Budget {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { left: bytes_max, received: 0, received_pairs: 0 }
    }

    /// Deducts one range of a transaction.
    pub(super) fn deduct<E>(&mut self, result: &RangeResult) -> Result<(), Error<E>> {
        self.left = self.left.checked_sub(result.kvs.iter().map(stored_bytes).sum()).ok_or(Error::TooLarge)?;
        Ok(())
    }
}

impl Merge {
    /// Requests the first pages, and the count unless it is known. Several partitions must be read [`At::Exactly`]
    /// a revision.
    pub(super) async fn open<H: RemoteReadHost>(
        host: &H,
        partitions: Vec<GroupId>,
        at: At,
        range: &RangeRequest,
        known_count: Option<u64>,
        page_bytes: usize,
    ) -> Result<Self, Error<H::Error>> {
        assert!(matches!(at, At::Exactly(_)) || partitions.len() == 1, "{partitions:?} are read {at:?}");
        let (first, sources) = defer(host, partitions, range);
        let size = PageSize::usual(host, page_bytes);
        let page = |range| Query::Page { range, counts: known_count.is_none(), bytes_max: page_bytes };
        let request = Request { at, query: Some(page(range.clone())) };
        let count_deferred = async {
            let deferred: Vec<_> = sources.iter().flat_map(|source| source.partitions.clone()).collect();
            if deferred.is_empty() || known_count.is_some() {
                return Ok(Vec::new());
            }
            let query = Some(page(RangeRequest { count_only: true, ..range.clone() }));
            let counted = Box::pin(scatter(host, &deferred, &Request { at, query })).await?;
            counted
                .into_responses()
                .into_iter()
                .map(|response| Ok((page_of(response.body)?.count, response.partitions)))
                .collect()
        };
        let (covered, counts) = try_join(scatter(host, &first, &request), count_deferred).await?;
        let mut merge = Self { range: range.clone(), header: Header::of(&covered), count: 0, sources };
        for (count, partitions) in counts {
            merge.count = merge.count.saturating_add(count);
            merge.sources.retain(|source| count > 0 || !partitions.contains(&source.partitions[0]));
        }
        for response in covered.into_responses() {
            let count = merge.add(host, &size, &range.key, response.partitions, response.body)?;
            merge.count = merge.count.saturating_add(count);
        }
        merge.count = known_count.unwrap_or(merge.count);
        Ok(merge)
    }

    /// Reads ranges of single keys with one call for each holder. Returns as many of the first ones as fit into a page.
    pub(super) async fn open_keys<H: RemoteReadHost>(
        host: &H,
        partitions: &[GroupId],
        at: At,
        ranges: &[&RangeRequest],
    ) -> Result<Vec<Self>, Error<H::Error>> {
        let query = Query::Keys(ranges.iter().copied().cloned().collect());
        let covered = scatter(host, partitions, &Request { at, query: Some(query) }).await?;
        let header = Header::of(&covered);
        let empty = |range: &&RangeRequest| Self { range: (*range).clone(), header, count: 0, sources: Vec::new() };
        let mut merges: Vec<Self> = ranges.iter().map(empty).collect();
        for response in covered.into_responses() {
            let Body::Found(_, Found::Keys(pages)) = response.body else { return Err(Error::Mismatched("kind")) };
            merges.truncate(pages.len());
            for (merge, page) in merges.iter_mut().zip(pages).filter(|(_, page)| page.count > 0) {
                merge.count = merge.count.saturating_add(page.count);
                merge.sources.push(Source { kvs: page.kvs.into(), ..Source::default() });
            }
        }
        Ok(merges)
    }

    /// The next pair. `limit` is that of any page that must be requested for it.
    pub(super) async fn next<H: RemoteReadHost>(
        &mut self,
        host: &H,
        limit: i64,
    ) -> Result<Option<KeyValue>, Error<H::Error>> {
        while let Some(first) = self.first_source() {
            let source = &mut self.sources[first];
            if let Some(kv) = source.kvs.pop_front() {
                if source.kvs.is_empty() {
                    source.kvs.shrink_to_fit();
                    source.memory = None;
                }
                return Ok(Some(kv));
            }
            let Source { partitions, next, wanted_bytes, .. } = self.sources.swap_remove(first);
            let key = next.expect("the first source has a pair or another page");
            let range = RangeRequest { key: key.clone(), limit, ..self.range.clone() };
            let other_pages = self.sources.iter().filter(|source| !source.kvs.is_empty()).count();
            let size = PageSize::reserve(host, host.page_bytes(), wanted_bytes, other_pages);
            let query = Query::Page { range, counts: false, bytes_max: size.bytes };
            let request = Request { at: At::Exactly(self.header.revision), query: Some(query) };
            // The partitions may have different holders by now, so one source may become several.
            for response in scatter(host, &partitions, &request).await?.into_responses() {
                self.add(host, &size, &key, response.partitions, response.body)?;
            }
        }
        Ok(None)
    }

    /// Reads as much as the response needs. A single pair may exceed the budget, as in [`mvcc::range_whole`].
    pub(super) async fn assemble<H: RemoteReadHost>(
        mut self,
        host: &H,
        budget: &mut Budget,
        sink: Option<&dyn PairSink>,
    ) -> Result<RangeResult, Error<H::Error>> {
        let range = self.range.clone();
        let mut assembler = Assembler::new(&range, budget.left, sink);
        let mut offered = 0;
        while !assembler.is_full() {
            let Some(kv) = self.next(host, assembler.limit_after(offered)).await? else { break };
            let steps = budget.received / RESERVATION_STEP_BYTES;
            budget.received = budget.received.saturating_add(stored_bytes(&kv));
            budget.received_pairs += 1;
            let memory = budget.received.saturating_add(budget.received_pairs * PAIR_MEMORY_BYTES);
            if budget.received / RESERVATION_STEP_BYTES > steps && !host.may_hold(memory) {
                return Err(Error::TooLarge);
            }
            assembler.offer(kv);
            offered += 1;
        }
        assembler.finish(self.count).ok_or(Error::TooLarge)
    }

    /// The source with the lowest next key.
    fn first_source(&self) -> Option<usize> {
        let heads = self.sources.iter().map(|source| source.kvs.front().map(|kv| &kv.key).or(source.next.as_ref()));
        heads.zip(0..).filter_map(|(head, index)| Some((head?, index))).min().map(|(_, index)| index)
    }

    /// Adds the page that was requested from key `from` on, and returns its count.
    fn add<H: RemoteReadHost>(
        &mut self,
        host: &H,
        size: &PageSize,
        from: &Bytes,
        partitions: Vec<GroupId>,
        body: Body,
    ) -> Result<u64, Error<H::Error>> {
        let page = page_of(body)?;
        // A page that does not advance would be requested for ever.
        if page.next.as_ref().is_some_and(|next| next <= from) {
            return Err(Error::Mismatched("next key"));
        }
        let mut wanted_bytes = size.next_bytes_max(host, page.kvs.iter().map(stored_bytes).sum());
        if self.range.limit > 0 {
            // The pairs of other holders may fill the limit. Doubling wastes at most as much as has been used.
            wanted_bytes = wanted_bytes.min(size.bytes.saturating_mul(2));
        }
        let memory = size.memory.clone();
        self.sources.push(Source { partitions, kvs: page.kvs.into(), next: page.next, wanted_bytes, memory });
        Ok(page.count)
    }
}

/// Divides the partitions into those that are read at once, and those that a limited range may not reach.
fn defer(
    host: &impl RemoteReadHost,
    mut partitions: Vec<GroupId>,
    range: &RangeRequest,
) -> (Vec<GroupId>, Vec<Source>) {
    let mut deferred = Vec::new();
    if partitions.len() > 1 && range.limit > 0 && !range.count_only && RangeStream::supports(range) {
        let routing = host.routing();
        partitions.retain(|group| {
            let partition = u16::try_from(group.0).ok().map(PartitionId);
            let next = partition.and_then(|it| routing.map().later_start(it, &range.key, &range.range_end)).cloned();
            let is_first = next.is_none();
            deferred.extend((!is_first).then(|| Source { partitions: vec![*group], next, ..Source::default() }));
            is_first
        });
    }
    (partitions, deferred)
}

fn page_of<E>(body: Body) -> Result<Page, Error<E>> {
    if let Body::Found(_, Found::Page(page)) = body { Ok(page) } else { Err(Error::Mismatched("kind")) }
}

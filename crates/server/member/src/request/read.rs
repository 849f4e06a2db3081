//! The path of a read: validate, throttle, open the state, authorize, read, confirm the authorization, and check that
//! no switch has superseded the cluster.
//!
//! [`procedures::read`] decides which [`Source`] a read sees. The futures of a remote one are boxed, so that they do
//! not enlarge those of local reads. A read that a split interrupts starts again.

use std::pin::{Pin, pin};
use std::sync::Arc;

use base::{Consistency, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mvcc::{
    Chunk, EventBudget, EventPage, EventQuery, Need, OpResult, OutcomeResult, PairSink, RangeRequest, RangeResponse,
    RangeResult, RangeStream, Reject, ResponseLimit, Right, ScanLimit, SortOrder, SortTarget, Span, Txn, TxnResult,
    View,
};
use parking_lot::Mutex;
use procedures::consistency::Recency;
use procedures::host::{Member as _, retry_moved};
use procedures::read::{ReadView, Source, Subject};
use procedures::remote::read::{self as remote, Snapshot, Stream};

use super::authorizer::Verdict;
use super::throttle::Throttle;
use super::{
    AccessKind, Authorizer, BlockingReads, Context, EncodedFields, Feeds, KeyAccess, LocalMember, OnLearner,
    PairEncoder, ResponsePermit, ServerHost, Views, accesses,
};
use crate::errors::{self, Error};
use crate::limits::Charges;
use crate::memory::response_bytes_max;
use crate::shared::hot_prefixes::ThreadHeat;
use crate::state::MemberState;
use crate::store::{Bookmark, StoreError, read_in};

/// A read that returns no more than this, and whose scans are [brief](ScanLimit::BRIEF), runs on the client thread. Any
/// other runs on a blocking thread, so that it does not delay other clients.
pub(super) const INLINE_READ_BYTES: usize = 64 * 1024;

/// The response to a range read, with the permit that it must hold if it is large.
pub struct Ranged {
    pub response: RangeResponse,
    /// The pairs before those of `response`. Only [`Reader::range_for_client`] returns any.
    pub encoded: EncodedFields,
    pub permit: Option<ResponsePermit>,
}

/// What the caller of a read does with its pairs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Examine,
    Send,
}

impl Purpose {
    fn sink(self, encoder: &PairEncoder) -> Option<&dyn PairSink> {
        (self == Self::Send).then_some(encoder)
    }
}

/// The response to a read-only transaction, with the permit that it must hold if it is large.
pub type TxnRead = (Revision, TxnResult, Option<ResponsePermit>);

/// A range that is read in chunks, all at one revision.
pub struct Cursor {
    context: Context,
    verdict: Verdict,
    /// `None` once the last chunk has been returned.
    source: Option<ChunkSource>,
    progress: Box<Progress>,
    /// The memory of the last chunk.
    pub permit: ResponsePermit,
}

/// The most pairs and bytes of a chunk.
type ChunkSize = (usize, usize);

enum ChunkSource {
    Local {
        stream: RangeStream,
        /// The view for the first chunk. Later chunks reopen it, and read history.
        first: Option<ReadView>,
        bookmark: Bookmark,
    },
    Remote(Option<Consistency>, Stream),
}

/// How far a range has been read, so that another source can continue it if a replica leaves or a partition is split.
struct Progress {
    /// The pairs that have not been returned, at the revision of the stream.
    rest: RangeRequest,
    returned: i64,
    /// The pairs that earlier sources have returned, and that the current one does not count.
    skipped: i64,
    /// The revision for the header.
    opened_at: Revision,
    charges: Charges,
    /// What the rate limits demand before the next chunk.
    pause: Option<BoxFuture<'static, ()>>,
}

impl Progress {
    fn advance(&mut self, chunk: &mut Chunk) {
        self.pause = self.charges.pay(|| chunk.kvs.iter().map(mvcc::stored_bytes).sum());
        if let Some(end) = &mut chunk.end {
            (end.revision, end.count) = (self.opened_at, end.count.saturating_add(self.skipped));
        } else if let Some(last) = chunk.kvs.last() {
            let pairs = i64::try_from(chunk.kvs.len()).unwrap_or(i64::MAX);
            self.rest.key = [&last.key[..], &[0]].concat().into();
            self.returned += pairs;
            // The chunk that reaches a limit is the last one.
            if self.rest.limit > 0 {
                self.rest.limit -= pairs;
            }
        }
    }
}

/// Serves reads.
pub struct Reader {
    pub(super) state: Arc<MemberState>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) views: Arc<Views>,
    pub(super) member: Arc<LocalMember>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) blocking: Arc<BlockingReads>,
    pub(super) heat: Arc<ThreadHeat>,
}

impl Reader {
    /// Reads a range. The read is linearizable unless the request or its context chooses otherwise.
    pub fn range<'a>(&'a self, context: &'a Context, request: RangeRequest) -> BoxFuture<'a, Result<Ranged, Error>> {
        self.range_to(Purpose::Examine, context, request)
    }

    /// Like [`Self::range`], but most pairs of a large response are encoded already.
    pub fn range_for_client<'a>(
        &'a self,
        context: &'a Context,
        request: RangeRequest,
    ) -> BoxFuture<'a, Result<Ranged, Error>> {
        self.range_to(Purpose::Send, context, request)
    }

    fn range_to<'a>(
        &'a self,
        purpose: Purpose,
        context: &'a Context,
        request: RangeRequest,
    ) -> BoxFuture<'a, Result<Ranged, Error>> {
        Box::pin(async move {
            request.validate()?;
            let mut charges = self.throttle.admit_read(context, Subject::Range(&request)).await?;
            self.count(context, &request);
            let read = |source| self.read_range(purpose, context, source, &request);
            let ranged = self.read(context, Subject::Range(&request), read).await?;
            drop(charges.pay(|| ranged.encoded.bytes() + range_bytes(&ranged.response.result)));
            Ok(ranged)
        })
    }

    /// Runs a validated read-only transaction.
    pub(super) fn txn<'a>(&'a self, context: &'a Context, txn: Txn) -> BoxFuture<'a, Result<TxnRead, Error>> {
        Box::pin(async move {
            let mut charges = self.throttle.admit_read(context, Subject::Txn(&txn)).await?;
            if context.is_client_load() {
                accesses::of_txn(&txn, &mut |access| access.count(&self.heat));
            }
            let read = self.read(context, Subject::Txn(&txn), |source| self.read_txn(context, source, &txn)).await?;
            drop(charges.pay(|| txn_bytes(&read.1)));
            Ok(read)
        })
    }

    /// Opens and authorizes a validated read, runs it, and confirms the authorization.
    async fn read<T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &Context,
        subject: Subject<'_>,
        read: impl Fn(Source) -> F,
    ) -> Result<T, Error> {
        let recency = subject.recency(context.consistency);
        let attempt = || async {
            let (source, verdict) = self.open(context, subject, recency).await?;
            let result = read(source).await;
            self.confirm(context, subject, &verdict).await.and(result)
        };
        let result = retry_moved(&self.host(None), attempt).await;
        self.authorizer.unless_superseded(context, recency, result).await
    }

    /// Opens the state for a read, and then authorizes it, so that users and roles are as recent as that state. For a
    /// direct read they are so only by the time of [`Self::confirm`].
    async fn open(
        &self,
        context: &Context,
        subject: Subject<'_>,
        recency: Recency,
    ) -> Result<(Source, Verdict), Error> {
        let host = self.host(recency.level);
        let source = procedures::read::open(&host, subject, recency).await?;
        let mut verdict = self.authorizer.allow(context, || subject.needs()).await;
        if verdict.is_err() && matches!(&source, Source::Remote(snapshot) if snapshot.is_direct()) {
            // A member that cannot catch up must report that, and not a refusal that may be out of date.
            verdict = boxed(async {
                host.catch_up().await?;
                self.authorizer.allow(context, || subject.needs()).await
            })
            .await;
        }
        Ok((source, verdict?))
    }

    /// Checks that a read is still allowed. If not, it is refused as if users and roles had changed before it.
    async fn confirm(&self, context: &Context, subject: Subject<'_>, verdict: &Verdict) -> Result<(), Error> {
        let Err(changed) = self.authorizer.confirm(context, verdict) else { return Ok(()) };
        boxed(self.authorizer.allow(context, || subject.needs())).await.and(Err(changed))
    }

    /// Starts reading a range in chunks.
    pub async fn open_cursor(&self, context: Context, mut request: RangeRequest) -> Result<Cursor, Error> {
        request.validate()?;
        if request.sort_order == SortOrder::None {
            // Without a sort order, pairs are sorted by key, whatever the sort target is.
            request.sort_target = SortTarget::Key;
        }
        if !RangeStream::supports(&request) {
            return Err(Error::unsupported("range stream does not support sorting by a field or filters by revision"));
        }
        let charges = self.throttle.admit_read(&context, Subject::Range(&request)).await?;
        self.count(&context, &request);
        let recency = Subject::Range(&request).recency(context.consistency);
        let opened = retry_moved(&self.host(None), || self.open_source(&context, &request, recency)).await;
        let (verdict, source, opened_at) = self.authorizer.unless_superseded(&context, recency, opened).await?;
        let revision = if request.revision.0 > 0 { request.revision } else { opened_at };
        let rest = RangeRequest { revision, ..request };
        let progress = Progress { rest, returned: 0, skipped: 0, opened_at, charges, pause: None };
        Ok(Cursor {
            context,
            verdict,
            source: Some(source),
            progress: Box::new(progress),
            permit: ResponsePermit::default(),
        })
    }

    /// Reads the next chunk of at most `keys_max` pairs; `None` at the end of the range.
    pub async fn next_chunk(&self, cursor: Cursor, keys_max: usize) -> Result<Option<(Cursor, Chunk)>, Error> {
        let Cursor { context, verdict, source: Some(source), mut progress, permit } = cursor else { return Ok(None) };
        if let Some(pause) = progress.pause.take() {
            pause.await;
        }
        let (rest, returned, skipped) = (&progress.rest, progress.returned, &mut progress.skipped);
        let read = |bytes_max: usize| async move {
            let size = (keys_max, bytes_max.min(self.state.config.max_request_bytes));
            match self.read_chunk(source, size).await {
                Err(Error::Rejected(Reject::Moved)) => {
                    *skipped = returned;
                    boxed(retry_moved(&self.host(None), || self.resume(rest, size))).await
                }
                read => read,
            }
        };
        let (source, Some(mut chunk)) = self.blocking.read_chunk(&permit, read).await? else { return Ok(None) };
        progress.advance(&mut chunk);
        self.authorizer.confirm(&context, &verdict)?;
        let source = chunk.end.is_none().then_some(source);
        Ok(Some((Cursor { context, verdict, source, progress, permit }, chunk)))
    }

    /// Authorizes a range and opens its chunks. Returns the revision for the header too.
    async fn open_source(
        &self,
        context: &Context,
        request: &RangeRequest,
        recency: Recency,
    ) -> Result<(Verdict, ChunkSource, Revision), Error> {
        match self.open(context, Subject::Range(request), recency).await? {
            (Source::Local(view), verdict) => {
                let open = |view: &dyn View| -> Result<_, Error> {
                    Ok((RangeStream::open(view, request.clone())?, mvcc::state(view)?.revision))
                };
                let (stream, revision) = read_in(&self.state.stores, &view, open)?;
                Ok((verdict, ChunkSource::Local { stream, bookmark: Bookmark::of(&view), first: Some(view) }, revision))
            }
            (Source::Remote(snapshot), verdict) => {
                let stream = boxed(snapshot.stream(&self.host(recency.level), request)).await;
                let stream =
                    self.confirm(context, Subject::Range(request), &verdict).await.and(stream.map_err(Error::from))?;
                let revision = stream.revision();
                Ok((verdict, ChunkSource::Remote(recency.level, stream), revision))
            }
        }
    }

    /// Fails with [`Reject::Moved`] if the source no longer has the keys.
    async fn read_chunk(&self, source: ChunkSource, size: ChunkSize) -> Result<(ChunkSource, Option<Chunk>), Error> {
        let (keys_max, bytes_max) = size;
        match source {
            ChunkSource::Local { mut stream, first, bookmark } => {
                let view = match first.map_or_else(|| bookmark.reopen(&self.state.stores), Ok) {
                    Err(StoreError::NotHere(_)) => return Err(Reject::Moved.into()),
                    view => view?,
                };
                let read = move |view: &dyn View| stream.chunk(view, keys_max, bytes_max).map(|chunk| (stream, chunk));
                let (stream, chunk) = self.blocking.read(view, read).await??;
                Ok((ChunkSource::Local { stream, first: None, bookmark }, chunk))
            }
            ChunkSource::Remote(level, mut stream) => {
                let chunk = stream.chunk(&self.host(level), keys_max, bytes_max).await?;
                Ok((ChunkSource::Remote(level, stream), chunk))
            }
        }
    }

    /// Reads the first chunk of the `rest` of a range, wherever its keys are now. The cursor keeps its verdict.
    async fn resume(&self, rest: &RangeRequest, size: ChunkSize) -> Result<(ChunkSource, Option<Chunk>), Error> {
        let recency = Recency { revision: rest.revision, ..Recency::at(Consistency::Snapshot) };
        let (_, source, _) = self.open_source(&Context::MEMBER, rest, recency).await?;
        self.read_chunk(source, size).await
    }

    /// Reads a page of the history of one key.
    pub async fn key_history(
        &self,
        context: &Context,
        key: &Bytes,
        from: Revision,
        budget: EventBudget,
    ) -> Result<EventPage, Error> {
        let query = EventQuery { span: Span::Key(key.clone()), from, prev_kv: false };
        let verdict = self.authorizer.allow(context, || vec![Need::Keys(Right::Read, query.span.clone())]).await?;
        let page = retry_moved(&self.host(None), || self.history(&query, budget)).await?;
        self.authorizer.confirm(context, &verdict)?;
        self.authorizer.check_switch(context)?;
        Ok(page)
    }

    /// Waits until a read of all keys could be served at `level`.
    pub fn wait_until_readable(&self, level: Consistency) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let readable = retry_moved(&self.host(None), || self.try_readable(level)).await;
            self.authorizer.unless_superseded(&Context::MEMBER, Recency::at(level), readable).await
        })
    }

    async fn try_readable(&self, level: Consistency) -> Result<(), Error> {
        if self.views.if_all_held(self.views.open_all(Recency::at(level))).await?.is_some() {
            return Ok(());
        }
        // Only a read shows that a holder of every partition responds.
        let all = Bytes::from_static(b"\0");
        let count = RangeRequest { key: all.clone(), range_end: all, count_only: true, ..RangeRequest::default() };
        let host = self.host(Some(level));
        let snapshot = Snapshot::open(&host, Subject::Range(&count), Recency::at(level)).await?;
        snapshot.range(&host, &count, response_bytes_max(), None).await?;
        Ok(())
    }

    /// The host of a read at this level.
    fn host(&self, level: Option<Consistency>) -> ServerHost<'_> {
        self.member.host(OnLearner::of(level))
    }

    fn count(&self, context: &Context, request: &RangeRequest) {
        if context.is_client_load() {
            KeyAccess { kind: AccessKind::Read, key: &request.key, range_end: &request.range_end }.count(&self.heat);
        }
    }

    async fn history(&self, query: &EventQuery, budget: EventBudget) -> Result<EventPage, Error> {
        if self.state.locator.is_enabled() {
            return self.remote_history(query, budget).await;
        }
        let view = self.state.stores.open(&self.state.stores.routing.get().reach_of(&query.span, query.from), None)?;
        Ok(mvcc::events(&*view, query, budget)?)
    }

    /// Reads up to the oracle's revision.
    async fn remote_history(&self, query: &EventQuery, budget: EventBudget) -> Result<EventPage, Error> {
        let current = self.host(None).read_barrier(Vec::new()).await?;
        if query.from > current {
            return Ok(EventPage::empty(query.from, current));
        }
        let partitions =
            self.state.stores.routing.groups(&self.state.stores.routing.get().reach_of(&query.span, query.from));
        self.feeds.history(&partitions, query, current, budget).await?.map_err(|_| Reject::Compacted.into())
    }

    /// Reads from holders, and reserves memory as the response grows. If there is none, it waits and starts again.
    async fn read_remote(
        &self,
        context: &Context,
        snapshot: Snapshot,
        subject: Subject<'_>,
        purpose: Purpose,
    ) -> Result<(Revision, EncodedFields, OpResult, Option<ResponsePermit>), Error> {
        let encoder = PairEncoder::default();
        let mut turn = if accesses::reads_ranges(subject) { Some(self.blocking.remote_permit().await?) } else { None };
        let mut reservation = Mutex::new(self.blocking.reservation());
        loop {
            let result = {
                let host = ServerHost { reservation: Some(&reservation), ..self.host(context.consistency) };
                let reading = pin!(read_from_holders(&host, snapshot.clone(), subject, purpose.sink(&encoder)));
                match turn.take() {
                    Some(turn) => turn.hold_briefly(reading).await,
                    None => reading.await,
                }
            };
            match result {
                Ok((revision, result)) => {
                    let encoded = encoder.finish();
                    let permit = reservation.into_inner().finish(encoded.bytes() + result_bytes(&result));
                    return Ok((revision, encoded, result, permit));
                }
                Err(remote::Error::TooLarge) if reservation.get_mut().is_lacking() => {}
                Err(error) => return Err(error.into()),
            }
            reservation.get_mut().wait().await?;
        }
    }

    async fn read_range(
        &self,
        purpose: Purpose,
        context: &Context,
        source: Source,
        request: &RangeRequest,
    ) -> Result<Ranged, Error> {
        let view = match source {
            Source::Local(view) => view,
            Source::Remote(snapshot) => {
                return match boxed(self.read_remote(context, *snapshot, Subject::Range(request), purpose)).await? {
                    (revision, encoded, OpResult::Range(result), permit) => {
                        Ok(Ranged { response: RangeResponse { revision, result }, encoded, permit })
                    }
                    _ => Err(errors::mismatched_response()),
                };
            }
        };
        if request.is_cheap() {
            let read = |view: &dyn View| ScanLimit::BRIEF.apply(|| mvcc::range_whole(view, request, INLINE_READ_BYTES));
            if let Some(response) = read_in(&self.state.stores, &view, read).transpose()?.flatten() {
                return Ok(Ranged { response, encoded: EncodedFields::default(), permit: None });
            }
        }
        let (state, request) = (Arc::clone(&self.state), request.clone());
        let (counts, has_keys_from) =
            (self.blocking.list_counts(), view.has_keys_from(self.state.stores.routing.get(), &request));
        let read = move |limit: ResponseLimit<'_>| {
            let encoder = PairEncoder::default();
            let limit = ResponseLimit { sink: purpose.sink(&encoder), ..limit };
            let read = |view: &dyn View| counts.range_whole(view, &has_keys_from, &request, limit);
            let response = state.metrics.time_read(|| read_in(&state.stores, &view, read))?;
            let Some(response) = response else { return Ok(None) };
            let encoded = encoder.finish();
            let bytes = encoded.bytes() + range_bytes(&response.result);
            Ok(Some(((response, encoded), bytes)))
        };
        let ((response, encoded), permit) = boxed(self.blocking.read_response(read)).await?;
        Ok(Ranged { response, encoded, permit })
    }

    async fn read_txn(&self, context: &Context, source: Source, txn: &Txn) -> Result<TxnRead, Error> {
        let view = match source {
            Source::Local(view) => view,
            Source::Remote(snapshot) => {
                return match boxed(self.read_remote(context, *snapshot, Subject::Txn(txn), Purpose::Examine)).await? {
                    (revision, _, OpResult::Txn(result), permit) => Ok((revision, result, permit)),
                    _ => Err(errors::mismatched_response()),
                };
            }
        };
        if txn.reads_are_cheap() {
            let read = |view: &dyn View| ScanLimit::BRIEF.apply(|| read_whole_txn(view, txn, INLINE_READ_BYTES.into()));
            if let Some((revision, result)) = read_in(&self.state.stores, &view, read).transpose()?.flatten() {
                return Ok((revision, result, None));
            }
        }
        let (state, txn) = (Arc::clone(&self.state), txn.clone());
        let read = move |limit: ResponseLimit<'_>| {
            let read = |view: &dyn View| read_whole_txn(view, &txn, limit);
            let response = state.metrics.time_read(|| read_in(&state.stores, &view, read))?;
            let bytes = response.as_ref().map(|(_, result)| txn_bytes(result));
            Ok(response.zip(bytes))
        };
        let ((revision, result), permit) = boxed(self.blocking.read_response(read)).await?;
        Ok((revision, result, permit))
    }
}

/// Runs a read-only transaction. Returns `None` if its response exceeds `limit`.
pub fn read_whole_txn(
    view: &dyn View,
    txn: &Txn,
    limit: ResponseLimit<'_>,
) -> Result<Option<(Revision, TxnResult)>, Error> {
    let outcome = mvcc::read_txn(view, txn, limit)?;
    match outcome.result {
        OutcomeResult::Txn(result) => Ok(Some((outcome.revision, result))),
        OutcomeResult::ResponseTooLarge => Ok(None),
        OutcomeResult::Rejected(reject) => Err(reject.into()),
        _ => Err(errors::mismatched_response()),
    }
}

async fn read_from_holders(
    host: &ServerHost<'_>,
    snapshot: Snapshot,
    subject: Subject<'_>,
    sink: Option<&dyn PairSink>,
) -> Result<(Revision, OpResult), remote::Error<Error>> {
    Ok(match subject {
        Subject::Range(range) => {
            let RangeResponse { revision, result } = snapshot.range(host, range, response_bytes_max(), sink).await?;
            (revision, OpResult::Range(result))
        }
        Subject::Txn(txn) => {
            let (revision, result) = boxed(snapshot.txn(host, txn, response_bytes_max())).await?;
            (revision, OpResult::Txn(result))
        }
    })
}

fn range_bytes(result: &RangeResult) -> usize {
    result.kvs.iter().map(mvcc::stored_bytes).sum()
}

fn txn_bytes(result: &TxnResult) -> usize {
    result.responses.iter().map(|response| result_bytes(&response.result)).sum()
}

fn result_bytes(result: &OpResult) -> usize {
    match result {
        OpResult::Range(range) => range_bytes(range),
        OpResult::Txn(nested) => txn_bytes(nested),
        OpResult::Put(_) | OpResult::DeleteRange(_) => 0,
    }
}

fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

//! Reads from the copy. Each function returns `None` if the request must be forwarded instead.
//!
//! Invariant: a view is opened while the status is locked, so it is at least as recent as the plan assumes, and has no
//! change that followed the loss of the permission by which the client is admitted. Only this module reads a view.

use std::sync::Arc;
use std::time::Duration;

use api::{ErrorCode, etcdserverpb as pb};
use base::limits::TXN_OPS_MAX;
use base::{Consistency, HistoryId, Revision};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::HeaderValue;
use member::clock;
use member::convert;
use member::errors::{self, Error};
use member::request::{EncodedFields, PairEncoder, ResponsePermit, read_whole_txn};
use member::shared::requester::Requester;
use mvcc::{
    Chunk, Engine as _, Limits, Need, RangeRequest, RangeResult, RangeStream, ReadError, Reject, ResponseLimit, Right,
    ScanLimit, SortOrder, SortTarget, Span, Txn, View,
};
use procedures::consistency::Recency;
use prost::Message;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::admission::{self, Admission, Sender, Verdict};
use crate::copy::LocalCopy;
use crate::metadata::{HISTORY, STALENESS};
use crate::permissions::Reader;
use crate::standing::{Caller, Plan};
use crate::state::{self, EdgeState};

/// A read that returns no more than this runs on the client thread, if its scans are [brief](ScanLimit::BRIEF).
const INLINE_READ_BYTES: usize = 64 * 1024;
/// How long a read waits for a revision to arrive by itself before it requests a confirmation.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(10);
/// The maximum number of pairs in a chunk of a streamed range.
const CHUNK_KEYS: usize = 16_384;

/// The chunks of a streamed range.
pub(crate) type Chunks = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

/// A view of the copy that is recent enough for a read.
pub(crate) struct Opened {
    view: Box<dyn View>,
    /// Keeps the files of the view.
    copy: Arc<LocalCopy>,
    pub(crate) header: pb::ResponseHeader,
    staleness_ms: Option<u64>,
    /// The history of the copy, if the caller is a following edge.
    history: Option<HistoryId>,
    /// The client, if it has needed a permission.
    reader: Option<Reader>,
}

/// A read that needs a view.
struct Read<'a> {
    caller: Caller,
    /// The client and the permissions that it needs; `None` if the read returns no keys.
    client: Option<(&'a Sender, &'a [Need])>,
    recency: Recency,
    admission: Admission,
}

/// What a read waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Permissions,
    Revision,
    Confirmation,
}

impl Opened {
    fn header_at(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: revision.0, ..self.header })
    }

    /// Adds the metadata that describes the copy.
    fn respond<M>(&self, mut response: Response<M>) -> Response<M> {
        let staleness = self.staleness_ms.map_or(HeaderValue::from_static("unknown"), HeaderValue::from);
        response.metadata_mut().as_mut().insert(&STALENESS, staleness);
        if let Some(history) = self.history {
            let text = HeaderValue::try_from(history.to_string()).expect("digits are valid in a header");
            response.metadata_mut().as_mut().insert(&HISTORY, text);
        }
        response
    }
}

/// Waits until the copy is recent enough for a level, on behalf of a caller that gets no keys.
pub(crate) async fn open(edge: &EdgeState, caller: Caller, recency: Recency) -> Result<Option<Opened>, Error> {
    Read { caller, client: None, recency, admission: Admission::begin() }.open(edge).await
}

impl<'a> Read<'a> {
    fn of(sender: &'a Sender, needs: &'a [Need], recency: Recency) -> Self {
        Self { caller: sender.caller, client: Some((sender, needs)), recency, admission: Admission::begin() }
    }

    /// Opens a view, after waiting for the client's permissions, and for the cursor if the level requires that.
    async fn open(mut self, edge: &EdgeState) -> Result<Option<Opened>, Error> {
        if self.recency.level == Some(Consistency::Snapshot) && self.recency.revision.0 <= 0 {
            return Err(errors::snapshot_without_revision());
        }
        let mut awaited = match self.try_open(edge, &edge.status.borrow()) {
            Ok(opened) => return opened,
            Err(awaited) => awaited,
        };
        let waited = Box::pin(timeout(edge.config.failover_timeout(), self.wait(edge, &mut awaited))).await;
        waited.unwrap_or_else(|_| match awaited {
            Awaited::Permissions => Err(admission::timed_out()),
            Awaited::Revision | Awaited::Confirmation => {
                let message = "sinew: the edge cannot confirm that its copy is recent enough for this read";
                Err(Error::unavailable_with(ErrorCode::EdgeStale, message))
            }
        })
    }

    /// The result of [`Self::open`], or what to wait for.
    fn try_open(&mut self, edge: &EdgeState, status: &state::Status) -> Result<Result<Option<Opened>, Error>, Awaited> {
        let begun = self.admission.begun;
        let plan = status.standing.plan(self.caller, self.recency, begun);
        let verdict = match self.client {
            _ if plan == Plan::Forward => Verdict::Forward,
            Some((sender, needs)) => self.admission.step(edge, status, sender, needs),
            None => Verdict::Allow(None),
        };
        match (verdict, plan) {
            (Verdict::Forward, _) | (_, Plan::Forward) => Ok(Ok(None)),
            (Verdict::Deny, _) => Ok(Err(admission::denied())),
            (Verdict::Unknown, _) => Ok(Err(admission::unknown(&status.permissions))),
            // A confirmation includes the lookup.
            (Verdict::Allow(_) | Verdict::Pending, Plan::Confirm) => Err(Awaited::Confirmation),
            (Verdict::Pending, _) => Err(Awaited::Permissions),
            (Verdict::Allow(_), Plan::Behind) => Err(Awaited::Revision),
            (Verdict::Allow(_), Plan::Future) => Ok(Err(Reject::FutureRevision.into())),
            (Verdict::Allow(reader), Plan::Local { refresh }) => {
                refresh.inspect(|moment| edge.want_confirmation(*moment));
                let history = if self.caller.is_follower { status.history } else { None };
                Ok(Ok(status.copy.as_ref().map(|copy| Opened {
                    view: copy.store.engine.view(),
                    copy: Arc::clone(copy),
                    header: edge.header(status),
                    staleness_ms: status.standing.staleness_ms(begun, clock::unix_ms),
                    history,
                    reader,
                })))
            }
        }
    }

    async fn wait(&mut self, edge: &EdgeState, awaited: &mut Awaited) -> Result<Option<Opened>, Error> {
        let begun = self.admission.begun;
        let mut status = edge.status.subscribe();
        loop {
            *awaited = match self.try_open(edge, &status.borrow_and_update()) {
                Ok(opened) => return opened,
                Err(awaited) => awaited,
            };
            let left = (begun + REPLICATION_TIMEOUT).since(clock::now());
            if *awaited == Awaited::Revision && !left.is_zero() {
                // After a change or the timeout, the next plan decides.
                let _ = timeout(left, status.changed()).await;
                continue;
            }
            if *awaited != Awaited::Permissions {
                edge.want_confirmation(begun);
            }
            status.changed().await.map_err(|_| errors::stopped())?;
        }
    }
}

/// Reads a range.
pub(crate) async fn range(
    edge: &EdgeState,
    sender: &Sender,
    level: Option<Consistency>,
    request: RangeRequest,
) -> Result<Option<Response<pb::RangeResponse>>, Error> {
    let Some(opened) = open_range(edge, sender, level, &request).await? else { return Ok(None) };
    let is_cheap = request.is_cheap();
    let read = move |opened: &Opened, limit: ResponseLimit<'_>| {
        let encoder = PairEncoder::default();
        let found = mvcc::range_whole(&*opened.view, &request, ResponseLimit { sink: Some(&encoder), ..limit })?;
        Ok(found.map(|found| encoder.finish().into_range(opened.header_at(found.revision), found.result)))
    };
    served(edge, sender.caller, run(edge, opened, is_cheap, read).await)
}

/// Runs a read-only transaction.
pub(crate) async fn txn(
    edge: &EdgeState,
    sender: &Sender,
    level: Option<Consistency>,
    txn: Txn,
) -> Result<Option<Response<pb::TxnResponse>>, Error> {
    let needs = txn.needs();
    // The upstream may allow more operations than the default.
    if txn.validate(&Limits { txn_ops_max: TXN_OPS_MAX }).is_err() || !edge.prefix.covers_all(&needs) {
        return Ok(None);
    }
    let recency = Recency { level, serializable: txn.is_serializable(), revision: txn.latest_requested() };
    let Some(opened) = Read::of(sender, &needs, recency).open(edge).await? else { return Ok(None) };
    let is_cheap = txn.reads_are_cheap();
    let read = move |opened: &Opened, limit: ResponseLimit<'_>| {
        let found = read_whole_txn(&*opened.view, &txn, limit)?;
        Ok(found.map(|(revision, result)| Response::new(convert::txn_response(opened.header_at(revision), result))))
    };
    served(edge, sender.caller, run(edge, opened, is_cheap, read).await)
}

/// Reads a range in chunks, all at one revision.
pub(crate) async fn range_stream(
    edge: &Arc<EdgeState>,
    sender: &Sender,
    level: Option<Consistency>,
    mut request: RangeRequest,
) -> Result<Option<Response<Chunks>>, Error> {
    if request.sort_order == SortOrder::None {
        request.sort_target = SortTarget::Key;
    }
    if !RangeStream::supports(&request) {
        return Ok(None);
    }
    let Some(opened) = open_range(edge, sender, level, &request).await? else { return Ok(None) };
    let span = Span::new(&request.key, &request.range_end);
    let stream = RangeStream::open(&*opened.view, request).map_err(Error::from);
    let Some(stream) = served(edge, sender.caller, stream)? else { return Ok(None) };
    let (edge, copy, header) = (Arc::clone(edge), Arc::clone(&opened.copy), opened.header);
    let (requester, permit) = (Requester::current(), ResponsePermit::default());
    let held = permit.clone();
    let client = Arc::new((sender.clone(), opened.reader.clone(), span));
    let chunks = stream::try_unfold(stream, move |mut stream| {
        let (edge, copy, held) = (Arc::clone(&edge), Arc::clone(&copy), held.clone());
        let client = Arc::clone(&client);
        requester.clone().scope(async move {
            let read = |bytes_max: usize| {
                let bytes_max = bytes_max.min(edge.config.max_request_bytes);
                // A new view for each chunk, so that a slow client holds no old tables.
                let read = edge.permits.run(move || {
                    let chunk = stream.chunk(&*copy.store.engine.view(), CHUNK_KEYS, bytes_max)?;
                    Ok::<_, ReadError>((stream, chunk))
                });
                async { Ok(read.await??) }
            };
            let (stream, chunk) = edge.permits.read_chunk(&held, read).await?;
            let (sender, reader, span) = &*client;
            if chunk.is_some() && !sender.retained(&edge.status.borrow(), reader.as_ref())?.covers(span) {
                return Err(admission::denied().into());
            }
            Ok(chunk.map(|chunk| (chunk_response(header, chunk), stream)))
        })
    });
    Ok(Some(ResponsePermit::attach(Some(permit), opened.respond(Response::new(chunks.boxed())))))
}

/// Only the last chunk has the header, `more` and `count`.
fn chunk_response(header: pb::ResponseHeader, Chunk { kvs, end }: Chunk) -> pb::RangeStreamResponse {
    let header = end.map(|end| pb::ResponseHeader { revision: end.revision.0, ..header });
    let (more, count) = end.map_or((false, 0), |end| (end.more, end.count));
    pb::RangeStreamResponse { range_response: Some(convert::range_response(header, RangeResult { kvs, more, count })) }
}

async fn open_range(
    edge: &EdgeState,
    sender: &Sender,
    level: Option<Consistency>,
    request: &RangeRequest,
) -> Result<Option<Opened>, Error> {
    request.validate()?;
    let needs = [Need::Keys(Right::Read, Span::new(&request.key, &request.range_end))];
    if !edge.prefix.covers_all(&needs) {
        return Ok(None);
    }
    let recency = Recency { level, serializable: request.serializable, revision: request.revision };
    Read::of(sender, &needs, recency).open(edge).await
}

/// Runs `read`, which returns `None` if the response exceeds a limit, on the thread that suits its size.
async fn run<M: Message + 'static>(
    edge: &EdgeState,
    opened: Opened,
    is_cheap: bool,
    read: impl Fn(&Opened, ResponseLimit<'_>) -> Result<Option<Response<M>>, Error> + Send + 'static,
) -> Result<Response<M>, Error> {
    if is_cheap
        && let Some(response) =
            ScanLimit::BRIEF.apply(|| read(&opened, INLINE_READ_BYTES.into())).transpose()?.flatten()
    {
        return Ok(opened.respond(response));
    }
    let read = move |limit: ResponseLimit<'_>| {
        let Some(response) = read(&opened, limit)? else { return Ok(None) };
        let bytes = response.extensions().get().map_or(0, EncodedFields::bytes) + response.get_ref().encoded_len();
        Ok(Some((opened.respond(response), bytes)))
    };
    let (response, permit) = Box::pin(edge.permits.read_response(read)).await?;
    Ok(ResponsePermit::attach(permit, response))
}

/// The upstream may have history that the copy lacks.
fn served<T>(edge: &EdgeState, caller: Caller, result: Result<T, Error>) -> Result<Option<T>, Error> {
    if matches!(result, Err(Error::Rejected(Reject::Compacted))) && edge.standing().forwards_history(caller) {
        return Ok(None);
    }
    edge.local_reads.add(1);
    result.map(Some)
}

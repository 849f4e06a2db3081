//! The `etcdserverpb.KV` service: reads, writes, transactions and compaction.

use std::pin::Pin;
use std::sync::Arc;

use api::etcdserverpb as pb;
use base::Revision;
use member::convert;
use member::errors::{self, Error};
use member::request::{Authorizer, BlockingReads, Context, Fences, Kv, Reader, RequestPath, ResponsePermit, Writer};
use member::state::MemberState;
use mvcc::{Command, Op, OpResult, OutcomeResult};
use prost::Message;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use crate::grpc::range_stream;
use job_service::Additions;

/// Serves `etcdserverpb.KV`.
#[derive(Clone)]
pub(crate) struct KvService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    kv: Arc<Kv>,
    blocking: Arc<BlockingReads>,
    additions: Arc<Additions>,
}

impl KvService {
    pub(crate) fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            reader: Arc::clone(&path.reader),
            writer: Arc::clone(&path.writer),
            kv: Arc::clone(&path.kv),
            blocking: Arc::clone(&path.blocking),
            additions: Arc::clone(additions),
        }
    }

    /// Waits until the response fits into the budget for large responses.
    async fn permitted<M: Message>(&self, context: &Context, message: M) -> Result<Response<M>, Status> {
        let permit = self.blocking.response_permit(context, message.encoded_len()).await?;
        Ok(with_permit(message, permit))
    }
}

fn with_permit<M>(message: M, permit: Option<ResponsePermit>) -> Response<M> {
    ResponsePermit::attach(permit, Response::new(message))
}

#[tonic::async_trait]
impl pb::kv_server::Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        self.state.metrics.ranges.add(1);
        let context = self.authorizer.context(&request).for_read(request.metadata())?;
        let ranged = self.reader.range_for_client(&context, convert::range_request(request.into_inner())).await;
        let ranged = ranged.map_err(|error| self.state.read_error(error))?;
        let header = self.state.header(ranged.response.revision);
        Ok(ResponsePermit::attach(ranged.permit, ranged.encoded.into_range(header, ranged.response.result)))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.state.metrics.ranges.add(1);
        let context = self.authorizer.context(&request).for_read(request.metadata())?;
        let opened = self.reader.open_cursor(context, convert::range_request(request.into_inner())).await;
        let cursor = opened.map_err(|error| self.state.read_error(error))?;
        let permit = Some(cursor.permit.clone());
        Ok(with_permit(range_stream::chunks(Arc::clone(&self.reader), Arc::clone(&self.state), cursor), permit))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        self.state.metrics.puts.add(1);
        let context = self.authorizer.context(&request).for_write(request.metadata())?;
        let fences = Fences::read(request.metadata())?;
        let put = convert::put_request(request.into_inner());
        let (revision, result) = if fences.is_empty() {
            match self.writer.write(&context, &Command::Put(put)).await? {
                (revision, OutcomeResult::Put(result)) => (revision, result),
                _ => return Err(errors::mismatched_response().into()),
            }
        } else {
            // Boxed, so that the rare fenced request does not enlarge the future of every request.
            match Box::pin(self.kv.fenced(&context, Op::Put(put), &fences)).await? {
                (revision, OpResult::Put(result)) => (revision, result),
                _ => return Err(errors::mismatched_response().into()),
            }
        };
        Ok(Response::new(convert::put_response(self.state.header(revision), result)))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        self.state.metrics.deletes.add(1);
        let context = self.authorizer.context(&request).for_write(request.metadata())?.with_response_permit();
        let fences = Fences::read(request.metadata())?;
        let delete = convert::delete_request(request.into_inner());
        let (revision, result) = if fences.is_empty() {
            match self.writer.write(&context, &Command::DeleteRange(delete)).await? {
                (revision, OutcomeResult::DeleteRange(result)) => (revision, result),
                _ => return Err(errors::mismatched_response().into()),
            }
        } else {
            // Boxed, so that the rare fenced request does not enlarge the future of every request.
            match Box::pin(self.kv.fenced(&context, Op::DeleteRange(delete), &fences)).await? {
                (revision, OpResult::DeleteRange(result)) => (revision, result),
                _ => return Err(errors::mismatched_response().into()),
            }
        };
        let response = convert::delete_response(self.state.header(revision), result);
        self.permitted(&context, response).await.map_err(|_| Error::ResponseDropped(revision).into())
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        self.state.metrics.txns.add(1);
        let context = self.authorizer.context(&request).for_txn(request.metadata())?;
        let (metadata, _, request) = request.into_parts();
        let fences = Fences::read(&metadata)?;
        let txn = convert::txn_request(request).map_err(Error::from)?;
        let wrote = !txn.is_read_only();
        // A fence is never checked against stale state.
        if !wrote && fences.is_empty() {
            let read = self.kv.read_txn(&context.for_read(&metadata)?, txn).await;
            let (revision, result, permit) = read.map_err(|error| self.state.read_error(error))?;
            return Ok(with_permit(convert::txn_response(self.state.header(revision), result), permit));
        }
        let context = context.for_write(&metadata)?.with_response_permit();
        let send = |txn| async {
            if fences.is_empty() {
                self.kv.txn(&context, txn).await
            } else {
                self.kv.fenced_txn(&context, txn, &fences).await
            }
        };
        let (revision, result) = self.additions.execute(&context, txn, send).await?;
        let response = convert::txn_response(self.state.header(revision), result);
        // If the response does not fit, the write was applied nevertheless, and the error must report that.
        self.permitted(&context, response)
            .await
            .map_err(|status| if wrote { Error::ResponseDropped(revision).into() } else { status })
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let context = self.authorizer.context(&request);
        let request = request.into_inner();
        let (revision, _) = self.writer.write(&context, &convert::compact_request(&request)).await?;
        if request.physical {
            let maintenance = &self.state.maintenance;
            maintenance.swept(Revision(request.revision)).await;
            // The sweep only writes tombstones. The rows occupy disk space until the engine has rewritten their tables.
            maintenance.space_reclaimed(maintenance.reclaim_space(storage::Effort::Proportionate)).await;
        }
        Ok(Response::new(pb::CompactionResponse { header: self.state.header(revision) }))
    }
}

//! The `sinew.v1.Commits` service: transactions whose outcome can be settled.

use std::sync::Arc;

use api::sinew::v1 as pb;
use member::convert;
use member::errors::Error;
use member::request::{Authorizer, BlockingReads, Commits, Fences, RequestPath, ResponsePermit};
use member::state::MemberState;
use mvcc::Reject;
use prost::Message as _;
use tonic::{Request, Response, Status};

use job_service::Additions;

/// Serves `sinew.v1.Commits`.
pub(crate) struct CommitsService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    commits: Arc<Commits>,
    blocking: Arc<BlockingReads>,
    additions: Arc<Additions>,
}

impl CommitsService {
    pub(crate) fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            commits: Arc::clone(&path.commits),
            blocking: Arc::clone(&path.blocking),
            additions: Arc::clone(additions),
        }
    }
}

#[tonic::async_trait]
impl pb::commits_server::Commits for CommitsService {
    async fn ticket(&self, request: Request<pb::TicketRequest>) -> Result<Response<pb::TicketResponse>, Status> {
        let context = self.authorizer.context(&request);
        let (revision, ticket) = self.commits.ticket(&context).await?;
        Ok(Response::new(pb::TicketResponse { header: self.state.header(revision), ticket }))
    }

    async fn commit(&self, request: Request<pb::CommitRequest>) -> Result<Response<pb::CommitResponse>, Status> {
        self.state.metrics.txns.add(1);
        let context = self.authorizer.context(&request).for_txn(request.metadata())?.for_write(request.metadata())?;
        let context = context.with_response_permit();
        let fences = Fences::read(request.metadata())?;
        let pb::CommitRequest { record, txn } = request.into_inner();
        let txn = convert::txn_request(txn.unwrap_or_default()).map_err(Error::from)?;
        let record = record.unwrap_or_default();
        let send = |txn| self.commits.commit(&context, txn, record.clone(), &fences);
        let committed = self.additions.execute(&context, txn, send).await;
        let (revision, result, ticket) = match committed {
            Err(Error::Rejected(Reject::RecordExpired)) => return Ok(not_executed(pb::CommitStatus::StaleTicket)),
            Err(Error::Rejected(Reject::RecordUsed)) => return Ok(not_executed(pb::CommitStatus::Unknown)),
            committed => committed?,
        };
        let response = pb::CommitResponse {
            header: self.state.header(revision),
            status: pb::CommitStatus::Executed.into(),
            txn: Some(convert::txn_response(self.state.header(revision), result)),
            ticket,
        };
        let permit = self.blocking.response_permit(&context, response.encoded_len()).await;
        Ok(ResponsePermit::attach(permit.map_err(|_| Error::ResponseDropped(revision))?, Response::new(response)))
    }

    async fn settle(&self, request: Request<pb::SettleRequest>) -> Result<Response<pb::SettleResponse>, Status> {
        let context = self.authorizer.context(&request).for_write(request.metadata())?;
        let record = request.into_inner().record.unwrap_or_default();
        let (header, settlement, revision) = match self.commits.settle(&context, record).await {
            Ok((current, Some(committed_at))) => {
                (self.state.header(current), pb::Settlement::Committed, committed_at.0)
            }
            Ok((current, None)) => (self.state.header(current), pb::Settlement::NotCommitted, 0),
            Err(Error::Rejected(Reject::RecordExpired)) => (None, pb::Settlement::Unknown, 0),
            Err(error) => return Err(error.into()),
        };
        Ok(Response::new(pb::SettleResponse { header, settlement: settlement.into(), revision }))
    }
}

fn not_executed(status: pb::CommitStatus) -> Response<pb::CommitResponse> {
    Response::new(pb::CommitResponse { status: status.into(), ..Default::default() })
}

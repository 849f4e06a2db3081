//! The `v3lockpb.Lock` service: distributed locks with fencing tokens.

use std::sync::Arc;

use api::v3lockpb as pb;
use bytes::Bytes;
use member::errors::Error;
use member::request::{Authorizer, RequestPath, Writer};
use member::state::MemberState;
use mvcc::{Command, DeleteRange};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::lock_queue::{self, QueueBackend};

/// The response metadata that carries a new holder's fencing token; see `request::fence`.
pub(crate) const TOKEN: &str = "sinew-fence-token";

/// Serves `v3lockpb.Lock`.
#[derive(Clone)]
pub(crate) struct LockService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    writer: Arc<Writer>,
    queues: Arc<QueueBackend>,
}

impl LockService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            writer: Arc::clone(&path.writer),
            queues: Arc::new(QueueBackend::new(path)),
        }
    }
}

#[tonic::async_trait]
impl pb::lock_server::Lock for LockService {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let queue = self.queues.queue(self.authorizer.context(&request));
        let pb::LockRequest { name, lease } = request.into_inner();
        let lease = lock_queue::lease_for(&queue, lease).await.map_err(Error::into_lock_status)?;
        let acquired = lock_queue::acquire(&queue, name, lease, Bytes::new()).await.map_err(Error::into_lock_status)?;
        // etcd's message, and the code that etcd sends by accident.
        let (entry, revision) = acquired.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        let header = self.state.header(revision);
        let mut response = Response::new(pb::LockResponse { header, key: entry.key });
        response.metadata_mut().insert(TOKEN, MetadataValue::from(entry.created.0));
        Ok(response)
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Result<Response<pb::UnlockResponse>, Status> {
        let context = self.authorizer.context(&request).unthrottled();
        let delete = DeleteRange { key: request.into_inner().key, ..DeleteRange::default() };
        let deleted = self.writer.write(&context, &Command::DeleteRange(delete)).await;
        let (revision, _) = deleted.map_err(Error::into_lock_status)?;
        Ok(Response::new(pb::UnlockResponse { header: self.state.header(revision) }))
    }
}

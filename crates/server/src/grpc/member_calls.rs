//! Answers what other members ask at the peer port, mostly by the same services that clients use.

use std::sync::Arc;

use api::etcdserverpb::cluster_server::Cluster as _;
use api::etcdserverpb::maintenance_server::Maintenance as _;
use api::sinew::v1::partitions_server::Partitions as _;
use api::sinew::v1::{CatchUpRequest, CatchUpResponse, ClockResponse};
use base::Revision;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use super::{ClusterService, MaintenanceService, PartitionsService};
use crate::access::caller::FromMember;
use crate::clock;
use crate::peer::call::Asked;
use crate::request::Gateway;
use crate::request::ack::CATCH_UP;

/// Answers until nobody can ask any more. The gateway speaks for the member itself.
pub(crate) async fn serve(gateway: Gateway, mut questions: mpsc::Receiver<Asked>) {
    let gateway = Arc::new(gateway);
    while let Some(Asked { method, message, answer }) = questions.recv().await {
        let gateway = Arc::clone(&gateway);
        tokio::spawn(async move {
            // A member that is gone needs no answer.
            drop(answer.send(dispatch(gateway, &method, message).await));
        });
    }
}

async fn dispatch(gateway: Arc<Gateway>, method: &str, message: Bytes) -> Result<Bytes, Status> {
    let cluster = ClusterService { gateway: Arc::clone(&gateway) };
    let partitions = PartitionsService { gateway: Arc::clone(&gateway) };
    let maintenance = MaintenanceService { gateway: Arc::clone(&gateway) };
    match method {
        "/etcdserverpb.Cluster/MemberAdd" => packed(cluster.member_add(read(message)?).await),
        "/etcdserverpb.Cluster/MemberRemove" => packed(cluster.member_remove(read(message)?).await),
        "/etcdserverpb.Cluster/MemberPromote" => packed(cluster.member_promote(read(message)?).await),
        "/etcdserverpb.Maintenance/Status" => packed(maintenance.status(read(message)?).await),
        "/etcdserverpb.Maintenance/HashKV" => packed(maintenance.hash_kv(read(message)?).await),
        "/sinew.v1.Partitions/List" => packed(partitions.list(read(message)?).await),
        "/sinew.v1.Partitions/Transactions" => packed(partitions.transactions(read(message)?).await),
        "/sinew.v1.Members/Clock" => packed(Ok(Response::new(ClockResponse { unix_ms: clock::unix_ms() }))),
        CATCH_UP => {
            gateway.catch_up(Revision(read::<CatchUpRequest>(message)?.get_ref().revision)).await?;
            packed(Ok(Response::new(CatchUpResponse {})))
        }
        _ => Err(Status::unimplemented(format!("members do not answer {method} to each other"))),
    }
}

fn read<M: Message + Default>(message: Bytes) -> Result<Request<M>, Status> {
    let message = M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut request = Request::new(message);
    request.extensions_mut().insert(FromMember);
    Ok(request)
}

fn packed<R: Message>(answer: Result<Response<R>, Status>) -> Result<Bytes, Status> {
    answer.map(|answer| answer.into_inner().encode_to_vec().into())
}

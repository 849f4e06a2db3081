//! The queue behind locks and elections on a running node, and what happens when a client goes away while it waits.

use std::sync::Arc;

use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Reject, Txn, TxnResult};
use tonic::{Code, Status};

use super::lease;
use crate::errors;
use crate::grpc::recipe::{self, Place, Store};
use crate::request::{Gateway, run_to_completion};
use crate::shared::key_waits::On;

/// Time to live of a lease for a client that did not bring one (etcd's number); nobody renews it.
const OWN_LEASE_TTL_S: i64 = 60;

impl Store for Gateway {
    async fn txn(&self, txn: Txn) -> Result<(Revision, TxnResult), Status> {
        Gateway::txn(self, txn).await
    }

    async fn gone(&self, key: &Bytes, created: Revision) -> Result<(), Status> {
        let wait = self.context.key_waits.register(On::Key(key.clone()))?;
        loop {
            let stores = &self.context.stores;
            let view =
                stores.latest(stores.routing().map().partitions_of(key, b"")).map_err(|fault| errors::fault(&fault))?;
            let gone = recipe::is_gone(&*view, key, created);
            if gone.map_err(|error| crate::request::read_error(&error))? {
                return Ok(());
            }
            wait.changed().await;
        }
    }
}

/// A contender in the queue. It leaves the queue if it is dropped before its turn, because its client went away.
struct Contender {
    gateway: Arc<Gateway>,
    place: Place,
    stays: bool,
}

impl Drop for Contender {
    fn drop(&mut self) {
        // A place that was there before belongs to another request of that lease.
        if self.stays || !self.place.is_new {
            return;
        }
        // Without a runtime the process is ending; the place will end with its lease.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (gateway, place) = (Arc::clone(&self.gateway), self.place.clone());
        runtime.spawn(async move {
            if let Err(status) = gateway.txn(recipe::leave(&place.key, place.created)).await {
                // The place will end with its lease.
                tracing::debug!(key = %place.key.escape_ascii(), %status, "a contender could not leave the queue");
            }
        });
    }
}

/// Gives a refusal the code that etcd's locks and elections send. In etcd they are clients of their own server, and a
/// refusal loses its code on the way. Other errors keep their code, because clients decide by it whether to try again.
pub(crate) fn with_etcd_code(status: Status) -> Status {
    match status.code() {
        Code::InvalidArgument | Code::NotFound => Status::unknown(status.message()),
        Code::ResourceExhausted if status.message() == Reject::NoSpace.to_string() => Status::unknown(status.message()),
        _ => status,
    }
}

/// The lease a client brought, or a short one of its own.
pub(crate) async fn lease_for(gateway: &Gateway, lease: i64) -> Result<LeaseId, Status> {
    match lease {
        0 => lease::grant(gateway, LeaseId(0), OWN_LEASE_TTL_S).await.map(|(_, granted)| granted.id),
        id => Ok(LeaseId(id)),
    }
}

/// Joins the queue. If the client has gone away when that is done, the contender leaves again at once.
async fn join(gateway: &Arc<Gateway>, name: Bytes, lease: LeaseId, value: Bytes) -> Result<Contender, Status> {
    let gateway = Arc::clone(gateway);
    run_to_completion(async move {
        let place = recipe::join(&*gateway, &name, lease, value).await?;
        Ok(Contender { gateway, place, stays: false })
    })
    .await
}

/// Waits until the contender is first. Returns its place and the revision at which it was first; `None` if its key is
/// gone.
pub(crate) async fn acquire(
    gateway: &Arc<Gateway>,
    name: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<(Place, Revision)>, Status> {
    let mut contender = join(gateway, name, lease, value.clone()).await?;
    // This lease may stand in the queue already, with another value: write the new one.
    let place = &contender.place;
    if place.value.as_ref().is_some_and(|found| *found != value)
        && !proclaim(gateway, &place.key, place.created, lease, value).await?.1
    {
        return Ok(None);
    }
    let first_at = recipe::wait_for_turn(&**gateway, &contender.place).await?;
    contender.stays = first_at.is_some();
    Ok(first_at.map(|revision| (contender.place.clone(), revision)))
}

/// Writes a new value, if the key is still the one that was created at that revision.
pub(crate) async fn proclaim(
    gateway: &Gateway,
    key: &Bytes,
    created: Revision,
    lease: LeaseId,
    value: Bytes,
) -> Result<(Revision, bool), Status> {
    let put = mvcc::Put { key: key.clone(), value, lease, ..mvcc::Put::default() };
    let txn = Txn {
        compares: vec![recipe::is_created_at(key, created)],
        success: vec![mvcc::Op::Put(put)],
        failure: Vec::new(),
    };
    let (revision, result) = gateway.txn(txn).await?;
    Ok((revision, result.succeeded))
}

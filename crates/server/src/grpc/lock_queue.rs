//! The queue behind locks and elections on a running node, and what happens when a waiting client disconnects.

use std::sync::Arc;

use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Txn, TxnResult};

use crate::errors::Error;
use crate::grpc::recipe::{self, QueueEntry, Store};
use crate::request::{Context, Kv, Leases, RequestPath, run_to_completion};
use crate::shared::key_waits::{KeyWaits, On};
use crate::state::MemberState;
use crate::store::Stores;

/// Time to live of a lease for a client that named none (etcd's value); it is never renewed.
const OWN_LEASE_TTL_S: i64 = 60;

/// One client's access to the queues.
pub(super) struct Queue {
    backend: Arc<QueueBackend>,
    context: Context,
}

impl Store for Queue {
    async fn txn(&self, txn: Txn) -> Result<(Revision, TxnResult), Error> {
        self.backend.kv.txn(&self.context, txn).await
    }

    async fn gone(&self, key: &Bytes, created: Revision) -> Result<(), Error> {
        let QueueBackend { stores, key_waits, .. } = &*self.backend;
        let wait = key_waits.register(On::Key(key.clone()))?;
        loop {
            let view = stores.latest(stores.routing().map().partitions_of(key, b""))?;
            if recipe::is_gone(&*view, key, created)? {
                return Ok(());
            }
            wait.changed().await;
        }
    }
}

/// What the queues of all clients use.
pub(super) struct QueueBackend {
    kv: Arc<Kv>,
    leases: Arc<Leases>,
    stores: Arc<Stores>,
    key_waits: Arc<KeyWaits>,
}

impl QueueBackend {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            kv: Arc::clone(&path.kv),
            leases: Arc::clone(&path.leases),
            stores: Arc::clone(&state.stores),
            key_waits: Arc::clone(&state.key_waits),
        }
    }

    /// The queues as seen by the sender of a request.
    pub(super) fn queue(self: &Arc<Self>, context: Context) -> Arc<Queue> {
        Arc::new(Queue { backend: Arc::clone(self), context })
    }
}

/// A contender in the queue. It leaves the queue if it is dropped before its turn, because its client disconnected.
struct Contender {
    queue: Arc<Queue>,
    place: QueueEntry,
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
        let (queue, place) = (Arc::clone(&self.queue), self.place.clone());
        runtime.spawn(async move {
            if let Err(status) = queue.txn(recipe::leave(&place.key, place.created)).await {
                // The place will end with its lease.
                tracing::debug!(key = %place.key.escape_ascii(), %status, "a contender could not leave the queue");
            }
        });
    }
}

/// The lease that the client named, or a new short one if it named none.
pub(super) async fn lease_for(queue: &Queue, lease: i64) -> Result<LeaseId, Error> {
    match lease {
        0 => {
            queue.backend.leases.grant(&queue.context, LeaseId(0), OWN_LEASE_TTL_S).await.map(|(_, granted)| granted.id)
        }
        id => Ok(LeaseId(id)),
    }
}

/// Joins the queue. If the client has disconnected by then, the contender leaves again at once.
async fn join(queue: &Arc<Queue>, name: Bytes, lease: LeaseId, value: Bytes) -> Result<Contender, Error> {
    let queue = Arc::clone(queue);
    run_to_completion(async move {
        let place = recipe::join(&*queue, &name, lease, value).await?;
        Ok(Contender { queue, place, stays: false })
    })
    .await
}

/// Waits until the contender is first. Returns its place and the revision at which it was first; `None` if its key is
/// gone.
pub(super) async fn acquire(
    queue: &Arc<Queue>,
    name: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<(QueueEntry, Revision)>, Error> {
    let mut contender = join(queue, name, lease, value.clone()).await?;
    // This lease may be in the queue already, with another value: write the new one.
    let place = &contender.place;
    if place.value.as_ref().is_some_and(|found| *found != value)
        && !proclaim(queue, &place.key, place.created, lease, value).await?.1
    {
        return Ok(None);
    }
    let first_at = recipe::wait_for_turn(&**queue, &contender.place).await?;
    contender.stays = first_at.is_some();
    Ok(first_at.map(|revision| (contender.place.clone(), revision)))
}

/// Writes a new value, if the key is still the one that was created at that revision.
pub(super) async fn proclaim(
    queue: &Queue,
    key: &Bytes,
    created: Revision,
    lease: LeaseId,
    value: Bytes,
) -> Result<(Revision, bool), Error> {
    let put = mvcc::Put { key: key.clone(), value, lease, ..mvcc::Put::default() };
    let txn = Txn {
        compares: vec![recipe::is_created_at(key, created)],
        success: vec![mvcc::Op::Put(put)],
        failure: Vec::new(),
    };
    let (revision, result) = queue.txn(txn).await?;
    Ok((revision, result.succeeded))
}

//! Connects the queue of locks and elections to the request path, and dequeues waiting clients that disconnect.

use std::sync::Arc;

use base::{LeaseId, Revision};
use bytes::Bytes;
use member::errors::Error;
use member::request::{Context, Kv, Leases, Reader, RequestPath, run_to_completion};
use member::shared::key_waits::{On, Wakeup, read_when_available};
use member::state::MemberState;
use member::store::StoreError;
use mvcc::{ReadError, Reject, Txn, TxnResult};

use crate::grpc::recipe::{self, QueueEntry, Store};

/// The TTL of the lease granted to a client that specifies none (etcd's value). That lease is never renewed.
const OWN_LEASE_TTL_S: i64 = 60;

/// One client's access to the queues.
pub(super) struct Queue {
    backend: Arc<QueueBackend>,
    context: Context,
}

impl Store for Queue {
    async fn txn(&self, txn: Txn) -> Result<(Revision, TxnResult), Error> {
        // A contender that has joined must be able to wait for its turn, and to leave.
        let is_first_step = txn.success.iter().any(|op| matches!(op, mvcc::Op::Put(_)));
        let context = if is_first_step { self.context.clone() } else { self.context.clone().unthrottled() };
        if txn.is_read_only() {
            // An outage must not cost a contender its position.
            let read = || self.backend.kv.txn(&context, txn.clone());
            return Box::pin(read_when_available(read)).await;
        }
        self.backend.kv.txn(&context, txn).await
    }

    async fn gone(&self, key: &Bytes, created: Revision) -> Result<(), Error> {
        let wait = self.backend.state.key_waits.register(On::Key(key.clone()))?;
        let mut wakeup = Wakeup::Change;
        // A reported deletion needs no read of its own: the query for the position follows, and is linearizable.
        while wait.deleted_at() <= created && !self.backend.is_gone(key, created, wakeup).await? {
            wakeup = wait.changed_or_poll().await;
        }
        Ok(())
    }
}

/// The components that the queues of all clients share.
pub(super) struct QueueBackend {
    state: Arc<MemberState>,
    kv: Arc<Kv>,
    reader: Arc<Reader>,
    leases: Arc<Leases>,
}

impl QueueBackend {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            kv: Arc::clone(&path.kv),
            reader: Arc::clone(&path.reader),
            leases: Arc::clone(&path.leases),
        }
    }

    /// The queues as seen by the sender of a request.
    pub(super) fn queue(self: &Arc<Self>, context: Context) -> Arc<Queue> {
        Arc::new(Queue { backend: Arc::clone(self), context })
    }

    /// Whether the key that was created at this revision is deleted. The client's permission is checked by the query
    /// for its position, which follows.
    async fn is_gone(&self, key: &Bytes, created: Revision, wakeup: Wakeup) -> Result<bool, Error> {
        // After a switch, the linearizable read fails, and so ends the wait.
        if wakeup == Wakeup::Change && !self.state.key_waits.has_feed() && !self.state.access.state.is_superseded() {
            match self.state.stores.open(&self.state.stores.routing.get().map().partitions_of(key, b""), None) {
                Err(StoreError::NotHere(_) | StoreError::Moved) => {}
                view => match recipe::is_gone(&*view?, key, created) {
                    // The read below waits for the end of the split.
                    Err(ReadError::Reject(Reject::Moved)) => {}
                    is_gone => return Ok(is_gone?),
                },
            }
        }
        let context = Context::MEMBER;
        let read = || self.reader.range(&context, recipe::get(key));
        Ok(recipe::shows_gone(&Box::pin(read_when_available(read)).await?.response, created))
    }
}

/// A contender in the queue. It leaves the queue if it is dropped before its turn, because its client disconnected.
struct Contender {
    queue: Arc<Queue>,
    entry: QueueEntry,
    stays: bool,
}

impl Drop for Contender {
    fn drop(&mut self) {
        let Some(abandon) = self.entry.abandon().filter(|_| !self.stays) else { return };
        // Without a runtime the process is exiting. The entry is deleted when its lease expires.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (queue, entry) = (Arc::clone(&self.queue), self.entry.clone());
        runtime.spawn(async move {
            if let Err(status) = queue.txn(abandon).await {
                // The entry is deleted when its lease expires.
                tracing::debug!(key = %entry.key.escape_ascii(), %status, "a contender could not leave the queue");
            }
        });
    }
}

/// Returns the lease that the client specified, or grants a short one if it specified none.
pub(super) async fn lease_for(queue: &Queue, lease: i64) -> Result<LeaseId, Error> {
    match lease {
        0 => {
            queue.backend.leases.grant(&queue.context, LeaseId(0), OWN_LEASE_TTL_S).await.map(|(_, granted)| granted.id)
        }
        id => Ok(LeaseId(id)),
    }
}

/// Joins the queue. If the client disconnects meanwhile, the contender leaves again immediately.
async fn join(queue: &Arc<Queue>, name: Bytes, lease: LeaseId, value: Bytes) -> Result<Contender, Error> {
    let queue = Arc::clone(queue);
    run_to_completion(async move {
        let entry = recipe::join(&*queue, &name, lease, value).await?;
        Ok(Contender { queue, entry, stays: false })
    })
    .await
}

/// Waits until the contender is first. Returns its entry and the revision at which it was first; `None` if its key was
/// deleted.
pub(super) async fn acquire(
    queue: &Arc<Queue>,
    name: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<(QueueEntry, Revision)>, Error> {
    let mut contender = join(queue, name, lease, value).await?;
    let first_at = recipe::wait_for_turn(&**queue, &contender.entry).await?;
    contender.stays = first_at.is_some();
    Ok(first_at.map(|revision| (contender.entry.clone(), revision)))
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

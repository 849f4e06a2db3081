//! The queue behind locks and elections, on any [`Store`]. [`node::recipe`] makes the transactions and interprets their
//! results; the simulator runs the same code.

use std::future::Future;

use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Txn, TxnResult};
use node::recipe::QueuePosition;

use crate::errors::Error;

pub(crate) use node::recipe::{QueueEntry, first, is_created_at, is_gone, leave, prefix_of};

/// What the recipe needs of the store.
pub(crate) trait Store: Send + Sync {
    /// Runs a transaction, linearizably.
    fn txn(&self, txn: Txn) -> impl Future<Output = Result<(Revision, TxnResult), Error>> + Send;

    /// Returns when the key that was created at this revision does not exist.
    fn gone(&self, key: &Bytes, created: Revision) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Puts a contender at the end of the queue, unless its lease is already in it.
pub(crate) async fn join(store: &impl Store, name: &[u8], lease: LeaseId, value: Bytes) -> Result<QueueEntry, Error> {
    let (revision, result) = store.txn(node::recipe::join(name, lease, value)).await?;
    Ok(QueueEntry::joined(name, lease, revision, &result))
}

/// Waits until the place is first, and returns the revision at which it was. `None` if the key is gone: its lease
/// ended, or a client deleted it.
pub(crate) async fn wait_for_turn(store: &impl Store, place: &QueueEntry) -> Result<Option<Revision>, Error> {
    if let Some(revision) = place.first_at {
        return Ok(Some(revision));
    }
    let mut waited = false;
    loop {
        let (revision, result) = store.txn(place.position_query()).await?;
        match place.position(waited, revision, &result) {
            QueuePosition::First(revision) => return Ok(Some(revision)),
            QueuePosition::Gone => return Ok(None),
            QueuePosition::Behind(key, created) => store.gone(&key, created).await?,
        }
        waited = true;
    }
}

#[cfg(test)]
#[path = "recipe_tests.rs"]
mod tests;

//! The queue behind locks and elections, on any [`Store`]. [`procedures::recipe`] builds the transactions and
//! interprets their results; the simulator runs the same code.

use std::future::Future;

use base::{LeaseId, Revision};
use bytes::Bytes;
use member::errors::Error;
use mvcc::{Txn, TxnResult};
use procedures::recipe::QueuePosition;

pub(crate) use procedures::recipe::{QueueEntry, first, get, is_created_at, is_gone, leave, prefix_of, shows_gone};

/// The store operations that the recipe needs.
pub(crate) trait Store: Send + Sync {
    /// Runs a transaction, linearizably.
    fn txn(&self, txn: Txn) -> impl Future<Output = Result<(Revision, TxnResult), Error>> + Send;

    /// Waits until the key that was created at this revision is deleted.
    fn gone(&self, key: &Bytes, created: Revision) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Puts a contender at the end of the queue, unless its lease is already in it.
pub(crate) async fn join(store: &impl Store, name: &[u8], lease: LeaseId, value: Bytes) -> Result<QueueEntry, Error> {
    let (revision, result) = store.txn(procedures::recipe::join(name, lease, value)).await?;
    Ok(QueueEntry::joined(name, lease, revision, &result))
}

/// Waits until the entry is first, and returns the revision at which it was. Returns `None` if its key was deleted, by
/// a client or with its lease.
pub(crate) async fn wait_for_turn(store: &impl Store, entry: &QueueEntry) -> Result<Option<Revision>, Error> {
    if let Some(revision) = entry.first_at {
        return Ok(Some(revision));
    }
    let mut waited = false;
    loop {
        let (revision, result) = store.txn(entry.position_query()).await?;
        match entry.position(waited, revision, &result) {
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

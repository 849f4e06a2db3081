//! An open transaction, with the types of release 0.4.

use api::etcdserverpb::PutRequest;
use bytes::Bytes;
use sinew_client::raw::records::CommitError;
use sinew_client::raw::requests::prefix_range;
use sinew_client::raw::txn::{Isolation, Txn};

use crate::outcome::{Outcome, TxnId, error_of};
use crate::store::{Calls, Store, refused};
use crate::{Client, Error};

/// A transaction that reads from one snapshot, and whose writes are invisible to others until it commits.
#[derive(Debug)]
pub struct Transaction<S = crate::Wire> {
    client: Client<S>,
    id: Option<TxnId>,
    txn: Txn<Calls<S>>,
}

impl<S: Store> Transaction<S> {
    pub(crate) async fn begin(client: Client<S>, isolation: Isolation) -> Result<Self, Error> {
        let txn = Txn::begin(Calls(client.clone()), isolation).await.map_err(|error| refused(error.cause))?;
        Ok(Self { client, id: None, txn })
    }

    /// The transaction's id, for [`Client::outcome`].
    #[must_use]
    pub const fn id(&self) -> Option<&TxnId> {
        self.id.as_ref()
    }

    /// Sets an id, so that the outcome can be queried if the response is lost. The commit then leaves a record, the key
    /// `sinew-txn/ID`, which the user must be allowed to read and write.
    pub fn set_id(&mut self, id: TxnId) {
        self.id = Some(id);
    }

    /// The revision that is read.
    #[must_use]
    pub const fn snapshot(&self) -> i64 {
        self.txn.snapshot()
    }

    /// The value of a key, if it exists.
    ///
    /// # Errors
    /// The read fails, or the snapshot was compacted: begin again.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.txn.get(key.into()).await.map_err(|error| refused(error.cause))
    }

    /// All key-value pairs with this key prefix, in key order.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn prefix(&mut self, prefix: impl Into<Bytes>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let (from, end) = prefix_range(&prefix.into());
        self.range(from, end).await
    }

    /// All key-value pairs from one key up to, but excluding, another. An end of a single zero byte means no upper
    /// bound.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn range(&mut self, from: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.txn.range(from.into(), end.into()).await.map_err(|error| refused(error.cause))
    }

    /// Writes a value when the transaction commits.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.txn.put(PutRequest { key: key.into(), value: value.into(), ..Default::default() });
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.txn.delete(key.into());
    }

    /// Applies all writes atomically and at most once, unless they conflict with another write.
    ///
    /// # Errors
    /// The commit was rejected, and nothing was written.
    pub async fn commit(mut self) -> Result<Outcome, Error> {
        let record = self.id.as_ref().map(|id| Bytes::from(id.record()));
        match self.txn.commit(&self.client.records, record.as_slice()).await {
            Ok(revision) => Ok(Outcome::Done(revision)),
            Err(CommitError::NotDone | CommitError::Lost(_)) => Ok(Outcome::NotDone),
            Err(CommitError::Unknown(_)) => Ok(Outcome::Unknown),
            Err(error) => Err(error_of(error, self.id.as_ref())),
        }
    }
}

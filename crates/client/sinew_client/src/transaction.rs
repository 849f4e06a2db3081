//! One attempt of a transaction, as its body sees it. `raw::txn` holds its reads and writes, `commit` applies them, and
//! `attempts` repeats it.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{PutRequest, RangeRequest};
use api::mvccpb::KeyValue;
use api::sinew::v1::TaskAddition;
use bytes::Bytes;

use crate::attempts::is_retried;
use crate::client::Client;
use crate::commit::Calls;
use crate::error::Error;
use crate::lease::Lease;
use crate::raw::records::{CommitError, Record};
use crate::raw::requests::{owned, prefix_range, random, read_key};
use crate::raw::scan::Scan;
use crate::raw::txn::{Read, Txn};
use crate::raw::{Boxed, CallError};

/// One attempt of a transaction. Its reads show the revision of the first one, with its own writes on top. Others see
/// those writes only after the commit.
#[derive(Debug)]
pub struct Transaction {
    pub(crate) txn: Txn<Calls>,
    /// The records of the application's IDs.
    pub(crate) ids: Vec<Record>,
    pub(crate) has_additions: bool,
    /// The error of a read that another attempt may not have.
    pub(crate) interruption: Option<Error>,
    pub(crate) writer: Arc<Writer>,
    /// Whether it commits with the result of a task.
    pub(crate) is_of_task: bool,
}

/// Reads the same state as its [`Transaction`], but a concurrent change of what it returns is not a conflict.
#[derive(Debug)]
pub struct SnapshotReader<'a>(&'a mut Transaction);

/// An ID that no concurrent transaction has. It names the keys of counters, and is reused to keep them few.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) id: u64,
    /// The client to which it returns, unless another process has lent it.
    owner: Option<Client>,
}

impl Transaction {
    pub(crate) fn new(client: &Client, lent_writer: Option<u64>) -> Self {
        let writer = match lent_writer {
            Some(id) => Writer { id, owner: None },
            // Taken before the snapshot, which therefore includes the last commit with this ID.
            None => Writer {
                id: client.shared.idle_writers.lock().pop().unwrap_or_else(random),
                owner: Some(client.clone()),
            },
        };
        // In another history, equal revisions would not prove that a key is unchanged.
        let txn = Txn::new(Calls::new(&client.pinned()), client.options.isolation);
        Self {
            txn,
            ids: Vec::new(),
            has_additions: false,
            interruption: None,
            writer: Arc::new(writer),
            is_of_task: false,
        }
    }

    /// The value of a key, if it exists.
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.read_values(vec![owned(key)], Read::Guarded).await?.pop().flatten())
    }

    /// The value of each key, if it exists, in the same order. One request reads up to 1,000 keys.
    pub async fn get_many(&mut self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.iter().map(owned).collect();
        self.read_values(keys, Read::Guarded).await
    }

    /// All keys with this prefix and their values, in key order. A key that is added to it meanwhile is a conflict too.
    pub async fn list(&mut self, prefix: impl AsRef<[u8]>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.scan(Scan::prefix(prefix)).await
    }

    /// Like [`Transaction::list`], from one key up to, but excluding, another. The end `b"\0"` means no upper bound.
    pub async fn range(&mut self, from: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.scan(Scan::range(from, end)).await
    }

    /// Like [`Transaction::list`], with a limit or in reverse. If the limit is reached, a change beyond the last
    /// returned key is not a conflict.
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.read_pairs(scan, Read::Guarded).await
    }

    /// Reads without causing conflicts, as in `tx.snapshot().get("config")`.
    pub const fn snapshot(&mut self) -> SnapshotReader<'_> {
        SnapshotReader(self)
    }

    /// Writes a key, without a lease.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.put_with_lease_id(owned(key), owned(value), 0);
    }

    /// Writes a key that is deleted when the lease ends.
    pub fn put_leased(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: &Lease) {
        self.put_with_lease_id(owned(key), owned(value), lease.id());
    }

    /// Writes a key, which must exist, and keeps its lease.
    pub fn put_keeping_lease(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.txn.put(PutRequest { key: owned(key), value: owned(value), ignore_lease: true, ..Default::default() });
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.txn.delete(owned(key));
    }

    /// Deletes all keys that have this prefix at the commit. Later puts of this transaction remain.
    pub fn delete_prefix(&mut self, prefix: impl AsRef<[u8]>) {
        let (from, end) = prefix_range(prefix.as_ref());
        self.txn.delete_range(from, end);
    }

    /// Sets an ID of the application, such as an order number. If a transaction with that ID was committed, this call
    /// fails with [`ErrorKind::AlreadyCommitted`](crate::ErrorKind::AlreadyCommitted). The record of the ID is a key,
    /// which stays until the application deletes it.
    pub async fn set_id(&mut self, id: impl Into<String>) -> Result<(), Error> {
        self.set_any_id(id.into().as_bytes(), None).await
    }

    /// Like [`Transaction::set_id`], but the record expires after one to two times `retention`.
    pub async fn set_id_for(&mut self, id: impl Into<String>, retention: Duration) -> Result<(), Error> {
        self.set_any_id(id.into().as_bytes(), Some(retention)).await
    }

    pub(crate) fn add_task(&mut self, addition: &TaskAddition) {
        self.has_additions = true;
        self.txn.add_task(addition);
    }

    pub(crate) async fn read_unguarded(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, Error> {
        self.txn.read_unguarded(request).await.map_err(|error| self.on_read_error(error))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.txn.store.client
    }

    async fn read_values(&mut self, keys: Vec<Bytes>, read: Read) -> Result<Vec<Option<Bytes>>, Error> {
        Ok(self.read_keys(keys, read).await?.into_iter().map(|pair| Some(pair?.value)).collect())
    }

    async fn read_pairs(&mut self, scan: Scan, read: Read) -> Result<Vec<(Bytes, Bytes)>, Error> {
        Ok(self.read_range(scan, read).await?.into_iter().map(|pair| (pair.key, pair.value)).collect())
    }

    fn on_read_error(&mut self, error: CallError) -> Error {
        let error = Error::of_read(error);
        if is_retried(&error) {
            self.interruption = Some(error.clone());
        }
        error
    }
}

#[doc(hidden)]
impl Transaction {
    /// The transaction of a task. In a child process of the worker, it takes the [`Self::writer_id`] of the parent's.
    pub fn of_task(client: &Client, lent_writer: Option<u64>) -> Self {
        Self { is_of_task: true, ..Self::new(client, lent_writer) }
    }

    /// An ID that no concurrent transaction has.
    pub fn writer_id(&self) -> u64 {
        self.writer.id
    }

    /// Whether a read has failed, so that the body must run again whatever its result.
    pub const fn is_interrupted(&self) -> bool {
        self.interruption.is_some()
    }

    /// The pair of each key, if it exists.
    pub fn read_keys(&mut self, keys: Vec<Bytes>, read: Read) -> Boxed<'_, Result<Vec<Option<KeyValue>>, Error>> {
        Box::pin(async move { self.txn.get_many(&keys, read).await.map_err(|error| self.on_read_error(error)) })
    }

    /// The pairs that a scan selects.
    pub fn read_range(&mut self, scan: Scan, read: Read) -> Boxed<'_, Result<Vec<KeyValue>, Error>> {
        Box::pin(async move { self.txn.scan(scan, read).await.map_err(|error| self.on_read_error(error)) })
    }

    /// Writes a key with the lease that has this ID, or with none for 0.
    pub fn put_with_lease_id(&mut self, key: Bytes, value: Bytes, lease: i64) {
        self.txn.put(PutRequest { key, value, lease, ..Default::default() });
    }

    /// Like [`Self::set_id_for`], with any bytes, and with or without a retention.
    pub async fn set_any_id(&mut self, id: &[u8], retention: Option<Duration>) -> Result<(), Error> {
        let record = self.client().id_record(id, retention)?;
        if let Some(found) = self.read_unguarded(read_key(record.key.clone())).await?.first() {
            return Err(self.client().commit_error(CommitError::of_record(found), &String::from_utf8_lossy(id)));
        }
        self.ids.push(record);
        Ok(())
    }
}

impl SnapshotReader<'_> {
    /// See [`Transaction::get`].
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.0.read_values(vec![owned(key)], Read::Unguarded).await?.pop().flatten())
    }

    /// See [`Transaction::get_many`].
    pub async fn get_many(&mut self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.iter().map(owned).collect();
        self.0.read_values(keys, Read::Unguarded).await
    }

    /// See [`Transaction::scan`].
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.0.read_pairs(scan, Read::Unguarded).await
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(owner) = &self.owner {
            owner.shared.idle_writers.lock().push(self.id);
        }
    }
}

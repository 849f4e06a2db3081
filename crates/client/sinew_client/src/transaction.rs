//! Retried transactions. `raw::txn` holds one attempt, and `commits` or `raw::records` settles its commit.
//!
//! Invariant: the body runs again only if it is certain that the previous attempt will never be applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use api::mvccpb::KeyValue;
use api::sinew::v1::TaskAddition;
use bytes::Bytes;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use crate::client::Client;
use crate::commits::Committed;
use crate::error::{Error, ErrorKind, Outcome};
use crate::lease::Lease;
use crate::options::{Ack, Consistency};
use crate::raw::records::{CommitError, Purpose, Store};
use crate::raw::requests::{is_created_at, joined, owned, prefix_range, random, random_id, read_key};
use crate::raw::scan::Scan;
use crate::raw::txn::{Read, Txn, back_off};
use crate::raw::{Boxed, Call, CallError, Kind};

const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

tokio::task_local! {
    /// Set while the body of a transaction is polled.
    static IN_BODY: ();
}

/// One attempt of a transaction. Its reads show the revision of the first one, with its own writes on top. Others see
/// those writes only after the commit.
#[derive(Debug)]
pub struct Transaction {
    txn: Txn<Calls>,
    id: Option<String>,
    /// The error of a read that another attempt may not have.
    interruption: Option<Error>,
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
    client: Client,
}

impl Client {
    /// Runs `body`, and applies its writes atomically and at most once.
    ///
    /// After a conflict, a compaction or a lost request, `body` runs again until the client's timeout, so its other
    /// effects must be safe to repeat. An error from `body` aborts the transaction, and is returned. If the response to
    /// the commit is lost, the outcome is looked up at another member. Dropping the future leaves it unknown.
    // With `AsyncFn`, the compiler could not prove that the future of a borrowing closure is `Send`.
    pub async fn transact<T, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        Ok(self.transact_with_revision(body).await?.0)
    }

    /// Like [`Client::transact`], and also returns the revision of the commit. Without writes, that is the revision
    /// that was read, or 0 if nothing was.
    pub async fn transact_with_revision<T, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<(T, i64), E> {
        if IN_BODY.try_with(|()| ()).is_ok() {
            tracing::warn!("a nested transaction commits alone, even if the outer one aborts: pass `tx` instead");
        }
        let (deadline, mut backoff) = (Instant::now() + self.timeout(), BACKOFF_MIN);
        loop {
            let mut tx = Transaction::new(self);
            let result = IN_BODY.scope((), body.clone()(&mut tx)).await;
            let error = match tx.interruption.take() {
                Some(error) => error,
                None => {
                    let value = result?;
                    match tx.commit().await {
                        Ok(revision) => return Ok((value, revision)),
                        Err(error) => error,
                    }
                }
            };
            if !is_retried(&error) || Instant::now() >= deadline {
                return Err(error.into());
            }
            back_off(&mut backoff, BACKOFF_MAX).await;
        }
    }

    /// The revision at which the transaction with this [ID](Transaction::set_id) was committed. `None` means that none
    /// was in the last ten minutes, and that none can be in the next ten.
    pub async fn outcome(&self, id: &str) -> Result<Option<i64>, Error> {
        let outcome = self.shared.id_records.outcome(&Calls::new(self), self.record(id)).await;
        outcome.map_err(|error| self.commit_error(error, id))
    }

    fn record(&self, id: &str) -> Bytes {
        joined(&self.options.records_prefix, id)
    }

    fn commit_error(&self, error: CommitError, id: &str) -> Error {
        let prefix = self.options.records_prefix.escape_ascii();
        let kind = match error {
            CommitError::Refused(cause) => return cause.into(),
            CommitError::Unknown(cause) => return Error::of_write(CallError { cause, may_be_applied: true }),
            CommitError::Denied => {
                let message = format!(
                    "permission denied: a transaction needs permission for its own keys, and to read and write its \
                     record under {prefix}; `Client::with_records` sets another prefix"
                );
                return Error::new(ErrorKind::PermissionDenied, message);
            }
            CommitError::Lost(cause) => {
                return Error::new(ErrorKind::Unavailable, format!("not committed, and it never will be: {cause}"));
            }
            CommitError::NotDone => ErrorKind::Conflict,
            CommitError::IdUsed(revision) => return Error::already_committed(id, revision),
            CommitError::IdClosed => ErrorKind::Rejected,
            CommitError::TooLarge { .. } => {
                let advice = "if it adds tasks to queues, add at most 1,800, because each takes several operations";
                return Error::new(ErrorKind::TooLarge, error.describe(prefix, id)).with_advice(advice);
            }
        };
        Error::new(kind, error.describe(prefix, id))
    }
}

impl Transaction {
    pub(crate) fn new(client: &Client) -> Self {
        // Taken before the snapshot, which therefore includes the last commit with this ID.
        let id = client.shared.idle_writers.lock().pop().unwrap_or_else(random);
        let writer = Writer { id, client: client.clone() };
        // In another history, equal revisions would not prove that a key is unchanged.
        let txn = Txn::new(Calls::new(&client.pinned()), client.options.isolation);
        Self { txn, id: None, interruption: None, writer: Arc::new(writer), is_of_task: false }
    }

    /// The value of a key, if it exists.
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.read_keys(vec![owned(key)], Read::Guarded).await?.pop().flatten())
    }

    /// The value of each key, if it exists, in the same order. One request reads up to 1,000 keys.
    pub async fn get_many(&mut self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.iter().map(owned).collect();
        self.read_keys(keys, Read::Guarded).await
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
        self.read_range(scan, Read::Guarded).await
    }

    /// Reads without causing conflicts, as in `tx.snapshot().get("config")`.
    pub const fn snapshot(&mut self) -> SnapshotReader<'_> {
        SnapshotReader(self)
    }

    /// Writes a key, without a lease.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.txn.put(PutRequest { key: owned(key), value: owned(value), ..Default::default() });
    }

    /// Writes a key that is deleted when the lease ends.
    pub fn put_leased(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: &Lease) {
        self.txn.put(PutRequest { key: owned(key), value: owned(value), lease: lease.id(), ..Default::default() });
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

    /// Sets an ID of the application, such as an order number. If a transaction with that ID was committed in the last
    /// ten minutes, this call or the commit fails with [`ErrorKind::AlreadyCommitted`].
    pub async fn set_id(&mut self, id: impl Into<String>) -> Result<(), Error> {
        if self.is_of_task {
            return Err(Error::new(ErrorKind::Invalid, "the transaction of a task commits once, and takes no ID"));
        }
        let id = self.id.insert(id.into()).clone();
        match self.read_unguarded(read_key(self.client().record(&id))).await?.first() {
            Some(record) => Err(self.client().commit_error(CommitError::of_record(record), &id)),
            None => Ok(()),
        }
    }

    pub(crate) fn add_task(&mut self, addition: &TaskAddition) {
        self.txn.add_task(addition);
    }

    pub(crate) async fn read_unguarded(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, Error> {
        self.txn.read_unguarded(request).await.map_err(|error| self.on_read_error(error))
    }

    /// The conditions, including the fences, and the changes to commit with the result of a task.
    pub(crate) async fn into_request(mut self) -> Result<TxnRequest, Error> {
        if let Some(error) = self.interruption {
            return Err(error);
        }
        let mut request = self.txn.request().await.map_err(Error::of_read)?;
        request
            .compare
            .extend(self.client().options.fences.iter().map(|(key, token)| is_created_at(key.clone(), *token)));
        Ok(request)
    }

    fn commit(mut self) -> Boxed<'static, Result<i64, Error>> {
        Box::pin(async move {
            let Committed { revision, was_settled } = match self.maybe_commit_with_ticket().await? {
                Some(committed) => committed,
                None => self.commit_with_keys().await?,
            };
            let is_unconfirmed = self.client().options.ack == Ack::All && was_settled;
            if is_unconfirmed { Err(Error::unconfirmed(revision)) } else { Ok(revision) }
        })
    }

    /// Commits with a record that the server keeps. Returns `None` if the options or the server rule that out.
    async fn maybe_commit_with_ticket(&mut self) -> Result<Option<Committed>, Error> {
        let client = self.client().clone();
        let needs_record = client.options.settles && self.txn.has_writes();
        if !needs_record || self.id.is_some() || client.options.has_explicit_records {
            return Ok(None);
        }
        let read = client.plain_call(Kind::Read);
        let Some(ticket) = client.shared.commits.ticket(&read).await.map_err(Error::of_read)? else { return Ok(None) };
        let request = self.txn.request().await.map_err(Error::of_read)?;
        let guards = request.compare.len();
        let writes = request.success.len();
        let call = self.txn.store.call(Purpose::Commit);
        let committed = client.shared.commits.commit(&call, &read, ticket, request).await;
        let committed = committed.map_err(|error| client.commit_error(error.with_size(guards, writes), ""))?;
        if let Some(committed) = &committed {
            client.history().on_received(committed.revision);
        }
        Ok(committed)
    }

    /// Commits with records that are ordinary keys, if it needs any.
    async fn commit_with_keys(&mut self) -> Result<Committed, Error> {
        let client = self.client().clone();
        // An attempt has its own record, because settling it as "not done" must not close the application's ID.
        let attempt = (self.id.is_some() || client.options.settles && self.txn.has_writes()).then(random_id);
        let keys: Vec<_> = attempt.iter().chain(&self.id).map(|id| client.record(id)).collect();
        let records = if self.id.is_some() { &client.shared.id_records } else { &client.shared.records };
        match self.txn.commit(records, &keys).await {
            Ok(revision) => Ok(Committed { revision, was_settled: *self.txn.store.has_settled.get_mut() }),
            Err(CommitError::Refused(cause)) if !keys.is_empty() && cause.has_code(ErrorCode::QuotaExceeded) => {
                Err(Error::from(cause).with_advice(&format!(
                    "each commit also creates a record under {}: if the limit covers that prefix, set another with \
                     `Client::with_records`, or omit that call from Sinew 0.6 on",
                    client.options.records_prefix.escape_ascii()
                )))
            }
            Err(error) => Err(client.commit_error(error, &self.id.take().or(attempt).unwrap_or_default())),
        }
    }

    fn read_keys(&mut self, keys: Vec<Bytes>, read: Read) -> Boxed<'_, Result<Vec<Option<Bytes>>, Error>> {
        Box::pin(async move { self.txn.get_many(&keys, read).await.map_err(|error| self.on_read_error(error)) })
    }

    fn read_range(&mut self, scan: Scan, read: Read) -> Boxed<'_, Result<Vec<(Bytes, Bytes)>, Error>> {
        Box::pin(async move { self.txn.scan(scan, read).await.map_err(|error| self.on_read_error(error)) })
    }

    fn client(&self) -> &Client {
        &self.txn.store.client
    }

    fn on_read_error(&mut self, error: CallError) -> Error {
        let error = Error::of_read(error);
        if is_retried(&error) {
            self.interruption = Some(error.clone());
        }
        error
    }
}

impl SnapshotReader<'_> {
    /// See [`Transaction::get`].
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.0.read_keys(vec![owned(key)], Read::Unguarded).await?.pop().flatten())
    }

    /// See [`Transaction::get_many`].
    pub async fn get_many(&mut self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, Error> {
        let keys = keys.iter().map(owned).collect();
        self.0.read_keys(keys, Read::Unguarded).await
    }

    /// See [`Transaction::scan`].
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.0.read_range(scan, Read::Unguarded).await
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.client.shared.idle_writers.lock().push(self.id);
    }
}

fn is_retried(error: &Error) -> bool {
    error.outcome() == Outcome::NotApplied
        && matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Compacted | ErrorKind::Unavailable)
}

#[derive(Debug)]
struct Calls {
    client: Client,
    /// Whether the outcome of the commit had to be looked up, which does not show that all members have applied it.
    has_settled: AtomicBool,
}

impl Calls {
    fn new(client: &Client) -> Self {
        Self { client: client.clone(), has_settled: AtomicBool::new(false) }
    }

    fn call(&self, purpose: Purpose) -> Call {
        let mut call = match purpose {
            Purpose::Commit => self.client.write_call(),
            Purpose::Read | Purpose::Settle => self.client.plain_call(Kind::Read),
        };
        // It needs no probe: a server that ignores it rejects a large transaction.
        call.metadata.insert(api::LARGE_TXN_METADATA, MetadataValue::from_static("true"));
        call
    }
}

impl Store for Calls {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.client.read(Consistency::Strong, request).await
    }

    async fn txn(&self, purpose: Purpose, request: TxnRequest) -> Result<TxnResponse, CallError> {
        self.has_settled.fetch_or(matches!(purpose, Purpose::Settle), Ordering::Relaxed);
        let call = self.call(purpose);
        let response = self.client.connection().call(&call, request).await?;
        self.client.on_response(response.header);
        Ok(response)
    }

    async fn grant(&self, ttl: i64) -> Result<i64, CallError> {
        Ok(self
            .client
            .connection()
            .call(&self.client.plain_call(Kind::Read), LeaseGrantRequest { id: 0, ttl })
            .await?
            .id)
    }
}

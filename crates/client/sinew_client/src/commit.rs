//! Commits one attempt of a transaction, and looks up the outcomes of IDs. `commits` or `raw::records` settles a commit
//! whose response is lost.
//!
//! Invariant: a commit is sent again only after a refusal, which shows that it was not applied.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{LeaseGrantRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::metadata::MetadataValue;

use crate::client::Client;
use crate::commits::Committed;
use crate::error::{Error, ErrorKind, Outcome};
use crate::options::{Ack, Consistency};
use crate::raw::records::{CommitError, Purpose, Record, Store};
use crate::raw::requests::{is_created_at, joined, random_id};
use crate::raw::{Boxed, Call, CallError, Kind};
use crate::transaction::Transaction;

impl Client {
    /// The revision at which the transaction with this [ID](Transaction::set_id) was committed. `None` means that none
    /// was, and that none can be: the ID is closed by a key that stays until the application deletes it.
    pub async fn outcome(&self, id: &str) -> Result<Option<i64>, Error> {
        self.any_outcome(id.as_bytes(), None).await
    }

    /// Like [`Client::outcome`], for an ID of [`Transaction::set_id_for`]. `None` only means that none was committed
    /// within its retention, and closes the ID for one to two times `retention`.
    pub async fn outcome_for(&self, id: &str, retention: Duration) -> Result<Option<i64>, Error> {
        self.any_outcome(id.as_bytes(), Some(retention)).await
    }

    /// Like [`Client::outcome_for`], with any bytes, and with or without a retention.
    #[doc(hidden)]
    pub async fn any_outcome(&self, id: &[u8], retention: Option<Duration>) -> Result<Option<i64>, Error> {
        let outcome = self.shared.records.outcome(&Calls::new(self), &self.id_record(id, retention)?).await;
        outcome.map_err(|error| self.commit_error(error, &String::from_utf8_lossy(id)))
    }

    pub(crate) fn id_record(&self, id: &[u8], retention: Option<Duration>) -> Result<Record, Error> {
        if retention == Some(Duration::ZERO) {
            return Err(Error::new(ErrorKind::Invalid, "the retention of an ID must be greater than zero"));
        }
        Ok(Record { key: joined(&self.options.records_prefix, id), retention })
    }

    pub(crate) fn commit_error(&self, error: CommitError, id: &str) -> Error {
        let prefix = self.options.records_prefix.escape_ascii();
        let kind = match error {
            CommitError::Refused(cause) => return cause.into(),
            CommitError::Unknown(cause) => return Error::of_write(CallError { cause, may_be_applied: true }),
            CommitError::Denied => {
                return Error::new(ErrorKind::PermissionDenied, "permission denied").with_advice(&self.about_records());
            }
            CommitError::Lost(cause) => {
                return Error::new(ErrorKind::Unavailable, format!("not committed, and it never will be: {cause}"));
            }
            CommitError::NotDone => return Error::new(ErrorKind::Conflict, "it conflicts with other writes"),
            CommitError::IdUsed(revision) => return Error::already_committed(id, revision),
            CommitError::IdClosed => ErrorKind::Rejected,
            CommitError::TooLarge { .. } => ErrorKind::TooLarge,
        };
        Error::new(kind, error.describe(prefix, id))
    }

    fn about_records(&self) -> String {
        format!(
            "a transaction needs permission for its own keys, and to read and write its record under {}; the option \
             for records sets another prefix",
            self.options.records_prefix.escape_ascii()
        )
    }
}

impl Transaction {
    /// The conditions, including the fences, and the changes to commit with the result of a task.
    #[doc(hidden)]
    pub async fn into_request(mut self) -> Result<TxnRequest, Error> {
        if let Some(error) = self.interruption {
            return Err(error);
        }
        // A denied report would fail the attempt.
        self.txn.narrow_denied_deletes().await.map_err(Error::of_read)?;
        self.write_ids().await?;
        let mut request = self.txn.request().await.map_err(Error::of_read)?;
        request
            .compare
            .extend(self.client().options.fences.iter().map(|(key, token)| is_created_at(key.clone(), *token)));
        Ok(request)
    }

    /// Applies the writes, and returns the revision.
    pub(crate) fn commit(&mut self) -> Boxed<'_, Result<i64, Error>> {
        Box::pin(async move {
            if self.txn.has_writes() || !self.ids.is_empty() {
                self.client().check_not_nested()?;
            }
            let mut committed = self.send().await;
            if let Err(error) = &committed
                && self.maybe_remedy(error).await?
            {
                committed = self.send().await;
            }
            let Committed { revision, was_settled } = committed.map_err(|error| self.explain(error))?;
            let is_unconfirmed = self.client().options.ack == Ack::All && was_settled;
            if is_unconfirmed { Err(Error::unconfirmed(revision)) } else { Ok(revision) }
        })
    }

    async fn send(&mut self) -> Result<Committed, Error> {
        self.write_ids().await?;
        match self.maybe_commit_with_ticket().await? {
            Some(committed) => Ok(committed),
            None => self.commit_with_key().await,
        }
    }

    /// Changes what may have caused a refusal, and returns whether there was anything.
    async fn maybe_remedy(&mut self, error: &Error) -> Result<bool, Error> {
        let is_denied = error.kind() == ErrorKind::PermissionDenied;
        if error.outcome() != Outcome::NotApplied || !is_denied && !error.is_lease_lost() {
            return Ok(false);
        }
        let has_leases = self.ids.iter().any(|record| record.retention.is_some());
        if has_leases {
            self.client().shared.records.forget_leases();
        }
        let has_narrowed = is_denied && self.txn.narrow_denied_deletes().await.map_err(Error::of_read)?;
        Ok(has_leases || has_narrowed)
    }

    fn explain(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::TooLarge if self.has_additions => {
                error.with_advice("each new task takes several operations: add at most 2,000 tasks in one transaction")
            }
            // Without a status, it has this advice already.
            ErrorKind::PermissionDenied if !self.ids.is_empty() && error.grpc_code().is_some() => {
                error.with_advice(&self.client().about_records())
            }
            _ => error,
        }
    }

    /// Adds the records of the application's IDs to the writes.
    async fn write_ids(&mut self) -> Result<(), Error> {
        for record in &self.ids {
            let lease = self.txn.store.client.shared.records.lease(&self.txn.store, record.retention).await;
            self.txn.set_id(record.key.clone(), lease.map_err(Error::of_read)?);
        }
        Ok(())
    }

    /// Commits with a record that the server keeps. Returns `None` if the options or the server rule that out.
    async fn maybe_commit_with_ticket(&mut self) -> Result<Option<Committed>, Error> {
        let client = self.client().clone();
        if !self.needs_record() || client.options.has_explicit_records {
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

    /// Commits with a record that is an ordinary key, if it needs one.
    async fn commit_with_key(&mut self) -> Result<Committed, Error> {
        let client = self.client().clone();
        // An attempt has its own record, because settling it as "not done" must not close the application's ID.
        let id = self.needs_record().then(random_id);
        // The record must outlast the commit and the query for its outcome.
        let retention = Duration::from_secs(2 * (client.timeout().as_secs() + 1));
        let record = id.as_ref().map(|id| client.id_record(id.as_bytes(), Some(retention))).transpose()?;
        match self.txn.commit(&client.shared.records, record.as_ref()).await {
            Ok(revision) => Ok(Committed { revision, was_settled: *self.txn.store.has_settled.get_mut() }),
            Err(CommitError::Refused(cause)) if record.is_some() && cause.has_code(ErrorCode::QuotaExceeded) => {
                Err(Error::from(cause).with_advice(&format!(
                    "each commit also creates a record under {}: if the limit covers that prefix, set another with \
                     the option for records, or omit that option from Sinew 0.6 on",
                    client.options.records_prefix.escape_ascii()
                )))
            }
            Err(error) => Err(client.commit_error(error, &id.unwrap_or_default())),
        }
    }

    fn needs_record(&self) -> bool {
        self.txn.has_writes() && (self.client().options.settles || !self.ids.is_empty())
    }
}

/// The calls of one attempt.
#[derive(Debug)]
pub(crate) struct Calls {
    pub(crate) client: Client,
    /// Whether the outcome of the commit had to be looked up, which does not show that all members have applied it.
    has_settled: AtomicBool,
}

impl Calls {
    pub(crate) fn new(client: &Client) -> Self {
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

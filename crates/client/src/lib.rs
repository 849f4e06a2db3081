//! The interactive transactions of release 0.4, as a layer over `sinew_client`. New programs should use that package,
//! which also fails over.
//!
//! ```no_run
//! # async fn example() -> Result<(), client::Error> {
//! let client = client::Client::connect("http://127.0.0.1:2379").await?;
//! let ((), revision) = client
//!     .run(client::Retries::default(), async |txn| {
//!         if txn.get("stock/apple").await?.is_some() {
//!             txn.delete("stock/apple");
//!             txn.put("orders/17", "apple");
//!         }
//!         Ok(())
//!     })
//!     .await?;
//! # let _ = revision; Ok(()) }
//! ```
//!
//! Invariant: all reads of a transaction show one snapshot, with its own writes on top. It commits only if everything
//! that it read is unchanged, ranges with their new and deleted keys too; or, under snapshot isolation, everything that
//! it writes. A commit succeeds, fails, or has an unknown outcome, which can be queried later if the transaction has an
//! id.
//!
//! The crate needs nothing but the etcd API, so it works with any such store. On Sinew the keys may be in any
//! partitions.
//!
//! - `store`: the calls to the cluster, and the connection.
//! - `transaction`: reads, writes and the commit.
//! - `outcome`: transaction ids, and the outcome of a commit.
//! - `retry`: runs a transaction again after a conflict.

mod outcome;
mod retry;
mod store;
mod transaction;

use std::sync::Arc;

pub use api::ErrorCode;
pub use outcome::{Outcome, Recorded, TxnId};
pub use retry::Retries;
pub use sinew_client::Isolation;
pub use sinew_client::raw::records::RECORDS;
pub use store::{Credentials, Options, Store, Wire};
pub use transaction::Transaction;

use sinew_client::raw::records::Records;

/// Why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The cluster is unreachable or rejected the request. Nothing was written.
    #[error("{}", .0.message())]
    Refused(tonic::Status),
    /// Every attempt conflicted with another write.
    #[error("the transaction conflicted with other writes {0} times; try again later")]
    Conflicts(u32),
    /// The user lacks a permission, perhaps the one for the record of this id. Nothing was written.
    #[error(
        "permission denied: in addition to the permissions for its own keys, a transaction with an id needs read and \
         write permission for its record, the key {key}",
        key = .0.record()
    )]
    Denied(TxnId),
    /// It is unknown whether the transaction was committed. If it has an id, query [`Client::outcome`] later.
    #[error("it is not known whether the transaction was committed")]
    Unknown(Option<TxnId>),
    /// The transaction is too large for one request.
    #[error(
        "the transaction needs {guards} guards and writes {writes} keys, which exceeds the server's limit for one \
         request (--max-txn-ops of each, 128 by default). Each key that was read needs a guard, also inside a range, \
         and so do each range and an id: read or write less, raise the limit, or use snapshot isolation"
    )]
    TooLarge {
        /// The number of conditions.
        guards: usize,
        /// The number of writes.
        writes: usize,
    },
    /// Another transaction was committed under this id. This one wrote nothing.
    #[error("the id {id} was already used by a transaction at revision {revision}: nothing was written")]
    IdUsed {
        /// The id.
        id: TxnId,
        /// The revision at which the other transaction was committed.
        revision: i64,
    },
    /// The outcome of this id was already queried, so nothing can be committed under it. Nothing was written.
    #[error("the outcome of {0} was queried before this commit arrived: nothing was written; use another id")]
    IdClosed(TxnId),
    /// The address is invalid or unreachable.
    #[error("{0}")]
    Address(String),
}

impl Error {
    /// The stable code of a rejection that etcd does not have, such as [`ErrorCode::Standby`].
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        let Self::Refused(status) = self else { return None };
        ErrorCode::of(status)
    }
}

/// A handle to the cluster. Clones share the connection.
#[derive(Debug)]
pub struct Client<S = Wire> {
    store: Arc<S>,
    records: Arc<Records>,
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self { store: Arc::clone(&self.store), records: Arc::clone(&self.records) }
    }
}

impl Client {
    /// Connects to an endpoint, such as `http://127.0.0.1:2379`.
    ///
    /// # Errors
    /// The address is invalid or unreachable.
    pub async fn connect(endpoint: &str) -> Result<Self, Error> {
        Self::connect_with(endpoint, Options::default()).await
    }

    /// Like [`Client::connect`], with credentials or other deadlines.
    ///
    /// # Errors
    /// As [`Client::connect`], or the password is wrong.
    pub async fn connect_with(endpoint: &str, options: Options) -> Result<Self, Error> {
        Wire::connect(endpoint, options).await.map(Self::over)
    }
}

impl<S: Store> Client<S> {
    /// Creates a client on a connection that the caller provides.
    #[must_use]
    pub fn over(store: S) -> Self {
        Self { store: Arc::new(store), records: Arc::default() }
    }

    /// Begins a serializable transaction at the current revision.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses the read.
    pub async fn begin(&self) -> Result<Transaction<S>, Error> {
        self.begin_with(Isolation::Serializable).await
    }

    /// Begins a transaction with the given isolation level.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses the read.
    pub async fn begin_with(&self, isolation: Isolation) -> Result<Transaction<S>, Error> {
        Transaction::begin(self.clone(), isolation).await
    }
}

//! The Rust client of Sinew. It runs on tokio, and fails over between the members of a cluster.
//!
//! ```no_run
//! # async fn example() -> Result<(), sinew_client::Error> {
//! let db = sinew_client::Client::builder(["a:2379", "b:2379", "c:2379"]).connect().await?;
//! db.transact(async |tx| {
//!     if tx.get("stock/apple").await?.is_some() {
//!         tx.delete("stock/apple");
//!         tx.put("orders/17", "apple");
//!     }
//!     Ok(())
//! })
//! .await
//! # }
//! ```
//!
//! A [`Client`] reads and writes keys, and creates everything else: a [`Transaction`], [`Watch`], [`Lease`], [`Lock`],
//! [`Cache`], [`Registration`], [`Job`] or [`Queue`].
//!
//! Invariants: a write is applied at most once, and its [`Error`] says whether it was. A server that would ignore a
//! fence, a consistency level or a commit protocol never receives a request that depends on one.

mod attempts;
mod builder;
mod cache;
mod client;
mod commit;
mod commits;
mod counter;
mod error;
mod feed;
mod job;
mod keys;
mod lease;
mod lock;
mod notification;
mod options;
mod queue;
mod queue_options;
mod queued_task;
#[doc(hidden)]
pub mod raw;
mod registration;
pub mod testing;
mod transaction;
mod watch;
mod worker;

pub use api::ErrorCode;
pub use api::mvccpb::KeyValue;
pub use builder::{Builder, Tls};
pub use bytes::Bytes;
pub use cache::Cache;
pub use client::Client;
pub use counter::Counter;
pub use error::{BoxError, Error, ErrorKind, Outcome};
pub use job::{Job, JobDefinition, NewTask, Progress, TaskResult};
pub use keys::Pages;
pub use lease::Lease;
pub use lock::Lock;
pub use notification::{Changes, Observer};
pub use options::{Ack, CommitProtocol, Consistency};
pub use queue::{Backlog, Queue, Schedule};
pub use queue_options::{Addition, QueueSettings, Times};
pub use queued_task::{FailedTasks, QueuedTask, Select, TaskState, TaskStatus, Tasks};
pub use raw::scan::Scan;
pub use raw::txn::Isolation;
pub use raw::work_stream::Tally;
pub use registration::Registration;
pub use transaction::{SnapshotReader, Transaction};
pub use watch::{Event, Watch};
pub use worker::{Finished, Task};

/// What a binding for another language needs, besides the hidden methods. It may change in any release.
#[doc(hidden)]
pub mod binding {
    pub use crate::attempts::Attempts;
    pub use crate::raw::txn::Read;
    pub use crate::worker::{Ending, Slot};
}

//! The outcome of a commit. A transaction with an id writes a record under that id, atomically with its other writes.
//!
//! Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail. A
//! reported outcome therefore never changes, for at least ten minutes.

use std::fmt;
use std::str::FromStr;

use sinew_client::raw::records::{CommitError, RECORDS};
use sinew_client::raw::requests::random_id;

use crate::store::{Calls, Store, refused};
use crate::{Client, Error};

/// Identifies a transaction, so that its outcome can be queried.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId(String);

impl TxnId {
    /// An id chosen by the caller, which must never have been used. Letters, digits and `-` are safe everywhere.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// A random 128-bit id.
    #[must_use]
    pub fn random() -> Self {
        Self(random_id())
    }

    pub(crate) fn record(&self) -> String {
        format!("{RECORDS}{}", self.0)
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for TxnId {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::new(text))
    }
}

/// The outcome of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Committed at this revision.
    Done(i64),
    /// Not committed, and never will be: it conflicted with another write, or its request was lost.
    NotDone,
    /// The response was lost. If the transaction has an id, query [`Client::outcome`] later.
    Unknown,
}

/// The recorded outcome of an id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recorded {
    /// A transaction was committed under it, at this revision.
    Done(i64),
    /// None was committed under it in the last ten minutes, and one that is in flight will not be. This says nothing
    /// about an older commit, whose record may have expired.
    NotRecently,
}

impl<S: Store> Client<S> {
    /// Queries the outcome of the transaction with this id. A commit that has not arrived yet will fail.
    ///
    /// # Errors
    /// The outcome cannot be determined at the moment, or the user may not read and write the record.
    pub async fn outcome(&self, id: &TxnId) -> Result<Recorded, Error> {
        let outcome = self.records.outcome(&Calls(self.clone()), id.record().into()).await;
        Ok(outcome.map_err(|error| error_of(error, Some(id)))?.map_or(Recorded::NotRecently, Recorded::Done))
    }
}

pub(crate) fn error_of(error: CommitError, id: Option<&TxnId>) -> Error {
    let named = || id.cloned().expect("only a transaction with an id has a record");
    match error {
        CommitError::NotDone | CommitError::Lost(_) => Error::Conflicts(1),
        CommitError::Unknown(_) => Error::Unknown(id.cloned()),
        CommitError::Refused(cause) => refused(cause),
        CommitError::Denied => Error::Denied(named()),
        CommitError::IdUsed(revision) => Error::IdUsed { id: named(), revision },
        CommitError::IdClosed => Error::IdClosed(named()),
        CommitError::TooLarge { guards, writes } => Error::TooLarge { guards, writes },
    }
}

//! Retries a transaction after conflicts, with exponential backoff and a limited number of attempts.

use std::time::Duration;

use sinew_client::raw::txn::{Isolation, back_off};

use crate::outcome::Outcome;
use crate::store::Store;
use crate::transaction::Transaction;
use crate::{Client, Error};

/// The retry policy of a transaction.
#[derive(Debug, Clone, Copy)]
pub struct Retries {
    /// The maximum number of attempts.
    pub tries: u32,
    /// The first backoff; each one may be twice as long as the one before.
    pub pause: Duration,
    /// The maximum backoff.
    pub pause_max: Duration,
    /// The isolation level.
    pub isolation: Isolation,
}

impl Default for Retries {
    fn default() -> Self {
        let (pause, pause_max) = (Duration::from_millis(2), Duration::from_millis(500));
        Self { tries: 20, pause, pause_max, isolation: Isolation::Serializable }
    }
}

impl<S: Store> Client<S> {
    /// Runs `body` in a transaction and commits it. After a conflict `body` runs again on a newer snapshot, so its side
    /// effects must be safe to repeat. Returns the result of `body` from the committed attempt, and the revision.
    ///
    /// A lost response causes [`Error::Unknown`], unless `body` gives each attempt an id, such as
    /// [`TxnId::random`](crate::TxnId::random): the record then shows whether to retry.
    ///
    /// # Errors
    /// An error from `body`, too many conflicts, or an unknown outcome.
    pub async fn run<T>(
        &self,
        retries: Retries,
        body: impl AsyncFn(&mut Transaction<S>) -> Result<T, Error>,
    ) -> Result<(T, i64), Error> {
        let mut pause = retries.pause;
        for _ in 0..retries.tries {
            let mut txn = self.begin_with(retries.isolation).await?;
            let value = body(&mut txn).await?;
            let id = txn.id().cloned();
            match txn.commit().await? {
                Outcome::Done(revision) => return Ok((value, revision)),
                Outcome::Unknown => return Err(Error::Unknown(id)),
                Outcome::NotDone => {}
            }
            back_off(&mut pause, retries.pause_max).await;
        }
        Err(Error::Conflicts(retries.tries))
    }
}

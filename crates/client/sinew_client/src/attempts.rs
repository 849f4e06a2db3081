//! Repeats a transaction until it commits.
//!
//! Invariant: the body runs again only if it is certain that the previous attempt will never be applied.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::error::{Error, ErrorKind, Outcome};
use crate::raw::requests::random;
use crate::transaction::Transaction;

const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

tokio::task_local! {
    /// The clients of the transactions whose bodies are being polled.
    static BODIES: Vec<Client>;
}

/// The attempts of one transaction. The caller runs the body between [`Attempts::begin`] and [`Attempts::finish`].
#[derive(Debug)]
pub struct Attempts {
    client: Client,
    deadline: Instant,
    backoff: Duration,
    count: u32,
}

impl Client {
    /// Runs `body`, and applies its writes atomically and at most once.
    ///
    /// After a conflict, a compaction or a lost request, `body` runs again until the client's timeout, so its other
    /// effects must be safe to repeat. It may write only through its argument: a write through this client fails with
    /// [`ErrorKind::Nested`]. An error from `body` aborts the transaction, and is returned. If the response to the
    /// commit is lost, the outcome is looked up at another member. Dropping the future leaves it unknown.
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
        let mut attempts = Attempts::new(self);
        loop {
            let mut tx = attempts.begin();
            let mut bodies = BODIES.try_with(Vec::clone).unwrap_or_default();
            bodies.push(self.clone());
            let value = match BODIES.scope(bodies, body.clone()(&mut tx)).await {
                Err(error) if !tx.is_interrupted() => return Err(error),
                result => result.ok(),
            };
            if let Some(revision) = attempts.finish(tx).await? {
                return Ok((value.expect("an interrupted attempt is not committed"), revision));
            }
        }
    }
}

impl Attempts {
    /// The timeout starts now.
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), deadline: Instant::now() + client.timeout(), backoff: BACKOFF_MIN, count: 0 }
    }

    /// The transaction for the next run of the body.
    pub fn begin(&self) -> Transaction {
        Transaction::new(&self.client, None)
    }

    /// Commits an attempt unless it is [interrupted](Transaction::is_interrupted), and returns the revision. `None`
    /// means that the body must run again now.
    pub async fn finish(&mut self, mut tx: Transaction) -> Result<Option<i64>, Error> {
        self.count += 1;
        let error = match tx.interruption.take() {
            Some(error) => error,
            None => match tx.commit().await {
                Ok(revision) => return Ok(Some(revision)),
                Err(error) => error,
            },
        };
        if !is_retried(&error) {
            return Err(error);
        }
        if Instant::now() >= self.deadline {
            let error = match error.kind() {
                ErrorKind::Conflict => Error::new(ErrorKind::Conflict, Box::pin(tx.txn.describe_conflict()).await),
                _ => error,
            };
            return Err(error.after_attempts(self.count, self.client.timeout()));
        }
        drop(tx);
        // A random half to all of the backoff, so that conflicting clients do not retry in step.
        sleep(self.backoff.mul_f64(0.5 + (random() >> 12) as f64 / (1u64 << 53) as f64)).await;
        self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        Ok(None)
    }
}

/// Whether the caller is inside the body of a transaction on the same connection.
pub(crate) fn is_in_body(client: &Client) -> bool {
    BODIES.try_with(|bodies| bodies.iter().any(|body| Arc::ptr_eq(&body.shared, &client.shared))).unwrap_or(false)
}

pub(crate) fn is_retried(error: &Error) -> bool {
    error.outcome() == Outcome::NotApplied
        && matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Compacted | ErrorKind::Unavailable)
}

//! Runs a transaction until it commits: again after a conflict, with longer and longer pauses, and not for ever.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use crate::outcome::Outcome;
use crate::store::Store;
use crate::transaction::{Isolation, Transaction};
use crate::{Client, Error};

/// How often a transaction is tried, and how long the pauses are.
#[derive(Debug, Clone, Copy)]
pub struct Retries {
    /// Tries in all.
    pub tries: u32,
    /// The first pause; each one may be twice as long as the one before.
    pub pause: Duration,
    /// The longest pause.
    pub pause_max: Duration,
    /// What must be unchanged.
    pub isolation: Isolation,
}

impl Default for Retries {
    fn default() -> Self {
        let (pause, pause_max) = (Duration::from_millis(2), Duration::from_millis(500));
        Self { tries: 20, pause, pause_max, isolation: Isolation::Serializable }
    }
}

impl<S: Store> Client<S> {
    /// Runs `body` in a transaction and commits it. After a conflict everything begins anew, with a newer snapshot: so
    /// `body` must do nothing outside the transaction that may not happen twice. Answers with what `body` returned in
    /// the try that counts, and the revision.
    ///
    /// A lost answer ends it with [`Error::Unknown`], unless `body` gives each try an id, such as
    /// [`TxnId::random`](crate::TxnId::random): then the record tells whether to try again.
    ///
    /// # Errors
    /// What `body` says, too many conflicts, or an outcome that nobody can tell.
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
            tokio::time::sleep(pause.mul_f64(share())).await;
            pause = (2 * pause).min(retries.pause_max);
        }
        Err(Error::Conflicts(retries.tries))
    }
}

/// Between a half and 1, at random: those who met each other must not meet again.
fn share() -> f64 {
    let random = RandomState::new().hash_one(0u8);
    0.5 + (random >> 12) as f64 / (1u64 << 53) as f64
}

//! Fenced locks and elections. `raw::lock_queue` does the waiting.
//!
//! Invariant: each acquisition has its own lease, so revoking that leaves the queue whatever is still in flight.

use std::ops::Deref;
use std::time::Duration;

use api::mvccpb::KeyValue;
use bytes::Bytes;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::raw::requests::owned;
use crate::raw::{Feature, lock_queue};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

/// A held lock. It dereferences to a [`Client`] whose puts, deletes and transactions fail with
/// [`ErrorKind::FenceLost`] once the lock is lost. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    fenced: Client,
    lease: Lease,
    pair: KeyValue,
}

impl Client {
    /// Waits for a lock, with a TTL of 10 s. Dropping the future leaves the queue. A lock is not reentrant.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.lock_with(name, b"", TTL_DEFAULT).await
    }

    /// Like [`Client::lock`], and publishes a value for [`Client::leader`].
    pub async fn elect(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.lock_with(name, value, TTL_DEFAULT).await
    }

    /// Like [`Client::elect`]. The lock is released `ttl` after this process has died or lost contact with the cluster.
    /// If that happens while it waits, the error is [`ErrorKind::FenceLost`].
    pub async fn lock_with(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Error> {
        let (name, value) = (owned(name), owned(value));
        self.require(Feature::Fences).await?;
        let lease = self.lease(ttl).await?;
        let holder = tokio::select! {
            holder = lock_queue::acquire(self.connection(), &name, lease.id(), value) => {
                holder.map_err(Error::of_read)?
            }
            () = lease.lost() => None,
        };
        let Some(lock_queue::Holder { pair, revision }) = holder.filter(|_| !lease.is_lost()) else {
            let message = format!("the lease or the key was lost while waiting for the lock {}", name.escape_ascii());
            return Err(Error::new(ErrorKind::FenceLost, message));
        };
        self.history().on_received(revision);
        lease.kept.depend_on(pair.key.clone(), pair.create_revision);
        let fenced = self.with_fence(&pair.key, pair.create_revision).locked_in(lease.kept.epoch);
        Ok(Lock { fenced, lease, pair })
    }

    /// The value of the current holder of a lock or an election, if there is one.
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.first_of(lock_queue::first(&owned(name))).await?.map(|pair| pair.value))
    }
}

impl Lock {
    /// The holder's key.
    pub fn key(&self) -> &[u8] {
        &self.pair.key
    }

    /// The fencing token, which grows from holder to holder.
    pub const fn token(&self) -> i64 {
        self.pair.create_revision
    }

    /// Replaces the value that [`Client::leader`] returns.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_leased(self.key(), value, &self.lease).await.map(drop)
    }

    /// Whether the lease of the lock may have ended, or its last renewal has found the key deleted.
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Waits until [`Lock::is_lost`]. Cancel-safe.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Releases the lock. After an error it is released when its TTL has passed.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.revoke().await
    }
}

impl Deref for Lock {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.fenced
    }
}

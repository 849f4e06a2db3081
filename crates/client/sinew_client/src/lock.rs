//! Fenced locks and elections. `raw::lock_queue` does the waiting.
//!
//! Invariant: each acquisition has its own lease, so revoking that leaves the queue whatever is still in flight.

use std::ops::Deref;
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::raw::Feature;
use crate::raw::history::Epoch;
use crate::raw::lock_queue::{self, Acquisition, Deadline, Holder};
use crate::raw::requests::owned;

const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// A request may take this long even if the wait for the lock is shorter.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A held lock. It dereferences to a [`Client`] whose writes fail with [`ErrorKind::FenceLost`] once the lock is
/// lost. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    fenced: Client,
    lease: Lease,
    pair: KeyValue,
}

impl Client {
    /// Waits for a lock, with a TTL of 15 s. Dropping the future leaves the queue. A lock is not reentrant.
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
        let lock = self.lock_until(owned(name), owned(value), ttl, None, std::future::pending()).await?;
        Ok(lock.expect("the wait is never stopped"))
    }

    /// Like [`Client::lock_with`], but fails with [`ErrorKind::Timeout`] if another contender is still ahead after
    /// `wait`, and returns `None` when `stop` completes. It leaves the queue before it returns without the lock.
    #[doc(hidden)]
    pub async fn lock_until(
        &self,
        name: Bytes,
        value: Bytes,
        ttl: Duration,
        wait: Option<Duration>,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        let deadline = wait.and_then(|wait| {
            // Zero means not to wait for a holder, rather than for the cluster.
            let request_timeout_min = if wait.is_zero() { self.timeout() } else { REQUEST_TIMEOUT_MIN };
            Some(Deadline { at: Instant::now().checked_add(wait)?, request_timeout_min })
        });
        let request_timeout = || deadline.map_or(self.timeout(), |it| it.request_timeout().min(self.timeout()));
        self.with_timeout(request_timeout()).require(Feature::Fences).await?;
        // `stop` does not interrupt the grant, whose lease could then not be revoked.
        let lease = self.lease_within(ttl, request_timeout()).await?;
        let waited = tokio::select! {
            biased;
            () = stop => Ok(None),
            holder = self.wait_in_queue(&name, value, &lease, deadline) => holder.map(Some),
        };
        let Ok(Some(Holder { pair, revision })) = waited else {
            let is_outage = waited.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable);
            leave(&lease, if is_outage || lease.is_lost() { Duration::ZERO } else { request_timeout() }).await;
            return waited.map(|_| None);
        };
        self.history().on_received(revision);
        lease.kept.depend_on(pair.key.clone(), pair.create_revision);
        let fenced = self.with_fence(&pair.key, pair.create_revision).locked_in(lease.kept.epoch);
        Ok(Some(Lock { fenced, lease, pair }))
    }

    /// The value of the current holder of a lock or an election, if there is one.
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.holder(&owned(name)).await?.map(|pair| pair.value))
    }

    /// Like [`Client::leader`], with the holder's key and revisions.
    #[doc(hidden)]
    pub async fn holder(&self, name: &[u8]) -> Result<Option<KeyValue>, Error> {
        let oldest = self.read_with_options(lock_queue::first(name)).await?.kvs.pop();
        if oldest.as_ref().is_none_or(|pair| lock_queue::is_contender(name, &pair.key)) {
            return Ok(oldest);
        }
        // The other keys below the name may have large values.
        loop {
            let all = RangeRequest { limit: 0, keys_only: true, ..lock_queue::first(name) };
            let keys = self.read_with_options(all).await?.kvs;
            let Some(holder) = lock_queue::holder(name, &keys) else { return Ok(None) };
            let pair = self.entry(&holder.key).await?;
            if pair.as_ref().is_some_and(|pair| pair.create_revision == holder.create_revision) {
                return Ok(pair);
            }
        }
    }

    async fn wait_in_queue(
        &self,
        name: &[u8],
        value: Bytes,
        lease: &Lease,
        deadline: Option<Deadline>,
    ) -> Result<Holder, Error> {
        let acquisition = tokio::select! {
            acquisition = lock_queue::acquire(self.connection(), name, lease.id(), value, deadline) => {
                acquisition.map_err(Error::of_read)?
            }
            () = lease.lost() => Acquisition::Deleted,
        };
        let name = name.escape_ascii();
        match acquisition {
            Acquisition::Held(holder) if !lease.is_lost() => Ok(holder),
            Acquisition::Held(_) | Acquisition::Deleted => {
                let message = format!("the lease or the key was lost while waiting for the lock {name}");
                Err(Error::new(ErrorKind::FenceLost, message))
            }
            Acquisition::Blocked(ahead) => {
                let remark = if ahead.lease == 0 { ", and has no lease, so it never expires" } else { "" };
                let message =
                    format!("the lock {name} is not free: the key {} is ahead{remark}", ahead.key.escape_ascii());
                Err(Error::new(ErrorKind::Timeout, message))
            }
        }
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

    /// The lease, and the epoch for [`Client::locked_in`].
    #[doc(hidden)]
    pub fn into_lease(self) -> (Lease, Epoch) {
        let epoch = self.lease.kept.epoch;
        (self.lease, epoch)
    }
}

impl Deref for Lock {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.fenced
    }
}

/// Revokes the lease of a contender. That continues in the background if it takes longer than `limit`.
async fn leave(lease: &Lease, limit: Duration) {
    let revocation = lease.revocation();
    let leaving = tokio::spawn(async move {
        if let Err(error) = revocation.await {
            tracing::debug!(%error, "cannot leave the queue of a lock; its key will expire");
        }
    });
    drop(timeout(limit, leaving).await);
}

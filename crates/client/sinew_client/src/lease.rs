//! Leases for applications. `raw::lease` renews them.

use std::time::Duration;

use crate::client::Client;
use crate::error::Error;
use crate::raw::lease::KeptLease;
use crate::raw::{Boxed, Kind};

/// A lease that is renewed in the background, at any member. Dropping it revokes it in the background.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    client: Client,
    pub(crate) kept: KeptLease,
}

impl Client {
    /// Grants a lease, whose keys are deleted at the latest `ttl` after this process has died. The TTL is rounded up to
    /// whole seconds, and to the cluster's minimum.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.lease_within(ttl, self.timeout()).await
    }

    /// Like [`Client::lease`], with another timeout for the grant.
    pub(crate) async fn lease_within(&self, ttl: Duration, timeout: Duration) -> Result<Lease, Error> {
        let ttl_s = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let call = self.with_timeout(timeout).plain_call(Kind::Read);
        let kept = KeptLease::grant(self.connection(), &call, ttl_s).await;
        Ok(Lease { client: self.clone(), kept: kept.map_err(Error::of_read)? })
    }
}

impl Lease {
    /// The ID.
    pub const fn id(&self) -> i64 {
        self.kept.id
    }

    /// The TTL that the cluster has granted.
    pub const fn ttl(&self) -> Duration {
        Duration::from_secs(self.kept.ttl_s.unsigned_abs())
    }

    /// Whether the lease has ended, has not been renewed for a whole TTL, or was granted before a restore.
    pub fn is_lost(&self) -> bool {
        self.kept.is_lost()
    }

    /// Waits until [`Lease::is_lost`]. Cancel-safe.
    pub async fn lost(&self) {
        self.kept.lost().await;
    }

    /// Stops renewing the lease, so that it expires after its TTL. Returns its ID.
    pub fn detach(&self) -> i64 {
        self.kept.detach()
    }

    /// Ends the lease, and deletes its keys. After an error it expires instead.
    pub async fn revoke(self) -> Result<(), Error> {
        self.revocation().await
    }

    /// Like [`Lease::revoke`], for a shared lease. The renewals stop at once.
    #[doc(hidden)]
    pub fn revocation(&self) -> Boxed<'static, Result<(), Error>> {
        let revoking = self.kept.revoke(self.client.timeout());
        Box::pin(async move { revoking.await.map_err(Error::of_write) })
    }
}

//! Leases for applications. `raw::lease` renews them.

use std::time::Duration;

use crate::client::Client;
use crate::error::Error;
use crate::raw::Kind;
use crate::raw::lease::{self, KeptLease};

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
        let ttl_s = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let kept = KeptLease::grant(self.connection(), &self.plain_call(Kind::Read), ttl_s).await;
        Ok(Lease { client: self.clone(), kept: kept.map_err(Error::of_read)? })
    }
}

impl Lease {
    /// The ID.
    pub const fn id(&self) -> i64 {
        self.kept.id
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
    pub fn detach(self) -> i64 {
        self.kept.detach()
    }

    /// Ends the lease, and deletes its keys. After an error it expires instead.
    pub async fn revoke(self) -> Result<(), Error> {
        lease::revoke(self.client.connection(), self.kept.detach()).await.map_err(Error::of_write)
    }
}

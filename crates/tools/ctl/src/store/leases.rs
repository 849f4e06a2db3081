//! Reads the leases of a [`Store`].

use std::collections::{BTreeMap, BTreeSet};

use api::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use super::{Error, Store};

/// Requests for TTLs in flight. The API has no call that returns several.
const TTL_REQUESTS_MAX: usize = 64;

impl Store {
    /// The IDs of all leases. The list reflects every grant and revocation that completed before the call.
    pub(crate) async fn lease_ids(&self) -> Result<BTreeSet<i64>, Error> {
        let list = self.with_link(async |link| {
            // etcd lists the leases from the state of the member, which may lag.
            self.revision_at(link).await?;
            link.call(LeaseLeasesRequest {}).await
        });
        Ok(list.await?.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// The TTL in seconds that each of the leases was granted with. Leases that no longer exist are omitted.
    pub(crate) async fn granted_ttls(&self, ids: impl Iterator<Item = i64>) -> Result<BTreeMap<i64, i64>, Error> {
        let requests = stream::iter(ids).map(async |id| {
            let response = self.call(LeaseTimeToLiveRequest { id, keys: false }).await;
            response.map(|lease| (id, lease.granted_ttl))
        });
        let mut ttls: BTreeMap<i64, i64> = requests.buffer_unordered(TTL_REQUESTS_MAX).try_collect().await?;
        ttls.retain(|_, ttl| *ttl > 0);
        Ok(ttls)
    }
}

//! A client that writes at one endpoint, and sends its next request to another as soon as it has the response.
//!
//! A member may respond before the leader knows that the write is committed. The next request can then overtake the
//! acknowledgement, and must still see the write.
//!
//! Invariant: both connections are open before the write, unless the request to be checked is a login.

use check::history::{Lease, Put, Range, Request, Response, Revision, Watch};
use tokio::time::sleep;

use super::worker::Worker;

/// The steps after which the client moves to other endpoints.
const STEPS_PER_PAIR: u32 = 8;

/// The two connections, and which features the load uses.
pub(crate) struct Overtaker {
    pub(crate) first: Worker,
    pub(crate) second: Worker,
    pub(crate) uses_leases: bool,
    pub(crate) uses_watches: bool,
}

impl Overtaker {
    /// Works until the load is over. There must be several endpoints.
    pub(crate) async fn work(mut self) {
        let endpoints = self.first.shared().endpoints.len() as u64;
        while !self.first.shared().is_over() {
            let node = self.first.below(endpoints);
            let other = (node + 1 + self.first.below(endpoints - 1)) % endpoints;
            self.first.reconnect_to(node);
            self.second.reconnect_to(other);
            self.use_pair(other).await;
        }
    }

    /// Ends at the first request that fails.
    async fn use_pair(&mut self, other: u64) -> Option<()> {
        self.get().await?;
        for _ in 0..STEPS_PER_PAIR {
            sleep(self.first.shared().pace).await;
            match self.first.below(8) {
                _ if self.first.shared().is_over() => break,
                0..3 if self.uses_leases => self.renew().await?,
                3 if self.uses_watches => self.watch().await?,
                4 => {
                    // A new connection logs in, if the client has credentials.
                    self.second.reconnect_to(other);
                    self.put().await?;
                    self.get().await?;
                }
                _ => {
                    self.put().await?;
                    self.get().await?;
                }
            }
        }
        Some(())
    }

    fn range(&self) -> Range {
        Range { key: self.first.shared().key("key/overtaken"), ..Range::default() }
    }

    async fn put(&mut self) -> Option<Revision> {
        let put = Put { key: self.range().key, value: self.first.value(), ..Put::default() };
        let (revision, _) = self.first.call(Request::Put(put)).await?;
        Some(revision)
    }

    async fn get(&mut self) -> Option<()> {
        self.second.call(Request::Range(self.range())).await.map(drop)
    }

    /// Renews a lease just after its grant, and just after its revocation.
    async fn renew(&mut self) -> Option<()> {
        let (_, Response::Lease { id, .. }) = self.first.call(Request::Lease(Lease::Grant { id: 0, ttl: 5 })).await?
        else {
            return None;
        };
        self.second.call(Request::Lease(Lease::KeepAlive { id })).await?;
        self.first.call(Request::Lease(Lease::Revoke { id })).await?;
        self.second.call(Request::Lease(Lease::KeepAlive { id })).await.map(drop)
    }

    async fn watch(&mut self) -> Option<()> {
        let start_revision = self.put().await?;
        self.second.watch_once(Watch { key: self.range().key, start_revision, ..Watch::default() }).await
    }
}

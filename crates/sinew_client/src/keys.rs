//! Reads, lists and writes outside transactions.
//!
//! Invariants: all pages of a list show one revision. A write whose outcome is unknown is not repeated.

use api::ErrorCode;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::options::Consistency;
use crate::raw::requests::{joined, owned, prefix_range, read_key, read_prefix, revision};

/// The keys of one page. A page whose response is too large is requested again with fewer.
const PAGE_KEYS_MAX: i64 = 1000;

/// The keys with a prefix, page by page.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    request: RangeRequest,
    has_more: bool,
}

impl Client {
    /// The value of a key, if it exists.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.entry(key).await?.map(|pair| pair.value))
    }

    /// The value of a key with its revisions, version and lease.
    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        self.first_of(read_key(owned(key))).await
    }

    /// All keys with this prefix at one revision, in key order. It starts again if that revision gets compacted.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        Ok(self.list_with_revision(owned(prefix)).await?.0)
    }

    /// Like [`Client::list`], without holding all keys in memory.
    pub fn pages(&self, prefix: impl AsRef<[u8]>) -> Pages {
        let revision = if let Consistency::Snapshot(revision) = self.options.consistency { revision } else { 0 };
        let request = RangeRequest { limit: PAGE_KEYS_MAX, revision, ..read_prefix(prefix.as_ref()) };
        Pages { client: self.clone(), request, has_more: true }
    }

    /// Writes a key, and returns the revision.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        self.send_put(owned(key), owned(value), 0).await
    }

    /// Writes a key that is deleted when the lease ends, and returns the revision.
    pub async fn put_leased(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: &Lease,
    ) -> Result<i64, Error> {
        self.send_put(owned(key), owned(value), lease.id()).await
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.send_delete((owned(key), Bytes::new())).await? > 0)
    }

    /// Deletes all keys with this prefix atomically, and returns their number.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let range = prefix_range(prefix.as_ref());
        self.send_delete(range).await
    }

    pub(crate) async fn first_of(&self, request: RangeRequest) -> Result<Option<KeyValue>, Error> {
        Ok(self.read(self.options.consistency, request).await.map_err(Error::of_read)?.kvs.into_iter().next())
    }

    /// The revision of the whole store, from a linearizable read of this key.
    pub(crate) async fn current_revision(&self, key: Bytes) -> Result<i64, Error> {
        let response = self.read(Consistency::Strong, RangeRequest { count_only: true, ..read_key(key) }).await;
        Ok(revision(response.map_err(Error::of_read)?.header))
    }

    pub(crate) async fn list_with_revision(&self, prefix: Bytes) -> Result<(Vec<KeyValue>, i64), Error> {
        let deadline = Instant::now() + self.timeout();
        let (mut pages, mut pairs) = (self.pages(&prefix), Vec::new());
        loop {
            match pages.next().await {
                Ok(Some(page)) => pairs.extend(page),
                Ok(None) => return Ok((pairs, pages.revision())),
                Err(error)
                    if error.kind() == ErrorKind::Compacted && !pairs.is_empty() && Instant::now() < deadline =>
                {
                    (pages, pairs) = (self.pages(&prefix), Vec::new());
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn send_put(&self, key: Bytes, value: Bytes, lease: i64) -> Result<i64, Error> {
        let response =
            self.connection().call(&self.write_call(), PutRequest { key, value, lease, ..Default::default() }).await;
        Ok(self.observe(response.map_err(Error::of_write)?.header))
    }

    async fn send_delete(&self, (key, range_end): (Bytes, Bytes)) -> Result<u64, Error> {
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        let response = self.connection().call(&self.write_call(), request).await.map_err(Error::of_write)?;
        self.observe(response.header);
        Ok(response.deleted.unsigned_abs())
    }
}

impl Pages {
    /// The next page, or `None` after the last. It fails with [`ErrorKind::Compacted`] if the revision is compacted.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        if !self.has_more {
            return Ok(None);
        }
        let level = match self.client.options.consistency {
            level if level == Consistency::Strong || self.revision() == 0 => level,
            // After a failover, the member may have to wait for the revision.
            _ => Consistency::Snapshot(self.revision()),
        };
        let page = loop {
            match self.client.read(level, self.request.clone()).await {
                Err(error) if self.request.limit > 1 && error.cause.has_code(ErrorCode::ResponseTooLarge) => {
                    self.request.limit /= 10;
                }
                page => break page.map_err(Error::of_read)?,
            }
        };
        if self.revision() == 0 {
            self.request.revision = revision(page.header);
        }
        self.has_more = page.more;
        let Some(last) = page.kvs.last() else { return Ok(None) };
        self.request.key = joined(&last.key, [0]);
        Ok(Some(page.kvs))
    }

    /// The revision that the pages show, once the first has been read.
    pub const fn revision(&self) -> i64 {
        self.request.revision
    }
}

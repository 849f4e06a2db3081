//! Reads, lists and writes outside transactions.
//!
//! Invariants: all pages of a list show one revision. A write whose outcome is unknown is not repeated.

use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::options::Consistency;
use crate::raw::requests::{owned, prefix_range, read_key, read_prefix, revision};
use crate::raw::scan::{Cursor, Scan};

/// The keys with a prefix, page by page.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    cursor: Cursor,
    revision: i64,
}

impl Client {
    /// The value of a key, if it exists.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Ok(self.entry(key).await?.map(|pair| pair.value))
    }

    /// The value of a key with its revisions, version and lease.
    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.read_with_options(read_key(owned(key))).await?.kvs.pop())
    }

    /// All keys with this prefix at one revision, in key order. It starts again if that revision gets compacted.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        Ok(self.list_with_revision(owned(prefix)).await?.0)
    }

    /// Like [`Client::list`], without holding all keys in memory.
    pub fn pages(&self, prefix: impl AsRef<[u8]>) -> Pages {
        self.scan_pages(Scan::prefix(prefix))
    }

    /// Like [`Client::scan`], without holding all keys in memory.
    pub fn scan_pages(&self, scan: Scan) -> Pages {
        Pages::new(self, scan)
    }

    /// Like [`Client::list`], from one key up to, but excluding, another. The end `b"\0"` means no upper bound.
    pub async fn range(&self, from: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        self.scan(Scan::range(from, end)).await
    }

    /// Like [`Client::list`], with a limit or in reverse.
    pub async fn scan(&self, scan: Scan) -> Result<Vec<KeyValue>, Error> {
        Ok(self.scan_with_revision(scan).await?.0)
    }

    /// The number of keys with this prefix. They are not transferred.
    pub async fn count(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let request = RangeRequest { count_only: true, ..read_prefix(prefix.as_ref()) };
        Ok(self.read_with_options(request).await?.count.unsigned_abs())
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

    /// Reads at this handle's level and revision.
    pub(crate) async fn read_with_options(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let request = RangeRequest { revision: self.options.revision, ..request };
        self.read(self.options.consistency, request).await.map_err(Error::of_read)
    }

    /// The revision of the whole store, from a linearizable read of this key.
    pub(crate) async fn current_revision(&self, key: Bytes) -> Result<i64, Error> {
        let response = self.read(Consistency::Strong, RangeRequest { count_only: true, ..read_key(key) }).await;
        Ok(revision(response.map_err(Error::of_read)?.header))
    }

    pub(crate) async fn list_with_revision(&self, prefix: Bytes) -> Result<(Vec<KeyValue>, i64), Error> {
        self.scan_with_revision(Scan::prefix(prefix)).await
    }

    async fn scan_with_revision(&self, scan: Scan) -> Result<(Vec<KeyValue>, i64), Error> {
        let deadline = Instant::now() + self.timeout();
        let mut pages = Pages::new(self, scan.clone());
        let mut pairs = Vec::new();
        loop {
            match pages.next().await {
                Ok(Some(page)) => pairs.extend(page),
                Ok(None) => return Ok((pairs, pages.revision())),
                Err(error)
                    if error.kind() == ErrorKind::Compacted && !pairs.is_empty() && Instant::now() < deadline =>
                {
                    pages = Pages::new(self, scan.clone());
                    pairs.clear();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes a key with the lease that has this ID, or with none for 0.
    #[doc(hidden)]
    pub async fn send_put(&self, key: Bytes, value: Bytes, lease: i64) -> Result<i64, Error> {
        self.check_not_nested()?;
        let before = self.history().known();
        let response =
            self.connection().call(&self.write_call(), PutRequest { key, value, lease, ..Default::default() }).await;
        let written = revision(response.map_err(Error::of_write)?.header);
        self.history().on_current(before, written);
        Ok(written)
    }

    async fn send_delete(&self, (key, range_end): (Bytes, Bytes)) -> Result<u64, Error> {
        self.check_not_nested()?;
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        let response = self.connection().call(&self.write_call(), request).await.map_err(Error::of_write)?;
        self.on_response(response.header);
        Ok(response.deleted.unsigned_abs())
    }
}

impl Pages {
    fn new(client: &Client, scan: Scan) -> Self {
        let revision = match (client.options.revision, client.options.consistency) {
            (0, Consistency::Snapshot(revision)) | (revision, _) => revision,
        };
        Self { client: client.clone(), cursor: Cursor::new(scan), revision }
    }

    /// The next page, or `None` after the last. It fails with [`ErrorKind::Compacted`] if the revision is compacted.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        let level = match self.client.options.consistency {
            level if level == Consistency::Strong || self.revision() == 0 => level,
            // After a failover, the member may have to wait for the revision.
            _ => Consistency::Snapshot(self.revision()),
        };
        let page = loop {
            let Some(request) = self.cursor.request() else { return Ok(None) };
            match self.client.read(level, RangeRequest { revision: self.revision, ..request }).await {
                Ok(page) => break page,
                Err(error) => self.cursor.on_error(error).map_err(Error::of_read)?,
            }
        };
        // In another history, the revision would name another state.
        self.client = self.client.pinned();
        if self.revision == 0 {
            self.revision = revision(page.header);
        }
        self.cursor.on_page(&page);
        Ok(Some(page.kvs).filter(|pairs| !pairs.is_empty()))
    }

    /// Whether [`Pages::next`] would send a request.
    #[doc(hidden)]
    pub fn has_more(&self) -> bool {
        self.cursor.request().is_some()
    }

    /// The revision that the pages show, once the first has been read.
    pub const fn revision(&self) -> i64 {
        self.revision
    }
}

//! A range stream over remote partitions: the counterpart of [`mvcc::RangeStream`].
//!
//! Invariant: the chunks together equal the range at one revision. If that revision is compacted before a later page is
//! read, the stream fails, because it cannot take back the chunks that it has returned.

use base::Revision;
use bytes::Bytes;
use mvcc::{Chunk, ChunkEnd, KeyValue, RangeRequest, Reject, stored_bytes};

use super::host::{Error, RemoteReadHost};
use super::merge::Merge;

/// A range stream in progress.
#[derive(Debug)]
pub struct Stream {
    merge: Merge,
    /// Pairs that no chunk has returned yet.
    remaining: u64,
    /// The pair that did not fit into the last chunk.
    deferred: Option<KeyValue>,
    /// Taken by the last chunk.
    end: Option<ChunkEnd>,
}

impl Stream {
    pub(super) fn new(merge: Merge, request: &RangeRequest) -> Self {
        let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        let pairs = if request.count_only { 0 } else { merge.count };
        let count = i64::try_from(merge.count).unwrap_or(i64::MAX);
        let end = ChunkEnd { revision: merge.header.revision, more: pairs > limit, count };
        Self { merge, remaining: pairs.min(limit), deferred: None, end: Some(end) }
    }

    /// The revision for the header. The pairs are read at it, unless the request names another.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.merge.header.revision
    }

    /// The next chunk: at most `keys_max` pairs of `bytes_max` stored bytes, but at least one pair; none after the end.
    pub async fn chunk<H: RemoteReadHost>(
        &mut self,
        host: &H,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<Option<Chunk>, Error<H::Error>> {
        if self.end.is_none() {
            return Ok(None);
        }
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while self.remaining > 0 && kvs.len() < keys_max.max(1) {
            let kv = self.next(host).await?;
            bytes += stored_bytes(&kv);
            if bytes > bytes_max && !kvs.is_empty() {
                // The last pair of a page would keep all of it in memory, without a reservation.
                let key = Bytes::copy_from_slice(&kv.key);
                self.deferred = Some(KeyValue { key, value: Bytes::copy_from_slice(&kv.value), ..kv });
                break;
            }
            kvs.push(kv);
            self.remaining -= 1;
        }
        Ok(Some(Chunk { kvs, end: if self.remaining == 0 { self.end.take() } else { None } }))
    }

    async fn next<H: RemoteReadHost>(&mut self, host: &H) -> Result<KeyValue, Error<H::Error>> {
        if let Some(kv) = self.deferred.take() {
            return Ok(kv);
        }
        match self.merge.next(host, i64::try_from(self.remaining).unwrap_or(i64::MAX)).await {
            Err(Error::Overtaken) => Err(Error::Rejected(Reject::Compacted)),
            next => next?.ok_or(Error::Mismatched("count")),
        }
    }
}

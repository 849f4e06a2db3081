//! Reads the keys of a [`Store`] or a snapshot file at one revision, in pages of bounded size.

use std::cmp::Ordering;
use std::collections::VecDeque;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use connect::client::describe;
use connect::server_error::ServerError;
use prost::Message as _;
use tonic::Code;

use super::{Error, LimitWait, Store};
use crate::snapshot::SnapshotKeys;

/// As both the key and the end of a range, this selects every key.
pub(crate) const ALL_KEYS: Bytes = Bytes::from_static(&[0]);

/// The size that pages are adjusted to.
const PAGE_BYTES: usize = 8 * 1024 * 1024;
/// The keys of the first page. So many of the largest values fit in a response.
const PAGE_KEYS_FIRST: usize = 32;
/// The most keys in a page. etcd counts the remaining keys for each page, so small pages are slow.
const PAGE_KEYS_MAX: usize = 10_000;

/// Where pages are read from.
pub(crate) enum PageSource<'a> {
    Store(&'a Store),
    /// A store whose rate limits may apply to the user.
    Limited(&'a LimitWait<'a>),
    File(&'a dyn SnapshotKeys),
}

impl PageSource<'_> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        match self {
            Self::Store(store) => store.call(request).await,
            Self::Limited(store) => store.range(request).await,
            Self::File(file) => {
                file.range(request).map_err(|status| Error::Rejected { message: describe(&status), status })
            }
        }
    }
}

/// The keys of a range in ascending order.
pub(crate) struct Pages<'a> {
    source: PageSource<'a>,
    revision: i64,
    range_end: Bytes,
    /// The first key of the next page; `None` after the last page.
    next: Option<Bytes>,
    limit: usize,
    /// The keys that were read and not yet taken.
    pub(crate) keys: VecDeque<KeyValue>,
    /// The number of keys at the revision; known after the first page.
    pub(crate) total: Option<i64>,
}

impl<'a> Pages<'a> {
    /// All keys of a store.
    pub(crate) fn new(store: &'a Store, revision: i64) -> Self {
        Self::of_range(PageSource::Store(store), revision, (ALL_KEYS, ALL_KEYS))
    }

    /// The keys that a key and a range end select.
    pub(crate) fn of_range(source: PageSource<'a>, revision: i64, (key, range_end): (Bytes, Bytes)) -> Self {
        Self {
            source,
            revision,
            range_end,
            next: Some(key),
            limit: PAGE_KEYS_FIRST,
            keys: VecDeque::new(),
            total: None,
        }
    }

    /// Reads the next page if all keys were taken. Afterwards `keys` is empty only at the end.
    pub(crate) async fn fill(&mut self) -> Result<(), Error> {
        while let Some(key) = self.next.clone().filter(|_| self.keys.is_empty()) {
            let (limit, revision) = (self.limit as i64, self.revision);
            let request =
                RangeRequest { key, range_end: self.range_end.clone(), limit, revision, ..RangeRequest::default() };
            let page = match self.source.range(request).await {
                Err(error) if self.limit > 1 && may_be_too_large(&error) => {
                    self.limit = self.limit.div_ceil(16);
                    continue;
                }
                page => page?,
            };
            let key_bytes = page.encoded_len().div_ceil(page.kvs.len().max(1)).max(1);
            self.limit = (PAGE_BYTES / key_bytes).clamp(1, PAGE_KEYS_MAX.min(self.limit * 4));
            self.next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat().into());
            self.total.get_or_insert(page.count);
            self.keys = page.kvs.into();
        }
        Ok(())
    }
}

/// A key as each of two sources has it. At least one does.
type Pair = (Option<KeyValue>, Option<KeyValue>);

/// The keys of two sources, merged in ascending order.
pub(crate) struct Pairs<'a>(Pages<'a>, Pages<'a>);

impl<'a> Pairs<'a> {
    /// Reads the first pages, and returns the number of keys in each source too.
    pub(crate) async fn open(mut one: Pages<'a>, mut other: Pages<'a>) -> Result<(Self, [u64; 2]), Error> {
        tokio::try_join!(one.fill(), other.fill())?;
        let totals = [one.total, other.total].map(|total| total.map_or(0, i64::unsigned_abs));
        Ok((Self(one, other), totals))
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Pair>, Error> {
        let Self(one, other) = self;
        if one.keys.is_empty() || other.keys.is_empty() {
            tokio::try_join!(one.fill(), other.fill())?;
        }
        let order = match (one.keys.front(), other.keys.front()) {
            (None, None) => return Ok(None),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(first), Some(second)) => first.key.cmp(&second.key),
        };
        Ok(Some((one.keys.pop_front_if(|_| order.is_le()), other.keys.pop_front_if(|_| order.is_ge()))))
    }
}

/// The client reports an oversized response as `OutOfRange`. A server refuses to build one, or times out.
fn may_be_too_large(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_))
        || error.code() == Some(Code::OutOfRange) && !error.is(ServerError::Compacted)
}

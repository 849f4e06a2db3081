//! The key browser: pages of keys and directories, one value, and the history of a key.
//!
//! Invariant: the values that a request reads and returns are bounded, however large they are in the store.

use std::sync::Arc;

use base::Revision;
use bytes::Bytes;
use member::errors::Error;
use member::request::{Context, Reader, RequestPath};
use member::state::MemberState;
use mvcc::{EventBudget, KeyValue, RangeRequest, Reject, Span, end_of_prefix};
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{base64, id, preview, read_bytes, read_revision};
use super::session::Interval;

const PAGE_KEYS: usize = 50;
const PAGE_KEYS_MAX: usize = 200;
/// A page ends once this much has been read.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// How much of a value is returned in a list.
const PREVIEW_BYTES_MAX: usize = 256;
/// How much of a single value is returned.
const VALUE_BYTES_MAX: usize = 64 << 10;
const VERSIONS_MAX: usize = 20;
/// The number of revisions that a search for a deletion covers at least.
const SEARCH_REVISIONS_MIN: i64 = 10_000;
/// Beyond those, it takes no more steps than this. It examines the events of all keys in the partition.
const SEARCH_STEPS_MAX: usize = 24;
/// The part of a search that runs without yielding to other clients.
const SEARCH_STEP: EventBudget = EventBudget { events_max: 2_000, bytes_max: 1 << 20 };

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ListRequest {
    #[serde(deserialize_with = "read_bytes")]
    prefix: Bytes,
    #[serde(deserialize_with = "read_bytes")]
    from: Bytes,
    limit: Option<usize>,
    directories: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyRequest {
    #[serde(deserialize_with = "read_bytes")]
    key: Bytes,
    #[serde(default, deserialize_with = "read_revision")]
    revision: Revision,
}

/// A page of keys that is being filled.
#[derive(Default)]
struct Page {
    limit: usize,
    /// The length of the prefix, if the keys below it are grouped into directories.
    grouped_from: Option<usize>,
    pairs: Vec<Value>,
    directories: Vec<Bytes>,
    bytes: usize,
    /// The first key that did not fit.
    next: Option<Bytes>,
}

impl Page {
    fn entries(&self) -> usize {
        self.pairs.len() + self.directories.len()
    }

    /// The key up to the first slash after the prefix. A slash at the start of a key ends no directory.
    fn directory_of(&self, key: &Bytes) -> Option<Bytes> {
        let start = self.grouped_from?.max(1);
        let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
        Some(key.slice(..=start + slash))
    }

    /// Adds a key or its directory, or sets `next` if the page is full.
    fn add(&mut self, found: &KeyValue) {
        let is_full = self.entries() == self.limit || self.bytes >= PAGE_BYTES_MAX;
        self.bytes += found.key.len() + found.value.len();
        match self.directory_of(&found.key) {
            Some(directory) if self.directories.last() == Some(&directory) => {}
            _ if is_full => self.next = Some(found.key.clone()),
            Some(directory) => self.directories.push(directory),
            None => self.pairs.push(pair(found, PREVIEW_BYTES_MAX)),
        }
    }
}

/// Reads keys on behalf of a user.
pub(super) struct Keys {
    state: Arc<MemberState>,
    reader: Arc<Reader>,
}

impl Keys {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), reader: Arc::clone(&path.reader) }
    }

    pub(super) async fn list(
        &self,
        context: &Context,
        readable: &[Interval],
        ListRequest { prefix, from, limit, directories }: ListRequest,
    ) -> Result<Value, Error> {
        let limit = limit.unwrap_or(PAGE_KEYS);
        if !(1..=PAGE_KEYS_MAX).contains(&limit) {
            return Err(Error::invalid(format!("sinew: limit must be between 1 and {PAGE_KEYS_MAX}")));
        }
        let wanted = Interval::of(Span::new((&prefix).max(&from), &end_of_prefix(&prefix)));
        let intervals: Vec<_> = readable.iter().filter_map(|keys| keys.intersect(&wanted)).collect();
        let (serializable, mut page) =
            (self.is_stale(), Page { limit, grouped_from: directories.then_some(prefix.len()), ..Page::default() });
        let (mut count, mut revision) = (from.is_empty().then_some(0), None);
        for interval in intervals {
            let range = RangeRequest { serializable, ..interval.range() };
            // Later pages need only the revision, and one key is enough for that.
            let range_end = if count.is_some() { range.range_end.clone() } else { Bytes::new() };
            let counting = RangeRequest { count_only: true, range_end, ..range.clone() };
            let counted = self.reader.range(context, counting).await?.response;
            count = count.map(|count| count + counted.result.count);
            revision.get_or_insert(counted.revision);
            if page.next.is_none() {
                self.fill(context, range, &mut page).await?;
            }
        }
        Ok(json!({
            "pairs": page.pairs,
            "directories": page.directories.iter().map(|directory| base64(directory)).collect::<Value>(),
            "next": page.next.as_deref().map(base64),
            "count": count,
            "revision": revision.map_or_else(|| self.state.stores.revision(), Ok)?.0.to_string(),
            "stale": serializable,
        }))
    }

    pub(super) async fn value(&self, context: &Context, request: KeyRequest) -> Result<Value, Error> {
        let is_stale = self.is_stale();
        let (_, found) = self.get(context, &request.key, request.revision, is_stale).await?;
        Ok(json!({
            "pair": found.map(|found| pair(&found, VALUE_BYTES_MAX)),
            "partition": self.state.stores.routing.get().map().partition_of(&request.key).0,
            "stale": is_stale,
        }))
    }

    /// Walks back from each version to the revision before it.
    pub(super) async fn history(&self, context: &Context, request: KeyRequest) -> Result<Value, Error> {
        let KeyRequest { key, revision: mut at } = request;
        let (is_stale, mut versions) = (self.is_stale(), Vec::new());
        let floor = self.state.stores.held_state()?.compacted;
        let is_compacted = loop {
            let (revision, version) = match self.last_change(context, &key, at, floor, is_stale).await {
                Err(Error::Rejected(Reject::Compacted)) => break true,
                change => change?,
            };
            at = Revision(revision.0 - 1);
            let is_search_over = version.is_none();
            versions.extend(version.map(|pair| json!({ "revision": revision.0.to_string(), "pair": pair })));
            if is_search_over || at.0 < 1 || versions.len() == VERSIONS_MAX {
                break at < floor;
            }
        };
        let next = (!is_compacted && at.0 > 0).then(|| at.0.to_string());
        Ok(json!({ "versions": versions, "next": next, "compacted": is_compacted, "stale": is_stale }))
    }

    /// The revision of the key's last change up to `at`, with its pair, or with null for a deletion. If the search
    /// finds none, this is the oldest revision that it has covered.
    async fn last_change(
        &self,
        context: &Context,
        key: &Bytes,
        at: Revision,
        floor: Revision,
        is_stale: bool,
    ) -> Result<(Revision, Option<Value>), Error> {
        let (current, found) = self.get(context, key, at, is_stale).await?;
        if let Some(found) = found {
            return Ok((found.mod_revision, Some(pair(&found, PREVIEW_BYTES_MAX))));
        }
        // Events can be read only in ascending order, and revisions may have large gaps. So the search goes back in
        // windows of increasing width.
        let (mut last, mut width, mut steps) = (if at.0 > 0 { at } else { current }, SEARCH_REVISIONS_MIN, 0);
        let floor = floor.max(Revision(1));
        loop {
            let first = Revision(last.0.saturating_sub(width)).max(floor);
            let (mut from, mut deleted) = (first, None);
            while from <= last {
                steps += 1;
                if steps > SEARCH_STEPS_MAX && width > SEARCH_REVISIONS_MIN {
                    return Ok((Revision(last.0 + 1), None));
                }
                let page = self.reader.key_history(context, key, from, SEARCH_STEP).await?;
                deleted = page.changes.iter().map(|change| change.revision).rfind(|found| *found <= last).or(deleted);
                if page.next > page.current {
                    break;
                }
                from = page.next;
                tokio::task::yield_now().await;
            }
            if deleted.is_some() || first == floor {
                return Ok((deleted.unwrap_or(first), deleted.map(|_| Value::Null)));
            }
            (last, width) = (Revision(first.0 - 1), width.saturating_mul(4));
        }
    }

    /// The current revision, and the pair at `revision`.
    async fn get(
        &self,
        context: &Context,
        key: &Bytes,
        revision: Revision,
        serializable: bool,
    ) -> Result<(Revision, Option<KeyValue>), Error> {
        let request = RangeRequest { key: key.clone(), revision, serializable, ..RangeRequest::default() };
        let mut response = self.reader.range(context, request).await?.response;
        Ok((response.revision, response.result.kvs.pop()))
    }

    /// Seeks past a directory that continues beyond a chunk, so the work does not depend on the directory's size.
    async fn fill(&self, context: &Context, range: RangeRequest, page: &mut Page) -> Result<(), Error> {
        let mut cursor = self.reader.open_cursor(context.clone(), range.clone()).await?;
        while let Some((rest, chunk)) = self.reader.next_chunk(cursor, page.limit + 1 - page.entries()).await? {
            for found in &chunk.kvs {
                page.add(found);
                if page.next.is_some() {
                    return Ok(());
                }
            }
            let last = chunk.kvs.last().filter(|_| chunk.end.is_none());
            let Some(directory) = last.and_then(|last| page.directory_of(&last.key)) else {
                cursor = rest;
                continue;
            };
            let key = end_of_prefix(&directory);
            if range.range_end[..] != [0] && key >= range.range_end {
                break;
            }
            // Its permit may be the one that the next cursor needs.
            drop(rest);
            cursor = self.reader.open_cursor(context.clone(), RangeRequest { key, ..range.clone() }).await?;
        }
        Ok(())
    }

    /// Whether this member can serve only its local state.
    fn is_stale(&self) -> bool {
        self.state.node_status.is_learner() || !self.state.node_status.has_leader()
    }
}

fn pair(pair: &KeyValue, value_bytes_max: usize) -> Value {
    json!({
        "key": base64(&pair.key),
        "value": preview(&pair.value, value_bytes_max),
        "value_bytes": pair.value.len(),
        "create_revision": pair.create_revision.0.to_string(),
        "mod_revision": pair.mod_revision.0.to_string(),
        "version": pair.version,
        "lease": id(pair.lease.0.cast_unsigned()),
    })
}

//! The stored state that a transaction reads.
//!
//! Invariant: everything that was observed is true at the revision. After a compaction, the snapshot moves only to a
//! revision at which that still holds, so the transaction cannot notice the move.

use std::collections::BTreeMap;

use api::ErrorCode;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, RangeRequest, RangeResponse, ResponseHeader, TxnRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;

use super::CallError;
use super::records::{Purpose, Store};
use super::requests::{op, pairs, read_key, revision};
use super::scan::{Cursor, PAGE_KEYS_MAX, Scan};
use super::server_error::ServerError;
use super::spans::{Span, Spans};

/// Stored pairs, by their keys.
pub(super) type Pairs = BTreeMap<Bytes, KeyValue>;

/// Whether a read needs the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fields {
    All,
    KeysOnly,
}

/// The results of reads.
#[derive(Debug, Clone, Default)]
pub(super) struct Reads {
    /// When each key was last changed; 0 if it does not exist.
    pub(super) keys: BTreeMap<Bytes, i64>,
    /// Ranges in which no key may appear or change.
    pub(super) spans: Spans,
}

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// It is 0 before the first read.
    pub(super) revision: i64,
    /// What the application has read, with or without a guard.
    pub(super) observed: Reads,
    /// The pairs that those reads have found, so that no key is requested twice.
    pub(super) values: Pairs,
}

impl Reads {
    /// Adds that a read of these keys and spans has found exactly these pairs.
    pub(super) fn add(&mut self, keys: &[Bytes], spans: &[Span], found: &Pairs) {
        self.keys.extend(keys.iter().map(|key| (key.clone(), 0)));
        self.keys.extend(found.values().map(|pair| (pair.key.clone(), pair.mod_revision)));
        for span in spans {
            self.spans.add(span.clone());
        }
    }

    /// The conditions that nothing of this has changed since the revision.
    pub(super) fn guards(&self, revision: i64) -> Vec<Compare> {
        let modified = |key: &Bytes, range_end: Bytes, result: CompareResult, revision| Compare {
            key: key.clone(),
            range_end,
            result: result.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
        };
        let newer = revision.saturating_add(1);
        // The guard of a range does not detect deletes, so each key has its own.
        let keys = self.keys.iter().map(|(key, at)| modified(key, Bytes::new(), CompareResult::Equal, *at));
        let spans = self.spans.all().iter();
        keys.chain(spans.map(|span| modified(&span.start, span.end.clone(), CompareResult::Less, newer))).collect()
    }

    /// A key that fails one of those conditions now.
    pub(super) async fn changed_key(&self, store: &impl Store, revision: i64) -> Result<Option<Bytes>, CallError> {
        let keys: Vec<_> = self.keys.keys().cloned().collect();
        let found = Snapshot::default().fetch(store, &keys, Fields::KeysOnly).await?;
        let has_changed = |key: &Bytes| found.get(key).map_or(0, |pair| pair.mod_revision) != self.keys[key];
        if let Some(key) = keys.into_iter().find(has_changed) {
            return Ok(Some(key));
        }
        for Span { start, end } in self.spans.all().iter().cloned() {
            let min_mod_revision = revision.saturating_add(1);
            let newer = RangeRequest { range_end: end, min_mod_revision, limit: 1, keys_only: true, ..read_key(start) };
            if let Some(pair) = store.range(newer).await?.kvs.pop() {
                return Ok(Some(pair.key));
            }
        }
        Ok(None)
    }
}

impl Snapshot {
    pub(super) async fn range(
        &mut self,
        store: &impl Store,
        request: RangeRequest,
    ) -> Result<RangeResponse, CallError> {
        let response = store.range(RangeRequest { revision: self.revision, ..request }).await?;
        self.on_header(response.header);
        Ok(response)
    }

    /// The stored pairs that a scan selects.
    pub(super) async fn scan(&mut self, store: &impl Store, scan: Scan, fields: Fields) -> Result<Pairs, CallError> {
        let mut cursor = Cursor::new(scan);
        let mut found = Pairs::new();
        while let Some(request) = cursor.request() {
            match self.range(store, RangeRequest { keys_only: fields == Fields::KeysOnly, ..request }).await {
                Ok(page) => {
                    cursor.on_page(&page);
                    found.extend(page.kvs.into_iter().map(|pair| (pair.key.clone(), pair)));
                }
                Err(error) => cursor.on_error(error)?,
            }
        }
        Ok(found)
    }

    /// The stored pairs with these keys, in as few requests as the server allows.
    pub(super) async fn fetch(
        &mut self,
        store: &impl Store,
        mut keys: &[Bytes],
        fields: Fields,
    ) -> Result<Pairs, CallError> {
        let mut found = Pairs::new();
        let mut batch_keys = PAGE_KEYS_MAX;
        while !keys.is_empty() {
            let (batch, rest) = keys.split_at(batch_keys.min(keys.len()));
            match self.fetch_batch(store, batch, fields).await {
                Ok(stored) => {
                    found.extend(stored.into_iter().map(|pair| (pair.key.clone(), pair)));
                    keys = rest;
                }
                Err(error) if batch.len() > 1 && is_too_large(&error) => batch_keys = batch.len() / 2,
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// After a compaction, moves to the current revision if the earlier reads have the same results there. The failed
    /// read can then be repeated. Otherwise this returns its error.
    pub(super) async fn recover(&mut self, store: &impl Store, error: CallError) -> Result<(), CallError> {
        if error.cause.server_error() != Some(ServerError::Compacted) {
            return Err(error);
        }
        let Reads { keys, spans } = &self.observed;
        let single: Vec<_> = keys.keys().filter(|key| !spans.contains(key)).cloned().collect();
        let mut current = Self::default();
        let mut found = current.fetch(store, &single, Fields::KeysOnly).await?;
        for span in spans.all() {
            found.extend(current.scan(store, Scan::of(span.clone()).limit(keys.len() + 1), Fields::KeysOnly).await?);
        }
        let earlier = keys.iter().filter(|(_, at)| **at != 0);
        if earlier.ne(found.iter().map(|(key, pair)| (key, &pair.mod_revision))) {
            return Err(error);
        }
        self.revision = current.revision;
        Ok(())
    }

    async fn fetch_batch(
        &mut self,
        store: &impl Store,
        keys: &[Bytes],
        fields: Fields,
    ) -> Result<Vec<KeyValue>, CallError> {
        let keys_only = fields == Fields::KeysOnly;
        if let [key] = keys {
            return Ok(self.range(store, RangeRequest { keys_only, ..read_key(key.clone()) }).await?.kvs);
        }
        let mut request = TxnRequest::default();
        for key in keys {
            let read = RangeRequest { revision: self.revision, keys_only, ..read_key(key.clone()) };
            request.success.push(op(Request::RequestRange(read)));
        }
        let response = store.txn(Purpose::Read, request).await?;
        self.on_header(response.header);
        Ok(pairs(&response).cloned().collect())
    }

    fn on_header(&mut self, header: Option<ResponseHeader>) {
        if self.revision == 0 {
            self.revision = revision(header);
        }
    }
}

fn is_too_large(error: &CallError) -> bool {
    matches!(
        error.cause.server_error(),
        Some(
            ServerError::TooManyOperations
                | ServerError::RequestTooLarge
                | ServerError::Own(ErrorCode::ResponseTooLarge | ErrorCode::ReadTooLarge)
        )
    )
}

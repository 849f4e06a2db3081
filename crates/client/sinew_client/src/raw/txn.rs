//! An open transaction: reads at one revision, writes buffered in memory, and the request that commits them.
//!
//! Invariant: all reads show one snapshot, with the transaction's own writes on top. The request succeeds only if
//! every guarded read is unchanged; or, under snapshot isolation, everything that is written.

use std::collections::BTreeMap;
use std::slice;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use api::mvccpb::KeyValue;
use api::sinew::v1::TaskAddition;
use bytes::Bytes;
use tonic::Code;

use super::CallError;
use super::records::{CommitError, Purpose, Record, Records, Store, refusal_code};
use super::requests::{op, revision};
use super::scan::Scan;
use super::snapshot::{Fields, Pairs, Reads, Snapshot};
use super::spans::{Span, Spans};
use super::writes::{Writes, delete, deleted_span};

/// Every server accepts this many writes, also with the result of a task.
const WRITES_ALWAYS_ACCEPTED: usize = 60;

/// What must be unchanged for a transaction to commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Everything that it read, as if transactions ran one after another.
    #[default]
    Serializable,
    /// Everything that it writes. Two transactions may each miss the other's write (write skew).
    Snapshot,
}

/// Whether a concurrent change of what a read covers is a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// It is.
    Guarded,
    /// It is not.
    Unguarded,
}

/// A transaction that reads from one snapshot, and whose writes are invisible to others until it commits.
#[derive(Debug)]
pub struct Txn<S> {
    pub(crate) store: S,
    isolation: Isolation,
    snapshot: Snapshot,
    guarded: Reads,
    writes: Writes,
    /// The conditions of the last request.
    sent: Reads,
}

impl<S: Store> Txn<S> {
    /// Begins a transaction whose first read takes the snapshot.
    pub fn new(store: S, isolation: Isolation) -> Self {
        Self {
            store,
            isolation,
            snapshot: Snapshot::default(),
            guarded: Reads::default(),
            writes: Writes::default(),
            sent: Reads::default(),
        }
    }

    /// Begins a transaction at the current revision.
    pub async fn begin(store: S, isolation: Isolation) -> Result<Self, CallError> {
        // It names no key, so it needs no permission. Without the nesting etcd would respond from possibly stale state.
        let read = TxnRequest { success: vec![op(Request::RequestTxn(TxnRequest::default()))], ..Default::default() };
        let header = store.txn(Purpose::Read, read).await?.header;
        let snapshot = Snapshot { revision: revision(header), ..Snapshot::default() };
        Ok(Self { snapshot, ..Self::new(store, isolation) })
    }

    /// The revision that is read.
    pub const fn snapshot(&self) -> i64 {
        self.snapshot.revision
    }

    /// The value of a key, if it exists.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, CallError> {
        Ok(self.get_many(slice::from_ref(&key), Read::Guarded).await?.pop().flatten().map(|pair| pair.value))
    }

    /// All pairs from one key up to, but excluding, another. An end of a single zero byte means no upper bound, and an
    /// empty one selects the single key.
    pub async fn range(&mut self, from: Bytes, end: Bytes) -> Result<Vec<(Bytes, Bytes)>, CallError> {
        let span = if end.is_empty() && !from.is_empty() { Span::of_key(&from) } else { Span::new(from, end) };
        let pairs = self.scan(Scan::of(span), Read::Guarded).await?;
        Ok(pairs.into_iter().map(|pair| (pair.key, pair.value)).collect())
    }

    /// The pair of each key, if it exists. One that this transaction has written has no revisions.
    pub(crate) async fn get_many(&mut self, keys: &[Bytes], read: Read) -> Result<Vec<Option<KeyValue>>, CallError> {
        let unwritten: Vec<_> = keys.iter().filter(|key| !self.writes.contains(key)).cloned().collect();
        let (known, unread): (Vec<_>, Vec<_>) =
            unwritten.iter().cloned().partition(|key| self.snapshot.observed.keys.contains_key(key));
        let mut stored = match self.snapshot.fetch(&self.store, &unread, Fields::All).await {
            Ok(stored) => stored,
            Err(error) => {
                self.recover(error).await?;
                self.snapshot.fetch(&self.store, &unread, Fields::All).await?
            }
        };
        stored.extend(known.into_iter().filter_map(|key| Some((key.clone(), self.snapshot.values.get(&key)?.clone()))));
        let pair = |key: &Bytes| stored.get(key).cloned().or_else(|| self.writes.put_of(key).map(uncommitted));
        let pairs = keys.iter().map(pair).collect();
        self.record(read, &unwritten, &[], stored);
        Ok(pairs)
    }

    /// The pairs that a scan selects. If it reaches its limit, the keys beyond the last one count as not read.
    pub(crate) async fn scan(&mut self, scan: Scan, read: Read) -> Result<Vec<KeyValue>, CallError> {
        if scan.limit == 0 {
            return Ok(Vec::new());
        }
        let mut stored = match self.scan_stored(&scan).await {
            Ok(stored) => stored,
            Err(error) => {
                self.recover(error).await?;
                self.scan_stored(&scan).await?
            }
        };
        let visible = merge(&scan, &stored, &self.writes);
        let mut covered = scan.span;
        if let Some(KeyValue { key: last, .. }) = visible.get(scan.limit - 1) {
            // In ascending order, the last key needs only its own guard.
            covered = if scan.is_reverse { Span::new(last.clone(), covered.end) } else { covered.before(last) };
            stored.retain(|key, _| key == last || covered.contains(key));
        }
        let spans = self.writes.cleared.gaps(&covered);
        self.record(read, &[], &spans, stored);
        Ok(visible)
    }

    /// Reads from the snapshot. The result is only a hint: neither the commit nor a move of the snapshot checks it.
    pub(crate) async fn read_unguarded(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, CallError> {
        match self.snapshot.range(&self.store, request.clone()).await {
            Ok(response) => Ok(response.kvs),
            Err(error) => {
                self.recover(error).await?;
                Ok(self.snapshot.range(&self.store, request).await?.kvs)
            }
        }
    }

    /// Writes a value when the transaction commits.
    pub fn put(&mut self, put: PutRequest) {
        self.writes.put(put);
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: Bytes) {
        self.writes.delete(key);
    }

    /// Deletes the keys that are in a range when the transaction commits.
    pub fn delete_range(&mut self, from: Bytes, end: Bytes) {
        self.writes.clear(Span::new(from, end));
    }

    /// Adds a task to a queue when the transaction commits.
    pub(crate) fn add_task(&mut self, addition: &TaskAddition) {
        self.writes.add_task(addition.clone());
    }

    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Writes the record of an application's ID with the commit, which conflicts if that exists by then.
    pub(crate) fn set_id(&mut self, key: Bytes, lease: i64) {
        self.writes.ids.insert(key, lease);
    }

    /// Deletes key by key in the ranges that the user may write only in part. Returns whether there are any.
    pub(crate) async fn narrow_denied_deletes(&mut self) -> Result<bool, CallError> {
        let mut permitted = Spans::default();
        let mut denied = Vec::new();
        for span in self.writes.cleared.all().iter().cloned() {
            // The server also checks the permissions of a branch that cannot run.
            let probe = TxnRequest { failure: vec![delete(&span.start, &span.end)], ..Default::default() };
            match self.store.txn(Purpose::Read, probe).await {
                Ok(_) => permitted.add(span),
                Err(error) if refusal_code(&error) == Some(Code::PermissionDenied) => denied.push(span),
                Err(error) => return Err(error),
            }
        }
        self.writes.cleared = permitted;
        for span in &denied {
            for pair in self.scan(Scan::of(span.clone()), Read::Guarded).await? {
                self.writes.keys.entry(pair.key).or_insert(None);
            }
        }
        Ok(!denied.is_empty())
    }

    /// Applies all writes atomically and at most once, with the record if there is one. Returns the revision.
    pub async fn commit(&mut self, records: &Records, record: Option<&Record>) -> Result<i64, CommitError> {
        if record.is_none() && !self.has_writes() {
            return Ok(self.snapshot.revision);
        }
        let request = self.request().await.map_err(|error| CommitError::Refused(error.cause))?;
        let guards = request.compare.len() + usize::from(record.is_some());
        let writes = request.success.len() + usize::from(record.is_some());
        let committed = records.commit(&self.store, request, record).await;
        committed.map_err(|error| error.with_size(guards, writes))
    }

    /// Says which key has made the commit conflict. That takes further reads, so it is only for the final error.
    pub async fn describe_conflict(&self) -> String {
        match self.sent.changed_key(&self.store, self.snapshot.revision).await {
            Ok(Some(key)) => format!("another write has changed the key {}", key.escape_ascii()),
            Ok(None) => "another write has changed a key that no longer exists".to_owned(),
            Err(error) => format!("the changed key cannot be determined: {}", error.cause),
        }
    }

    /// The guards and the writes.
    pub(crate) async fn request(&mut self) -> Result<TxnRequest, CallError> {
        match self.build_request().await {
            Ok(request) => Ok(request),
            Err(error) => {
                self.recover(error).await?;
                self.build_request().await
            }
        }
    }

    async fn build_request(&mut self) -> Result<TxnRequest, CallError> {
        let mut guarded = match self.isolation {
            // What was read is the state at one revision, whatever came later.
            Isolation::Serializable if self.writes.is_empty() => Reads::default(),
            Isolation::Serializable => self.guarded.clone(),
            Isolation::Snapshot => self.written_state().await?,
        };
        let mut success = self.writes.operations();
        if success.len() > WRITES_ALWAYS_ACCEPTED {
            self.omit_empty_deletes(&mut success, &mut guarded).await?;
        }
        guarded.keys.extend(self.writes.ids.keys().map(|key| (key.clone(), 0)));
        let compare = guarded.guards(self.snapshot.revision);
        self.sent = guarded;
        Ok(TxnRequest { compare, success, failure: Vec::new() })
    }

    /// What the snapshot has for the written keys. Of a deleted range, it has only the keys that were read.
    async fn written_state(&mut self) -> Result<Reads, CallError> {
        let mut state = Reads { keys: self.snapshot.observed.keys.clone(), spans: Spans::default() };
        state.keys.retain(|key, _| self.writes.contains(key));
        let unread: Vec<_> = self.writes.keys.keys().filter(|key| !state.keys.contains_key(*key)).cloned().collect();
        let stored = self.snapshot.fetch(&self.store, &unread, Fields::KeysOnly).await?;
        state.add(&unread, &[], &stored);
        if self.snapshot.revision != 0 {
            state.spans = self.writes.cleared.clone();
        }
        Ok(state)
    }

    /// Refilling a deleted range needs a delete after each put. One guard replaces those that would find no key.
    async fn omit_empty_deletes(
        &mut self,
        operations: &mut Vec<RequestOp>,
        guarded: &mut Reads,
    ) -> Result<(), CallError> {
        for cleared in self.writes.cleared.all() {
            if cleared.select(&self.writes.keys).next().is_none() {
                continue;
            }
            let stored = self.snapshot.scan(&self.store, Scan::of(cleared.clone()), Fields::KeysOnly).await?;
            let is_empty = |gap: Span| cleared.contains(&gap.start) && gap.select(&stored).next().is_none();
            operations.retain(|operation| !deleted_span(operation).is_some_and(is_empty));
            guarded.spans.add(cleared.clone());
        }
        Ok(())
    }

    /// Enough stored pairs for a scan. It skips the ranges that this transaction has deleted, which may be of any size.
    async fn scan_stored(&mut self, scan: &Scan) -> Result<Pairs, CallError> {
        // Each delete of this transaction may hide a stored key.
        let deletes = scan.span.select(&self.writes.keys).filter(|(_, put)| put.is_none()).count();
        let mut gaps = self.writes.cleared.gaps(&scan.span);
        if scan.is_reverse {
            gaps.reverse();
        }
        let mut stored = Pairs::new();
        for span in gaps {
            let limit = scan.limit.saturating_add(deletes).saturating_sub(stored.len());
            let part = Scan::of(span).limit(limit);
            let part = if scan.is_reverse { part.reverse() } else { part };
            stored.extend(self.snapshot.scan(&self.store, part, Fields::All).await?);
        }
        Ok(stored)
    }

    /// It is rare, so its future is kept out of those of the reads.
    async fn recover(&mut self, error: CallError) -> Result<(), CallError> {
        Box::pin(self.snapshot.recover(&self.store, error)).await
    }

    fn record(&mut self, read: Read, keys: &[Bytes], spans: &[Span], found: Pairs) {
        self.snapshot.observed.add(keys, spans, &found);
        if read == Read::Guarded {
            self.guarded.add(keys, spans, &found);
        }
        self.snapshot.values.extend(found);
    }
}

/// The result of a scan, with the transaction's own puts and deletes.
fn merge(scan: &Scan, stored: &Pairs, writes: &Writes) -> Vec<KeyValue> {
    let mut pairs: BTreeMap<_, _> = stored.iter().map(|(key, pair)| (key, pair.clone())).collect();
    for (key, put) in scan.span.select(&writes.keys) {
        match put {
            Some(put) => pairs.insert(key, uncommitted(put)),
            None => pairs.remove(key),
        };
    }
    let visible = pairs.into_values();
    if scan.is_reverse { visible.rev().take(scan.limit).collect() } else { visible.take(scan.limit).collect() }
}

fn uncommitted(put: &PutRequest) -> KeyValue {
    KeyValue { key: put.key.clone(), value: put.value.clone(), lease: put.lease, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use api::etcdserverpb::{RangeResponse, ResponseHeader, TxnResponse};

    use super::*;

    /// A queue of 100,000 keys.
    #[derive(Default)]
    struct Queue {
        returned_pairs: Cell<usize>,
    }

    impl Store for Queue {
        async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
            let limit = if request.limit == 0 { 100_000 } else { request.limit };
            let pair = |at| KeyValue { key: format!("q/{at:05}").into(), mod_revision: 2, ..Default::default() };
            let kvs: Vec<_> = (0..limit).map(pair).collect();
            self.returned_pairs.set(self.returned_pairs.get() + kvs.len());
            let header = Some(ResponseHeader { revision: 2, ..Default::default() });
            Ok(RangeResponse { header, kvs, more: self.returned_pairs.get() < 100_000, count: 100_000 })
        }

        async fn txn(&self, _: Purpose, _: TxnRequest) -> Result<TxnResponse, CallError> {
            panic!("an unexpected transaction")
        }

        async fn grant(&self, _: i64) -> Result<i64, CallError> {
            panic!("an unexpected lease")
        }
    }

    #[tokio::test]
    async fn the_first_key_and_a_deleted_prefix_cost_one_pair_and_one_write() {
        let mut txn = Txn::new(Queue::default(), Isolation::Serializable);
        txn.scan(Scan::prefix("q/").limit(1), Read::Guarded).await.unwrap();
        txn.delete_range("q/".into(), "q0".into());
        assert!(txn.scan(Scan::prefix("q/"), Read::Guarded).await.unwrap().is_empty());
        let request = txn.request().await.unwrap();
        let guards: Vec<_> = request.compare.into_iter().map(|guard| [guard.key, guard.range_end]).collect();
        assert_eq!(guards, [["q/00000", ""], ["q/", "q/00000"]]);
        assert_eq!(request.success.len(), 1);
        assert_eq!(txn.store.returned_pairs.get(), 1);
    }
}

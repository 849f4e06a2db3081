//! An open transaction: reads at one revision, writes buffered in memory, and the request that commits them.
//!
//! Invariant: all reads show one snapshot, with the transaction's own writes on top. The request succeeds only if
//! everything that was read is unchanged; or, under snapshot isolation, everything that is written.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;

use super::CallError;
use super::records::{CommitError, Purpose, Records, Store};
use super::requests::{op, pairs, random, read_key, revision};
use super::server_error::ServerError;

/// What must be unchanged for a transaction to commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Everything that it read, as if transactions ran one after another.
    #[default]
    Serializable,
    /// Everything that it writes. Two transactions may each miss the other's write (write skew).
    Snapshot,
}

/// A transaction that reads from one snapshot, and whose writes are invisible to others until it commits.
#[derive(Debug)]
pub struct Txn<S> {
    pub(crate) store: S,
    isolation: Isolation,
    /// The revision that is read; 0 before the first read.
    snapshot: i64,
    /// What was read: when each key was last changed, 0 if it does not exist.
    seen: BTreeMap<Bytes, i64>,
    /// Ranges that were read, as etcd names them: no key may appear there.
    ranges: Vec<(Bytes, Bytes)>,
    /// The values to write; `None` deletes the key.
    writes: BTreeMap<Bytes, Option<PutRequest>>,
}

impl<S: Store> Txn<S> {
    /// Begins a transaction whose first read takes the snapshot.
    pub const fn new(store: S, isolation: Isolation) -> Self {
        Self { store, isolation, snapshot: 0, seen: BTreeMap::new(), ranges: Vec::new(), writes: BTreeMap::new() }
    }

    /// Begins a transaction at the current revision.
    pub async fn begin(store: S, isolation: Isolation) -> Result<Self, CallError> {
        // It names no key, so it needs no permission. Without the nesting etcd would respond from possibly stale state.
        let read = TxnRequest { success: vec![op(Request::RequestTxn(TxnRequest::default()))], ..Default::default() };
        let snapshot = revision(store.txn(Purpose::Read, read).await?.header);
        Ok(Self { snapshot, ..Self::new(store, isolation) })
    }

    /// The revision that is read.
    pub const fn snapshot(&self) -> i64 {
        self.snapshot
    }

    /// The value of a key, if it exists.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, CallError> {
        if let Some(own) = self.writes.get(&key) {
            return Ok(own.as_ref().map(|put| put.value.clone()));
        }
        let found = self.read_unguarded(read_key(key.clone())).await?.pop();
        self.seen.insert(key, found.as_ref().map_or(0, |kv| kv.mod_revision));
        Ok(found.map(|kv| kv.value))
    }

    /// All pairs from one key up to, but excluding, another. An end of a single zero byte means no upper bound.
    pub async fn range(&mut self, from: Bytes, end: Bytes) -> Result<Vec<(Bytes, Bytes)>, CallError> {
        let found = self.read_unguarded(RangeRequest { range_end: end.clone(), ..read_key(from.clone()) }).await?;
        self.seen.extend(found.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
        let mut pairs: BTreeMap<Bytes, Bytes> = found.into_iter().map(|kv| (kv.key, kv.value)).collect();
        let upper = if end == [0][..] { Bound::Unbounded } else { Bound::Excluded(end.clone()) };
        if end == [0][..] || from < end {
            for (key, value) in self.writes.range((Bound::Included(from.clone()), upper)) {
                match value {
                    Some(put) => drop(pairs.insert(key.clone(), put.value.clone())),
                    None => drop(pairs.remove(key)),
                }
            }
        }
        self.ranges.push((from, end));
        Ok(pairs.into_iter().collect())
    }

    /// Reads from the snapshot, without making the commit depend on the result.
    pub(crate) async fn read_unguarded(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, CallError> {
        let found = self.store.range(RangeRequest { revision: self.snapshot, ..request }).await?;
        if self.snapshot == 0 {
            self.snapshot = revision(found.header);
        }
        Ok(found.kvs)
    }

    /// Writes a value when the transaction commits.
    pub fn put(&mut self, mut put: PutRequest) {
        if put.ignore_lease
            && let Some(earlier) = self.writes.get(&put.key)
        {
            (put.lease, put.ignore_lease) = earlier.as_ref().map_or((0, false), |put| (put.lease, put.ignore_lease));
        }
        self.writes.insert(put.key.clone(), Some(put));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: Bytes) {
        self.writes.insert(key, None);
    }

    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Applies all writes atomically and at most once, with a record in each of `keys`. Returns the revision.
    pub async fn commit(&mut self, records: &Records, keys: &[Bytes]) -> Result<i64, CommitError> {
        if keys.is_empty() && !self.has_writes() {
            return Ok(self.snapshot);
        }
        let committed = match self.request().await {
            Ok(request) => records.commit(&self.store, request, keys).await,
            Err(error) => Err(CommitError::Refused(error.cause)),
        };
        committed.map_err(|error| match error {
            CommitError::Refused(cause) if cause.server_error() == Some(ServerError::TooManyOperations) => {
                CommitError::TooLarge {
                    guards: self.guards().len() + keys.len(),
                    writes: self.writes.len() + keys.len(),
                }
            }
            error => error,
        })
    }

    /// The guards and the writes.
    pub(crate) async fn request(&mut self) -> Result<TxnRequest, CallError> {
        if self.isolation == Isolation::Snapshot {
            self.read_written_keys().await?;
        }
        let success = self.writes.iter().map(|(key, put)| write(key, put.as_ref())).collect();
        Ok(TxnRequest { compare: self.guards(), success, failure: Vec::new() })
    }

    /// Finds out which of the keys that were written unread exist in the snapshot. To a compare, a key that was deleted
    /// since looks like one that was never there.
    async fn read_written_keys(&mut self) -> Result<(), CallError> {
        let unread = self.writes.keys().filter(|key| !self.seen.contains_key(*key)).cloned();
        let read = |key| RangeRequest { key, revision: self.snapshot, keys_only: true, ..Default::default() };
        let success: Vec<_> = unread.map(|key| op(Request::RequestRange(read(key)))).collect();
        if !success.is_empty() {
            let request = TxnRequest { success, ..Default::default() };
            let found = self.store.txn(Purpose::Read, request).await?;
            self.seen.extend(pairs(&found).map(|kv| (kv.key.clone(), kv.mod_revision)));
        }
        Ok(())
    }

    /// The conditions under which the transaction commits.
    fn guards(&self) -> Vec<Compare> {
        let modified = |key: &Bytes, range_end: Bytes, result: CompareResult, revision| Compare {
            key: key.clone(),
            range_end,
            result: result.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
        };
        let newer = self.snapshot + 1;
        let mut guards = Vec::new();
        match self.isolation {
            // What was read is the state at one revision, whatever came later.
            Isolation::Serializable if self.writes.is_empty() => {}
            Isolation::Serializable => {
                let seen = self.seen.iter();
                guards.extend(seen.map(|(key, at)| modified(key, Bytes::new(), CompareResult::Equal, *at)));
                let ranges = self.ranges.iter();
                guards.extend(ranges.map(|(from, end)| modified(from, end.clone(), CompareResult::Less, newer)));
            }
            Isolation::Snapshot => {
                let written = self.writes.keys().map(|key| (key, self.seen.get(key).copied().unwrap_or(0)));
                guards.extend(written.map(|(key, at)| modified(key, Bytes::new(), CompareResult::Equal, at)));
            }
        }
        guards
    }
}

/// Waits for a random half to all of `backoff`, so that conflicting clients do not retry in step, and doubles it.
pub async fn back_off(backoff: &mut Duration, backoff_max: Duration) {
    tokio::time::sleep(backoff.mul_f64(0.5 + (random() >> 12) as f64 / (1u64 << 53) as f64)).await;
    *backoff = (2 * *backoff).min(backoff_max);
}

fn write(key: &Bytes, put: Option<&PutRequest>) -> RequestOp {
    op(match put {
        Some(put) => Request::RequestPut(put.clone()),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() }),
    })
}

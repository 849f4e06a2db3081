//! An open transaction: reads at one revision, writes buffered in memory, and the request that commits them.

use std::collections::BTreeMap;
use std::ops::Bound;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

use crate::outcome::{Outcome, TxnId, op, pairs};
use crate::store::Store;
use crate::{Client, Error};

/// The server's error for too many conditions or operations.
const TOO_MANY: &str = "too many operations";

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
pub struct Transaction<S = crate::Wire> {
    client: Client<S>,
    id: Option<TxnId>,
    isolation: Isolation,
    snapshot: i64,
    /// What was read: when each key was last changed, 0 if it does not exist.
    seen: BTreeMap<Bytes, i64>,
    /// Ranges that were read, as etcd names them: no key may appear there.
    ranges: Vec<(Bytes, Bytes)>,
    /// The values to write; `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
}

impl<S: Store> Transaction<S> {
    pub(crate) async fn begin(client: Client<S>, isolation: Isolation) -> Result<Self, Error> {
        // It names no key, so it needs no permission. Without the nesting etcd would answer from possibly stale state.
        let look = TxnRequest { success: vec![op(Request::RequestTxn(TxnRequest::default()))], ..Default::default() };
        let found = client.store.txn(look).await.map_err(Error::Refused)?;
        let snapshot = found.header.map_or(0, |header| header.revision);
        let (seen, ranges, writes) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        Ok(Self { client, id: None, isolation, snapshot, seen, ranges, writes })
    }

    /// The transaction's id, for [`Client::outcome`].
    #[must_use]
    pub const fn id(&self) -> Option<&TxnId> {
        self.id.as_ref()
    }

    /// Sets an id, so that the outcome can be queried if the response is lost. The commit then leaves a record, the key
    /// `sinew-txn/ID`, which the user must be allowed to read and write.
    pub fn set_id(&mut self, id: TxnId) {
        self.id = Some(id);
    }

    /// The revision that is read.
    #[must_use]
    pub const fn snapshot(&self) -> i64 {
        self.snapshot
    }

    /// The value of a key, if it exists.
    ///
    /// # Errors
    /// The read fails, or the snapshot was compacted: begin again.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = key.into();
        if let Some(own) = self.writes.get(&key) {
            return Ok(own.clone());
        }
        let request = RangeRequest { key: key.clone(), revision: self.snapshot, ..Default::default() };
        let found = self.client.store.range(request).await.map_err(Error::Refused)?.kvs.pop();
        self.seen.insert(key, found.as_ref().map_or(0, |kv| kv.mod_revision));
        Ok(found.map(|kv| kv.value))
    }

    /// All key-value pairs with this key prefix, in key order.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn prefix(&mut self, prefix: impl Into<Bytes>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let prefix = prefix.into();
        let end = end_of_prefix(&prefix);
        self.range(if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix }, end).await
    }

    /// All key-value pairs from one key up to, but excluding, another. An end of a single zero byte means no upper
    /// bound.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn range(&mut self, from: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let (from, end) = (from.into(), end.into());
        let request =
            RangeRequest { key: from.clone(), range_end: end.clone(), revision: self.snapshot, ..Default::default() };
        let found = self.client.store.range(request).await.map_err(Error::Refused)?;
        self.seen.extend(found.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
        let mut pairs: BTreeMap<Bytes, Bytes> = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        let upper = if end == [0][..] { Bound::Unbounded } else { Bound::Excluded(end.clone()) };
        if end == [0][..] || from < end {
            for (key, value) in self.writes.range((Bound::Included(from.clone()), upper)) {
                match value {
                    Some(value) => drop(pairs.insert(key.clone(), value.clone())),
                    None => drop(pairs.remove(key)),
                }
            }
        }
        self.ranges.push((from, end));
        Ok(pairs.into_iter().collect())
    }

    /// Writes a value when the transaction commits.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key.into(), None);
    }

    /// Applies all writes atomically and at most once, unless they conflict with another write.
    ///
    /// # Errors
    /// The commit was rejected, and nothing was written.
    pub async fn commit(mut self) -> Result<Outcome, Error> {
        match self.send().await {
            Err(Error::Refused(status)) if status.message().contains(TOO_MANY) => {
                let record = usize::from(self.id.is_some());
                Err(Error::TooLarge { guards: self.guards().len() + record, writes: self.writes.len() + record })
            }
            outcome => outcome,
        }
    }

    async fn send(&mut self) -> Result<Outcome, Error> {
        if self.isolation == Isolation::Snapshot {
            self.read_written_keys().await?;
        }
        let success = self.writes.iter().map(|(key, value)| write(key, value.as_ref())).collect();
        let request = TxnRequest { compare: self.guards(), success, failure: Vec::new() };
        match &self.id {
            Some(id) => self.client.commit_named(&request, id).await,
            None if self.writes.is_empty() => Ok(Outcome::Done(self.snapshot)),
            None => self.client.commit_unnamed(request).await,
        }
    }

    /// Finds out which of the keys that were written unread exist in the snapshot. To a compare, a key that was deleted
    /// since looks like one that was never there.
    async fn read_written_keys(&mut self) -> Result<(), Error> {
        let unread = self.writes.keys().filter(|key| !self.seen.contains_key(*key)).cloned();
        let read = |key| RangeRequest { key, revision: self.snapshot, keys_only: true, ..Default::default() };
        let success: Vec<_> = unread.map(|key| op(Request::RequestRange(read(key)))).collect();
        if !success.is_empty() {
            let request = TxnRequest { success, ..Default::default() };
            let found = self.client.store.txn(request).await.map_err(Error::Refused)?;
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

fn write(key: &Bytes, value: Option<&Bytes>) -> RequestOp {
    let key = key.clone();
    let request = match value {
        Some(value) => Request::RequestPut(PutRequest { key, value: value.clone(), ..Default::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    op(request)
}

/// The first key after all keys with this prefix; a single zero byte if there is none.
fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        for (prefix, end) in [(&b"a/"[..], &b"a0"[..]), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")] {
            assert_eq!(end_of_prefix(prefix), end, "{prefix:?}");
        }
    }
}

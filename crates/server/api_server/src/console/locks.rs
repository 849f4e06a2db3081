//! Locks and elections, with their holders and waiters.
//!
//! The store has no table of locks. A contender is a key `NAME/LEASE` that is attached to that lease
//! (`procedures::recipe`), so locks are found by a [`LeaseScan`], without scanning the keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use member::errors::Error;
use member::request::{Authorizer, Context, Leases, Reader, RequestPath};
use mvcc::{KeyValue, RangeRequest};
use procedures::recipe;
use serde_json::{Value, json};

use super::json::{excerpt, id, preview};
use super::lease_scan::{LeaseScan, READS_MAX};
use super::leases::KEY_BYTES_MAX;
use super::session::Session;

/// A page ends with the lease that reaches this number of locks.
const PAGE_LOCKS: usize = 50;
/// Further locks of that lease are only counted.
const LOCKS_MAX: usize = 2 * PAGE_LOCKS;
const CONTENDERS_MAX: i64 = 20;
/// The number of other keys of a holder's lease that are returned.
const HOLDER_KEYS_MAX: usize = 2;
/// How much of a holder's value is returned.
const VALUE_BYTES_MAX: usize = 256;

/// Reads locks on behalf of a user.
pub(super) struct Locks {
    authorizer: Arc<Authorizer>,
    leases: Arc<Leases>,
    reader: Arc<Reader>,
}

impl Locks {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            authorizer: Arc::clone(&path.authorizer),
            leases: Arc::clone(&path.leases),
            reader: Arc::clone(&path.reader),
        }
    }

    /// A page of the locks that the user may read, or only the lock `name` if that is not empty.
    pub(super) async fn list(
        &self,
        context: &Context,
        session: &Session,
        scan: &mut LeaseScan<'_>,
        name: &Bytes,
    ) -> Result<Value, Error> {
        if !name.is_empty() {
            let found = self.lock(context, session, name).await?;
            return Ok(json!({ "held": found.as_slice(), "next": null, "omitted": 0 }));
        }
        let mut names = BTreeSet::new();
        while names.len() < PAGE_LOCKS
            && let Some((lease, keys)) = scan.next_lease().await?
        {
            let own = keys.iter().filter_map(split_contender).filter(|(_, named)| *named == lease.0.cast_unsigned());
            names.extend(own.map(|(name, _)| name).filter(|name| self.may_read(context, name)));
        }
        let shown: Vec<_> = names.iter().take(LOCKS_MAX).collect();
        let mut held = Vec::new();
        for batch in shown.chunks(READS_MAX) {
            let reads: Vec<_> = batch.iter().map(|name| self.lock(context, session, name)).collect();
            held.extend(try_join_all(reads).await?.into_iter().flatten());
        }
        Ok(json!({ "held": held, "next": scan.rest(), "omitted": names.len() - shown.len() }))
    }

    fn may_read(&self, context: &Context, name: &[u8]) -> bool {
        self.authorizer.check(context, &queue_of(name).needs()).is_ok()
    }

    /// `None` if nobody contends for the lock.
    async fn lock(&self, context: &Context, session: &Session, name: &Bytes) -> Result<Option<Value>, Error> {
        let found = self.reader.range(context, queue_of(name)).await?.response.result;
        let queue: Vec<_> =
            found.kvs.iter().filter(|pair| split_contender(&pair.key).is_some_and(|(of, _)| of == name)).collect();
        let Some(first) = queue.first() else { return Ok(None) };
        // A range without values has no leases either.
        let first = self.reader.range(context, recipe::get(&first.key)).await?.response.result.kvs.pop();
        let is_contender = |pair: &KeyValue| lease_in(&pair.key) == Some(pair.lease.0.cast_unsigned());
        let Some(first) = first.filter(is_contender) else { return Ok(None) };
        let contender = |pair: &KeyValue| {
            json!({
                "key": preview(&pair.key, KEY_BYTES_MAX),
                "lease": lease_in(&pair.key).and_then(id),
                "create_revision": pair.create_revision.0.to_string(),
            })
        };
        let holder = self.holder(session, &first).await?;
        Ok(Some(json!({
            "name": preview(name, KEY_BYTES_MAX),
            "more": found.more,
            "queue": queue.into_iter().map(contender).collect::<Value>(),
            "holder": holder,
        })))
    }

    /// The store does not know who uses a lease, but the holder's value and the lease's other keys often name it.
    async fn holder(&self, session: &Session, first: &KeyValue) -> Result<Value, Error> {
        let mut holder = excerpt(&first.value, VALUE_BYTES_MAX);
        let (_, attached) = self.leases.attached(&Context::MEMBER, first.lease).await?;
        let others = attached.iter().flatten().filter(|key| **key != first.key && session.may_read(key));
        holder["keys"] = others.take(HOLDER_KEYS_MAX).map(|key| preview(key, KEY_BYTES_MAX)).collect();
        Ok(holder)
    }
}

fn queue_of(name: &[u8]) -> RangeRequest {
    RangeRequest { limit: CONTENDERS_MAX, keys_only: true, ..recipe::first(&recipe::prefix_of(name)) }
}

fn lease_in(key: &Bytes) -> Option<u64> {
    split_contender(key).map(|(_, lease)| lease)
}

/// The name and the lease in a key of the form `NAME/LEASE`.
fn split_contender(key: &Bytes) -> Option<(Bytes, u64)> {
    // The sessions of job workers have the same form.
    if key.starts_with(::jobs::keys::ROOT.as_bytes()) {
        return None;
    }
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    let lease = u64::from_str_radix(str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    Some((key.slice(..slash), lease))
}

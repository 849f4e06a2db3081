//! Pages of leases, and the locks for which they contend.
//!
//! The store has no table of locks. A contender is a key `NAME/LEASE` that is attached to that lease
//! (`procedures::recipe`), so locks are found through their leases, without scanning the keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::LeaseId;
use bytes::Bytes;
use futures_util::future::try_join_all;
use member::errors::Error;
use member::request::{Authorizer, Context, Leases, Reader, RequestPath};
use mvcc::{KeyValue, RangeRequest};
use procedures::recipe;
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{id, preview, read_id};

const LEASES_MAX: usize = 50;
const LOCKS_MAX: usize = 50;
const KEYS_PER_LEASE_MAX: usize = 10;
const CONTENDERS_MAX: i64 = 20;
/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 1024;
/// How much of a holder's value is returned.
const VALUE_BYTES_MAX: usize = 256;
/// The number of leases or locks that are read concurrently.
const READS_MAX: usize = 10;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PageRequest {
    #[serde(deserialize_with = "read_id")]
    from: Option<u64>,
    #[serde(deserialize_with = "read_id")]
    id: Option<u64>,
}

/// Reads leases on behalf of a user.
pub(super) struct LeasePages {
    authorizer: Arc<Authorizer>,
    leases: Arc<Leases>,
    reader: Arc<Reader>,
}

impl LeasePages {
    pub(super) fn new(path: &RequestPath, reader: &Arc<Reader>) -> Self {
        Self { authorizer: Arc::clone(&path.authorizer), leases: Arc::clone(&path.leases), reader: Arc::clone(reader) }
    }

    pub(super) async fn page(&self, context: &Context, request: PageRequest) -> Result<Value, Error> {
        let mut all: Vec<u64> = match request.id {
            Some(only) => vec![only],
            None => self.leases.list(context).await?.1.iter().map(|lease| lease.id.0.cast_unsigned()).collect(),
        };
        all.sort_unstable();
        let rest = &all[all.partition_point(|lease| Some(*lease) < request.from)..];
        let (mut leases, mut names) = (Vec::new(), BTreeSet::new());
        for batch in rest[..rest.len().min(LEASES_MAX)].chunks(READS_MAX) {
            let reads: Vec<_> = batch.iter().map(|lease| self.lease(context, *lease)).collect();
            for (lease, contended) in try_join_all(reads).await?.into_iter().flatten() {
                leases.push(lease);
                names.extend(contended);
            }
        }
        let (names, mut locks) = (Vec::from_iter(names.into_iter().take(LOCKS_MAX)), Vec::new());
        for batch in names.chunks(READS_MAX) {
            let reads: Vec<_> = batch.iter().map(|name| self.lock(context, name)).collect();
            locks.extend(try_join_all(reads).await?.into_iter().flatten());
        }
        let count = if request.id.is_some() { leases.len() } else { all.len() };
        let next = rest.get(LEASES_MAX).copied().and_then(id);
        Ok(json!({ "count": count, "next": next, "leases": leases, "locks": locks }))
    }

    /// A lease and the names of its locks; `None` if it has expired.
    async fn lease(&self, context: &Context, lease: u64) -> Result<Option<(Value, Vec<Bytes>)>, Error> {
        let lease_id = LeaseId(lease.cast_signed());
        let (_, keys) = self.leases.attached(context, lease_id).await?;
        let Some((keys, times)) = keys.zip(self.leases.time_to_live(context, lease_id).await?) else { return Ok(None) };
        let described = json!({
            "id": id(lease),
            "granted_s": times.ttl_s,
            "remaining_s": times.remaining_s,
            "key_count": keys.len(),
            "keys": keys.iter().take(KEYS_PER_LEASE_MAX).map(|key| preview(key, KEY_BYTES_MAX)).collect::<Value>(),
        });
        let contenders = keys.iter().filter_map(split_contender).filter(|(_, named)| *named == lease);
        Ok(Some((described, contenders.map(|(name, _)| name).take(LOCKS_MAX).collect())))
    }

    /// The queue of a lock; `None` if it is empty, or if the user may not read all of it.
    async fn lock(&self, context: &Context, name: &[u8]) -> Result<Option<Value>, Error> {
        let request =
            RangeRequest { limit: CONTENDERS_MAX, keys_only: true, ..recipe::first(&recipe::prefix_of(name)) };
        if self.authorizer.check(context, &request.needs()).is_err() {
            return Ok(None);
        }
        let found = self.reader.range(context, request).await?.response.result;
        let contender = |pair: &KeyValue| {
            json!({
                "key": preview(&pair.key, KEY_BYTES_MAX),
                "lease": split_contender(&pair.key).and_then(|(_, lease)| id(lease)),
                "create_revision": pair.create_revision.0.to_string(),
            })
        };
        let queue: Vec<Value> = found.kvs.iter().map(contender).collect();
        let name = preview(name, KEY_BYTES_MAX);
        let Some(first) = found.kvs.first() else { return Ok(None) };
        // The candidates of an election name themselves in their values.
        let holder = self.reader.range(context, recipe::get(&first.key)).await?.response.result.kvs.pop();
        let value = holder.map_or_default(|holder| holder.value);
        let holder = json!({ "value": preview(&value, VALUE_BYTES_MAX), "value_bytes": value.len() });
        Ok(Some(json!({ "name": name, "more": found.more, "queue": queue, "holder": holder })))
    }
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

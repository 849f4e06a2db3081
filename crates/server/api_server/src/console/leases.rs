//! The page of leases and [locks](super::locks). One request reads both, so that they agree.
//!
//! Invariant: the permissions by which [`LeaseScan`] has filtered the keys are checked again before the response.

use std::sync::Arc;

use base::LeaseId;
use bytes::Bytes;
use futures_util::future::try_join_all;
use member::errors::Error;
use member::request::{Authorizer, Context, Leases, RequestPath};
use mvcc::Need;
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{id, preview, read_bytes, read_id};
use super::lease_scan::{LeaseScan, READS_MAX};
use super::locks::Locks;
use super::session::Session;

const LEASES_MAX: usize = 50;
const KEYS_PER_LEASE_MAX: usize = 10;
/// Longer keys are truncated.
pub(super) const KEY_BYTES_MAX: usize = 1024;
/// If there are more leases and keys, the request is too expensive to be polled.
const POLLED_ROWS_MAX: usize = 10_000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PageRequest {
    skip: usize,
    #[serde(deserialize_with = "read_id")]
    id: Option<u64>,
    locks_skip: usize,
    #[serde(deserialize_with = "read_bytes")]
    lock: Bytes,
}

/// Reads leases and locks for a user.
pub(super) struct LeasePages {
    authorizer: Arc<Authorizer>,
    leases: Arc<Leases>,
    locks: Locks,
}

impl LeasePages {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { authorizer: Arc::clone(&path.authorizer), leases: Arc::clone(&path.leases), locks: Locks::new(path) }
    }

    pub(super) async fn page(
        &self,
        context: &Context,
        session: &Session,
        request: PageRequest,
    ) -> Result<Value, Error> {
        let mut all: Vec<LeaseId> = self.leases.list(&Context::MEMBER).await?.1.iter().map(|lease| lease.id).collect();
        all.sort_unstable_by_key(|lease| lease.0.cast_unsigned());
        let only = request.id.map(|only| LeaseId(only.cast_signed()));
        let listed = if only.is_some() { only.as_slice() } else { &all[..] };
        let mut lease_scan = LeaseScan::new(&self.leases, session, listed, request.skip);
        let mut lock_scan = LeaseScan::new(&self.leases, session, &all, request.locks_skip);
        let (leases, locks) = tokio::try_join!(
            self.list(context, &mut lease_scan, only),
            self.locks.list(context, session, &mut lock_scan, &request.lock)
        )?;
        let readable = session.readable.iter().flat_map(|interval| interval.range().needs());
        self.authorizer.allow(context, || readable.chain([Need::User]).collect()).await?;
        Ok(json!({
            "count": session.may_read_all().then_some(all.len()),
            "next": lease_scan.rest(),
            "leases": leases,
            "locks": locks,
            "expensive": all.len() + lease_scan.keys_read().max(lock_scan.keys_read()) > POLLED_ROWS_MAX,
        }))
    }

    async fn list(&self, context: &Context, scan: &mut LeaseScan<'_>, only: Option<LeaseId>) -> Result<Value, Error> {
        let mut found = Vec::new();
        while found.len() < LEASES_MAX
            && let Some(lease) = scan.next_lease().await?
        {
            found.push(lease);
        }
        if found.is_empty()
            && let Some(only) = only
        {
            // A user who knows the ID may see a lease without keys, and is refused if it has only forbidden ones.
            found.extend(self.leases.attached(context, only).await?.1.map(|keys| (only, keys)));
        }
        let mut described = Vec::new();
        for batch in found.chunks(READS_MAX) {
            let reads: Vec<_> = batch.iter().map(|(lease, keys)| self.describe(context, *lease, keys)).collect();
            described.extend(try_join_all(reads).await?.into_iter().flatten());
        }
        Ok(described.into())
    }

    /// `None` if the lease has expired.
    async fn describe(&self, context: &Context, lease: LeaseId, keys: &[Bytes]) -> Result<Option<Value>, Error> {
        let Some(times) = self.leases.time_to_live(context, lease).await? else { return Ok(None) };
        Ok(Some(json!({
            "id": id(lease.0.cast_unsigned()),
            "granted_s": times.ttl_s,
            "remaining_s": times.remaining_s,
            "key_count": keys.len(),
            "keys": keys.iter().take(KEYS_PER_LEASE_MAX).map(|key| preview(key, KEY_BYTES_MAX)).collect::<Value>(),
        })))
    }
}

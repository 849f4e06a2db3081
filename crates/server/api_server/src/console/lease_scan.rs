//! Visits leases in the order of their IDs, with those of their keys that a user may read.
//!
//! The API refuses to list leases or their keys if one key is forbidden. So the scan reads as the member, and omits the
//! forbidden keys. A read of any remaining key reveals its lease, and the times of a lease need no permission.
//!
//! Invariant: a lease without a readable key is visited only for a user who may read all keys, because its ID may
//! suffice to revoke it. For the same reason, a position is a count of leases, and not an ID.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use base::LeaseId;
use bytes::Bytes;
use futures_util::future::try_join_all;
use member::errors::Error;
use member::request::{Context, Leases};

use super::session::Session;

/// The number of leases or locks that are read concurrently.
pub(super) const READS_MAX: usize = 25;
/// A scan ends once it has read this many leases and keys, or has taken this long.
const ROWS_MAX: usize = 10_000;
const DURATION_MAX: Duration = Duration::from_secs(2);

/// One pass over a list of leases.
pub(super) struct LeaseScan<'a> {
    leases: &'a Leases,
    session: &'a Session,
    ids: &'a [LeaseId],
    /// The number of `ids` that are behind it.
    position: usize,
    /// The keys of the next leases; `None` for one that has expired.
    read_ahead: VecDeque<Option<Vec<Bytes>>>,
    began: Instant,
    keys_read: usize,
    leases_read: usize,
}

impl<'a> LeaseScan<'a> {
    pub(super) fn new(leases: &'a Leases, session: &'a Session, ids: &'a [LeaseId], skip: usize) -> Self {
        Self {
            leases,
            session,
            ids,
            position: skip.min(ids.len()),
            read_ahead: VecDeque::new(),
            began: Instant::now(),
            keys_read: 0,
            leases_read: 0,
        }
    }

    /// The next lease with its keys; `None` at the end of the list, or when the scan has reached its bounds.
    pub(super) async fn next_lease(&mut self) -> Result<Option<(LeaseId, Vec<Bytes>)>, Error> {
        loop {
            if self.read_ahead.is_empty() && !self.is_exhausted() {
                self.read_batch().await?;
            }
            let Some(keys) = self.read_ahead.pop_front() else { return Ok(None) };
            let id = self.ids[self.position];
            self.position += 1;
            let Some(mut keys) = keys else { continue };
            keys.retain(|key| self.session.may_read(key));
            if !keys.is_empty() || self.session.may_read_all() {
                return Ok(Some((id, keys)));
            }
        }
    }

    /// What another scan must skip to continue this one; `None` if no lease is left.
    pub(super) fn rest(&self) -> Option<usize> {
        (self.position < self.ids.len()).then_some(self.position)
    }

    pub(super) fn keys_read(&self) -> usize {
        self.keys_read
    }

    fn is_exhausted(&self) -> bool {
        self.leases_read + self.keys_read >= ROWS_MAX || self.began.elapsed() >= DURATION_MAX
    }

    async fn read_batch(&mut self) -> Result<(), Error> {
        let member = Context::MEMBER;
        let batch = self.ids[self.position..].iter().take(READS_MAX);
        let reads: Vec<_> = batch.map(|id| self.leases.attached(&member, *id)).collect();
        for (_, keys) in try_join_all(reads).await? {
            self.leases_read += 1;
            self.keys_read += keys.as_ref().map_or(0, Vec::len);
            self.read_ahead.push_back(keys);
        }
        Ok(())
    }
}

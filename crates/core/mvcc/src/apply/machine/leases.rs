//! Applies the commands that grant, revoke, expire and checkpoint leases.
//!
//! Invariant: an expiry or checkpoint affects only the lease instance that it names, never a later lease with the same
//! ID. `lease_copies` handles leases with keys in other partitions.

use base::{Fault, LeaseId, limits};

use super::staged_store::StagedStore;
use crate::metadata::lease::{self, Lease, LeaseChange, lease, lease_end_limit};
use crate::model::command::{LeaseCheckpoint, LeaseExpire, LeaseGrant, LeaseInstance};
use crate::model::outcome::{LeaseGrantResult, OutcomeResult};
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;
use crate::store::staged::Staged;

/// Stores the [`lease_end_limit`].
pub(super) fn set_end_limit(rows: &mut Staged, bytes: u32) -> OutcomeResult {
    rows.put(keys::LEASE_END_LIMIT.into(), lease::encode_counter(bytes.into()));
    OutcomeResult::Limit(true)
}

/// Writes the rows of leases, and collects the changes for the component that tracks their expiry.
#[derive(Default)]
pub(super) struct Leases {
    changes: Vec<LeaseChange>,
}

impl Leases {
    pub(super) fn take_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.changes)
    }

    pub(super) fn grant(&mut self, rows: &mut Staged, grant: &LeaseGrant) -> Result<LeaseGrantResult, ReadError> {
        if lease(rows, grant.id)?.is_some() {
            return Err(Reject::LeaseExists.into());
        }
        let instance = lease::next_instance(rows)?;
        let granted = Lease { id: grant.id, instance, ttl_s: grant.ttl_s.max(1), ..Lease::default() };
        let result = LeaseGrantResult { id: granted.id, ttl_s: granted.ttl_s };
        self.put(rows, granted, LeaseChange::Granted);
        Ok(result)
    }

    pub(super) fn revoke(&mut self, store: &mut StagedStore, id: LeaseId) -> Result<OutcomeResult, ReadError> {
        let found = lease(&store.rows, id)?.filter(|lease| !lease.is_closing).ok_or(Reject::LeaseNotFound)?;
        if !found.noted.is_empty() {
            let noted = found.noted.clone();
            self.close(&mut store.rows, found);
            return Ok(OutcomeResult::LeaseClosing(noted));
        }
        let mut bytes_left = lease_end_limit(&store.rows)?;
        if !lease::is_deletable(&store.rows, id, bytes_left)? {
            return Err(Reject::TooMuchToDelete.into());
        }
        self.end(store, id, &mut bytes_left)?;
        Ok(OutcomeResult::LeaseRevoke)
    }

    /// Checks each instance, since the lease may have been revoked and granted again after the proposal.
    pub(super) fn expire(&mut self, store: &mut StagedStore, expire: &LeaseExpire) -> Result<u64, Fault> {
        let (mut expired, mut deleted, mut bytes_left) = (0u64, 0, lease_end_limit(&store.rows)?);
        for expected in &expire.leases {
            if deleted >= limits::LEASE_EXPIRE_KEYS_MAX {
                break;
            }
            let Some(found) = open_lease(&store.rows, expected)? else { continue };
            if !found.noted.is_empty() {
                self.close(&mut store.rows, found);
                expired += 1;
                continue;
            }
            // The first lease is deleted as far as the limit allows; a later one only if it fits completely.
            if deleted > 0 && !lease::is_deletable(&store.rows, expected.id, bytes_left)? {
                break;
            }
            let (keys, is_gone) = self.end(store, expected.id, &mut bytes_left)?;
            deleted += keys;
            expired += u64::from(is_gone);
        }
        Ok(expired)
    }

    pub(super) fn checkpoint(&mut self, rows: &mut Staged, checkpoint: &LeaseCheckpoint) -> Result<u64, Fault> {
        let mut written = 0;
        for (expected, remaining_s) in &checkpoint.leases {
            let Some(found) = open_lease(rows, expected)? else { continue };
            let remaining_s = (*remaining_s).clamp(0, found.ttl_s);
            let id = found.id;
            rows.put(keys::lease(id).into(), Lease { remaining_s, ..found }.encode());
            self.changes.push(LeaseChange::Checkpointed { id, remaining_s });
            written += 1;
        }
        Ok(written)
    }

    /// Ends a lease that has keys in other groups. Its row remains until they have applied the end.
    fn close(&mut self, rows: &mut Staged, found: Lease) {
        self.put(rows, Lease { is_closing: true, ..found }, LeaseChange::Closing);
    }

    /// Deletes a lease and its keys at one revision. Returns the number of keys deleted and whether the lease is gone:
    /// if there are too many keys, only some are deleted and the lease remains.
    pub(super) fn end(
        &mut self,
        store: &mut StagedStore,
        id: LeaseId,
        bytes_left: &mut usize,
    ) -> Result<(usize, bool), Fault> {
        let (deleted, is_gone) = store.write(|writer| writer.delete_attached(id, bytes_left))?;
        if is_gone {
            self.delete(&mut store.rows, id);
        }
        Ok((deleted, is_gone))
    }

    /// Writes the row of a lease, and reports it as `change`.
    pub(super) fn put(&mut self, rows: &mut Staged, lease: Lease, change: fn(Lease) -> LeaseChange) {
        rows.put(keys::lease(lease.id).into(), lease.encode());
        self.changes.push(change(lease));
    }

    /// Deletes the row of a lease, but not its keys.
    pub(super) fn delete(&mut self, rows: &mut Staged, id: LeaseId) {
        rows.delete(keys::lease(id).into());
        self.changes.push(LeaseChange::Gone(id));
    }

    /// Reports a change whose row, if it has one, is written otherwise.
    pub(super) fn report(&mut self, change: LeaseChange) {
        self.changes.push(change);
    }
}

/// The lease, if it is the expected instance and has not ended.
pub(super) fn open_lease(rows: &Staged, expected: &LeaseInstance) -> Result<Option<Lease>, Fault> {
    let found = lease(rows, expected.id)?;
    Ok(found.filter(|found| found.instance == expected.instance && !found.is_closing))
}

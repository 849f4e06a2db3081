//! Applies the commands that grant, revoke, expire and checkpoint leases.
//!
//! Invariant: an expiry or checkpoint affects only the lease instance that it names, never a later lease with the same
//! ID. `lease_copies` handles leases with keys in other partitions.

use base::{Fault, LeaseId, limits};

use super::Apply;
use crate::metadata::lease::{self, Lease, LeaseChange, lease};
use crate::model::command::{LeaseCheckpoint, LeaseExpire, LeaseGrant, LeaseInstance, LeaseRevoke};
use crate::model::outcome::{LeaseGrantResult, OutcomeResult};
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;

impl Apply<'_> {
    pub(super) fn lease_grant(&mut self, grant: &LeaseGrant) -> Result<LeaseGrantResult, ReadError> {
        if lease(&self.staged, grant.id)?.is_some() {
            return Err(Reject::LeaseExists.into());
        }
        let instance = lease::next_instance(&mut self.staged)?;
        let granted = Lease { id: grant.id, instance, ttl_s: grant.ttl_s.max(1), ..Lease::default() };
        let result = LeaseGrantResult { id: granted.id, ttl_s: granted.ttl_s };
        self.staged.put(keys::lease(grant.id).into(), granted.encode());
        self.lease_changes.push(LeaseChange::Granted(granted));
        Ok(result)
    }

    pub(super) fn lease_revoke(&mut self, revoke: &LeaseRevoke) -> Result<OutcomeResult, ReadError> {
        let found = lease(&self.staged, revoke.id)?.filter(|lease| !lease.is_closing).ok_or(Reject::LeaseNotFound)?;
        if !found.noted.is_empty() {
            self.close_lease(found);
            return Ok(OutcomeResult::LeaseRevoke);
        }
        if !lease::is_deletable(&self.staged, revoke.id, limits::DELETE_BYTES_MAX)? {
            return Err(Reject::TooMuchToDelete.into());
        }
        self.end_lease(revoke.id, &mut { limits::DELETE_BYTES_MAX })?;
        Ok(OutcomeResult::LeaseRevoke)
    }

    /// Checks each instance, since the lease may have been revoked and granted again after the proposal.
    pub(super) fn lease_expire(&mut self, expire: &LeaseExpire) -> Result<u64, Fault> {
        let (mut expired, mut deleted, mut bytes_left) = (0u64, 0, limits::DELETE_BYTES_MAX);
        for expected in &expire.leases {
            if deleted >= limits::LEASE_EXPIRE_KEYS_MAX {
                break;
            }
            let Some(found) = self.open_lease(expected)? else { continue };
            if !found.noted.is_empty() {
                self.close_lease(found);
                expired += 1;
                continue;
            }
            // The first lease is deleted as far as the limit allows; a later one only if it fits completely.
            if deleted > 0 && !lease::is_deletable(&self.staged, expected.id, bytes_left)? {
                break;
            }
            let (keys, is_gone) = self.end_lease(expected.id, &mut bytes_left)?;
            deleted += keys;
            expired += u64::from(is_gone);
        }
        Ok(expired)
    }

    pub(super) fn lease_checkpoint(&mut self, checkpoint: &LeaseCheckpoint) -> Result<u64, Fault> {
        let mut written = 0;
        for (expected, remaining_s) in &checkpoint.leases {
            let Some(found) = self.open_lease(expected)? else { continue };
            let remaining_s = (*remaining_s).clamp(0, found.ttl_s);
            let id = found.id;
            self.staged.put(keys::lease(id).into(), Lease { remaining_s, ..found }.encode());
            self.lease_changes.push(LeaseChange::Checkpointed { id, remaining_s });
            written += 1;
        }
        Ok(written)
    }

    /// The lease, if it is the expected instance and has not ended.
    pub(super) fn open_lease(&self, expected: &LeaseInstance) -> Result<Option<Lease>, Fault> {
        let found = lease(&self.staged, expected.id)?;
        Ok(found.filter(|found| found.instance == expected.instance && !found.is_closing))
    }

    /// Deletes a lease and its keys at one revision. Returns the number of keys deleted and whether the lease is gone:
    /// if there are too many keys, only some are deleted and the lease remains.
    pub(super) fn end_lease(&mut self, id: LeaseId, bytes_left: &mut usize) -> Result<(usize, bool), Fault> {
        let mut writer = self.writer();
        let (deleted, is_gone) = writer.delete_attached(id, bytes_left)?;
        let written = writer.finish();
        self.keep(written);
        if !is_gone {
            return Ok((deleted, false));
        }
        self.staged.delete(keys::lease(id).into());
        self.lease_changes.push(LeaseChange::Gone(id));
        Ok((deleted, true))
    }
}

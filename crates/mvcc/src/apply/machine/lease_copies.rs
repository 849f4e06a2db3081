//! Applies the steps that copy a lease to partitions, seal the copies and end them; see [`crate::metadata::lease`].
//!
//! Invariant: a partition has a copy of a lease only while group 0 has noted that partition, with the copy's number or
//! a higher one. Once all noted partitions have applied its end, a lease therefore has no keys and cannot get any.

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, GroupId, limits};
use bytes::Bytes;

use super::Apply;
use crate::metadata::lease::{self, Lease, LeaseChange, lease};
use crate::metadata::split::retired_groups;
use crate::model::command::{LeaseInstance, LeaseRevoke, LeaseStep};
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;

impl Apply<'_> {
    pub(super) fn lease_step(&mut self, step: &LeaseStep) -> Result<OutcomeResult, ReadError> {
        Ok(match step {
            LeaseStep::Note(notes) => OutcomeResult::LeaseCheckpoint(self.note_partitions(notes)?),
            LeaseStep::Remove(leases) => OutcomeResult::LeaseExpire(self.remove_closed(leases)?),
            LeaseStep::Revoke(checked) => self.revoke_checked(checked)?,
            // Group 0 has the leases themselves, and no copies.
            LeaseStep::Copy(_) | LeaseStep::End(_) | LeaseStep::Seal(_) if self.machine.space.is_first() => {
                return Err(Reject::LeaseNotFound.into());
            }
            LeaseStep::Copy(leases) => OutcomeResult::LeaseCheckpoint(self.copy_leases(leases)?),
            LeaseStep::Seal(copy) => OutcomeResult::LeaseSeal(self.seal_copy(copy)?),
            LeaseStep::End(leases) => OutcomeResult::LeaseExpire(self.end_unused_copies(leases)?),
        })
    }

    /// Ends a lease that has keys in other groups. Its row remains until they have applied the end.
    pub(super) fn close_lease(&mut self, found: Lease) {
        let closing = Lease { is_closing: true, ..found };
        self.staged.put(keys::lease(closing.id).into(), closing.encode());
        self.lease_changes.push(LeaseChange::Closing(closing));
    }

    /// Revokes a lease, unless keys may have been attached to it since the user's permissions were checked.
    fn revoke_checked(&mut self, checked: &LeaseInstance) -> Result<OutcomeResult, ReadError> {
        if lease(&self.staged, checked.id)?.is_some_and(|found| found.highest_number() > checked.instance) {
            // As after a change of roles: nothing was done, and the request must be authorized again.
            return Err(Reject::OldAuthRevision.into());
        }
        self.lease_revoke(&LeaseRevoke { id: checked.id })
    }

    /// Returns whether a copy was sealed. One that has not arrived yet is created sealed, so that it cannot arrive
    /// later and accept keys.
    fn seal_copy(&mut self, noted: &LeaseInstance) -> Result<bool, Fault> {
        self.copy_leases(&[*noted])?;
        let Some(copy) = lease(&self.staged, noted.id)?.filter(|copy| copy.instance <= noted.instance) else {
            return Ok(false);
        };
        self.staged.put(keys::lease(copy.id).into(), Lease { is_sealed: true, ..copy }.encode());
        Ok(true)
    }

    fn note_partitions(&mut self, notes: &[(LeaseInstance, GroupId)]) -> Result<u64, Fault> {
        let (mut written, retired) = (0, retired_groups(&self.staged)?);
        for (expected, partition) in notes.iter().filter(|(_, partition)| !retired.contains(partition)) {
            let Some(mut found) = self.open_lease(expected)? else { continue };
            found.note(*partition, lease::next_instance(&mut self.staged)?);
            self.staged.put(keys::lease(found.id).into(), found.encode());
            self.lease_changes.push(LeaseChange::Noted(found));
            written += 1;
        }
        Ok(written)
    }

    fn remove_closed(&mut self, leases: &[LeaseInstance]) -> Result<u64, Fault> {
        let mut removed = 0;
        for expected in leases {
            let found = lease(&self.staged, expected.id)?;
            if found.is_some_and(|found| found.instance == expected.instance && found.is_closing) {
                let (_, is_gone) = self.end_lease(expected.id, &mut { limits::DELETE_BYTES_MAX })?;
                removed += u64::from(is_gone);
            }
        }
        Ok(removed)
    }

    fn copy_leases(&mut self, leases: &[LeaseInstance]) -> Result<u64, Fault> {
        let ended = lease::ended(&self.staged)?;
        let (mut made, mut is_late) = (0, false);
        for LeaseInstance { id, instance } in leases.iter().copied() {
            if lease(&self.staged, id)?.is_some_and(|copy| copy.instance >= instance) {
                continue;
            }
            if instance <= ended {
                is_late = true;
                continue;
            }
            let copy = Lease { id, instance, ..Lease::default() };
            self.staged.put(keys::lease(id).into(), copy.encode());
            self.lease_changes.push(LeaseChange::Granted(copy));
            made += 1;
        }
        if is_late {
            self.lease_changes.push(LeaseChange::Ended(ended));
        }
        Ok(made)
    }

    /// Ends the leases that no open transaction uses; the others are proposed again. The leader normally waits for all
    /// transactions first, but not for one that is stalled.
    fn end_unused_copies(&mut self, leases: &[LeaseInstance]) -> Result<u64, Fault> {
        let mut unused = leases.to_vec();
        if self.cluster_version() >= ClusterVersion::UNLOCKED_LEASE_ENDS && !planted(Defect::EndIgnoresLocks) {
            let used = self.used_by_transactions(leases)?;
            unused.retain(|end| !used.contains(&end.id));
            if unused.is_empty() && !used.is_empty() {
                // A report would make the proposer repeat the entry without a pause.
                return Ok(0);
            }
        }
        self.end_copies(&unused, limits::LEASE_EXPIRE_KEYS_MAX)
    }

    /// Stops after `keys_max` keys, as lease expiry does with one partition. Leases that it did not reach are not
    /// recorded as ended, so they are proposed again.
    pub(super) fn end_copies(&mut self, leases: &[LeaseInstance], keys_max: usize) -> Result<u64, Fault> {
        let before = lease::ended(&self.staged)?;
        let (mut ended, mut gone) = (before, 0);
        let (mut deleted, mut bytes_left) = (0, limits::DELETE_BYTES_MAX);
        for end in leases {
            if deleted >= keys_max {
                break;
            }
            let copy = lease(&self.staged, end.id)?;
            if copy.is_some_and(|copy| copy.instance <= end.instance || planted(Defect::EndById)) {
                if deleted > 0 && !lease::is_deletable(&self.staged, end.id, bytes_left)? {
                    break;
                }
                let (keys, is_gone) = self.end_lease(end.id, &mut bytes_left)?;
                deleted += keys;
                if !is_gone {
                    break;
                }
                gone += 1;
            }
            ended = ended.max(end.instance);
        }
        if ended > before && !planted(Defect::EndForgotten) {
            self.staged.put(Bytes::from_static(keys::LEASES_ENDED), lease::encode_counter(ended));
        }
        // Always reported, so that the proposer learns that this entry was applied.
        self.lease_changes.push(LeaseChange::Ended(ended));
        Ok(gone)
    }
}

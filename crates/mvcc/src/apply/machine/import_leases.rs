//! The leases of an import.
//!
//! Keys and leases arrive separately, so an imported key is attached to its lease whether or not that exists, and no
//! partition is noted or gets a copy. Nothing depends on either until the import ends, since no lease can end before.
//!
//! Invariant: when the import ends, the rules of [`crate::metadata::lease`] hold: every attached key has its lease, and
//! in a partition a noted copy of it. A partition has no other copies.

use base::{Fault, GroupId, LeaseId};

use super::Apply;
use crate::metadata::import::{ImportState, UNKNOWN_LEASE_TTL_S, add_unknown_leases};
use crate::metadata::lease::{self, Lease, LeaseChange, lease};
use crate::model::import::ImportLeases;
use crate::store::keys;

impl Apply<'_> {
    /// Every lease is to have its full TTL when the import ends.
    pub(super) fn clear_checkpoints(&mut self) -> Result<(), Fault> {
        for found in lease::leases(&self.staged)?.into_iter().filter(|lease| lease.remaining_s > 0) {
            self.staged.put(keys::lease(found.id).into(), Lease { remaining_s: 0, ..found }.encode());
        }
        Ok(())
    }

    pub(super) fn import_leases(&mut self, state: &ImportState, source: &ImportLeases) -> Result<(), Fault> {
        for id in &source.removed {
            let Some(found) = lease(&self.staged, *id)? else { continue };
            if state.is_frozen() && !found.noted.is_empty() {
                // Its partitions may have their copies already, and only its expiry ends those.
                self.put_granted(Lease { ttl_s: UNKNOWN_LEASE_TTL_S, ..found });
            } else {
                self.staged.delete(keys::lease(found.id).into());
                self.lease_changes.push(LeaseChange::Gone(found.id));
            }
        }
        for grant in &source.leases {
            let (id, ttl_s) = (grant.id, grant.ttl_s.max(1));
            match lease(&self.staged, id)? {
                Some(found) if found.ttl_s == ttl_s => {}
                Some(found) => self.put_granted(Lease { ttl_s, ..found }),
                None => {
                    // The number of a copy is never below the instance of its lease.
                    let instance = state.copy_number.map_or_else(|| lease::next_instance(&mut self.staged), Ok)?;
                    self.put_granted(Lease { id, instance, ttl_s, ..Lease::default() });
                }
            }
        }
        Ok(())
    }

    fn put_granted(&mut self, granted: Lease) {
        self.staged.put(keys::lease(granted.id).into(), granted.encode());
        self.lease_changes.push(LeaseChange::Granted(granted));
    }

    /// Does for the keys of group 0 what [`Self::note_imported`] does for those of a partition.
    pub(super) fn grant_unknown_leases(&mut self) -> Result<(), Fault> {
        self.lease_changes.extend(add_unknown_leases(&mut self.staged)?.into_iter().map(LeaseChange::Granted));
        Ok(())
    }

    /// Notes a partition for these leases, and creates those that do not exist.
    pub(super) fn note_imported(&mut self, number: u64, partition: GroupId, leases: &[LeaseId]) -> Result<(), Fault> {
        for &id in leases {
            let mut noted = lease(&self.staged, id)?.unwrap_or_else(|| {
                let unknown = Lease { id, instance: number, ttl_s: UNKNOWN_LEASE_TTL_S, ..Lease::default() };
                self.lease_changes.push(LeaseChange::Granted(unknown.clone()));
                unknown
            });
            noted.note(partition, number);
            self.staged.put(keys::lease(id).into(), noted.encode());
            self.lease_changes.push(LeaseChange::Noted(noted));
        }
        Ok(())
    }

    /// Ends the import of a partition. It gets a copy of each lease of its keys, numbered by `number_of`, and
    /// sealed if `is_sealed`.
    pub(super) fn open_partition(
        &mut self,
        number_of: impl Fn(LeaseId) -> Result<u64, Fault>,
        is_sealed: bool,
    ) -> Result<(), Fault> {
        let attached = lease::attached_leases(&self.staged, LeaseId(i64::MIN), usize::MAX)?;
        for copy in lease::leases(&self.staged)? {
            if attached.binary_search(&copy.id).is_err() {
                self.staged.delete(keys::lease(copy.id).into());
                self.lease_changes.push(LeaseChange::Gone(copy.id));
            }
        }
        for id in attached {
            self.put_granted(Lease { id, instance: number_of(id)?, is_sealed, ..Lease::default() });
        }
        self.end_import()
    }
}

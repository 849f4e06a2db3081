//! The leases of an import.
//!
//! Keys and leases arrive separately, so an imported key is attached to its lease whether or not that exists, and no
//! partition is noted or gets a copy. Nothing depends on either until the import ends, since no lease can end before.
//!
//! Invariant: when the import ends, the rules of [`crate::metadata::lease`] hold: every attached key has its lease, and
//! in a partition a noted copy of it. A partition has no other copies.

use base::{Fault, GroupId, LeaseId};

use super::leases::Leases;
use crate::metadata::import::{ImportState, UNKNOWN_LEASE_TTL_S, add_unknown_leases};
use crate::metadata::lease::{self, Lease, LeaseChange, lease};
use crate::model::import::ImportLeases;
use crate::store::keys;
use crate::store::staged::Staged;

/// Every lease is to have its full TTL when the import ends.
pub(super) fn clear_checkpoints(rows: &mut Staged) -> Result<(), Fault> {
    for found in lease::leases(rows)?.into_iter().filter(|lease| lease.remaining_s > 0) {
        rows.put(keys::lease(found.id).into(), Lease { remaining_s: 0, ..found }.encode());
    }
    Ok(())
}

pub(super) fn import(
    rows: &mut Staged,
    leases: &mut Leases,
    state: &ImportState,
    source: &ImportLeases,
) -> Result<(), Fault> {
    for id in &source.removed {
        let Some(found) = lease(rows, *id)? else { continue };
        if state.is_frozen() && !found.noted.is_empty() {
            // Its partitions may have their copies already, and only its expiry ends those.
            leases.put(rows, Lease { ttl_s: UNKNOWN_LEASE_TTL_S, ..found }, LeaseChange::Granted);
        } else {
            leases.delete(rows, found.id);
        }
    }
    for grant in &source.leases {
        let (id, ttl_s) = (grant.id, grant.ttl_s.max(1));
        match lease(rows, id)? {
            Some(found) if found.ttl_s == ttl_s => {}
            Some(found) => leases.put(rows, Lease { ttl_s, ..found }, LeaseChange::Granted),
            None => {
                // The number of a copy is never below the instance of its lease.
                let instance = state.copy_number.map_or_else(|| lease::next_instance(rows), Ok)?;
                leases.put(rows, Lease { id, instance, ttl_s, ..Lease::default() }, LeaseChange::Granted);
            }
        }
    }
    Ok(())
}

/// Does for the keys of group 0 what [`note`] does for those of a partition.
pub(super) fn grant_unknown(rows: &mut Staged, leases: &mut Leases) -> Result<(), Fault> {
    add_unknown_leases(rows)?.into_iter().for_each(|unknown| leases.report(LeaseChange::Granted(unknown)));
    Ok(())
}

/// Notes a partition for these leases, and creates those that do not exist.
pub(super) fn note(
    rows: &mut Staged,
    leases: &mut Leases,
    number: u64,
    partition: GroupId,
    ids: &[LeaseId],
) -> Result<(), Fault> {
    for &id in ids {
        let mut noted = lease(rows, id)?.unwrap_or_else(|| {
            let unknown = Lease { id, instance: number, ttl_s: UNKNOWN_LEASE_TTL_S, ..Lease::default() };
            leases.report(LeaseChange::Granted(unknown.clone()));
            unknown
        });
        noted.note(partition, number);
        leases.put(rows, noted, LeaseChange::Noted);
    }
    Ok(())
}

/// Gives a partition a copy of each lease of its keys, numbered by `number_of`, and sealed if `is_sealed`.
pub(super) fn copy_attached(
    rows: &mut Staged,
    leases: &mut Leases,
    number_of: impl Fn(LeaseId) -> Result<u64, Fault>,
    is_sealed: bool,
) -> Result<(), Fault> {
    let attached = lease::attached_leases(rows, LeaseId(i64::MIN), usize::MAX)?;
    for copy in lease::leases(rows)? {
        if attached.binary_search(&copy.id).is_err() {
            leases.delete(rows, copy.id);
        }
    }
    for id in attached {
        leases.put(rows, Lease { id, instance: number_of(id)?, is_sealed, ..Lease::default() }, LeaseChange::Granted);
    }
    Ok(())
}

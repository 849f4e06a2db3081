//! Applies the steps that copy a lease to partitions, seal the copies and end them; see [`crate::metadata::lease`].
//!
//! Invariant: a partition has a copy of a lease only while group 0 has noted that partition, with the copy's number or
//! a higher one. Once all noted partitions have applied its end, a lease therefore has no keys and cannot get any.

use base::planted::{Defect, planted};
use base::{Fault, GroupId};
use bytes::Bytes;

use super::leases::{Leases, open_lease};
use super::staged_store::StagedStore;
use crate::metadata::lease::{self, Lease, LeaseChange, lease, lease_end_limit};
use crate::metadata::split::RetiredGroups;
use crate::model::command::LeaseInstance;
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;
use crate::store::staged::Staged;

/// The most keys that a joint end lists in a partition, and their total size.
const LISTED_KEYS_MAX: usize = 4096;
const LISTED_BYTES_MAX: usize = 512 * 1024;

/// Revokes a lease, unless keys may have been attached to it since the user's permissions were checked.
pub(super) fn revoke_checked(
    store: &mut StagedStore,
    leases: &mut Leases,
    checked: &LeaseInstance,
) -> Result<OutcomeResult, ReadError> {
    if lease(&store.rows, checked.id)?.is_some_and(|found| found.highest_number() > checked.instance) {
        // As after a change of roles: nothing was done, and the request must be authorized again.
        return Err(Reject::OldAuthRevision.into());
    }
    leases.revoke(store, checked.id)
}

/// Returns whether a copy was sealed. One that has not arrived yet is created sealed, so that it cannot arrive
/// later and accept keys.
pub(super) fn seal(rows: &mut Staged, leases: &mut Leases, noted: &LeaseInstance) -> Result<bool, Fault> {
    copy(rows, leases, &[*noted])?;
    let Some(copy) = lease(rows, noted.id)?.filter(|copy| copy.instance <= noted.instance) else {
        return Ok(false);
    };
    rows.put(keys::lease(copy.id).into(), Lease { is_sealed: true, ..copy }.encode());
    Ok(true)
}

/// Seals copies, and returns their keys unless there are too many.
pub(super) fn seal_and_list(
    rows: &mut Staged,
    leases: &mut Leases,
    copies: &[LeaseInstance],
) -> Result<Option<Vec<Bytes>>, Fault> {
    let (mut keys, mut bytes_left) = (Vec::new(), LISTED_BYTES_MAX);
    for copy in copies {
        if planted(Defect::ListedWithoutSeal) || seal(rows, leases, copy)? {
            let attached = lease::attached_keys(rows, copy.id, bytes_left)?;
            let Some(attached) = attached.filter(|it| keys.len() + it.len() <= LISTED_KEYS_MAX) else {
                return Ok(None);
            };
            bytes_left -= attached.iter().map(Bytes::len).sum::<usize>();
            keys.extend(attached);
        }
    }
    Ok(Some(keys))
}

pub(super) fn note_partitions(
    rows: &mut Staged,
    leases: &mut Leases,
    notes: &[(LeaseInstance, GroupId)],
) -> Result<u64, Fault> {
    let (mut written, retired) = (0, RetiredGroups::load(rows)?);
    for (expected, partition) in notes.iter().filter(|(_, partition)| !retired.contains(*partition)) {
        let Some(mut found) = open_lease(rows, expected)? else { continue };
        found.note(*partition, lease::next_instance(rows)?);
        leases.put(rows, found, LeaseChange::Noted);
        written += 1;
    }
    Ok(written)
}

pub(super) fn remove_closed(
    store: &mut StagedStore,
    leases: &mut Leases,
    closed: &[LeaseInstance],
) -> Result<u64, Fault> {
    let mut removed = 0;
    for expected in closed {
        let found = lease(&store.rows, expected.id)?;
        if found.is_some_and(|found| found.instance == expected.instance && found.is_closing) {
            let mut bytes_left = lease_end_limit(&store.rows)?;
            let (_, is_gone) = leases.end(store, expected.id, &mut bytes_left)?;
            removed += u64::from(is_gone);
        }
    }
    Ok(removed)
}

pub(super) fn copy(rows: &mut Staged, leases: &mut Leases, noted: &[LeaseInstance]) -> Result<u64, Fault> {
    let ended = lease::ended(rows)?;
    let (mut made, mut is_late) = (0, false);
    for LeaseInstance { id, instance } in noted.iter().copied() {
        if lease(rows, id)?.is_some_and(|copy| copy.instance >= instance) {
            continue;
        }
        if instance <= ended {
            is_late = true;
            continue;
        }
        leases.put(rows, Lease { id, instance, ..Lease::default() }, LeaseChange::Granted);
        made += 1;
    }
    if is_late {
        leases.report(LeaseChange::Ended(ended));
    }
    Ok(made)
}

/// Stops after `keys_max` keys, as lease expiry does with one partition. Leases that it did not reach are not
/// recorded as ended, so they are proposed again.
pub(super) fn end(
    store: &mut StagedStore,
    leases: &mut Leases,
    ends: &[LeaseInstance],
    keys_max: usize,
) -> Result<u64, Fault> {
    let before = lease::ended(&store.rows)?;
    let (mut ended, mut gone) = (before, 0);
    let (mut deleted, mut bytes_left) = (0, lease_end_limit(&store.rows)?);
    for end in ends {
        if deleted >= keys_max {
            break;
        }
        let copy = lease(&store.rows, end.id)?;
        if copy.is_some_and(|copy| copy.instance <= end.instance || planted(Defect::EndById)) {
            if deleted > 0 && !lease::is_deletable(&store.rows, end.id, bytes_left)? {
                break;
            }
            let (keys, is_gone) = leases.end(store, end.id, &mut bytes_left)?;
            deleted += keys;
            if !is_gone {
                break;
            }
            gone += 1;
        }
        ended = ended.max(end.instance);
    }
    if ended > before && !planted(Defect::EndForgotten) {
        store.rows.put(Bytes::from_static(keys::LEASES_ENDED), lease::encode_counter(ended));
    }
    // Always reported, so that the proposer learns that this entry was applied.
    leases.report(LeaseChange::Ended(ended));
    Ok(gone)
}

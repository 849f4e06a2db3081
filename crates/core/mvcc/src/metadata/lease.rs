//! Leases, replicated through the log: which exist, their TTL, and the keys attached to them. `apply::machine` applies
//! the commands that change them.
//!
//! Invariant: a key is attached to a lease exactly when its current row names that lease, so the keys of a lease can be
//! found without scanning others. When a lease ends, all its keys are deleted at one revision, unless they exceed what
//! one request may delete; the lease then remains until its last key is deleted. Time is not tracked here: the leader's
//! clock decides that a lease has expired, and the decision names the *instance* of the lease. Instances come from a
//! counter in the store, so a decision never affects a later lease with the same ID.
//!
//! With several partitions, group 0 owns the leases. A partition that holds keys of a lease has a *copy* of it, against
//! which it checks puts. The instance of a copy is a *number* from the same counter:
//!
//! ```text
//! group 0      grant 7 ─► note 7 with group 3: number 9        end: 7 is closing            ─► remove 7
//! group 3                            └─► copy 7 as number 9          └─► end 7 up to number 9 ─┘
//! ```
//!
//! A copy is created only after the note, so the end of a lease reaches every partition. A partition stores the highest
//! number whose end it has applied and creates no copy up to that number, so a delayed copy has no effect.
//!
//! Group 0 does not see the keys of a lease, so it cannot determine whether a user may delete them. The copies are
//! therefore *sealed* first: they accept no more keys, and the keys are checked. Attaching a key after that requires a
//! new note with a higher number, and group 0 rejects a revocation that was checked up to a lower one. A seal whose
//! revocation never arrives therefore needs no cleanup.

use base::codec::put_varint;
use base::planted::{Defect, planted};
use base::{DecodeError, Fault, GroupId, LeaseId, Reader, limits};
use bytes::Bytes;

use crate::model::command::LeaseInstance;
use crate::model::reject::ReadError;
use crate::read::hash;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::omitted_values::omit_values;
use crate::store::rows::deleted_bytes;
use crate::store::staged::Staged;
use crate::store::state::state;

const VERSION: u8 = 1;
/// The fields of the first version, followed by the closing flag and the noted partitions.
const VERSION_PARTITIONED: u8 = 2;
/// The fields of the first version, for a sealed copy.
const VERSION_SEALED: u8 = 3;

/// After this many attachments of one lease, a new scan from the next lease is cheaper than reading on.
const ATTACHMENTS_SKIPPED_MAX: usize = 32;

/// A lease, or its copy in a partition. A copy has no TTL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lease {
    /// The lease.
    pub id: LeaseId,
    /// Which grant of that id it is.
    pub instance: u64,
    /// Seconds it was granted for, and is good for after each renewal.
    pub ttl_s: i64,
    /// The remaining seconds at the last checkpoint; 0 if there was none, or if the lease has been renewed since.
    pub remaining_s: i64,
    /// The partitions that may have keys of it, ascending, each with the number of its copy there. None in a cluster
    /// with one partition.
    pub noted: Vec<(GroupId, u64)>,
    /// The lease has ended. Its ID is free once all noted partitions have applied the end.
    pub is_closing: bool,
    /// Of a copy: it accepts no more keys until a copy with a higher number replaces it.
    pub is_sealed: bool,
}

/// A change to the set of leases, reported to the component that tracks their expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was created.
    Granted(Lease),
    /// Its remaining TTL was recorded or cleared.
    Checkpointed {
        /// The lease.
        id: LeaseId,
        /// Seconds left; 0 means its whole time.
        remaining_s: i64,
    },
    /// The lease was deleted.
    Gone(LeaseId),
    /// It was noted that a partition is about to get keys of it.
    Noted(Lease),
    /// The lease has ended, and the noted partitions have yet to apply the end.
    Closing(Lease),
    /// In a partition: leases up to this number have ended, and no copy with such a number is made any more.
    Ended(u64),
    /// In a partition: a [`LeaseStep::SealAll`](crate::LeaseStep::SealAll) was applied.
    Sealed(SealedCopies),
}

/// The copies that a joint end is about to end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedCopies {
    /// The copies.
    pub copies: Vec<LeaseInstance>,
    /// All keys that they have, and can ever have. `None` if there are too many, or if more may be attached.
    pub keys: Option<Vec<Bytes>>,
}

impl SealedCopies {
    /// The keys that their end may delete.
    #[must_use]
    pub fn footprint(&self) -> txn::Footprint {
        match &self.keys {
            Some(keys) => txn::Footprint::writing(keys.iter().cloned().map(txn::Span::Key)),
            None => txn::Footprint::writing([txn::Span::Range(Bytes::new(), None)]),
        }
    }
}

impl Lease {
    pub(crate) fn encode(&self) -> Bytes {
        let is_partitioned = self.is_closing || !self.noted.is_empty();
        let mut out = Vec::with_capacity(16 + 6 * self.noted.len());
        out.push(match (is_partitioned, self.is_sealed) {
            (true, _) => VERSION_PARTITIONED,
            (false, true) => VERSION_SEALED,
            (false, false) => VERSION,
        });
        put_varint(&mut out, self.instance);
        put_varint(&mut out, self.ttl_s as u64);
        put_varint(&mut out, self.remaining_s as u64);
        if is_partitioned {
            out.push(u8::from(self.is_closing));
            put_varint(&mut out, self.noted.len() as u64);
            for (partition, number) in &self.noted {
                put_varint(&mut out, partition.0);
                put_varint(&mut out, *number);
            }
        }
        out.into()
    }

    fn decode(id: LeaseId, row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let (is_partitioned, is_sealed) = match reader.u8("lease version")? {
            VERSION => (false, false),
            VERSION_PARTITIONED => (true, false),
            VERSION_SEALED => (false, true),
            _ => return Err(reader.error("lease version")),
        };
        let instance = reader.varint("lease instance")?;
        let mut seconds = |what| i64::try_from(reader.varint(what)?).map_err(|_| reader.error(what));
        let (ttl_s, remaining_s) = (seconds("lease ttl")?, seconds("lease remaining")?);
        let mut lease = Self { id, instance, ttl_s, remaining_s, is_sealed, ..Self::default() };
        if is_partitioned {
            lease.read_partitions(&mut reader)?;
        }
        reader.finish("end of lease")?;
        Ok(lease)
    }

    fn read_partitions(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        self.is_closing = match reader.u8("lease flags")? {
            0 => false,
            1 => true,
            _ => return Err(reader.error("lease flags")),
        };
        for _ in 0..reader.varint("partitions of a lease")? {
            let partition = GroupId(reader.varint("noted partition")?);
            if self.noted.last().is_some_and(|(last, _)| *last >= partition) {
                return Err(reader.error("order of partitions"));
            }
            self.noted.push((partition, reader.varint("number of a copy")?));
        }
        if self.noted.is_empty() { Err(reader.error("partitions of a lease")) } else { Ok(()) }
    }

    /// The highest number that the lease or one of its copies has. Every later note or grant gets a higher one.
    #[must_use]
    pub fn highest_number(&self) -> u64 {
        self.noted.iter().map(|(_, number)| *number).fold(self.instance, u64::max)
    }

    /// Notes a partition, replacing the number of any earlier copy there.
    pub(crate) fn note(&mut self, partition: GroupId, number: u64) {
        match self.noted.binary_search_by_key(&partition, |(noted, _)| *noted) {
            Ok(at) => self.noted[at].1 = number,
            Err(at) => self.noted.insert(at, (partition, number)),
        }
    }
}

pub(crate) fn decoded(id: LeaseId, row: Bytes) -> Result<Lease, Fault> {
    Lease::decode(id, row).map_err(|error| Fault::corrupt(format!("row of lease {}", id.0), error.to_string()))
}

/// The lease, if it exists.
pub fn lease(view: &dyn View, id: LeaseId) -> Result<Option<Lease>, Fault> {
    view.get(&keys::lease(id))?.map(|row| decoded(id, row)).transpose()
}

/// Whether a key can be attached to the lease.
pub(crate) fn accepts_keys(view: &dyn View, id: LeaseId) -> Result<bool, Fault> {
    Ok(view.get(&keys::lease(id))?.is_some_and(|row| row.first() != Some(&VERSION_SEALED)))
}

/// Converts the row of a lease for a store without partitions. A closing lease gets one second to live.
pub(crate) fn without_partitions(row_key: &Bytes, row: Bytes) -> Result<Bytes, Fault> {
    if row.first() == Some(&VERSION) {
        return Ok(row);
    }
    let lease = decoded(keys::read_lease(row_key)?, row)?;
    let remaining_s = if lease.is_closing { 1 } else { lease.remaining_s };
    Ok(Lease { remaining_s, noted: Vec::new(), is_closing: false, ..lease }.encode())
}

/// All leases, by id; those that are closing, too.
pub fn leases(view: &dyn View) -> Result<Vec<Lease>, Fault> {
    let (from, to) = keys::lease_bounds();
    view.scan(from, to)
        .map(|found| {
            let (row_key, row) = found?;
            decoded(keys::read_lease(&row_key)?, row)
        })
        .collect()
}

/// The keys attached to a lease, in order; nothing if they take more than `bytes_max` together. Like every read,
/// it is rejected by a store that [is not readable](crate::State::check_readable).
pub fn attached(view: &dyn View, id: LeaseId, bytes_max: usize) -> Result<Option<Vec<Bytes>>, ReadError> {
    state(view)?.check_readable()?;
    Ok(attached_keys(view, id, bytes_max)?)
}

/// Like [`attached`], for the state machine: within a batch, the stored state may be out of date.
pub(crate) fn attached_keys(view: &dyn View, id: LeaseId, bytes_max: usize) -> Result<Option<Vec<Bytes>>, Fault> {
    let (from, to) = keys::attachment_bounds(id);
    let (mut found, mut bytes) = (Vec::new(), 0);
    for row in view.scan(from, to) {
        let key = keys::attached_key(&row?.0);
        bytes += key.len();
        if bytes > bytes_max {
            return Ok(None);
        }
        found.push(key);
    }
    Ok(Some(found))
}

/// Whether a key in one of these spans, which are sorted by their starts, is attached to a lease. The number of seeks
/// is bounded by the number of the lease's keys, however many spans there are.
pub(crate) fn has_key_in(view: &dyn View, id: LeaseId, mut spans: &[txn::Span]) -> Result<bool, Fault> {
    while let Some(first) = spans.first() {
        let from = std::ops::Bound::Included(keys::attachment(id, start_of(first)).into());
        let Some(row) = view.scan(from, keys::attachment_bounds(id).1).next() else { break };
        let key = keys::attached_key(&row?.0);
        let (before, after) = spans.split_at(spans.partition_point(|span| *start_of(span) <= key));
        let key = txn::Span::Key(key);
        if before.iter().any(|span| span.overlaps(&key)) {
            return Ok(true);
        }
        spans = after;
    }
    Ok(false)
}

/// The first key that a span can contain.
pub(crate) const fn start_of(span: &txn::Span) -> &Bytes {
    let (txn::Span::Key(start) | txn::Span::Range(start, _)) = span;
    start
}

/// The leases from `first` on that keys are attached to, ascending, at most `count_max` of them.
pub fn attached_leases(view: &dyn View, first: LeaseId, count_max: usize) -> Result<Vec<LeaseId>, Fault> {
    let scan = |first| view.scan(keys::attachment_bounds(first).0, keys::all_attachments().1);
    let (mut rows, mut found, mut skipped) = (scan(first), Vec::new(), 0);
    while found.len() < count_max
        && let Some(row) = rows.next()
    {
        let id = keys::read_attached_lease(&row?.0)?;
        if found.last() != Some(&id) {
            found.push(id);
            skipped = 0;
        } else if skipped < ATTACHMENTS_SKIPPED_MAX {
            skipped += 1;
        } else {
            let Some(next) = id.0.checked_add(1) else { break };
            rows = scan(LeaseId(next));
        }
    }
    Ok(found)
}

/// The bytes of keys that the end of a lease deletes at one revision. All replicas must delete the same keys, so the
/// limit is stored, and a leader with little memory lowers it through the log.
pub fn lease_end_limit(view: &dyn View) -> Result<usize, Fault> {
    let stored = usize::try_from(counter(view, keys::LEASE_END_LIMIT)?).unwrap_or(usize::MAX);
    Ok(if stored == 0 || planted(Defect::EndLimitIgnored) {
        limits::DELETE_BYTES_MAX
    } else {
        stored.min(limits::DELETE_BYTES_MAX)
    })
}

/// Whether the keys of a lease can be deleted at once: see [`deleted_bytes`].
pub(crate) fn is_deletable(view: &dyn View, id: LeaseId, mut bytes_left: usize) -> Result<bool, Fault> {
    let (from, to) = keys::attachment_bounds(id);
    // This many keys fit whatever their size.
    let sure = bytes_left / (limits::ENTRY_BYTES_MAX + limits::DELETE_PAIR_BYTES);
    if view.scan(from.clone(), to.clone()).nth(sure).is_none() {
        return Ok(true);
    }
    for found in view.scan(from, to) {
        let key = keys::attached_key(&found?.0);
        let row = omit_values(true, || scan::point(view, &key, None))?.unwrap_or_default();
        match bytes_left.checked_sub(deleted_bytes(&key, &row)) {
            Some(left) => bytes_left = left,
            None => return Ok(false),
        }
    }
    Ok(true)
}

/// A hash of all leases and attachments in the latest state. They are not part of [`hash`](crate::hash()), which refers
/// to a revision, because granting a lease does not advance the revision.
pub fn lease_hash(view: &dyn View) -> Result<u32, Fault> {
    let mut hash = 0;
    let attachments = (!state(view)?.is_retired()).then(keys::all_attachments);
    for (from, to) in [keys::lease_bounds()].into_iter().chain(attachments) {
        for found in view.scan(from, to) {
            let (row_key, row) = found?;
            hash = hash::append(hash, &row_key, &row);
        }
    }
    Ok(hash)
}

/// The last instance or copy number that was assigned.
pub(crate) fn granted(view: &dyn View) -> Result<u64, Fault> {
    counter(view, keys::LEASES_GRANTED)
}

/// Assigns a number that no lease, nor any copy of one, ever had.
pub(crate) fn next_instance(staged: &mut Staged) -> Result<u64, Fault> {
    let instance = granted(staged)? + 1;
    staged.put(Bytes::from_static(keys::LEASES_GRANTED), encode_counter(instance));
    Ok(instance)
}

/// Up to which number a partition has seen leases end.
pub(crate) fn ended(view: &dyn View) -> Result<u64, Fault> {
    counter(view, keys::LEASES_ENDED)
}

/// Whether a partition has applied the end of a copy, so that no key of it is left and none will come.
pub fn has_ended(view: &dyn View, copy: &LeaseInstance) -> Result<bool, Fault> {
    let may_arrive = ended(view)? < copy.instance && !planted(Defect::MissingCopyEnded);
    Ok(!may_arrive && lease(view, copy.id)?.is_none_or(|found| found.instance > copy.instance))
}

pub(crate) fn raise_counter(staged: &mut Staged, row_key: &'static [u8], to: u64) -> Result<(), Fault> {
    if to > counter(staged, row_key)? {
        staged.put(Bytes::from_static(row_key), encode_counter(to));
    }
    Ok(())
}

pub(crate) fn encode_counter(count: u64) -> Bytes {
    let mut out = Vec::new();
    put_varint(&mut out, count);
    out.into()
}

pub(crate) fn counter(view: &dyn View, row_key: &'static [u8]) -> Result<u64, Fault> {
    let Some(row) = view.get(row_key)? else { return Ok(0) };
    let read = || {
        let mut reader = Reader::new(row);
        let count = reader.varint("counter of leases")?;
        reader.finish("end of the counter")?;
        Ok(count)
    };
    read().map_err(|error: DecodeError| Fault::corrupt(format!("row {}", row_key.escape_ascii()), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_rows_have_these_bytes() {
        let lease = Lease { id: LeaseId(7), instance: 300, ttl_s: 60, remaining_s: 5, ..Lease::default() };
        assert_eq!(lease.encode().as_ref(), b"\x01\xac\x02\x3c\x05");
        assert_eq!(Lease::decode(LeaseId(7), lease.encode()).as_ref(), Ok(&lease));
        let sealed = Lease { id: LeaseId(7), instance: 9, is_sealed: true, ..Lease::default() };
        assert_eq!(sealed.encode().as_ref(), b"\x03\x09\0\0");
        assert_eq!(Lease::decode(LeaseId(7), sealed.encode()), Ok(sealed));
        let mut closing = Lease { is_closing: true, ..lease };
        closing.note(GroupId(300), 301);
        closing.note(GroupId(2), 302);
        closing.note(GroupId(300), 303);
        assert_eq!(closing.encode().as_ref(), b"\x02\xac\x02\x3c\x05\x01\x02\x02\xae\x02\xac\x02\xaf\x02");
        assert_eq!(Lease::decode(LeaseId(7), closing.encode()), Ok(closing));
        for bytes in [
            &b""[..],
            b"\x04\x01\x01\x01",
            b"\x01\x01\x01",
            b"\x01\x01\x01\x01\0",
            b"\x02\x01\x01\x01",
            b"\x02\x01\x01\x01\x01\0",
            b"\x02\x01\x01\x01\x02\x01\x01\x01",
            b"\x02\x01\x01\x01\0\x02\x02\x01\x02\x01",
        ] {
            assert!(Lease::decode(LeaseId(7), Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}

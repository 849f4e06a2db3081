//! The rows of transaction records. Small records share pages, so that a batch writes one row for several of them.
//!
//! Invariant: a new record takes the slot after the last occupied one. So the rows depend only on the entries, and not
//! on how a replica divides them into batches.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZeroU64;
use std::sync::Arc;

use base::{ClusterVersion, Code as _, DecodeError, Fault, Reader};
use bytes::Bytes;
use txn::{Decision, Progress, Record, TxnId};

use crate::apply::legacy::rules;
use crate::store::engine::View;
use crate::store::keys::{self, TxnRow};
use crate::store::row_buffer;
use crate::store::staged::Staged;

/// The slots of a page. It is part of the data format, like the next two.
const PAGE_SLOTS: u64 = 8;
/// A record with more [`variable_bytes`] has its own row, since each change of a page rewrites all its records.
const SLOT_BYTES_MAX: usize = 1024;
/// What a span counts beside its keys.
const SPAN_BYTES: usize = 4;
/// The size of a page with typical records.
const USUAL_PAGE_BYTES: usize = 1536;

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    OwnRow,
    Slot(Slot),
}

/// A position in the sequence of all pages. The first one is never used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(NonZeroU64);

impl Slot {
    fn new(page: u64, index: usize) -> Option<Self> {
        NonZeroU64::new(page.checked_mul(PAGE_SLOTS)? + index as u64).map(Self)
    }

    fn after(last: Option<Self>) -> Self {
        Self(last.map_or(NonZeroU64::MIN, |last| last.0.saturating_add(1)))
    }

    const fn page(self) -> u64 {
        self.0.get() / PAGE_SLOTS
    }

    const fn index(self) -> usize {
        (self.0.get() % PAGE_SLOTS) as usize
    }
}

#[derive(Default)]
enum Content {
    #[default]
    Vacant,
    Encoded(Bytes),
    Changed(Arc<Record>),
}

type Page = [Content; PAGE_SLOTS as usize];

/// The changes of one batch to the rows of records.
pub(super) struct RecordRows {
    last_slot: Option<Slot>,
    /// The changes of the current entry. `None` is a removal.
    edits: Vec<(TxnId, Place, Option<Arc<Record>>)>,
    /// The pages that earlier entries have changed.
    pages: BTreeMap<u64, Page>,
}

impl RecordRows {
    pub(super) const fn new(last_slot: Option<Slot>) -> Self {
        Self { last_slot, edits: Vec::new(), pages: BTreeMap::new() }
    }

    /// The last occupied slot.
    pub(super) const fn last_slot(&self) -> Option<Slot> {
        self.last_slot
    }

    /// Stores a record that is new, or was at `before`. Returns its place.
    pub(super) fn set(&mut self, version: ClusterVersion, record: &Arc<Record>, before: Option<Place>) -> Place {
        let id = record.txn.id;
        let place = match before {
            _ if rules::stores_records_singly(version) || variable_bytes(record) > SLOT_BYTES_MAX => Place::OwnRow,
            Some(Place::Slot(slot)) => Place::Slot(slot),
            Some(Place::OwnRow) | None => Place::Slot(*self.last_slot.insert(Slot::after(self.last_slot))),
        };
        if let Some(before) = before.filter(|before| *before != place) {
            self.remove(id, before);
        }
        // A record often changes twice in one entry.
        self.edits.pop_if(|(last, last_place, _)| (*last, *last_place) == (id, place));
        self.edits.push((id, place, Some(Arc::clone(record))));
        place
    }

    pub(super) fn remove(&mut self, id: TxnId, place: Place) {
        self.edits.push((id, place, None));
    }

    /// Stages the own rows that an entry has changed, and reads its pages.
    pub(super) fn end_entry(&mut self, rows: &mut Staged) -> Result<(), Fault> {
        let mut is_last_vacant = false;
        for (id, place, record) in self.edits.drain(..) {
            match (place, record) {
                (Place::OwnRow, Some(record)) => rows.put(keys::txn_record(id).into(), record.encode().into()),
                (Place::OwnRow, None) => rows.delete(keys::txn_record(id).into()),
                (Place::Slot(slot), record) => {
                    let page = match self.pages.entry(slot.page()) {
                        Entry::Occupied(changed) => changed.into_mut(),
                        Entry::Vacant(unchanged) => unchanged.insert(read_page(rows, slot.page())?),
                    };
                    is_last_vacant |= record.is_none() && Some(slot) == self.last_slot;
                    page[slot.index()] = record.map_or(Content::Vacant, Content::Changed);
                }
            }
        }
        if let Some(vacant) = self.last_slot.filter(|_| is_last_vacant) {
            self.write_pages(rows);
            self.last_slot = last_slot_through(rows, vacant.page())?;
        }
        Ok(())
    }

    /// Stages the changed pages.
    pub(super) fn write_pages(&mut self, rows: &mut Staged) {
        assert!(self.edits.is_empty(), "an entry has not ended");
        for (number, page) in std::mem::take(&mut self.pages) {
            let key = keys::txn_page(number);
            if page.iter().all(|content| matches!(content, Content::Vacant)) {
                rows.delete(Bytes::copy_from_slice(&key));
                continue;
            }
            let mut buffer = row_buffer::with_capacity(USUAL_PAGE_BYTES);
            buffer.extend_from_slice(&key);
            for content in &page {
                write_slot(&mut buffer, content);
            }
            let mut row = row_buffer::share(buffer);
            rows.put(row.split_to(key.len()), row);
        }
    }
}

/// Reads a record that is at `place`, and that the current batch has not changed.
pub(super) fn read_record(view: &dyn View, id: TxnId, place: Place) -> Result<Record, Fault> {
    let Place::Slot(slot) = place else { return read_row(view, &keys::txn_record(id), Record::decode) };
    let key = keys::txn_page(slot.page());
    match &read_page(view, slot.page())?[slot.index()] {
        Content::Encoded(record) => decoded(&key, record.clone(), decode_slot),
        Content::Vacant | Content::Changed(_) => Err(missing(&key)),
    }
}

/// Reads a row that must exist.
pub(super) fn read_row<T>(
    view: &dyn View,
    row_key: &[u8],
    decode: fn(Bytes) -> Result<T, DecodeError>,
) -> Result<T, Fault> {
    decoded(row_key, view.get(row_key)?.ok_or_else(|| missing(row_key))?, decode)
}

/// Visits all records, in no particular order, and all decision records.
pub(super) fn visit(
    view: &dyn View,
    mut on_record: impl FnMut(Record, Place),
    mut on_decision: impl FnMut(Decision),
) -> Result<(), Fault> {
    let (from, to) = keys::transaction_bounds();
    for row in view.scan(from, to) {
        let (row_key, row) = row?;
        match keys::read_txn_row(&row_key)? {
            TxnRow::Record => on_record(decoded(&row_key, row, Record::decode)?, Place::OwnRow),
            TxnRow::Decision => on_decision(decoded(&row_key, row, Decision::decode)?),
            TxnRow::Page(number) => {
                for (slot, record) in occupied_slots(&row_key, number, row)? {
                    on_record(decoded(&row_key, record, decode_slot)?, Place::Slot(slot));
                }
            }
        }
    }
    Ok(())
}

pub(super) fn decoded<T>(row_key: &[u8], row: Bytes, decode: fn(Bytes) -> Result<T, DecodeError>) -> Result<T, Fault> {
    decode(row).map_err(|error| corrupt(row_key, error.to_string()))
}

fn missing(row_key: &[u8]) -> Fault {
    corrupt(row_key, "missing".to_owned())
}

fn corrupt(row_key: &[u8], detail: String) -> Fault {
    Fault::corrupt(format!("row {}", row_key.escape_ascii()), detail)
}

/// The size of the fields of a record whose length depends on its request.
fn variable_bytes(record: &Record) -> usize {
    let evaluation = record.vote.as_ref().map_or(0, |vote| vote.evaluation.len());
    let branch = match record.decided() {
        Some(txn::Outcome::Committed { branch, .. }) => branch.len(),
        Some(txn::Outcome::Aborted) | None => 0,
    };
    let part = match &record.progress {
        Progress::Open { footprint, operations, .. } => operations.len() + footprint.bytes(SPAN_BYTES),
        Progress::Closed(_) => 0,
    };
    evaluation + branch + part
}

fn last_slot_through(view: &dyn View, page: u64) -> Result<Option<Slot>, Fault> {
    let (from, to) = keys::txn_page_bounds(page);
    let Some((row_key, row)) = view.scan(from, to).next_back().transpose()? else { return Ok(None) };
    let TxnRow::Page(number) = keys::read_txn_row(&row_key)? else { unreachable!("{row_key:?} is among the pages") };
    Ok(occupied_slots(&row_key, number, row)?.pop().map(|(slot, _)| slot))
}

fn occupied_slots(row_key: &[u8], number: u64, row: Bytes) -> Result<Vec<(Slot, Bytes)>, Fault> {
    let mut occupied = Vec::new();
    for (index, content) in decoded(row_key, row, decode_page)?.into_iter().enumerate() {
        let Content::Encoded(record) = content else { continue };
        let slot = Slot::new(number, index).ok_or_else(|| corrupt(row_key, format!("slot {index} is invalid")))?;
        occupied.push((slot, record));
    }
    Ok(occupied)
}

fn read_page(view: &dyn View, number: u64) -> Result<Page, Fault> {
    let key = keys::txn_page(number);
    view.get(&key)?.map_or_else(|| Ok(Page::default()), |row| decoded(&key, row, decode_page))
}

fn decode_page(row: Bytes) -> Result<Page, DecodeError> {
    let mut reader = Reader::new(row);
    let mut page = Page::default();
    for content in &mut page {
        let length = u16::from_be_bytes([reader.u8("length of a slot")?, reader.u8("length of a slot")?]);
        if length > 0 {
            *content = Content::Encoded(reader.take(length.into(), "slot")?);
        }
    }
    reader.finish("end of a page")?;
    Ok(page)
}

fn decode_slot(slot: Bytes) -> Result<Record, DecodeError> {
    Reader::new(slot).read_last("end of a slot")
}

/// The length has a fixed size, so that a record can be encoded in place.
fn write_slot(out: &mut Vec<u8>, content: &Content) {
    out.extend_from_slice(&[0; 2]);
    let start = out.len();
    match content {
        Content::Vacant => {}
        Content::Encoded(record) => out.extend_from_slice(record),
        Content::Changed(record) => record.put(out),
    }
    let length = u16::try_from(out.len() - start).expect("a record in a slot is small");
    out[start - 2..start].copy_from_slice(&length.to_be_bytes());
}

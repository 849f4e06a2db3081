//! Executes the writes of one command: stages its rows and collects events for watches.
//!
//! Invariant: all writes of one writer have the same revision. The store's revision advances only in
//! [`Writer::finish`], and only if something was written.

use std::ops::ControlFlow;
use std::slice;

use base::limits::{DELETE_HELD_BYTES_MAX, DELETE_PAIR_BYTES};
use base::{ClusterVersion, Fault, LeaseId, Revision};
use bytes::Bytes;

use crate::apply::legacy;
use crate::apply::txn::needs_existing;
use crate::model::command::{DeleteRange, Put};
use crate::model::import::ImportEvent;
use crate::model::outcome::{Change, DeleteResult, Event, EventKind, KeyValue};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::model::span::Span;
use crate::read::key_counts;
use crate::read::range::stored_bytes;
use crate::read::scan;
use crate::read::usage::Usage;
use crate::store::engine::View;
use crate::store::keys::{self, Rank};
use crate::store::omitted_values::omit_values;
use crate::store::row_buffer;
use crate::store::rows::{self, Header, deleted_bytes};
use crate::store::staged::Staged;
use crate::store::state::State;

/// What a pair counts towards the limit of a request that deletes it.
pub(crate) fn charged_bytes(version: ClusterVersion, delete: &DeleteRange, key: &[u8], row: &[u8]) -> usize {
    let counts_value = delete.prev_kv || legacy::rules::counts_all_deleted_values(version);
    if counts_value { deleted_bytes(key, row) } else { deleted_bytes(key, &[]) }
}

/// Collects the keys that a delete finds, the first ones with their rows, and deducts their [`charged_bytes`] from
/// `bytes_left`. Rejects a range that exceeds it.
pub(crate) fn current_pairs(
    view: &dyn View,
    version: ClusterVersion,
    delete: &DeleteRange,
    bytes_left: &mut usize,
) -> Result<Vec<(Bytes, Option<Bytes>)>, ReadError> {
    let (mut found, mut fits) = (Vec::new(), true);
    let mut held_bytes = 0;
    scan::visit(view, &Span::new(&delete.key, &delete.range_end), None, &mut |key, row| {
        let bytes = charged_bytes(version, delete, &key, &row);
        fits = bytes <= *bytes_left;
        *bytes_left = bytes_left.saturating_sub(bytes);
        if held_bytes <= DELETE_HELD_BYTES_MAX {
            held_bytes += row.len();
            found.push((key, Some(row)));
        } else {
            // A copy, because the key may share its memory with values.
            found.push((Bytes::copy_from_slice(&key), None));
        }
        Ok(if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    // A single pair always fits: it was written by one request.
    if fits || found.len() == 1 { Ok(found) } else { Err(Reject::TooMuchToDelete.into()) }
}

/// What a writer leaves to the next one at the same revision, and to watches.
pub(crate) struct Written {
    /// Events at the revision so far.
    pub(crate) events: u32,
    /// The events, if they were wanted and there are any.
    pub(crate) change: Option<Change>,
}

/// The writes of one command in progress.
pub(crate) struct Writer<'a> {
    staged: &'a mut Staged,
    state: &'a mut State,
    version: ClusterVersion,
    revision: i64,
    /// The first event got this sub number.
    first_sub: u32,
    /// The next event gets this one.
    sub: u32,
    /// Collected only when a watch wants them.
    events: Option<Vec<Event>>,
    /// The deleted keys that began count buckets.
    bucket_starts: Vec<Bytes>,
    /// Collected only while there are quotas.
    usage_changes: Option<&'a mut Vec<(Bytes, Usage)>>,
}

impl<'a> Writer<'a> {
    /// For writes at `revision`, at which there are `events` already.
    pub(crate) fn new(
        staged: &'a mut Staged,
        state: &'a mut State,
        version: ClusterVersion,
        (revision, events): (i64, u32),
        keep_events: bool,
    ) -> Self {
        let (first_sub, events) = (events, keep_events.then(Vec::new));
        let bucket_starts = Vec::new();
        Self { staged, state, version, revision, first_sub, sub: first_sub, events, bucket_starts, usage_changes: None }
    }

    /// Adds to `changes`, if present, how each write changes the usage of its key.
    pub(crate) fn counting(self, changes: &'a mut Option<Vec<(Bytes, Usage)>>) -> Self {
        Self { usage_changes: changes.as_mut(), ..self }
    }

    fn count(&mut self, key: &Bytes, change: Usage) {
        if let Some(changes) = &mut self.usage_changes {
            changes.push((key.clone(), change));
        }
    }

    const fn has_written(&self) -> bool {
        self.sub > self.first_sub
    }

    /// Whether the versions that are replaced or deleted need not be read, unless the request returns or keeps them.
    const fn may_omit_values(&self) -> bool {
        self.staged.moves_references && self.events.is_none()
    }

    pub(crate) fn view(&self) -> &Staged {
        self.staged
    }

    /// The state as the next operation sees it: already at the new revision once something was written.
    pub(crate) fn state(&self) -> State {
        let revision = if self.has_written() { Revision(self.revision) } else { self.state.revision };
        State { revision, ..*self.state }
    }

    /// Writes a pair, and returns the one it replaced if that is requested and fits. Rejects before anything is staged.
    pub(crate) fn put(&mut self, put: &Put, budget: &mut Budget) -> Result<Option<KeyValue>, ReadError> {
        omit_values(self.may_omit_values() && !put.prev_kv && !put.ignore_value, || self.put_as(put, None, budget))
    }

    /// Writes an imported event of this revision.
    pub(crate) fn import(&mut self, event: &ImportEvent) -> Result<(), Fault> {
        match event {
            ImportEvent::Put(pair) => {
                let put = Put { key: pair.key.clone(), value: pair.value.clone(), lease: pair.lease, ..Put::default() };
                match self.put_as(&put, Some((pair.create_revision.0, pair.version)), &mut Budget::none()) {
                    Ok(_) => Ok(()),
                    Err(ReadError::Fault(fault)) => Err(fault),
                    Err(ReadError::Reject(reject)) => panic!("a plain put of {:?} was rejected: {reject}", put.key),
                }
            }
            ImportEvent::Delete(key, _) => match self.staged.get(&keys::current(key))? {
                Some(row) => {
                    self.delete(key, &rows::read_header(&row)?, row)?;
                    self.uncount(slice::from_ref(key))
                }
                // At the compaction floor, the deleted version is no longer known.
                None => {
                    self.write_tombstone(key, 0);
                    Ok(())
                }
            },
        }
    }

    /// Writes an imported event at or below this revision, which is the compaction floor. As after a sweep, what the
    /// event replaces is not kept, and only an event at the floor can be watched.
    pub(crate) fn import_compacted(&mut self, event: &ImportEvent) -> Result<(), Fault> {
        let (key, row_key) = (event.key(), Bytes::from(keys::current(event.key())));
        if let Some(row) = self.staged.get(&row_key)? {
            let old = rows::read_header(&row)?;
            if old.modified < self.revision {
                self.remove_current(key, row_key.clone(), &old, &row);
                self.uncount(slice::from_ref(key))?;
                // A restored snapshot may have a copy in history, which no tombstone would hide.
                let copy = keys::history(key, old.modified, Rank::Version);
                if self.staged.get(&copy)?.is_some() {
                    self.staged.delete(copy.into());
                }
            }
        }
        match event {
            _ if event.revision().0 == self.revision => self.import(event),
            ImportEvent::Put(pair) => {
                let KeyValue { create_revision: Revision(create), mod_revision: Revision(modified), .. } = *pair;
                let header = Header { create, modified, version: pair.version, lease: pair.lease, value_at: 0 };
                let mut row = Vec::with_capacity(pair.value.len() + 32);
                rows::write_version(&mut row, &header, &pair.value);
                self.attach(key, LeaseId(0), pair.lease);
                self.write_current(key, (row_key, row.into()), true)
            }
            ImportEvent::Delete(..) => Ok(()),
        }
    }

    /// `imported` has the create revision and the version, unless they follow from the pair that is replaced.
    fn put_as(
        &mut self,
        put: &Put,
        imported: Option<(i64, i64)>,
        budget: &mut Budget,
    ) -> Result<Option<KeyValue>, ReadError> {
        // One allocation holds everything that is written, as slices: current row, event row, history key.
        let bytes = 3 * put.key.len() + put.value.len() + 96;
        let has_events = self.events.is_some();
        let mut buffer = if has_events { Vec::with_capacity(bytes) } else { row_buffer::with_capacity(bytes) };
        keys::write_current(&mut buffer, &put.key);
        let key_end = buffer.len();
        let replaced = self.staged.get(&buffer)?;
        if replaced.is_none() && needs_existing(put) {
            return Err(Reject::KeyNotFound.into());
        }
        let old = match &replaced {
            Some(row) => Some((rows::read_header(row)?, row)),
            None => None,
        };
        let next = || old.map_or((self.revision, 1), |(header, _)| (header.create, header.version + 1));
        let (create, version) = imported.unwrap_or_else(next);
        let header = Header {
            create,
            modified: self.revision,
            version,
            lease: if put.ignore_lease { old.map_or(put.lease, |(header, _)| header.lease) } else { put.lease },
            value_at: 0,
        };
        match old {
            Some((header_old, row)) if put.ignore_value => {
                rows::write_version(&mut buffer, &header, &row[header_old.value_at..]);
            }
            _ => rows::write_version(&mut buffer, &header, &put.value),
        }
        let row_end = buffer.len();
        keys::write_event(&mut buffer, self.revision, self.sub);
        let event_key_end = buffer.len();
        rows::write_event(&mut buffer, EventKind::Put, old.map_or(0, |(header, _)| header.modified), &put.key);
        let event_end = buffer.len();
        if let Some((header, _)) = old {
            keys::write_history(&mut buffer, &put.key, header.modified, self.rank(&header));
        }
        let buffer = if has_events { Bytes::from(buffer) } else { row_buffer::share(buffer) };
        let row = buffer.slice(key_end..row_end);

        let old_lease = old.map_or(LeaseId(0), |(header, _)| header.lease);
        let prev = old.map(|(header, _)| header).zip(replaced);
        let mut response = None;
        let want_prev = put.prev_kv && budget.is_open();
        if want_prev || has_events {
            let prev_kv = prev.as_ref().map(|(header, row)| rows::key_value(put.key.clone(), header, row));
            if let Some(events) = &mut self.events {
                let kv = rows::read_version(put.key.clone(), &row)?;
                events.push(Event { kind: EventKind::Put, kv, prev_kv: prev_kv.clone() });
            }
            response = prev_kv.filter(|kv| want_prev && budget.take(stored_bytes(kv)));
        }
        self.write_current(&put.key, (buffer.slice(..key_end), row), prev.is_none())?;
        if let Some((header, row)) = prev {
            self.count(&put.key, -Usage::of_row(&put.key, &header, &row));
            self.staged.put(buffer.slice(event_end..), row);
        }
        self.attach(&put.key, old_lease, header.lease);
        self.staged.put(buffer.slice(row_end..event_key_end), buffer.slice(event_key_end..event_end));
        self.sub += 1;
        Ok(response)
    }

    fn write_current(&mut self, key: &Bytes, (row_key, row): (Bytes, Bytes), is_new: bool) -> Result<(), Fault> {
        let is_boundary = !legacy::rules::buckets_ignore_bytes(self.version) && key_counts::is_boundary(key, &row);
        if self.usage_changes.is_some() {
            self.count(key, Usage::of_row(key, &rows::read_header(&row)?, &row));
        }
        self.staged.put(row_key, row);
        if is_new {
            self.state.keys += 1;
            key_counts::add(self.staged, key)?;
        }
        if is_boundary { key_counts::begin_bucket(self.staged, key) } else { Ok(()) }
    }

    /// Moves a key from one lease to another; 0 is none.
    fn attach(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if from.0 != 0 {
            self.staged.delete(keys::attachment(from, key).into());
        }
        if to.0 != 0 {
            self.staged.put(keys::attachment(to, key).into(), Bytes::from_static(rows::ATTACHED));
        }
    }

    /// Deletes the keys attached to a lease, in key order, until `bytes_left` is used up (see [`deleted_bytes`]).
    /// Returns their number, and whether all were deleted.
    pub(crate) fn delete_attached(&mut self, id: LeaseId, bytes_left: &mut usize) -> Result<(usize, bool), Fault> {
        omit_values(self.may_omit_values(), || self.delete_keys_of(id, bytes_left))
    }

    fn delete_keys_of(&mut self, id: LeaseId, bytes_left: &mut usize) -> Result<(usize, bool), Fault> {
        let (from, to) = keys::attachment_bounds(id);
        let mut rows = self.staged.scan(from, to).map(|row| Ok(keys::attached_key(&row?.0)));
        let keys = rows.by_ref().take(*bytes_left / DELETE_PAIR_BYTES).collect::<Result<Vec<_>, Fault>>()?;
        let are_all = rows.next().transpose()?.is_none();
        drop(rows);
        let mut count = 0;
        for key in &keys {
            if *bytes_left == 0 {
                break;
            }
            let row = scan::point(self.staged, key, None)?;
            let header = row.as_ref().map(|row| rows::read_header(row)).transpose()?;
            match (row, header) {
                (Some(row), Some(header)) if header.lease == id => {
                    *bytes_left = bytes_left.saturating_sub(deleted_bytes(key, &row));
                    self.delete(key, &header, row)?;
                    count += 1;
                }
                _ => {
                    let detail = format!("key {key:?} is attached to the lease, but its current row does not name it");
                    return Err(Fault::corrupt(format!("lease {}", id.0), detail));
                }
            }
        }
        self.uncount(&keys[..count])?;
        Ok((count, are_all && count == keys.len()))
    }

    /// Deletes all keys of a range. Returns their number, and the pairs if they are requested and fit. Rejects before
    /// anything is staged.
    pub(crate) fn delete_range(
        &mut self,
        delete: &DeleteRange,
        bytes_left: &mut usize,
        budget: &mut Budget,
    ) -> Result<DeleteResult, ReadError> {
        omit_values(self.may_omit_values() && !delete.prev_kv, || self.delete_keys_in(delete, bytes_left, budget))
    }

    fn delete_keys_in(
        &mut self,
        delete: &DeleteRange,
        bytes_left: &mut usize,
        budget: &mut Budget,
    ) -> Result<DeleteResult, ReadError> {
        let found = current_pairs(self.staged, self.version, delete, bytes_left)?;
        let mut keys = Vec::with_capacity(found.len());
        let mut prev_kvs = Vec::new();
        for (key, row) in found {
            let row = match row {
                Some(row) => row,
                None => scan::point(self.staged, &key, None)?.expect("a key that was found is deleted only once"),
            };
            let header = rows::read_header(&row)?;
            if delete.prev_kv && budget.is_open() {
                let kv = rows::key_value(key.clone(), &header, &row);
                if budget.take(stored_bytes(&kv)) {
                    prev_kvs.push(kv);
                }
            }
            self.delete(&key, &header, row)?;
            keys.push(key);
        }
        self.uncount(&keys)?;
        Ok(DeleteResult { deleted: keys.len() as i64, prev_kvs })
    }

    /// The caller must [`Self::uncount`] the key.
    fn delete(&mut self, key: &Bytes, header: &Header, row: Bytes) -> Result<(), Fault> {
        if self.events.is_some() {
            let prev_kv = self.before_this_revision(key, header, &row)?;
            let kv = KeyValue { key: key.clone(), mod_revision: Revision(self.revision), ..KeyValue::default() };
            self.events.get_or_insert_default().push(Event { kind: EventKind::Delete, kv, prev_kv });
        }
        let rank = self.rank(header);
        let history_key = row_buffer::encode(|out| keys::write_history(out, key, header.modified, rank));
        let current_key = row_buffer::encode(|out| keys::write_current(out, key));
        if rank == Rank::Version {
            self.staged.put_deleted(history_key, row.clone(), &current_key);
        } else {
            self.staged.put(history_key, row.clone());
        }
        if self.staged.has_deferred() {
            // They would hold the deferred values. Watches read the changes of this batch from history.
            self.events = None;
        }
        self.write_tombstone(key, header.modified);
        self.remove_current(key, current_key, header, &row);
        Ok(())
    }

    /// Records the deletion of the version with mod revision `replaced`.
    fn write_tombstone(&mut self, key: &[u8], replaced: i64) {
        let history_key = row_buffer::encode(|out| keys::write_history(out, key, self.revision, Rank::Tombstone));
        self.staged.put(history_key, Bytes::from_static(rows::TOMBSTONE));
        let event_key = row_buffer::encode(|out| keys::write_event(out, self.revision, self.sub));
        self.staged.put(event_key, row_buffer::encode(|out| rows::write_event(out, EventKind::Delete, replaced, key)));
        self.sub += 1;
    }

    fn remove_current(&mut self, key: &Bytes, row_key: Bytes, header: &Header, row: &[u8]) {
        self.count(key, -Usage::of_row(key, header, row));
        self.staged.delete(row_key);
        self.attach(key, header.lease, LeaseId(0));
        assert!(self.state.keys > 0, "deleted {key:?} from a store without keys");
        self.state.keys -= 1;
    }

    /// Removes deleted keys from their count buckets, with one search for each bucket. They are in ascending order.
    fn uncount(&mut self, deleted: &[Bytes]) -> Result<(), Fault> {
        let starts = key_counts::remove(self.staged, deleted)?;
        if !legacy::rules::buckets_ignore_bytes(self.version) {
            self.bucket_starts.extend(starts);
        }
        Ok(())
    }

    /// The pair as a watcher knew it: events report the state one revision before, not one operation before.
    fn before_this_revision(&self, key: &Bytes, header: &Header, row: &Bytes) -> Result<Option<KeyValue>, Fault> {
        if header.modified < self.revision {
            return Ok(Some(rows::key_value(key.clone(), header, row)));
        }
        let row = scan::point(self.staged, key, Some(self.revision - 1))?;
        row.map(|row| rows::read_version(key.clone(), &row)).transpose()
    }

    /// The rank under which a version is stored in history when this command replaces it.
    fn rank(&self, header: &Header) -> Rank {
        assert!(header.modified <= self.revision, "version {} is newer than {}", header.modified, self.revision);
        if header.modified == self.revision { Rank::Transient } else { Rank::Version }
    }

    /// Advances the revision if anything was written.
    pub(crate) fn finish(self) -> Result<Written, Fault> {
        // Only now: during a large deletion, each key would search its bucket among those that were joined before.
        self.bucket_starts.iter().try_for_each(|key| key_counts::end_bucket(self.staged, key))?;
        let events = self.sub;
        if !self.has_written() {
            return Ok(Written { events, change: None });
        }
        self.state.revision = Revision(self.revision);
        Ok(Written { events, change: self.events.map(|events| Change { revision: Revision(self.revision), events }) })
    }
}

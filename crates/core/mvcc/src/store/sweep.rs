//! The sweep: deletes in the background the versions that compaction has made unreadable.
//!
//! Invariant: the progress of the sweep is invisible to reads at or above the compaction floor and to watches that
//! start there. Sweeping is local: every node does it at its own pace, in steps of any size. Applying and sweeping
//! never write the same row in conflicting ways, so a sweep computed from an older view may be written after newer
//! batches.
//!
//! ```text
//!              floor
//! events   . . . F . . . .      an event below the floor is deleted, with the version it replaced and its tombstone
//!          x x x │              at the floor, only the replaced version is deleted: a watch may still start here
//! ```
//!
//! While the store is the source of a split, the sweep stops at the copy floor. In a retired store, it deletes all rows
//! about keys.

use base::codec::put_varint;
use base::{DecodeError, Fault, Reader, Revision};
use bytes::Bytes;

use crate::model::outcome::EventKind;
use crate::store::engine::{Batch, View};
use crate::store::keys::{self, Rank};
use crate::store::state::state;
use crate::store::{retired, row_buffer, rows};

const VERSION: u8 = 1;
/// In a retired store: followed by the key of the next row to delete, or by nothing if there is none.
const VERSION_RETIRED: u8 = 2;

/// One step of a sweep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sweep {
    /// Rows to delete, with the new position of the sweep; empty when there was nothing to do.
    pub batch: Batch,
    /// Whether nothing more can be swept once the batch is written.
    pub done: bool,
}

/// The progress of the sweep: for `floor`, all events before (`revision`, `sub`) have been processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cursor {
    floor: i64,
    done: bool,
    revision: i64,
    sub: u32,
}

/// Computes the next step of the sweep in `view`, examining at most `events_max` events (at least one). Sweeps of one
/// engine must not overlap: write the batch before requesting the next step.
pub fn sweep(view: &dyn View, events_max: usize) -> Result<Sweep, Fault> {
    let state = state(view)?;
    if state.is_retired() {
        return sweep_retired(view, events_max);
    }
    let hold = state.split.source().map(|source| source.floor);
    let (last, Revision(floor)) = (state.revision, hold.unwrap_or(state.compacted));
    let mut cursor = match view.get(keys::SWEEP)? {
        Some(row) => Cursor::decode(row).map_err(|error| Fault::corrupt("row msweep", error.to_string()))?,
        None => Cursor { floor: -1, done: true, revision: 0, sub: 0 },
    };
    // The copy floor of an idle store is below the floor that it may have been swept to.
    if (cursor.floor == floor && cursor.done) || (hold.is_some() && cursor.floor > floor) {
        return Ok(Sweep { batch: Batch::default(), done: true });
    }
    if cursor.floor != floor {
        // Events at the old floor were kept then, and can go now.
        cursor = Cursor { floor, done: false, revision: cursor.revision, sub: 0 };
    }
    let mut history = Vec::new();
    let mut events = Vec::new();
    // An open transaction may still write above the last revision, and the cursor must not pass that.
    let (from, to) = keys::event_bounds(cursor.revision, cursor.sub, floor.min(last.0));
    let mut stopped = false;
    for (seen, found) in view.scan(from, to).enumerate() {
        let (row_key, row) = found?;
        let (revision, sub) = keys::read_event(&row_key)?;
        if seen >= events_max.max(1) {
            (cursor.revision, cursor.sub) = (revision.0, sub);
            stopped = true;
            break;
        }
        sweep_history(&mut history, floor, revision.0, &row)?;
        if revision.0 < floor {
            events.push(row_key);
        }
    }
    if !stopped {
        // Events may still be written between the last revision and a floor above it; the next sweep handles them.
        cursor = Cursor { floor, done: true, revision: floor.min(last.0), sub: 0 };
    }
    history.sort_unstable();
    // Several events of one revision may name the same row.
    history.dedup();
    let deleted = |row_keys: Vec<Bytes>| Batch { rows: row_keys.into_iter().map(|row_key| (row_key, None)).collect() };
    let progress = Batch { rows: vec![(Bytes::from_static(keys::SWEEP), Some(cursor.encode()))] };
    Ok(Sweep { batch: Batch::joined([deleted(history), progress, deleted(events)]), done: cursor.done })
}

/// The position is stored, because a scan from the first row would pass all earlier deletions again.
fn sweep_retired(view: &dyn View, rows_max: usize) -> Result<Sweep, Fault> {
    let first = match view.get(keys::SWEEP)? {
        Some(row) if row == [VERSION_RETIRED][..] => return Ok(Sweep { batch: Batch::default(), done: true }),
        Some(row) if row.starts_with(&[VERSION_RETIRED]) => row.slice(1..),
        _ => Bytes::new(),
    };
    let mut rest = retired::discarded(view, first);
    let deleted = rest.by_ref().take(rows_max.max(1)).map(|found| Ok((found?.0, None)));
    let mut rows = deleted.collect::<Result<Vec<_>, Fault>>()?;
    let next = rest.next().transpose()?.map_or_default(|(row_key, _)| row_key);
    rows.push((Bytes::from_static(keys::SWEEP), Some([&[VERSION_RETIRED], &next[..]].concat().into())));
    Ok(Sweep { batch: Batch::joined([Batch { rows }]), done: next.is_empty() })
}

/// Collects the keys of the history rows that the event in `row` has made unreadable.
fn sweep_history(deleted: &mut Vec<Bytes>, floor: i64, revision: i64, row: &Bytes) -> Result<(), Fault> {
    let event = rows::read_event(row)?;
    let mut delete =
        |revision, rank| deleted.push(row_buffer::encode(|out| keys::write_history(out, &event.key, revision, rank)));
    let below = revision < floor;
    if event.replaced > 0 && event.replaced < revision {
        delete(event.replaced, Rank::Version);
    } else if event.replaced == revision && below {
        delete(revision, Rank::Transient);
    }
    if below && event.kind == EventKind::Delete {
        delete(revision, Rank::Tombstone);
    }
    Ok(())
}

impl Cursor {
    fn encode(&self) -> Bytes {
        let mut out = vec![VERSION, u8::from(self.done)];
        put_varint(&mut out, self.floor.max(0) as u64);
        put_varint(&mut out, self.revision.max(0) as u64);
        put_varint(&mut out, u64::from(self.sub));
        out.into()
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        if reader.u8("sweep version")? != VERSION {
            return Err(reader.error("sweep version"));
        }
        let done = match reader.u8("sweep done")? {
            0 => false,
            1 => true,
            _ => return Err(reader.error("sweep done")),
        };
        let mut number = |what| -> Result<i64, DecodeError> {
            let value = reader.varint(what)?;
            i64::try_from(value).map_err(|_| reader.error(what))
        };
        let floor = number("sweep floor")?;
        let revision = number("sweep revision")?;
        let sub = number("sweep sub")?;
        let sub = u32::try_from(sub).map_err(|_| reader.error("sweep sub"))?;
        reader.finish("end of sweep")?;
        Ok(Self { floor, done, revision, sub })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sweep_row_has_these_bytes() {
        let cursor = Cursor { floor: 300, done: false, revision: 7, sub: 2 };
        assert_eq!(cursor.encode().as_ref(), b"\x01\0\xac\x02\x07\x02");
        assert_eq!(Cursor::decode(cursor.encode()), Ok(cursor));
        assert!(Cursor::decode(Bytes::from_static(b"\x01\x02\0\0\0")).is_err());
    }
}

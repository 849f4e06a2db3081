//! The journal of events: a row for each of the last entries, and one with the observation that they lead up to.
//!
//! Invariant: there are at most [`Journal::ENTRIES_MAX`] entries, with consecutive numbers. The rows describe this
//! cluster and not its data, so no snapshot and no recovered cluster has them.

use std::ops::Bound;

use base::{Code, DecodeError, Fault, codec};
use bytes::Bytes;

use crate::model::journal::{JournalAppend, JournalEntry};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// The head of the journal.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Journal {
    /// The number of the last entry; 0 if there is none.
    pub last_sequence: u64,
    /// The number of the last observation; 0 if there is none.
    pub observation_number: u64,
    /// Its contents.
    pub observation: Bytes,
}

codec!(struct Journal { last_sequence, observation_number, observation });

impl Journal {
    /// The number of entries that are kept. Changing it needs a new cluster version.
    pub const ENTRIES_MAX: u64 = 4096;

    /// Reads the head from the store of group 0.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        view.get(keys::JOURNAL)?.map_or(Ok(Self::default()), decode)
    }

    /// The entries above a number, each with its own.
    ///
    /// # Errors
    /// A row is malformed.
    pub fn entries(view: &dyn View, after: u64) -> Result<Vec<(u64, JournalEntry)>, Fault> {
        let rows = view.scan(Bound::Excluded(entry_key(after)), Bound::Included(entry_key(u64::MAX)));
        rows.map(|row| decode(row?.1)).collect()
    }

    /// Stages the entries, unless they rest on an outdated observation. Returns whether it did.
    pub(crate) fn append(rows: &mut Staged, append: &JournalAppend) -> Result<bool, Fault> {
        let mut head = Self::load(rows)?;
        if let Some((number, observation)) = &append.observation {
            if *number != head.observation_number + 1 {
                return Ok(false);
            }
            (head.observation_number, head.observation) = (*number, observation.clone());
        }
        for entry in &append.entries {
            head.last_sequence += 1;
            rows.put(entry_key(head.last_sequence), codec::encode(&(head.last_sequence, entry.clone())));
            if let Some(oldest @ 1..) = head.last_sequence.checked_sub(Self::ENTRIES_MAX) {
                rows.delete(entry_key(oldest));
            }
        }
        rows.put(Bytes::from_static(keys::JOURNAL), codec::encode(&head));
        Ok(true)
    }
}

fn entry_key(sequence: u64) -> Bytes {
    [keys::JOURNAL, b"/", &sequence.to_be_bytes()].concat().into()
}

fn decode<T: Code>(row: Bytes) -> Result<T, Fault> {
    let corrupt = |error: DecodeError| Fault::corrupt("row mevents", error.to_string());
    codec::decode(row, "events").map_err(corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::store::engine::{Engine as _, MemEngine};

    fn append(count: u64, observation: Option<u64>) -> JournalAppend {
        let entry =
            |unix_ms| JournalEntry { unix_ms, kind: "k".into(), is_warning: true, text: "t".into(), reason: "".into() };
        JournalAppend { entries: (0..count).map(entry).collect(), observation: observation.map(|it| (it, "o".into())) }
    }

    #[test]
    fn the_command_and_the_rows_have_these_bytes_and_no_snapshot_has_the_rows() {
        let (command, mut rows) =
            (Command::Journal(Box::new(append(1, Some(1)))), Staged::new(MemEngine::new().view()));
        let golden = Bytes::from_static(b"\x01\x1a\x01\0\x01k\x01\x01t\0\x01\x01\x01o");
        assert_eq!(command.encode(), golden);
        assert_eq!(Command::decode(golden), Ok(command));
        assert_eq!(Journal::append(&mut rows, &append(1, Some(1))), Ok(true));
        for (key, row) in
            [(&b"mevents"[..], &b"\x01\x01\x01o"[..]), (b"mevents/\0\0\0\0\0\0\0\x01", b"\x01\0\x01k\x01\x01t\0")]
        {
            assert_eq!(rows.get(key), Ok(Some(Bytes::from_static(row))));
            assert!(crate::saved_value(key, Bytes::new()).is_none() && crate::is_dropped_on_restore(key));
        }
    }

    #[test]
    fn the_oldest_entries_are_deleted_and_an_outdated_observation_adds_none() {
        let mut rows = Staged::new(MemEngine::new().view());
        let appends = [append(Journal::ENTRIES_MAX, Some(1)), append(5, Some(1)), append(5, Some(3)), append(2, None)];
        assert_eq!(appends.map(|it| Journal::append(&mut rows, &it).unwrap()), [true, false, false, true]);
        let sequences = |after| Journal::entries(&rows, after).unwrap().into_iter().map(|(sequence, _)| sequence);
        assert!(sequences(0).eq(3..=Journal::ENTRIES_MAX + 2));
        assert!(sequences(Journal::ENTRIES_MAX + 1).eq([Journal::ENTRIES_MAX + 2]));
    }
}

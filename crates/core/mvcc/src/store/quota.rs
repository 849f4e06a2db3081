//! What rows count towards the storage quota.
//!
//! Invariant: a row counts for no more than it takes in an uncompressed table, and a version counts the same in the
//! history as while it is current. So a delete adds nothing: its tombstone and its event are free, and there is at most
//! one of each for a version that was counted.

use crate::store::engine::Batch;
use crate::store::group_prefix::kind;
use crate::store::keys::{self, HISTORY_TAIL, Rank};
use crate::store::rows;

/// The bytes that a row of a shared engine counts for. Tables store a key without the prefix that it shares with the
/// `previous` one, so that is left out.
#[must_use]
pub fn row_bytes(previous: &[u8], key: &[u8], value: &[u8]) -> u64 {
    let name = match key.first().copied().map(kind) {
        Some(keys::HISTORY) if is_history_version(key) => without_revision(key),
        Some(keys::EVENT) if rows::is_put_event(value) => &[],
        // Rows about the store and its buckets are few, and most batches overwrite them.
        Some(keys::HISTORY | keys::EVENT | keys::ABOUT_STORE | keys::BUCKET) => return 0,
        Some(b'a'..=b'z') => key,
        _ => return 0,
    };
    let shared = name.iter().zip(previous).take_while(|(own, other)| own == other).count();
    (name.len() - shared + value.len()) as u64
}

/// The rows by which a batch of a shared engine makes the count grow, with their bytes. The first version that it adds
/// to the history of a key is not among them: that has moved there from the current row.
pub fn added_rows(batch: &Batch) -> impl Iterator<Item = (&[u8], u64)> {
    let (mut previous, mut moved): (&[u8], &[u8]) = (&[], &[]);
    batch.rows.iter().filter_map(move |(key, value)| {
        let value = value.as_ref()?;
        let bytes = row_bytes(std::mem::replace(&mut previous, key), key, value);
        let has_moved = is_history_version(key) && std::mem::replace(&mut moved, without_revision(key)) != moved;
        (bytes > 0 && !has_moved).then_some((&key[..], bytes))
    })
}

fn is_history_version(key: &[u8]) -> bool {
    key.first().copied().map(kind) == Some(keys::HISTORY) && key.last() != Some(&(Rank::Tombstone as u8))
}

fn without_revision(history_key: &[u8]) -> &[u8] {
    &history_key[..history_key.len().saturating_sub(HISTORY_TAIL)]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Command, DeleteRange, Engine as _, Machine, MemEngine, Put};

    /// For each batch of commands: what it adds, and the count of all rows afterwards.
    fn counts<const N: usize>(batches: [Vec<Command>; N]) -> [(u64, u64); N] {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("a state machine");
        batches.map(|commands| {
            let mut apply = machine.begin(engine.view()).expect("a view");
            for command in commands {
                apply.command(&command.encode(), false).expect("a command");
            }
            let batch = apply.finish(Bytes::new()).0;
            let added = added_rows(&batch).map(|(_, bytes)| bytes).sum();
            engine.write(batch).expect("a write");
            let mut previous = Bytes::new();
            let count =
                |(key, value): (Bytes, Bytes)| row_bytes(&std::mem::replace(&mut previous, key.clone()), &key, &value);
            (added, engine.rows().into_iter().map(count).sum())
        })
    }

    fn put(number: usize) -> Command {
        Command::Put(Put { key: format!("key/{number}").into(), value: vec![7; 1000].into(), ..Put::default() })
    }

    #[test]
    fn a_delete_adds_nothing() {
        let delete = DeleteRange { key: "key/".into(), range_end: "key0".into(), ..DeleteRange::default() };
        let [(added, before), deleted] = counts([(0..9).map(put).collect(), vec![Command::DeleteRange(delete)]]);
        assert_eq!((added, deleted), (before, (0, before)));
    }

    #[test]
    fn every_overwrite_in_a_batch_adds_one_version() {
        let [(_, before), (added, after)] = counts([vec![put(1)], vec![put(1), put(1), put(1)]]);
        assert_eq!((added / 1000, (after - before) / 1000), (3, 3));
    }
}

//! The differences between an earlier state and the present one.
//!
//! They are kept in an unnamed temporary file: memory stays bounded, and once a plan exists, no compaction can take the
//! earlier state away.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use api::mvccpb::KeyValue;
use bytes::Bytes;
use connect::server_error::ServerError;
use connect::{Failure, progress_bar};
use prost::Message;

use crate::store::{Error, Pages, Pairs};

/// The changes that a plan names without `--dry-run`, and the skipped keys that it names.
pub(super) const KEYS_SHOWN: usize = 10;
/// An old record of a job or a transaction would misreport what has been committed.
const RESERVED: [&str; 2] = [jobs::keys::ROOT, sinew_client::raw::records::RECORDS];

/// One write of a plan.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = 1)]
    pub(super) key: Bytes,
    /// The earlier value; `None` deletes the key.
    #[prost(bytes = "bytes", optional, tag = 2)]
    pub(super) value: Option<Bytes>,
    /// The key's `mod_revision` when the plan was made; 0 if it was missing.
    #[prost(int64, tag = 3)]
    pub(super) expected: i64,
    /// Whether it creates the key or enlarges its value. A quota refuses no other write.
    #[prost(bool, tag = 4)]
    pub(super) needs_space: bool,
}

impl Change {
    pub(super) const fn verb(&self) -> &'static str {
        match (&self.value, self.expected) {
            (None, _) => "delete",
            (Some(_), 0) => "recreate",
            (Some(_), _) => "change",
        }
    }
}

/// What to do about one key.
#[derive(Debug, PartialEq)]
enum Verdict {
    Keep,
    /// It differs, but a lock or a job depends on it.
    Skip(Bytes),
    Write(Change),
}

fn verdict(earlier: Option<&KeyValue>, present: Option<&KeyValue>, only_deleted: bool) -> Verdict {
    let contents = |kv: &KeyValue| (kv.value.clone(), kv.lease);
    let Some(KeyValue { key, .. }) = earlier.or(present) else { return Verdict::Keep };
    if earlier.map(contents) == present.map(contents) || only_deleted && present.is_some() {
        return Verdict::Keep;
    }
    let has_lease = earlier.into_iter().chain(present).any(|kv| kv.lease != 0);
    if has_lease || RESERVED.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
        return Verdict::Skip(key.clone());
    }
    let (value, expected) = (earlier.map(|kv| kv.value.clone()), present.map_or(0, |kv| kv.mod_revision));
    let needs_space = earlier.is_some_and(|old| present.is_none_or(|new| old.value.len() > new.value.len()));
    Verdict::Write(Change { key: key.clone(), value, expected, needs_space })
}

/// The changes, in the order of their keys.
pub(super) struct Plan {
    file: BufWriter<File>,
    pub(super) recreated: u64,
    pub(super) changed: u64,
    pub(super) deleted: u64,
    pub(super) skipped: u64,
    pub(super) first_skipped: Vec<Bytes>,
    /// The numbers of keys in the earlier state and in the present one.
    pub(super) keys: [u64; 2],
    /// The encoded size of the changes.
    pub(super) bytes: usize,
}

impl Plan {
    pub(super) async fn compare(earlier: Pages<'_>, present: Pages<'_>, only_deleted: bool) -> Result<Self, Failure> {
        let file = BufWriter::new(tempfile::tempfile().map_err(file_error)?);
        let (mut pairs, keys) = Pairs::open(earlier, present).await.map_err(read_error)?;
        let (recreated, changed, deleted, skipped, first_skipped, bytes) = Default::default();
        let mut plan = Self { file, recreated, changed, deleted, skipped, first_skipped, keys, bytes };
        let bar = progress_bar(keys.iter().sum(), "Comparing keys [{bar:30}] {human_pos} of {human_len}, {eta} left");
        while let Some((old, new)) = pairs.next().await.map_err(read_error)? {
            bar.inc(u64::from(old.is_some()) + u64::from(new.is_some()));
            match verdict(old.as_ref(), new.as_ref(), only_deleted) {
                Verdict::Keep => {}
                Verdict::Skip(key) => {
                    plan.skipped += 1;
                    plan.first_skipped.extend((plan.first_skipped.len() < KEYS_SHOWN).then_some(key));
                }
                Verdict::Write(change) => plan.add(&change).map_err(file_error)?,
            }
        }
        bar.finish_and_clear();
        Ok(plan)
    }

    fn add(&mut self, change: &Change) -> io::Result<()> {
        match (&change.value, change.expected) {
            (None, _) => self.deleted += 1,
            (Some(_), 0) => self.recreated += 1,
            (Some(_), _) => self.changed += 1,
        }
        let encoded = change.encode_to_vec();
        self.bytes += encoded.len();
        self.file.write_all(&encoded.len().to_le_bytes())?;
        self.file.write_all(&encoded)
    }

    pub(super) const fn changes(&self) -> u64 {
        self.recreated + self.changed + self.deleted
    }

    /// Reads the changes from the start.
    pub(super) fn read(&mut self) -> Result<impl Iterator<Item = Result<Change, Failure>>, Failure> {
        self.file.rewind().map_err(file_error)?;
        let mut file = BufReader::new(self.file.get_ref());
        let mut next = move || {
            let mut length = [0; size_of::<usize>()];
            file.read_exact(&mut length)?;
            let mut encoded = vec![0; usize::from_le_bytes(length)];
            file.read_exact(&mut encoded)?;
            Ok(Change::decode(Bytes::from(encoded))?)
        };
        Ok((0..self.changes()).map(move |_| next().map_err(file_error)))
    }
}

fn read_error(error: Error) -> Failure {
    match error.is(ServerError::Compacted) {
        true => Failure::Request("a compaction interrupted the plan; nothing was changed".to_owned()),
        false => error.into(),
    }
}

fn file_error(error: io::Error) -> Failure {
    Failure::Request(format!("cannot keep the plan in a temporary file: {error}; set TMPDIR to another directory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_without_leases_are_written() {
        let kv = |key: &'static str, value: &'static str, lease| {
            Some(KeyValue { key: key.into(), value: value.into(), lease, mod_revision: 7, ..KeyValue::default() })
        };
        let write = |value: Option<&'static str>, expected| {
            Verdict::Write(Change {
                key: "k".into(),
                value: value.map(Bytes::from),
                expected,
                needs_space: expected == 0,
            })
        };
        for (earlier, present, only_deleted, expected) in [
            (kv("k", "a", 0), kv("k", "a", 0), false, Verdict::Keep),
            (kv("k", "a", 5), kv("k", "a", 5), false, Verdict::Keep),
            (kv("k", "", 0), None, false, write(Some(""), 0)),
            (kv("k", "a", 0), kv("k", "b", 0), false, write(Some("a"), 7)),
            (None, kv("k", "b", 0), false, write(None, 7)),
            (kv("k", "a", 0), None, true, write(Some("a"), 0)),
            (kv("k", "a", 0), kv("k", "b", 0), true, Verdict::Keep),
            (None, kv("k", "b", 0), true, Verdict::Keep),
            (kv("k", "a", 5), None, false, Verdict::Skip("k".into())),
            (None, kv("k", "a", 5), false, Verdict::Skip("k".into())),
            (kv("k", "a", 0), kv("k", "a", 5), false, Verdict::Skip("k".into())),
            (kv("sinew-jobs/a", "a", 0), None, false, Verdict::Skip("sinew-jobs/a".into())),
            (None, kv("sinew-txn/a", "a", 0), false, Verdict::Skip("sinew-txn/a".into())),
        ] {
            assert_eq!(verdict(earlier.as_ref(), present.as_ref(), only_deleted), expected, "{earlier:?} {present:?}");
        }
    }
}

//! Splits the rows of one store into the stores of several groups, to restore a snapshot into a partitioned cluster.
//!
//! Invariant: the new stores are all at one revision, and together they behave like the old store. By default they are
//! compacted at that revision, so only current keys are copied; otherwise the history of each key follows it. A lease
//! is noted for each partition that holds keys of it, as if the keys had been written one by one.

use std::collections::{BTreeMap, BTreeSet};

use base::{Fault, GroupId, LeaseId, Revision};
use bytes::Bytes;

use crate::metadata::lease::{Lease, decoded, without_partitions};
use crate::metadata::partition_rules::AddedRules;
use crate::read::key_counts::BucketBuilder;
use crate::snapshot::restore::is_dropped_on_restore;
use crate::store::engine::Batch;
use crate::store::group_prefix::Space;
use crate::store::state::State;
use crate::store::{keys, rows};

/// What a partition has received so far.
#[derive(Debug, Default)]
struct Part {
    bucket_builder: BucketBuilder,
    keys: u64,
}

/// Distributes the rows of a snapshot to partitions, and produces the batches to write.
pub struct Splitter<F> {
    place: F,
    parts: BTreeMap<Space, Part>,
    /// The partitions whose rows are discarded.
    omitted: BTreeSet<Space>,
    /// The partitions that hold keys of each lease whose row has not been read yet.
    holders: BTreeMap<LeaseId, BTreeSet<Space>>,
    last: Option<Bytes>,
    /// The compaction floor of the old store, if its history is kept.
    floor: Option<Revision>,
    /// Rows for the engine that the groups share, in no order.
    rows: Vec<(Bytes, Option<Bytes>)>,
    bytes: usize,
}

impl<F: Fn(&[u8]) -> GroupId> Splitter<F> {
    /// `place` returns the group, among `partitions`, that holds a key.
    ///
    /// # Errors
    /// Those of [`Space::of`].
    pub fn new(partitions: impl IntoIterator<Item = GroupId>, place: F) -> Result<Self, Fault> {
        let parts = partitions.into_iter().map(|group| Ok((Space::of(group)?, Part::default())));
        let parts = parts.collect::<Result<_, Fault>>()?;
        let (omitted, holders) = (BTreeSet::new(), BTreeMap::new());
        Ok(Self { place, parts, omitted, holders, last: None, floor: None, rows: Vec::new(), bytes: 0 })
    }

    /// Produces only the rows of group 0 and of these partitions. Group 0 gets the same rows whichever they are. Call
    /// this before the first row is taken.
    pub fn keep_only(&mut self, partitions: &[GroupId]) {
        self.omitted = self.parts.keys().copied().filter(|space| !partitions.contains(&space.group())).collect();
        self.rows.retain(|(placed, _)| !self.omitted.contains(&Space::with(placed)));
    }

    /// Keeps the history and the compaction floor of the old store. Call this before the first row is taken.
    pub fn keep_history(&mut self) {
        self.floor = Some(State::FRESH.compacted);
    }

    /// Gives every group the rules that were added to the old cluster. `place` must follow them.
    pub fn keep_rules(&mut self, rules: &AddedRules) {
        if rules.count() > 0 {
            let spaces: Vec<_> = self.parts.keys().copied().chain([Space::FIRST]).collect();
            spaces.into_iter().for_each(|space| self.write(space, keys::RULES, rules.encode()));
        }
    }

    /// Takes the next row of the old store. Rows come in the order of their keys.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn take(&mut self, row_key: Bytes, row: Bytes) -> Result<(), Fault> {
        Space::FIRST.check(&row_key)?;
        if self.last.as_ref().is_some_and(|last| *last >= row_key) {
            let detail = format!("row {row_key:?} does not follow {:?}", self.last);
            return Err(Fault::corrupt("rows of a snapshot", detail));
        }
        self.last = Some(row_key.clone());
        if is_dropped_on_restore(&row_key) {
            return Ok(());
        }
        match row_key.first() {
            Some(&keys::CURRENT) => self.current(&row_key, row),
            Some(&keys::ATTACHMENT) => {
                let lease = keys::read_attached_lease(&row_key)?;
                let space = self.space_of(&keys::attached_key(&row_key))?;
                self.holders.entry(lease).or_default().insert(space);
                self.write(space, &row_key, row);
                Ok(())
            }
            Some(&keys::LEASE) => self.lease(&row_key, row),
            Some(&keys::HISTORY) if self.floor.is_some() => {
                self.write(self.space_of(&keys::read_history(&row_key)?.key)?, &row_key, row);
                Ok(())
            }
            // An event keeps its number, which orders it among those of other partitions.
            Some(&keys::EVENT) if self.floor.is_some() => {
                self.write(self.space_of(&rows::read_event(&row)?.key)?, &row_key, row);
                Ok(())
            }
            _ if row_key == keys::STATE => {
                self.floor = self.floor.and(Some(State::read(row)?.compacted));
                Ok(())
            }
            // Rebuilt, or history.
            Some(&(keys::HISTORY | keys::EVENT | keys::BUCKET)) => Ok(()),
            _ if row_key == keys::SWEEP => Ok(()),
            _ => {
                if row_key == keys::CLUSTER_VERSION {
                    let spaces: Vec<_> = self.parts.keys().copied().collect();
                    spaces.into_iter().for_each(|space| self.write(space, &row_key, row.clone()));
                }
                self.write(Space::FIRST, &row_key, row);
                Ok(())
            }
        }
    }

    fn space_of(&self, key: &[u8]) -> Result<Space, Fault> {
        Space::of((self.place)(key))
    }

    fn write(&mut self, space: Space, row_key: &[u8], row: Bytes) {
        if self.omitted.contains(&space) {
            return;
        }
        // A copy, because the row shares its memory with those that were read with it, which may be discarded.
        let row = if self.omitted.is_empty() { row } else { Bytes::copy_from_slice(&row) };
        let placed = space.placed(row_key);
        self.bytes += placed.len() + row.len();
        self.rows.push((placed, Some(row)));
    }

    fn current(&mut self, row_key: &Bytes, row: Bytes) -> Result<(), Fault> {
        let key = keys::user_key(row_key);
        let space = self.space_of(&key)?;
        let part = self.parts.get_mut(&space).expect("every key is placed in one of the partitions");
        part.keys += 1;
        let full = part.bucket_builder.take(&key, &row);
        if let Some((bucket, count)) = full {
            self.write(space, &bucket, count);
        }
        self.write(space, row_key, row);
        Ok(())
    }

    /// Notes the partitions that have keys of a lease. Its copies have the number of the lease itself, which no other
    /// lease ever had, nor any copy of one.
    fn lease(&mut self, row_key: &Bytes, row: Bytes) -> Result<(), Fault> {
        let id = keys::read_lease(row_key)?;
        let mut lease = decoded(id, without_partitions(row_key, row)?)?;
        let copy = Lease { id, instance: lease.instance, ..Lease::default() };
        for space in self.holders.remove(&id).unwrap_or_default() {
            lease.note(space.group(), copy.instance);
            self.write(space, row_key, copy.encode());
        }
        self.write(Space::FIRST, row_key, lease.encode());
        Ok(())
    }

    /// Returns the pending rows once they reach `bytes_min`. Batches may be written in any order.
    pub fn batch(&mut self, bytes_min: usize) -> Option<Batch> {
        let is_much = self.bytes >= bytes_min;
        is_much.then(|| {
            self.bytes = 0;
            Batch::joined([Batch { rows: std::mem::take(&mut self.rows) }])
        })
    }

    /// The rest: counts, states at `revision`, and `mark` for each group.
    #[must_use]
    pub fn finish(self, revision: Revision, mark: &Bytes) -> Batch {
        self.finish_with(revision, |_| mark.clone())
    }

    /// Like [`finish`](Self::finish), with a mark that depends on the group.
    #[must_use]
    pub fn finish_with(mut self, revision: Revision, mark: impl Fn(GroupId) -> Bytes) -> Batch {
        let parts = std::mem::take(&mut self.parts);
        for (space, mut part) in parts.into_iter().chain([(Space::FIRST, Part::default())]) {
            if let Some((bucket, count)) = part.bucket_builder.finish() {
                self.write(space, &bucket, count);
            }
            let state = State { revision, compacted: self.floor.unwrap_or(revision), keys: part.keys, ..State::FRESH };
            self.write(space, keys::STATE, state.encode());
            self.write(space, keys::MARK, mark(space.group()));
        }
        Batch::joined([Batch { rows: self.rows }])
    }
}

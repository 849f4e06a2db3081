//! Resident rows: whole groups of the tree's rows that are held in memory as long as they are small. The groups are the
//! current rows, those of leases, and those that count keys. Each is loaded and evicted independently, so that many
//! leases do not slow down reads of few keys.
//!
//! The tree holds recently overwritten rows several times, in level 0 and below, so a scan of fifty neighbours merges
//! ten sources of fifty rows. Here every row exists once, next to its neighbour.
//!
//! Invariant: a resident group holds exactly the rows that the tree below the write buffers has in that group. It is
//! immutable; a flush makes the next one.

use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{ATTACHMENT_ROWS, BUCKET_ROWS, CURRENT_ROWS, LEASE_ROWS};

use super::arena::{Arena, Piece, SpareChunks};
use super::sorted_keys;
use super::sorted_runs::{self, SortedRuns};

/// The first bytes of the keys of each group: in the store of the first replicated group, and in those of all others.
pub(super) const GROUPS: [RangeInclusive<u8>; 6] = [
    CURRENT_ROWS..=CURRENT_ROWS,
    ATTACHMENT_ROWS..=LEASE_ROWS,
    BUCKET_ROWS..=BUCKET_ROWS,
    CURRENT_ROWS.to_ascii_uppercase()..=CURRENT_ROWS.to_ascii_uppercase(),
    ATTACHMENT_ROWS.to_ascii_uppercase()..=LEASE_ROWS.to_ascii_uppercase(),
    BUCKET_ROWS.to_ascii_uppercase()..=BUCKET_ROWS.to_ascii_uppercase(),
];
/// Those with current rows.
const CURRENT: [usize; 2] = [0, 3];

/// The resident groups, indexed like [`GROUPS`].
#[derive(Clone, Debug)]
pub(super) struct ResidentRows(pub(super) [Option<Arc<ResidentGroup>>; GROUPS.len()]);

impl ResidentRows {
    /// The group of this key, if it is held. Then a row that is not in it does not exist.
    pub(super) fn with(&self, key: &[u8]) -> Option<&ResidentGroup> {
        self.held().find(|resident| resident.covers(key))
    }

    /// The group that has all keys between the bounds, if it is held.
    pub(super) fn with_range(&self, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Option<&ResidentGroup> {
        self.held().find(|resident| resident.covers_range(from, to))
    }

    fn held(&self) -> impl Iterator<Item = &ResidentGroup> {
        self.0.iter().flatten().map(|resident| &**resident)
    }

    /// Whether every group is held.
    pub(super) fn all(&self) -> bool {
        self.0.iter().all(Option::is_some)
    }

    /// No group.
    pub(super) const fn none() -> Self {
        Self([const { None }; GROUPS.len()])
    }

    /// Memory taken; nothing if the current rows are not held.
    pub(super) fn bytes(&self) -> Option<u64> {
        if CURRENT.iter().any(|group| self.0[*group].is_none()) {
            return None;
        }
        Some(self.held().map(ResidentGroup::bytes).sum())
    }
}

/// A row of a write buffer that goes to the tree; no value means that it was deleted.
pub(super) type Change<'a, Value> = (&'a [u8], Option<Value>);

/// All rows of the tree whose keys begin with one of `tags`.
#[derive(Debug)]
pub(super) struct ResidentGroup {
    tags: RangeInclusive<u8>,
    keys: SortedRuns,
    /// What the keys' entries point to.
    values: Vec<Piece>,
    arena: Arena,
}

impl ResidentGroup {
    /// For keys that begin with one of `tags`, of which there are none.
    pub(super) fn empty(tags: RangeInclusive<u8>, spare: &Arc<SpareChunks>) -> Self {
        Self { tags, keys: SortedRuns::default(), values: Vec::new(), arena: Arena::new(spare) }
    }

    /// Appends rows, which come in key order, after the existing ones. `None` if they take more than `bytes_max`.
    pub(super) fn load<E>(
        mut self,
        rows: impl Iterator<Item = Result<(impl AsRef<[u8]>, impl AsRef<[u8]>), E>>,
        bytes_max: u64,
    ) -> Result<Option<Self>, E> {
        for row in rows {
            let (key, value) = row?;
            self.push(key.as_ref(), value.as_ref());
            if self.bytes() > bytes_max {
                return Ok(None);
            }
        }
        Ok(Some(self))
    }

    /// The rows after `changes`, which come in key order. `None` if they take more than `bytes_max`.
    pub(super) fn changed<'a>(
        self: &'a Arc<Self>,
        changes: impl Iterator<Item = Change<'a, impl AsRef<[u8]>>>,
        bytes_max: u64,
    ) -> Option<Arc<Self>> {
        let mut changes = changes.filter(|(key, _)| self.covers(key)).peekable();
        if changes.peek().is_none() {
            return (self.bytes() <= bytes_max).then(|| Arc::clone(self));
        }
        let mut next = Self::empty(self.tags.clone(), self.arena.spare());
        for (key, value) in self.rows((Bound::Unbounded, Bound::Unbounded)) {
            while let Some((added, value)) = changes.next_if(|(changed, _)| *changed < key) {
                next.change(added, value);
            }
            match changes.next_if(|(changed, _)| *changed == key) {
                Some((key, value)) => next.change(key, value),
                None => next.push(key, value),
            }
            if next.bytes() > bytes_max {
                return None;
            }
        }
        for (added, value) in changes {
            next.change(added, value);
            if next.bytes() > bytes_max {
                return None;
            }
        }
        Some(Arc::new(next))
    }

    fn change(&mut self, key: &[u8], value: Option<impl AsRef<[u8]>>) {
        if let Some(value) = value {
            self.push(key, value.as_ref());
        }
    }

    /// Adds a row behind the last one.
    fn push(&mut self, key: &[u8], value: &[u8]) {
        let number = u32::try_from(self.values.len()).expect("the memory limit keeps the count far smaller");
        let key = self.arena.push(key);
        self.keys.push(&self.arena, key, number);
        self.values.push(self.arena.push(value));
    }

    /// Whether the key would be here, so that what is not here does not exist.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        key.first().is_some_and(|tag| self.tags.contains(tag))
    }

    /// Whether all keys between the bounds would be here.
    pub(super) fn covers_range(&self, from: &Bound<Bytes>, to: &Bound<Bytes>) -> bool {
        let begins = match from {
            Bound::Included(key) | Bound::Excluded(key) => self.covers(key),
            Bound::Unbounded => false,
        };
        begins
            && match to {
                Bound::Included(key) => self.covers(key),
                Bound::Excluded(key) => self.covers(key) || key[..] == [self.tags.end() + 1],
                Bound::Unbounded => false,
            }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.keys.get(&self.arena, key).map(|entry| self.arena.get(self.values[entry.newest as usize]))
    }

    /// The rows between the bounds, from either end.
    pub(super) fn rows(&self, (from, to): (Bound<&[u8]>, Bound<&[u8]>)) -> Rows<'_> {
        Rows { resident: self, entries: self.keys.range(&self.arena, from, to) }
    }

    /// Memory taken.
    pub(super) fn bytes(&self) -> u64 {
        (self.keys.bytes() + self.values.capacity() * size_of::<Piece>() + self.arena.bytes()) as u64
    }
}

/// Keys and values in order.
pub(super) struct Rows<'a> {
    resident: &'a ResidentGroup,
    entries: sorted_runs::Range<'a>,
}

impl<'a> Rows<'a> {
    fn row(&self, entry: &sorted_keys::Entry) -> (&'a [u8], &'a [u8]) {
        let ResidentGroup { arena, values, .. } = self.resident;
        (arena.get(entry.key), arena.get(values[entry.newest as usize]))
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        self.entries.next().map(|entry| self.row(entry))
    }
}

impl DoubleEndedIterator for Rows<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.entries.next_back().map(|entry| self.row(entry))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn empty() -> ResidentGroup {
        ResidentGroup::empty(b'c'..=b'c', &Arc::new(SpareChunks::new(0)))
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0u8..3, 0..5).prop_map(|tail| [b"c".to_vec(), tail].concat())
    }

    fn changes() -> impl Strategy<Value = BTreeMap<Vec<u8>, Option<Vec<u8>>>> {
        let other = prop_oneof![Just(b"b".to_vec()), Just(b"d".to_vec()), Just(b"mark".to_vec())];
        let value = prop::option::weighted(0.7, prop::collection::vec(any::<u8>(), 0..9));
        prop::collection::btree_map(prop_oneof![9 => key(), 1 => other], value, 0..60)
    }

    fn bound(kind: u8, key: &[u8]) -> Bound<&[u8]> {
        match kind {
            0 => Bound::Unbounded,
            1 => Bound::Included(key),
            _ => Bound::Excluded(key),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn changes_have_the_effect_that_they_have_on_a_map(
            flushes in prop::collection::vec(changes(), 1..6),
            (from, from_kind, to, to_kind) in (key(), 0u8..3, key(), 0u8..3),
        ) {
            let mut resident = Arc::new(empty());
            let mut model = BTreeMap::new();
            for flush in &flushes {
                let changes = flush.iter().map(|(key, value)| (&key[..], value.as_deref()));
                resident = resident.changed(changes, u64::MAX).expect("within the bounds");
                for (key, value) in flush.iter().filter(|(key, _)| key[0] == b'c') {
                    match value {
                        Some(value) => model.insert(key.clone(), value.clone()),
                        None => model.remove(key),
                    };
                }
            }
            let all: Vec<_> = model.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            let everything = (Bound::Unbounded, Bound::Unbounded);
            prop_assert_eq!(resident.rows(everything).collect::<Vec<_>>(), all);
            for key in flushes.iter().flat_map(BTreeMap::keys) {
                prop_assert_eq!(resident.get(key), model.get(key).map(|value| &value[..]));
            }
            if from < to {
                let bounds = (bound(from_kind, &from), bound(to_kind, &to));
                let expected: Vec<_> =
                    model.range::<[u8], _>(bounds).rev().map(|(key, value)| (&key[..], &value[..])).collect();
                prop_assert_eq!(resident.rows(bounds).rev().collect::<Vec<_>>(), expected);
            }
            let rows = model.iter().map(Ok::<_, ()>);
            let loaded = empty().load(rows, u64::MAX).expect("no error").expect("within the bounds");
            prop_assert_eq!(loaded.rows(everything).collect::<Vec<_>>(), resident.rows(everything).collect::<Vec<_>>());
        }
    }

    #[test]
    fn too_many_rows_are_refused() {
        let rows: Vec<_> = (0..1000u32).map(|number| (format!("c{number:06}"), vec![1u8; 100])).collect();
        let load = |bytes_max| empty().load(rows.iter().cloned().map(Ok::<_, ()>), bytes_max).expect("no error");
        let bytes = load(u64::MAX).expect("no bounds").bytes();
        assert!((107_000..300_000).contains(&bytes), "{bytes}");
        assert!(load(bytes).is_some() && load(bytes - 1).is_none());
        let changes = || rows.iter().map(|(key, value)| (key.as_bytes(), Some(&value[..])));
        let empty = Arc::new(empty());
        assert!(empty.changed(changes(), bytes).is_some() && empty.changed(changes(), bytes - 1).is_none());
        let full = Arc::new(load(bytes).expect("they fit"));
        assert!(full.changed(changes(), bytes).is_some() && full.changed(changes().take(0), bytes - 1).is_none());
    }

    #[test]
    fn only_bounds_within_the_group_are_covered() {
        let resident = empty();
        let (inside, below, above) = (Bytes::from_static(b"cat"), Bytes::from_static(b"b"), Bytes::from_static(b"d"));
        let covered = |from: Bound<&Bytes>, to: Bound<&Bytes>| resident.covers_range(&from.cloned(), &to.cloned());
        assert!(covered(Bound::Included(&inside), Bound::Included(&inside)));
        assert!(covered(Bound::Excluded(&inside), Bound::Excluded(&above)));
        assert!(!covered(Bound::Included(&inside), Bound::Included(&above)));
        assert!(!covered(Bound::Included(&below), Bound::Included(&inside)));
        assert!(!covered(Bound::Unbounded, Bound::Included(&inside)));
        assert!(!covered(Bound::Included(&inside), Bound::Unbounded));
        assert!(!covered(Bound::Included(&inside), Bound::Excluded(&Bytes::from_static(b"da"))));
    }
}

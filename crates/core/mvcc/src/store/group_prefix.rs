//! The prefix that separates the rows of each group, when several groups keep their stores in one engine.
//!
//! ```text
//! group 0   c | key               h | escaped key ...               mstate
//! group 5   C | 00 05 | key       H | 00 05 | escaped key ...       M | 00 05 | state
//! ```
//!
//! Invariant: a group's store is read and written as if it were alone, with the row keys of `keys`. Only this module
//! translates them to and from the keys of the shared engine. There, the rows of one kind and group are contiguous and
//! keep their order, and the first byte of a key still identifies the kind of row (see [`kind`]).
//!
//! Only group 0 has rows for members, alarms, users and roles.

use std::ops::{Bound, Deref, Range};
use std::sync::Arc;

use base::{Fault, GroupId};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::store::engine::{Batch, Engine, Scan, View, bounds_cross};
use crate::store::keys;

/// The kinds of rows that groups above 0 have, in order.
const KINDS: [u8; 8] = [
    keys::CURRENT,
    keys::HISTORY,
    keys::ATTACHMENT,
    keys::LEASE,
    keys::ABOUT_STORE,
    keys::EVENT,
    keys::BUCKET,
    keys::TRANSACTION,
];

/// In a shared engine, the rows of group 0 start at this key, and the rows of all other groups precede it.
pub const FIRST_ROW: &[u8] = b"a";

/// The length of the prefix in groups above 0: the kind and the group's number.
const PREFIX_BYTES: usize = 3;

/// The kind of a row in any group, from the first byte of its key: the byte that such rows start with in group 0.
#[must_use]
pub const fn kind(first_byte: u8) -> u8 {
    first_byte.to_ascii_lowercase()
}

/// The rows of one group among those of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Space(u16);

impl Space {
    /// Those of group 0, which exists in every cluster.
    pub const FIRST: Self = Self(0);

    /// The rows of `group`.
    ///
    /// # Errors
    /// [`Fault::Refused`] for a number above 65,535: row keys have two bytes for it.
    pub fn of(group: GroupId) -> Result<Self, Fault> {
        u16::try_from(group.0).map(Self).map_err(|_| {
            Fault::Refused(format!("group {} cannot have a store: the highest group number is {}", group.0, u16::MAX))
        })
    }

    /// The group that owns the rows.
    #[must_use]
    pub const fn group(self) -> GroupId {
        GroupId(self.0 as u64)
    }

    /// Whether they are those of group 0.
    #[must_use]
    pub const fn is_first(self) -> bool {
        self.0 == 0
    }

    /// The space that the row `placed` of a shared engine belongs to.
    #[must_use]
    pub fn with(placed: &[u8]) -> Self {
        match placed {
            [kind, high, low, ..] if kind.is_ascii_uppercase() => Self(u16::from_be_bytes([*high, *low])),
            _ => Self::FIRST,
        }
    }

    /// The space of the row `placed` if it holds a group's log position; `None` for any other row.
    #[must_use]
    pub fn with_mark(placed: &[u8]) -> Option<Self> {
        let space = Self::with(placed);
        (placed.len() <= PREFIX_BYTES + keys::MARK.len() && space.placed(keys::MARK) == placed).then_some(space)
    }

    fn prefix(self, kind: u8) -> [u8; PREFIX_BYTES] {
        let [high, low] = self.0.to_be_bytes();
        [kind.to_ascii_uppercase(), high, low]
    }

    fn write_placed(self, mut append: impl FnMut(&[u8]), row_key: &[u8]) {
        match row_key.split_first() {
            Some((kind, name)) if !self.is_first() => {
                append(&self.prefix(*kind));
                append(name);
            }
            _ => append(row_key),
        }
    }

    /// The key under which the shared engine has the row `row_key` of this group.
    #[must_use]
    pub fn placed(self, row_key: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&self.placed_inline(row_key))
    }

    /// The same for a lookup, which allocates only for a long key.
    fn placed_inline(self, row_key: &[u8]) -> SmallVec<u8, 128> {
        let mut out = SmallVec::new();
        self.write_placed(|bytes| out.extend(bytes), row_key);
        out
    }

    /// Whether the group may have a row with this key.
    fn may_have(self, row_key: &[u8]) -> bool {
        let belongs = |kind: &u8| if self.is_first() { kind.is_ascii_lowercase() } else { KINDS.contains(kind) };
        row_key.first().is_some_and(belongs)
    }

    /// Rejects a row that would be taken for one of another group.
    ///
    /// # Errors
    /// [`Fault::Corrupt`]: rows come from other nodes, too.
    pub fn check(self, row_key: &[u8]) -> Result<(), Fault> {
        if self.may_have(row_key) {
            return Ok(());
        }
        let place = format!("rows of group {}", self.0);
        Err(Fault::corrupt(place, format!("row {} is not valid in this group", row_key.escape_ascii())))
    }

    /// What the shared engine has to write for `batch` of this group.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] for a row that the group cannot have.
    pub fn place(self, batch: Batch) -> Result<Batch, Fault> {
        for (row_key, _) in &batch.rows {
            self.check(row_key)?;
        }
        if self.is_first() {
            return Ok(batch);
        }
        // One allocation for the keys of all rows.
        let bytes = batch.rows.iter().map(|(row_key, _)| row_key.len() + PREFIX_BYTES - 1).sum();
        let mut placed = Vec::with_capacity(bytes);
        batch.rows.iter().for_each(|(row_key, _)| self.write_placed(|bytes| placed.extend_from_slice(bytes), row_key));
        let mut rest = Bytes::from(placed);
        let rows = batch.rows.into_iter().map(|(row_key, row)| (rest.split_to(row_key.len() + PREFIX_BYTES - 1), row));
        Ok(Batch { rows: rows.collect() })
    }

    /// The group's store in a view of the shared engine.
    #[must_use]
    pub fn view(self, shared: Box<dyn View>) -> Box<dyn View> {
        Box::new(GroupView { shared, space: self })
    }

    /// The group's store in a view that several groups share.
    #[must_use]
    pub fn part_of(self, shared: &Arc<dyn View>) -> Box<dyn View> {
        Box::new(GroupView { shared: Arc::clone(shared), space: self })
    }

    /// Where the shared engine has each kind of row that every group has, in order. Above group 0 those are all rows.
    pub fn ranges(self) -> impl Iterator<Item = Range<Bytes>> {
        KINDS.into_iter().map(move |kind| match self.is_first() {
            true => vec![kind].into()..vec![kind + 1].into(),
            false => self.placed(&[kind])..self.end(kind),
        })
    }

    /// Where the shared engine has the rows of one kind that lie between two bounds of the group's store, if there can
    /// be any.
    fn bounds(self, kind: u8, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Option<(Bound<Bytes>, Bound<Bytes>)> {
        let lower = match from {
            Bound::Included(key) | Bound::Excluded(key) if key.first() > Some(&kind) => return None,
            Bound::Included(key) if key.first() == Some(&kind) => Bound::Included(self.placed(key)),
            Bound::Excluded(key) if key.first() == Some(&kind) => Bound::Excluded(self.placed(key)),
            _ => Bound::Included(Bytes::copy_from_slice(&self.prefix(kind))),
        };
        let upper = match to {
            Bound::Included(key) | Bound::Excluded(key) if key.first() < Some(&kind) => return None,
            Bound::Excluded(key) if **key == [kind] => return None,
            Bound::Included(key) if key.first() == Some(&kind) => Bound::Included(self.placed(key)),
            Bound::Excluded(key) if key.first() == Some(&kind) => Bound::Excluded(self.placed(key)),
            _ => Bound::Excluded(self.end(kind)),
        };
        Some((lower, upper))
    }

    /// What follows the last row of a kind.
    fn end(self, kind: u8) -> Bytes {
        match self.0.checked_add(1) {
            Some(next) => Bytes::copy_from_slice(&Self(next).prefix(kind)),
            None => vec![kind.to_ascii_uppercase() + 1].into(),
        }
    }
}

/// One group's rows of a view.
struct GroupView<V> {
    shared: V,
    space: Space,
}

impl<V: Deref<Target = dyn View> + Send + Sync> View for GroupView<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        match self.space.may_have(key) {
            true if self.space.is_first() => self.shared.get(key),
            true => self.shared.get(&self.space.placed_inline(key)),
            false => Ok(None),
        }
    }

    fn pin(&self) {
        self.shared.pin();
    }

    fn may_have_rows(&self, first: &[u8], last: &[u8]) -> bool {
        // The rows of other groups are stored between those of two kinds.
        first.first() != last.first()
            || self.shared.may_have_rows(&self.space.placed_inline(first), &self.space.placed_inline(last))
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        if self.space.is_first() {
            // The rows of all others lie before these.
            let from = match from {
                Bound::Included(key) | Bound::Excluded(key) if key < FIRST_ROW => None,
                Bound::Unbounded => None,
                from => Some(from),
            };
            return self.shared.scan(from.unwrap_or(Bound::Included(Bytes::from_static(FIRST_ROW))), to);
        }
        let own_row = |row: Result<(Bytes, Bytes), Fault>| row.map(|(placed, row)| (own_key(&placed), row));
        if let (Bound::Included(first), Bound::Included(last) | Bound::Excluded(last)) = (&from, &to)
            && first.first() == last.first()
            && self.space.may_have(first)
        {
            // Most scans stay within one kind.
            let place = |key: Bytes| self.space.placed(&key);
            return Box::new(self.shared.scan(from.map(place), to.map(place)).map(own_row));
        }
        let scans = KINDS.into_iter().filter_map(move |kind| self.space.bounds(kind, &from, &to));
        let rows = scans.flat_map(|(from, to)| self.shared.scan(from, to));
        Box::new(rows.map(own_row))
    }
}

/// The key of a row in its group's own store, from the one in the shared engine.
fn own_key(placed: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(placed.len() + 1 - PREFIX_BYTES);
    out.push(kind(placed[0]));
    out.extend_from_slice(&placed[PREFIX_BYTES..]);
    out.into()
}

/// The store of one group in an engine that several share.
#[derive(Debug)]
pub struct GroupEngine<E: ?Sized> {
    shared: Arc<E>,
    space: Space,
}

impl<E: ?Sized> Clone for GroupEngine<E> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), space: self.space }
    }
}

impl<E: ?Sized> GroupEngine<E> {
    /// The store of the group whose rows are `space`.
    #[must_use]
    pub const fn new(shared: Arc<E>, space: Space) -> Self {
        Self { shared, space }
    }

    /// The engine with the rows of all groups.
    #[must_use]
    pub const fn shared(&self) -> &Arc<E> {
        &self.shared
    }
}

impl<E: Engine + ?Sized> Engine for GroupEngine<E> {
    fn view(&self) -> Box<dyn View> {
        self.space.view(self.shared.view())
    }

    fn write(&self, batch: Batch) -> Result<(), Fault> {
        self.shared.write(self.space.place(batch)?)
    }

    fn space(&self) -> Space {
        self.space
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::read::multi_partition::may_have_rows;
    use crate::store::engine::MemEngine;

    fn space(group: u64) -> Space {
        Space::of(GroupId(group)).unwrap()
    }

    #[test]
    fn rows_of_groups_are_stored_under_these_keys() {
        for (group, own, placed) in [
            (0, &b"ca\0"[..], &b"ca\0"[..]),
            (0, b"mstate", b"mstate"),
            (5, b"ca\0", b"C\0\x05a\0"),
            (258, b"mstate", b"M\x01\x02state"),
            (258, b"r\0\0\0\0\0\0\0\x07\0\0\0\0", b"R\x01\x02\0\0\0\0\0\0\0\x07\0\0\0\0"),
            (65_535, b"s", b"S\xff\xff"),
        ] {
            assert_eq!(space(group).placed(own), placed);
            assert_eq!(kind(placed[0]), own[0]);
            if group > 0 {
                assert_eq!(own_key(placed), own);
            }
        }
        assert_matches!(Space::of(GroupId(65_536)), Err(Fault::Refused(text)) if text.contains("65536"));
    }

    #[test]
    fn a_mark_identifies_its_group() {
        for group in [0, 1, 258, 65_535] {
            assert_eq!(Space::with_mark(&space(group).placed(keys::MARK)), Some(space(group)));
            assert_eq!(Space::with_mark(&space(group).placed(keys::STATE)), None);
        }
        for other in [&b""[..], b"m", b"M\0\x01", b"m\0\x01mark", b"mmarks", b"C\0\x01mark"] {
            assert_eq!(Space::with_mark(other), None, "{other:?}");
        }
    }

    #[test]
    fn rows_about_members_and_users_belong_to_the_first_group() {
        let engine = Arc::new(MemEngine::new());
        for (own, of_first) in [("a1", true), ("n1", true), ("p1", true), ("uroot", true), ("c1", false), ("C1", false)]
        {
            let write = |group| {
                let row = (Bytes::from(own), Some(Bytes::new()));
                GroupEngine::new(Arc::clone(&engine), space(group)).write(Batch { rows: vec![row] })
            };
            assert_eq!(write(0).is_ok(), own != "C1", "{own}");
            assert_eq!(write(7).is_ok(), !of_first && own != "C1", "{own}");
        }
        let view = GroupEngine::new(engine, space(7)).view();
        assert_eq!(view.get(b"uroot"), Ok(None));
        assert_eq!(view.scan(Bound::Included("n".into()), Bound::Excluded("q".into())).count(), 0);
    }

    /// Keys at the edges of kinds, and such as look like those of another group.
    fn own() -> impl Strategy<Value = Bytes> {
        let tail = prop::collection::vec(prop::sample::select(vec![0u8, 1, 5, 255]), 0..4);
        (prop::sample::select(KINDS.to_vec()), tail).prop_map(|(kind, tail)| [vec![kind], tail].concat().into())
    }

    fn bound() -> impl Strategy<Value = Bound<Bytes>> {
        let edge = prop::sample::select(vec!["", "a", "d", "l", "n", "t", "z"]).prop_map(Bytes::from);
        (0u8..3, prop_oneof![3 => own(), 1 => edge]).prop_map(|(kind, key)| match kind {
            0 => Bound::Unbounded,
            1 => Bound::Included(key),
            _ => Bound::Excluded(key),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// Whatever the others write, each group reads what it would read from an engine of its own.
        #[test]
        fn groups_in_one_engine_do_not_see_each_other(
            writes in prop::collection::vec((0usize..4, own(), any::<Option<u8>>()), 0..40),
            scans in prop::collection::vec((bound(), bound()), 1..8),
        ) {
            let shared = Arc::new(MemEngine::new());
            let stores = [0, 1, 256, 65_535].map(|group| GroupEngine::new(Arc::clone(&shared), space(group)));
            let alone = [(); 4].map(|()| MemEngine::new());
            for (store, key, value) in writes {
                let batch = Batch { rows: vec![(key, value.map(|value| vec![value].into()))] };
                stores[store].write(batch.clone()).unwrap();
                alone[store].write(batch).unwrap();
            }
            for (store, alone) in stores.iter().zip(&alone) {
                let (view, expected) = (store.view(), alone.view());
                for (from, to) in &scans {
                    let rows = |view: &dyn View| view.scan(from.clone(), to.clone()).collect::<Vec<_>>();
                    prop_assert_eq!(rows(&*view), rows(&*expected));
                    prop_assert!(rows(&*view).is_empty() || may_have_rows(&*view, from, to));
                    let back = |view: &dyn View| view.scan(from.clone(), to.clone()).rev().collect::<Vec<_>>();
                    prop_assert_eq!(back(&*view), back(&*expected));
                }
                for (key, row) in alone.rows() {
                    prop_assert_eq!(view.get(&key), Ok(Some(row)));
                }
            }
            prop_assert_eq!(shared.rows().len(), alone.iter().map(|alone| alone.rows().len()).sum::<usize>());
        }
    }

    #[test]
    fn batches_of_several_groups_become_one() {
        let row = |key: &'static str| (Bytes::from(key), Some(Bytes::new()));
        let batch = |group| space(group).place(Batch { rows: vec![row("ca"), row("mmark")] }).unwrap();
        let joined = Batch::joined([batch(2), batch(0), batch(1)]);
        let keys: Vec<_> = joined.rows.iter().map(|(key, _)| &key[..]).collect();
        let expected: [&[u8]; 6] = [b"C\0\x01a", b"C\0\x02a", b"M\0\x01mark", b"M\0\x02mark", b"ca", b"mmark"];
        assert_eq!(keys, expected);
    }
}

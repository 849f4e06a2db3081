//! Computes the changes that replace the rows of a replicated group with those of a snapshot.
//!
//! Invariant: applying the changes to the old rows yields the new ones. Unchanged rows are not written, so a member
//! that lags a little writes little.

use std::cmp::Ordering;
use std::iter::Peekable;

use base::Fault;
use bytes::Bytes;
use mvcc::Scan;

/// The changes in key order; a row without a value is deleted.
pub(super) struct Changes<'a> {
    old: Peekable<Scan<'a>>,
    new: Peekable<Scan<'a>>,
}

impl<'a> Changes<'a> {
    /// From the rows `old` to `new`, or to nothing.
    pub(super) fn new(old: Scan<'a>, new: Option<Scan<'a>>) -> Self {
        Self { old: old.peekable(), new: new.unwrap_or_else(|| Box::new(std::iter::empty())).peekable() }
    }

    fn step(&mut self) -> Result<Option<(Bytes, Option<Bytes>)>, Fault> {
        loop {
            let order = match (self.old.peek(), self.new.peek()) {
                (Some(Err(fault)), _) | (_, Some(Err(fault))) => return Err(fault.clone()),
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((old, _))), Some(Ok((new, _)))) => old.cmp(new),
            };
            let old = if order.is_le() { self.old.next().transpose()? } else { None };
            let new = if order.is_ge() { self.new.next().transpose()? } else { None };
            match (old, new) {
                (Some(old), Some(new)) if old == new => {}
                (_, Some((key, value))) => return Ok(Some((key, Some(value)))),
                (Some((key, _)), None) => return Ok(Some((key, None))),
                (None, None) => unreachable!("one of the two iterators has a row"),
            }
        }
    }
}

impl Iterator for Changes<'_> {
    type Item = Result<(Bytes, Option<Bytes>), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Rows = BTreeMap<u8, u8>;

    fn scan(rows: &Rows) -> Scan<'_> {
        Box::new(rows.iter().map(|(key, value)| Ok((Bytes::from(vec![*key]), Bytes::from(vec![*value])))))
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_changes_are_the_minimal_difference_between_old_and_new_rows(
            old in prop::collection::btree_map(0u8..12, 0u8..3, 0..10),
            new in prop::collection::btree_map(0u8..12, 0u8..3, 0..10),
        ) {
            let mut rows = old.clone();
            let mut last = None;
            for change in Changes::new(scan(&old), Some(scan(&new))) {
                let (key, value) = change.expect("no fault");
                prop_assert!(last < Some(key[0]), "in order");
                last = Some(key[0]);
                let value = value.map(|value| value[0]);
                prop_assert_ne!(old.get(&key[0]).copied(), value, "it was so before");
                match value {
                    Some(value) => rows.insert(key[0], value),
                    None => rows.remove(&key[0]),
                };
            }
            prop_assert_eq!(rows, new);
        }
    }

    #[test]
    fn an_unreadable_row_ends_the_changes_with_a_fault() {
        let fault = Fault::Refused("no".to_owned());
        let broken = || -> Scan<'_> { Box::new([Err(Fault::Refused("no".to_owned()))].into_iter()) };
        let rows = Rows::from([(1, 1)]);
        assert_eq!(Changes::new(broken(), Some(scan(&rows))).next(), Some(Err(fault.clone())));
        assert_eq!(Changes::new(scan(&rows), Some(broken())).next(), Some(Err(fault)));
    }
}

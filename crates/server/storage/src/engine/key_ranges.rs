//! Ranges of row keys, and the set operations on them that repairs need.

use std::ops::Range;

use bytes::Bytes;

/// Longest row key: the tree stores the length in 16 bits.
pub(super) const ROW_KEY_BYTES_MAX: usize = 65_535;

/// Row keys.
pub(super) type KeyRange = Range<Bytes>;

/// Every row, including the index of blobs.
pub(super) const fn all() -> KeyRange {
    Bytes::from_static(&[0])..Bytes::from_static(&[0xff, 0xff])
}

/// The range of a single row key.
pub(super) fn only(key: &[u8]) -> KeyRange {
    let end = if key.len() < ROW_KEY_BYTES_MAX { [key, &[0]].concat().into() } else { mvcc::end_of_prefix(key) };
    Bytes::copy_from_slice(key)..end
}

/// The highest key that a row in a range can have. The range must not be empty.
pub(super) fn last_key(range: &KeyRange) -> Vec<u8> {
    let mut key = range.end.to_vec();
    if let Some(last @ 1..) = key.pop() {
        key.push(last - 1);
        key.resize(ROW_KEY_BYTES_MAX, u8::MAX);
    }
    key
}

pub(super) fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    one.start < other.end && other.start < one.end
}

/// The same keys as ranges that are in order, and neither overlap nor touch.
pub(super) fn joined(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut joined: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end => last.end = range.end.max(last.end.clone()),
            _ => joined.push(range),
        }
    }
    joined
}

/// The parts of `range` that are outside `others`, which are in order and do not overlap.
pub(super) fn difference(range: &KeyRange, others: &[KeyRange]) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut start = &range.start;
    for other in others.iter().filter(|other| overlap(other, range)) {
        parts.push(start.clone()..other.start.clone());
        start = &other.end;
    }
    parts.push(start.clone()..range.end.clone());
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        start.into()..end.into()
    }

    #[test]
    fn a_range_ends_directly_after_its_last_key() {
        for range in [range("a", "b\0"), range("a", "c"), range("C", "C\x01\0"), range("C", "C\0\x03")] {
            assert_eq!(only(&last_key(&range)).end, range.end);
        }
    }

    #[test]
    fn a_difference_has_the_parts_between_the_other_ranges() {
        let others = [range("a", "c"), range("d", "e"), range("g", "k")];
        assert_eq!(difference(&range("b", "h"), &others), [range("c", "d"), range("e", "g")]);
        assert_eq!(difference(&range("e", "g"), &others), [range("e", "g")]);
        assert!(difference(&range("g", "k"), &others).is_empty());
    }
}

//! Finds the prefixes that some keys have, without comparing them with every prefix.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use mvcc::Span;

/// The entries whose prefix `key` has, the longest first.
pub(super) fn of_key<'a, T>(by_prefix: &'a BTreeMap<Bytes, T>, key: &[u8]) -> impl Iterator<Item = (&'a Bytes, &'a T)> {
    let mut upper = Bound::Included(key);
    std::iter::from_fn(move || {
        loop {
            let (prefix, entry) = by_prefix.range::<[u8], _>((Bound::Unbounded, upper)).next_back()?;
            let shared = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
            if shared == prefix.len() {
                upper = Bound::Excluded(&key[..shared]);
                return Some((prefix, entry));
            }
            upper = Bound::Included(&key[..shared]);
        }
    })
}

/// The entries whose prefix any key of `span` has.
pub(super) fn of_span<'a, T>(by_prefix: &'a BTreeMap<Bytes, T>, span: &Span) -> impl Iterator<Item = &'a T> {
    let later = by_prefix.range::<[u8], _>((Bound::Excluded(&span.start()[..]), Bound::Unbounded));
    let first = of_key(by_prefix, span.start()).filter(|_| span.contains(span.start()));
    first.chain(later.take_while(|(prefix, _)| span.contains(prefix))).map(|(_, entry)| entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_agrees_with_a_comparison_of_all_keys() {
        let words = |length: u32| {
            (0..2_u32.pow(length)).map(move |bits| (0..length).map(move |at| b"ab"[(bits >> at & 1) as usize]))
        };
        let keys: Vec<Bytes> = (1..=4).flat_map(words).map(Bytes::from_iter).collect();
        let by_prefix: BTreeMap<Bytes, Bytes> = keys.iter().step_by(3).map(|key| (key.clone(), key.clone())).collect();
        for (start, end) in keys.iter().flat_map(|start| keys.iter().map(move |end| (start, end))) {
            for span in [Span::Key(start.clone()), Span::From(start.clone()), Span::Range(start.clone(), end.clone())] {
                let is_touched = |prefix: &&Bytes| keys.iter().any(|key| span.contains(key) && key.starts_with(prefix));
                let mut found: Vec<_> = of_span(&by_prefix, &span).collect();
                found.sort();
                assert_eq!(found, by_prefix.keys().filter(is_touched).collect::<Vec<_>>(), "{span:?}");
            }
        }
    }
}

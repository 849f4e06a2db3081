//! The keys that some roles may read and write, merged so that a check is a binary search.
//!
//! Invariant: this is derived from the roles, and is no part of the replicated state. A result does not depend on what
//! the cache contains.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;

use crate::model::auth::{Permission, Right};
use crate::model::span::Span;

/// The keys that some permissions cover together.
pub(super) struct Coverage {
    readable: Ranges,
    writable: Ranges,
}

impl Coverage {
    pub(super) fn new<'a>(permissions: impl Iterator<Item = &'a Permission> + Clone) -> Self {
        Self {
            readable: Ranges::merge(permissions.clone().filter(|permission| permission.read)),
            writable: Ranges::merge(permissions.filter(|permission| permission.write)),
        }
    }

    /// Whether every key of the span is covered.
    pub(super) fn allows(&self, right: Right, wanted: &Span) -> bool {
        match right {
            Right::Read => self.readable.contain(wanted),
            Right::Write => self.writable.contain(wanted),
        }
    }
}

/// The coverage of each set of roles that has been checked. A clone is empty, and all caches are equal.
#[derive(Default)]
pub(super) struct CoverageCache(RwLock<BTreeMap<BTreeSet<String>, Arc<Coverage>>>);

impl CoverageCache {
    pub(super) fn get_or_insert_with(&self, roles: &BTreeSet<String>, new: impl FnOnce() -> Coverage) -> Arc<Coverage> {
        if let Some(coverage) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(roles) {
            return Arc::clone(coverage);
        }
        let coverage = Arc::new(new());
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(roles.clone(), Arc::clone(&coverage));
        coverage
    }
}

impl Clone for CoverageCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for CoverageCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CoverageCache {}

impl fmt::Debug for CoverageCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("CoverageCache")
    }
}

/// The end of a range of keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// Exclusive.
    Before(Bytes),
    Unbounded,
}

impl End {
    fn of(span: Span) -> Self {
        match span {
            Span::Key(key) => Self::Before([&key[..], &[0]].concat().into()),
            Span::Range(_, end) => Self::Before(end),
            Span::From(_) => Self::Unbounded,
        }
    }

    /// Whether a range with this end overlaps or touches a later one that begins at `start`.
    fn reaches(&self, start: &Bytes) -> bool {
        match self {
            Self::Before(end) => end >= start,
            Self::Unbounded => true,
        }
    }
}

/// Sorted by their first keys. They neither overlap nor touch.
struct Ranges(Vec<(Bytes, End)>);

impl Ranges {
    fn merge<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut sorted: Vec<_> = permissions.map(|it| (it.key.clone(), End::of(it.span()))).collect();
        sorted.sort_unstable();
        let mut merged: Vec<(Bytes, End)> = Vec::new();
        for (start, end) in sorted {
            match merged.pop_if(|(_, last_end)| last_end.reaches(&start)) {
                Some((last_start, last_end)) => merged.push((last_start, last_end.max(end))),
                None => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    fn contain(&self, wanted: &Span) -> bool {
        let begun = &self.0[..self.0.partition_point(|(start, _)| start <= wanted.start())];
        match (begun.last(), wanted) {
            (_, Span::Range(start, end)) if start >= end => true,
            (Some((_, End::Unbounded)), _) => true,
            (Some((_, End::Before(end))), Span::Key(key)) => key < end,
            (Some((_, End::Before(end))), Span::Range(_, wanted_end)) => wanted_end <= end,
            (None, _) | (Some((_, End::Before(_))), Span::From(_)) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    /// Every key of one to `length` bytes below 3, so that it also has the successor of each shorter key.
    fn keys(length: u32) -> Vec<Bytes> {
        let key = |length: u32, number: u32| (0..length).map(|place| (number / 3u32.pow(place) % 3) as u8).collect();
        (1..=length).flat_map(|length| (0..3u32.pow(length)).map(move |number| key(length, number))).collect()
    }

    #[test]
    fn a_span_is_allowed_exactly_if_each_of_its_keys_has_a_permission() {
        let (bounds, all) = (keys(2), keys(3));
        let mut prng = Prng::new(7);
        let mut draw = || {
            let mut bound = || bounds[prng.below(bounds.len() as u64) as usize].clone();
            let (key, range_end) = (bound(), bound());
            let range_end = if prng.below(4) == 0 { Bytes::new() } else { range_end };
            Permission { key, range_end, read: prng.below(4) > 0, write: false }
        };
        let mut outcomes = [0; 2];
        for count in (0..6).cycle().take(3_000) {
            let permissions: Vec<_> = (0..count).map(|_| draw()).collect();
            let wanted = draw().span();
            let is_permitted = |key: &Bytes| permissions.iter().any(|it| it.read && it.span().contains(key));
            let expected = all.iter().filter(|key| wanted.contains(key)).all(is_permitted);
            let coverage = Coverage::new(permissions.iter());
            assert_eq!(coverage.allows(Right::Read, &wanted), expected, "{wanted:?} with {permissions:?}");
            outcomes[usize::from(expected)] += 1;
        }
        assert!(outcomes.iter().all(|count| *count > 500), "{outcomes:?}");
    }
}

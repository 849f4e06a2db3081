//! Copy-on-write parts of a state, shared with its successors until one of them modifies the part.
//!
//! Invariant: a part's fingerprint is computed once and cached; modifying the part clears the cache.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use crate::hashing::{Hash128, hash128};

#[derive(Clone)]
struct Part<T> {
    value: T,
    hash128: OnceLock<Hash128>,
}

/// A part of a state.
#[derive(Clone)]
pub(crate) struct Shared<T>(Arc<Part<T>>);

impl<T> Shared<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Arc::new(Part { value, hash128: OnceLock::new() }))
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.value.fmt(f)
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let part = Arc::make_mut(&mut self.0);
        part.hash128 = OnceLock::new();
        &mut part.value
    }
}

impl<T: Hash> Shared<T> {
    pub(crate) fn hash128(&self) -> &Hash128 {
        self.0.hash128.get_or_init(|| hash128(&self.0.value))
    }
}

impl<T: Hash> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hash128().hash(state);
    }
}

impl<T: Hash> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        self.hash128() == other.hash128()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_only_its_own_copy_and_hash() {
        let first = Shared::new(vec![1]);
        let mut second = first.clone();
        assert_eq!(hash128(&first), hash128(&second));
        second.push(2);
        assert_eq!((&*first, &*second), (&vec![1], &vec![1, 2]));
        assert_ne!(hash128(&first), hash128(&second));
        second.pop();
        assert_eq!(hash128(&first), hash128(&second));
    }
}

//! Copy-on-write parts of a state, shared with its successors until one of them modifies the part.
//!
//! Invariant: a part's fingerprint is computed once and cached; modifying the part clears the cache.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use crate::fingerprint::{Fingerprint, fingerprint};

#[derive(Clone)]
struct Part<T> {
    value: T,
    fingerprint: OnceLock<Fingerprint>,
}

/// A part of a state.
#[derive(Clone)]
pub(crate) struct Shared<T>(Arc<Part<T>>);

impl<T> Shared<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Arc::new(Part { value, fingerprint: OnceLock::new() }))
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
        part.fingerprint = OnceLock::new();
        &mut part.value
    }
}

impl<T: Hash> Shared<T> {
    fn fingerprint(&self) -> &Fingerprint {
        self.0.fingerprint.get_or_init(|| fingerprint(&self.0.value))
    }
}

impl<T: Hash> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.fingerprint().hash(state);
    }
}

impl<T: Hash> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint() == other.fingerprint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_only_its_own_copy_and_hash() {
        let first = Shared::new(vec![1]);
        let mut second = first.clone();
        assert_eq!(fingerprint(&first), fingerprint(&second));
        second.push(2);
        assert_eq!((&*first, &*second), (&vec![1], &vec![1, 2]));
        assert_ne!(fingerprint(&first), fingerprint(&second));
        second.pop();
        assert_eq!(fingerprint(&first), fingerprint(&second));
    }
}

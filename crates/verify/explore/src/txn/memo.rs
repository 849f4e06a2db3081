//! The results that a search needs repeatedly. Its many states have few distinct replicas and histories.
//!
//! Invariant: a result depends only on its key, the configuration and the planted defect, so it holds for one search.

use std::cell::RefCell;
use std::hash::Hash;
use std::rc::Rc;

use super::replica::Replica;
use crate::hashing::{FixedMap, Hash128, hash128};
use crate::shared::Shared;
use crate::split::store::Applied;

/// The default stores nothing, because a walk repeats nothing.
#[derive(Clone, Default)]
pub(super) struct Memos {
    /// A replica after an entry, and what it has reported.
    pub(super) applied: Memo<(Shared<Replica>, Rc<Applied>)>,
    /// The situations that occur while a state is healed.
    pub(super) healed: Memo<u64>,
    /// The complete histories that agree with the single store.
    pub(super) checked: Memo<()>,
}

impl Memos {
    pub(super) fn for_search() -> Self {
        Self { applied: Memo::enabled(), healed: Memo::enabled(), checked: Memo::enabled() }
    }
}

#[derive(Clone)]
pub(super) struct Memo<V>(Option<RefCell<FixedMap<Hash128, V>>>);

impl<V> Default for Memo<V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<V: Clone> Memo<V> {
    fn enabled() -> Self {
        Self(Some(RefCell::default()))
    }

    pub(super) fn get(&self, key: &impl Hash, compute: impl FnOnce() -> Result<V, String>) -> Result<V, String> {
        let Some(known) = &self.0 else { return compute() };
        let key = hash128(key);
        if let Some(value) = known.borrow().get(&key) {
            return Ok(value.clone());
        }
        let value = compute()?;
        known.borrow_mut().insert(key, value.clone());
        Ok(value)
    }
}

//! Names in the order in which they are due, so that periodic work need not visit those that are not.
//!
//! Invariant: each name has one entry.

use std::collections::BTreeMap;

/// Names, each with a due time in milliseconds and a value.
#[derive(Debug)]
pub struct Agenda<T> {
    due_ms: BTreeMap<String, u64>,
    entries: BTreeMap<(u64, String), T>,
}

impl<T> Default for Agenda<T> {
    fn default() -> Self {
        Self { due_ms: BTreeMap::new(), entries: BTreeMap::new() }
    }
}

impl<T> Agenda<T> {
    /// Adds or replaces the entry of a name.
    pub fn insert(&mut self, name: &str, due_ms: u64, value: T) {
        self.remove(name);
        self.due_ms.insert(name.to_owned(), due_ms);
        self.entries.insert((due_ms, name.to_owned()), value);
    }

    /// Removes the entry of a name, and returns its due time and value.
    pub fn remove(&mut self, name: &str) -> Option<(u64, T)> {
        let (name, due_ms) = self.due_ms.remove_entry(name)?;
        Some((due_ms, self.entries.remove(&(due_ms, name))?))
    }

    /// The names that are due, the earliest first.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &String> {
        self.entries.keys().take_while(move |(due_ms, _)| *due_ms <= now_ms).map(|(_, name)| name)
    }

    /// Whether there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The value of the first entry that is not due yet.
    pub(crate) fn upcoming(&self, now_ms: u64) -> Option<&T> {
        self.entries.range((now_ms.saturating_add(1), String::new())..).next().map(|(_, value)| value)
    }

    /// Removes the last entry if there are more than `entries_max`, and returns its due time.
    pub(crate) fn maybe_evict(&mut self, entries_max: usize) -> Option<u64> {
        if self.entries.len() <= entries_max {
            return None;
        }
        let ((due_ms, name), _) = self.entries.pop_last()?;
        self.due_ms.remove(&name);
        Some(due_ms)
    }
}

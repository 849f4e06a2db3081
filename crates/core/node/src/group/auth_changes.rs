//! The users and roles that recent entries of group 0 have changed.
//!
//! Invariant: a user or role counts as unchanged only if every committed entry in question was seen.

use std::collections::VecDeque;

use base::Index;
use kernel::{Entry, EntryKind, Replica};
use mvcc::Command;

/// The most changes that are remembered.
const CHANGES_MAX: usize = 1024;

/// The changes of the entries above `from` and up to `until`.
#[derive(Debug)]
pub(crate) struct AuthChanges {
    from: Index,
    until: Index,
    subjects: VecDeque<(Index, String)>,
}

/// Whose permissions an entry may change.
enum Subject {
    Nobody,
    /// A user or a role.
    Named(String),
    Everybody,
}

impl AuthChanges {
    /// Knows nothing of the entries up to `index`.
    pub(super) const fn after(index: Index) -> Self {
        Self { from: index, until: index, subjects: VecDeque::new() }
    }

    /// Records a committed entry.
    pub(super) fn record(&mut self, entry: &Entry) {
        if entry.index != self.until.next() {
            // A snapshot has replaced the entries in between.
            *self = Self::after(entry.index.prev());
        }
        self.until = entry.index;
        match Subject::of(entry) {
            Subject::Nobody => {}
            Subject::Named(name) => self.subjects.push_back((entry.index, name)),
            Subject::Everybody => *self = Self::after(entry.index),
        }
        if self.subjects.len() > CHANGES_MAX
            && let Some((index, _)) = self.subjects.pop_front()
        {
            self.from = index;
        }
    }

    /// Whether it is certain that no entry above `from` and up to `until` changes one of these users and roles.
    /// `replica` has the entries that were committed in this turn, and are not recorded yet.
    pub(crate) fn are_unchanged(&self, names: &[String], from: Index, until: Index, replica: &Replica) -> bool {
        let is_unrelated = |entry: &Entry| match Subject::of(entry) {
            Subject::Nobody => true,
            Subject::Named(name) => !names.contains(&name),
            Subject::Everybody => false,
        };
        let mut recorded = self.subjects.iter().rev().take_while(|(index, _)| *index > from);
        let unrecorded = || replica.committed_after(self.until.max(from)).filter(|_| until <= replica.commit_index());
        from >= self.from
            && recorded.all(|(_, name)| !names.contains(name))
            && (until <= self.until || unrecorded().is_some_and(|mut entries| entries.all(is_unrelated)))
    }
}

impl Subject {
    fn of(entry: &Entry) -> Self {
        let is_command = entry.kind == EntryKind::Command;
        // A step of an import may replace all users, and is too large to decode here.
        if is_command && mvcc::is_import(&entry.payload) {
            return Self::Everybody;
        }
        if !is_command || !mvcc::changes_permissions(&entry.payload) {
            return Self::Nobody;
        }
        let command = match Command::decode(entry.payload.clone()) {
            Ok(Command::ByUser(request)) => Ok(request.command),
            other => other,
        };
        let Ok(Command::Auth(change)) = command else { return Self::Everybody };
        change.subject().map_or(Self::Everybody, |name| Self::Named(name.to_owned()))
    }
}

//! The durable state that results from a replica's records, for hosts with a modelled disk: tests and the model
//! checker.
//!
//! Invariant: records are replayed in the order in which they were handed out, and the log never has a hole.

use std::collections::BTreeMap;

use base::{Ballot, Index};

use crate::entry::{Entry, Mark, Position};
use crate::ready::{Record, Recovered};

/// The result of replaying [`Record`]s.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct LogImage {
    /// From the last [`Record::HardState`].
    pub promised: Ballot,
    /// From the last [`Record::HardState`].
    pub accepted: Ballot,
    /// From the last [`Record::HardState`].
    pub commit: Index,
    /// "Before the log": from the last [`Record::Compact`].
    pub base: Position,
    /// The entries after `base`.
    pub log: BTreeMap<Index, Entry>,
}

impl LogImage {
    /// Replays one record.
    ///
    /// # Panics
    /// If an entry would leave a hole in the log, or precedes it, which is a bug in the replica.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::HardState { promised, accepted, commit } => {
                (self.promised, self.accepted, self.commit) = (*promised, *accepted, *commit);
            }
            Record::Append(entries) => {
                for entry in entries {
                    let fits = entry.index > self.base.index && entry.index <= self.last().next();
                    assert!(fits, "entry {} written outside {:?}..{}", entry.index, self.base, self.last());
                    self.log.insert(entry.index, entry.clone());
                }
            }
            Record::Truncate { from } => drop(self.log.split_off(from)),
            Record::Compact { base, keep_suffix } => {
                self.log = self.log.split_off(&base.index.next());
                if !keep_suffix {
                    self.log.clear();
                }
                self.base = *base;
            }
        }
    }

    /// Index of the last entry, or of the base.
    #[must_use]
    pub fn last(&self) -> Index {
        self.log.last_key_value().map_or(self.base.index, |(index, _)| *index)
    }

    /// Whether the entry at `index` is the one that `origin` proposed, as far as that is still known.
    #[must_use]
    pub fn holds(&self, index: Index, origin: Ballot) -> bool {
        index <= self.base.index || self.log.get(&index).is_some_and(|entry| entry.origin == origin)
    }

    /// What a replica is given at start, with a state machine at `mark`. Entries up to the mark are given as runs only.
    #[must_use]
    pub fn recover(&self, mark: Mark) -> Recovered {
        let applied = mark.position.index;
        let mut runs: Vec<(Index, Ballot, Ballot)> = Vec::new();
        for entry in self.log.values().filter(|entry| entry.index <= applied) {
            if runs.last().is_none_or(|run| (run.1, run.2) != (entry.stamp, entry.origin)) {
                runs.push((entry.index, entry.stamp, entry.origin));
            }
        }
        Recovered {
            promised: self.promised,
            accepted: self.accepted,
            commit: self.commit,
            base: self.base,
            runs,
            sizes: self.log.range(..=applied).map(|(_, entry)| entry.payload.len() as u32).collect(),
            entries: self.log.values().filter(|entry| entry.index > applied).cloned().collect(),
            last: self.last(),
            mark,
            lacks_state: false,
        }
    }
}

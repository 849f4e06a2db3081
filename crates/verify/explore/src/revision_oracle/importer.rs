//! The importer of a standby: it sends each batch to the partitions, then advances the cursor of group 0, and finishes
//! the import after the last one.
//!
//! Invariant: it takes a step only after the one before is decided. It may learn that before any node has applied it.

use base::{NodeId, Revision};

use super::world::Command;
use crate::groups::{Entry, Group, What, has_effect};

/// The revisions in one batch. It exceeds the windows of the searches, so that the cursor overtakes them.
pub(super) const BATCH_REVISIONS: i64 = 5;

/// The progress of an import.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Importer {
    batches_left: u8,
    /// The last command that it has proposed.
    last: Option<Command>,
}

impl Importer {
    pub(super) const fn new(batches: u8) -> Self {
        Self { batches_left: batches, last: None }
    }

    /// The command that it can propose now, if `node` believes that it leads the groups of that command.
    pub(super) fn next(&self, groups: &[Group<Command>], node: NodeId) -> Option<Command> {
        let is_decided = |command| groups_of(command, groups).all(|group| is_in(&groups[group].decided, command));
        let after = |cursor: Revision| match self.batches_left {
            0 => Command::Finish(cursor),
            _ => Command::Batch(Revision(cursor.0 + BATCH_REVISIONS)),
        };
        let next = match self.last {
            None => after(Revision(0)),
            Some(last) if !is_decided(last) => return None,
            Some(Command::Batch(through)) => Command::Cursor(through),
            Some(Command::Cursor(cursor)) => after(cursor),
            Some(
                Command::Finish(_)
                | Command::Reserve(_)
                | Command::Other
                | Command::Write(..)
                | Command::Seal
                | Command::Switch,
            ) => {
                return None;
            }
        };
        groups_of(next, groups).all(|group| groups[group].led_on_by(node).is_some()).then_some(next)
    }

    /// Proposes the result of [`Self::next`].
    pub(super) fn propose(&mut self, groups: &mut [Group<Command>], node: NodeId, command: Command) {
        self.batches_left -= u8::from(matches!(command, Command::Batch(_)));
        self.last = Some(command);
        for group in groups_of(command, groups) {
            groups[group].append(node, command);
        }
    }
}

/// The cursor of a standby whose group 0 has applied these entries; `None` once the import is finished.
pub(super) fn cursor(applied: &[Entry<Command>]) -> Option<Revision> {
    effective(applied).try_fold(Revision(0), |cursor, (_, command)| match command {
        Command::Cursor(next) => Some(next),
        Command::Finish(_) => None,
        Command::Reserve(_)
        | Command::Other
        | Command::Write(..)
        | Command::Batch(_)
        | Command::Seal
        | Command::Switch => Some(cursor),
    })
}

/// The commands of a log that have effect, with their entries.
pub(super) fn effective(log: &[Entry<Command>]) -> impl Iterator<Item = (&Entry<Command>, Command)> {
    let mut top = base::Ballot::ZERO;
    log.iter().filter_map(move |entry| {
        let is_effective = has_effect(entry, top);
        top = top.max(entry.origin);
        if let What::Command(command) = entry.what { is_effective.then_some((entry, command)) } else { None }
    })
}

pub(super) fn is_in(log: &[Entry<Command>], command: Command) -> bool {
    effective(log).any(|(_, found)| found == command)
}

/// The groups that a step of the import is proposed in.
const fn groups_of(command: Command, groups: &[Group<Command>]) -> std::ops::Range<usize> {
    if matches!(command, Command::Batch(_)) { 1..groups.len() } else { 0..1 }
}

//! Moves watches from partitions that have been split to the targets, which have their history.
//!
//! Invariant: a watch continues at its cursor. One that has been sent everything reads no history, so it is not
//! cancelled even if its cursor is below the compaction floor.
//!
//! A watch whose keys are in several targets joins the watches over all partitions. Changes of the other partitions
//! cannot concern it, so a merge buffer that is created for it starts wherever their steps do.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::{Change, Span, State};

use super::WatcherId;
use super::feed::Source;
use super::hub::Hub;
use super::watcher::Mode;

/// The partitions of the keys after one or more splits.
pub trait KeyMap {
    /// The live partitions that hold the keys that a partition had: itself, if it is live.
    fn successors(&self, partition: GroupId) -> Vec<GroupId>;

    /// The partitions that hold these keys, and their history from revision `start` on.
    fn source_of(&self, span: &Span, start: Revision) -> Source;
}

/// A watch that leaves a retired partition.
struct Move {
    watcher: WatcherId,
    to: Source,
    /// The hub has received the changes of the retired partition up to here.
    received: Revision,
    /// The steps of its successors start after this revision.
    cursor: Revision,
}

/// The revision at which the last step of a sealed partition ends. Its own revision may be higher: rejected commands
/// raise it, also past the writes that its targets accept after the switch.
#[must_use]
pub fn sealed_step_end(before: Revision, state: &State, changes: Option<&[Change]>) -> Revision {
    if planted(Defect::SealedAdvancesWatches) {
        return state.revision;
    }
    // Compactions are rejected after the seal, and an earlier one followed every write up to its floor.
    let end = |changes: &[Change]| changes.last().map_or(before, |change| change.revision).max(state.compacted);
    changes.map_or(before, end).max(before)
}

impl Hub {
    /// Follows a new map, also from one partition to several. `cursors` has the revision after which the next step of
    /// each live partition starts. Returns the watches that have moved, with their new sources; the hub reports no
    /// [`Interest`](super::Interest) for them.
    ///
    /// The hub must report interests, and must have been passed every step of the retired partitions.
    pub fn switch(&mut self, map: &impl KeyMap, cursors: &BTreeMap<GroupId, Revision>) -> Vec<(WatcherId, Source)> {
        assert!(self.interests.is_some(), "a hub that follows a split must report interests");
        self.feeds.become_partitioned();
        if let Some((merge, _)) = self.feeds.merge() {
            merge.inherit(|partition| map.successors(partition));
        }
        let moves = self.plan_moves(map, cursors);
        let to_all = moves.iter().filter(|planned| planned.to == Source::All);
        if let Some(received) = to_all.map(|planned| planned.received).min() {
            self.feeds.resume_all(received, cursors);
        }
        moves.iter().for_each(|planned| self.move_watcher(planned));
        moves.into_iter().map(|planned| (planned.watcher, planned.to)).collect()
    }

    fn plan_moves(&self, map: &impl KeyMap, cursors: &BTreeMap<GroupId, Revision>) -> Vec<Move> {
        let retired = self.feeds.sources().filter_map(|source| match source {
            Source::Partition(group) if !cursors.contains_key(&group) => Some((source, map.successors(group))),
            Source::Partition(_) | Source::All => None,
        });
        let retired: BTreeMap<_, _> = retired.collect();
        let moves = self.watchers.iter().filter_map(|(id, watcher)| {
            let successors = retired.get(&watcher.source)?;
            let received = self.feeds.of(watcher.source).recent.current();
            let to = match map.source_of(&watcher.span, Revision(watcher.sent_through(received).0 + 1)) {
                Source::Partition(target) if successors.contains(&target) => Source::Partition(target),
                Source::Partition(_) | Source::All => Source::All,
            };
            let cursor = successors.first().and_then(|target| cursors.get(target)).copied().unwrap_or_default();
            Some(Move { watcher: *id, to, received, cursor })
        });
        moves.collect()
    }

    /// The watcher keeps its id: a page that the retired partition served before its seal is still valid.
    fn move_watcher(&mut self, &Move { watcher, to, received, cursor }: &Move) {
        let state = &self.watchers[&watcher];
        if matches!(state.mode, Mode::Current(_)) {
            self.put_behind(watcher, Revision(state.sent_through(received).0 + 1));
        }
        let state = self.watchers.get_mut(&watcher).expect("a watcher that moves exists");
        let from = std::mem::replace(&mut state.source, to);
        state.history_until = state.history_until.max(received).max(cursor);
        state.is_confined = to == Source::All;
        self.feeds.leave(from);
        self.feeds.join(to, received);
        if let Some(on) = self.streams.get_mut(&state.stream) {
            on.leave(from);
            on.join(to);
        }
        // A progress response may wait for the old source.
        self.woken.insert(state.stream);
    }
}

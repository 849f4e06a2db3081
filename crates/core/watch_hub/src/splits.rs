//! Moves watches from partitions that have been split or merged to the targets, which have their history.
//!
//! Invariant: a watch continues at its cursor. One that has been sent everything reads no history, so it is not
//! cancelled even if its cursor is below the compaction floor.
//!
//! The steps of a merged partition start at the lower cursor of its sources, so a watch skips what it has been sent. A
//! watch whose keys are in several partitions gets a merge buffer that starts where their steps do. Only the buffer of
//! all partitions stays.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::{Change, Span, State};

use super::WatcherId;
use super::feed::Source;
use super::hub::Hub;
use super::watcher::Mode;

/// The partitions of the keys after one or more splits or merges.
pub trait KeyMap {
    /// The partitions that were live before.
    fn predecessors(&self) -> Vec<GroupId>;

    /// The live partitions that hold the keys that a partition had: itself, if it is live.
    fn successors(&self, partition: GroupId) -> Vec<GroupId>;

    /// The partitions that hold these keys, and their history from revision `start` on.
    fn source_of(&self, span: &Span, start: Revision) -> Source;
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
        for (_, merge, _) in self.feeds.merges().filter(|(source, ..)| **source == Source::All) {
            merge.inherit(&map.predecessors().into_iter().map(|it| (it, map.successors(it))).collect());
        }
        let live: Vec<_> = cursors.keys().copied().collect();
        let successors = |source: &Source| source.groups(&[]).into_iter().flat_map(|it| map.successors(it)).collect();
        let retired = self.feeds.sources().filter(|source| source.has_retired(&live));
        let retired: BTreeMap<_, _> = retired.map(|source| (source.clone(), Source::of(successors(source)))).collect();
        retired.keys().for_each(|source| self.release_received(source));
        let mut moved = Vec::new();
        for watcher in self.watchers.keys().copied().collect::<Vec<_>>() {
            let Some((from, successors)) = retired.get_key_value(&self.watchers[&watcher].source) else { continue };
            let to = self.move_to_targets(watcher, map, successors, cursors);
            let state = self.watchers.get_mut(&watcher).expect("a watcher that moves exists");
            state.source = to.clone();
            if let Some(on) = self.streams.get_mut(&state.stream) {
                on.leave(from);
                on.join(&to);
            }
            // A progress response may wait for the old source.
            self.woken.insert(state.stream);
            moved.push((watcher, to));
        }
        moved
    }

    /// Matches the watches of a source with what its merge buffer has received from all its partitions, so that they
    /// need not read that from history.
    fn release_received(&mut self, source: &Source) {
        let merge = self.feeds.merges().find(|(other, ..)| *other == source).map(|(_, merge, _)| merge);
        if let Some((through, known_from, changes)) = merge.and_then(|it| it.release_received(&source.groups(&[]))) {
            self.advance(source, known_from, through, Some(&changes));
        }
    }

    /// Moves a watcher from the feed of a retired partition to that of the successors with its keys, and returns their
    /// source. It keeps its id: a page that the retired partition served before its seal is still valid.
    fn move_to_targets(
        &mut self,
        watcher: WatcherId,
        map: &impl KeyMap,
        successors: &Source,
        cursors: &BTreeMap<GroupId, Revision>,
    ) -> Source {
        let state = &self.watchers[&watcher];
        let received = self.feeds.of(&state.source).recent.current();
        let next = Revision(state.sent_through(received).0 + 1);
        // If a rule has moved keys elsewhere, the host reroutes the watch afterwards.
        let is_within = |to: &Source| to.partitions().is_some_and(|to| to.iter().all(|it| successors.contains(*it)));
        let to = Some(map.source_of(&state.span, next)).filter(is_within).unwrap_or_else(|| successors.clone());
        if matches!(state.mode, Mode::Current(_)) {
            self.put_behind(watcher, next);
        }
        let cursor = to.groups(&[]).iter().filter_map(|target| cursors.get(target)).copied().max().unwrap_or_default();
        let state = self.watchers.get_mut(&watcher).expect("a watcher that moves exists");
        state.history_until = state.history_until.max(received).max(cursor);
        self.feeds.leave(&state.source);
        if to.is_merged() {
            self.feeds.resume(&to, received, cursors);
        }
        self.feeds.join(&to, received);
        to
    }
}

//! The store as the commands of a batch have left it: its rows, its state, and the changes for watches.
//!
//! Invariant: the store is complete up to its revision. A prepared transaction may still write at or after the revision
//! at which it prepared, so the store's revision stays below that until the transaction finishes. Other commands
//! continue meanwhile, and [`State::ahead`] records how far. No batch lowers a revision or the compaction floor.

use base::{ClusterVersion, Fault, Revision};
use bytes::Bytes;
use txn::Record;

use super::prepared::{HeldBack, Prepared};
use crate::apply::import_plan::LastWritten;
use crate::apply::writer::{Writer, Written};
use crate::model::import::ImportEvent;
use crate::model::outcome::Change;
use crate::model::split::SplitState;
use crate::read::usage::Usage;
use crate::store::engine::{Batch, View};
use crate::store::group_prefix::Space;
use crate::store::keys;
use crate::store::staged::Staged;
use crate::store::state::State;

/// One group's store during a batch.
pub(super) struct StagedStore {
    /// The rows about keys change only through a [`Writer`]. The other parts of a batch write their own rows here.
    pub(super) rows: Staged,
    /// The cluster version, which the settings keep up to date.
    pub(super) version: ClusterVersion,
    /// How each write has changed the usage of its key; `None` unless that is wanted.
    pub(super) usage_changes: Option<Vec<(Bytes, Usage)>>,
    space: Space,
    state: State,
    /// The revision of the stamped command in progress, and the number of events at it so far.
    stamp: Option<(i64, u32)>,
    prepared: Prepared,
    changes: Option<Vec<Change>>,
}

/// The newest revision of a store that has [entered](StagedStore::enter) a revision.
#[must_use = "the store has to leave the revision"]
pub(super) struct Entered(Revision);

/// What a batch leaves of the store.
pub(super) struct Finished {
    pub(super) batch: Batch,
    /// The changes that can be reported now.
    pub(super) changes: Vec<Change>,
    pub(super) state: State,
    pub(super) prepared: Prepared,
}

impl StagedStore {
    pub(super) fn new(
        view: Box<dyn View>,
        version: ClusterVersion,
        space: Space,
        state: State,
        prepared: Prepared,
    ) -> Self {
        let mut rows = Staged::new(view);
        if state.is_retired() {
            rows.hide_keys();
        }
        // Changes that are held back must be reported later.
        let changes = (!prepared.is_empty()).then(Vec::new);
        Self { rows, version, usage_changes: None, space, state, stamp: None, prepared, changes }
    }

    pub(super) const fn space(&self) -> Space {
        self.space
    }

    pub(super) const fn state(&self) -> &State {
        &self.state
    }

    pub(super) const fn prepared(&self) -> &Prepared {
        &self.prepared
    }

    /// Whether the store imports as the target of a split, rather than as a standby.
    pub(super) const fn is_receiving(&self) -> bool {
        matches!(self.state.split, SplitState::Receiving(_))
    }

    /// The state and the number of staged rows, which show whether a command has had an effect.
    pub(super) fn progress(&self) -> (State, usize) {
        (self.state, self.rows.len())
    }

    pub(super) fn keep_changes(&mut self) {
        self.changes.get_or_insert_default();
    }

    /// Runs the writes of one command, at the revision that the store has entered, or else at the next one.
    pub(super) fn write<T, E: From<Fault>>(
        &mut self,
        run: impl FnOnce(&mut Writer<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let place = self.stamp.unwrap_or((self.state.revision.0 + 1, 0));
        let mut writer = Writer::new(&mut self.rows, &mut self.state, self.version, place, self.changes.is_some())
            .counting(&mut self.usage_changes);
        let result = run(&mut writer)?;
        let written = writer.finish()?;
        self.keep(written);
        Ok(result)
    }

    /// Writes imported events at or below the source's compaction floor, numbered from `first_sub`.
    pub(super) fn import_compacted(
        &mut self,
        events: &[ImportEvent],
        floor: Revision,
        first_sub: u32,
    ) -> Result<(), Fault> {
        let mut writer = Writer::new(&mut self.rows, &mut self.state, self.version, (floor.0, first_sub), false)
            .counting(&mut self.usage_changes);
        events.iter().try_for_each(|event| writer.import_compacted(event))
    }

    /// Writes imported events of one revision, after those in `last` if that is the same one.
    pub(super) fn import_revision(&mut self, events: &[ImportEvent], last: &mut LastWritten) -> Result<(), Fault> {
        let revision = events[0].revision();
        let place = (revision.0, if last.revision == revision { last.events } else { 0 });
        // Watches have received these events from the source of the split.
        let is_watched = self.changes.is_some() && !self.is_receiving();
        let mut writer = Writer::new(&mut self.rows, &mut self.state, self.version, place, is_watched)
            .counting(&mut self.usage_changes);
        events.iter().try_for_each(|event| writer.import(event))?;
        let written = writer.finish()?;
        *last = LastWritten { revision, events: written.events };
        self.keep(written);
        Ok(())
    }

    fn keep(&mut self, written: Written) {
        if let Some((_, events)) = &mut self.stamp {
            *events = written.events;
        }
        let (Some(changes), Some(change)) = (&mut self.changes, written.change) else { return };
        match changes.last_mut() {
            Some(last) if last.revision == change.revision => last.events.extend(change.events),
            _ => changes.push(change),
        }
    }

    /// The revision that the store has entered, if any.
    pub(super) fn entered(&self) -> Option<Revision> {
        self.stamp.map(|(revision, _)| Revision(revision))
    }

    /// Until [`leave`](Self::leave), writes happen at `revision`, which has `events` already. Reads see the state of
    /// just before, whatever was written elsewhere since the last command.
    pub(super) fn enter(&mut self, revision: Revision, events: u32) -> Entered {
        let newest = self.state.newest().max(revision);
        (self.state.revision, self.state.ahead) = (Revision(revision.0 - 1), 0);
        self.stamp = Some((revision.0, events));
        Entered(newest)
    }

    pub(super) fn leave(&mut self, Entered(newest): Entered) {
        self.stamp = None;
        self.place(newest);
    }

    /// Notes whether the transaction of this record is prepared; see [`Prepared::follow`].
    pub(super) fn follow(&mut self, record: &Record, before: Option<Revision>) {
        self.prepared.follow(record, before);
        if !self.prepared.is_empty() {
            // Later changes are reported when this transaction finishes.
            self.keep_changes();
        }
    }

    /// Updates the revision after a transaction has finished. In an entered revision, leaving it does that.
    pub(super) fn maybe_catch_up(&mut self) {
        if self.stamp.is_none() {
            self.place(self.state.newest());
        }
    }

    /// Updates the state for a store that has writes up to `newest`.
    fn place(&mut self, newest: Revision) {
        self.state.revision = self.prepared.complete_to(newest);
        self.state.ahead = (newest.0 - self.state.revision.0).unsigned_abs();
    }

    /// Advances the revision, whether or not the store has an event there.
    pub(super) fn raise_revision(&mut self, to: Revision) {
        self.state.revision = self.state.revision.max(to);
    }

    pub(super) fn raise_compaction_floor(&mut self, to: Revision) {
        self.state.compacted = self.state.compacted.max(to);
    }

    pub(super) fn set_split(&mut self, split: SplitState) {
        self.state.split = split;
    }

    /// Discards all keys.
    pub(super) fn retire(&mut self) {
        (self.state.split, self.state.keys) = (SplitState::Retired, 0);
        self.rows.hide_keys();
    }

    /// Ends a batch that began in the state `before`. Its changes pass through `held_back`.
    pub(super) fn finish(self, before: &State, held_back: &mut HeldBack) -> Finished {
        let Self { mut rows, space, state, stamp, prepared, changes, version: _, usage_changes: _ } = self;
        assert!(stamp.is_none(), "a batch ends within the revision {stamp:?}");
        assert!(state.revision >= before.revision, "the revision went backwards from {before:?} to {state:?}");
        assert!(state.newest() >= before.newest(), "the newest write went backwards from {before:?} to {state:?}");
        assert!(state.compacted >= before.compacted, "the compaction floor fell from {before:?} to {state:?}");
        assert!(state.is_retired() || !before.is_retired(), "a retired store became {:?}", state.split);
        assert!(
            !space.is_first() || state.compacted <= state.revision,
            "compaction floor {} is above the current revision",
            state.compacted
        );
        rows.put(Bytes::from_static(keys::STATE), state.encode());
        let mut changes = changes.unwrap_or_default();
        // A transaction that finished in this batch may have written at a lower revision than earlier commands.
        let is_in_order = changes.is_sorted_by_key(|change| change.revision);
        if rows.has_deferred() {
            changes.clear();
            held_back.drop_all(&state);
        } else if !(prepared.is_empty() && held_back.is_empty() && is_in_order) {
            changes = held_back.release(changes, &state);
        }
        Finished { batch: rows.into_batch(), changes, state, prepared }
    }
}

#[cfg(test)]
mod tests {
    use base::GroupId;

    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    impl StagedStore {
        pub(in crate::apply::machine) fn empty(state: State) -> Self {
            let space = Space::of(GroupId(1)).unwrap();
            Self::new(MemEngine::new().view(), ClusterVersion::FIRST, space, state, Prepared::default())
        }
    }

    /// Finishes a batch that has taken a store from `before` to `after`.
    fn check(before: State, after: State) {
        StagedStore::empty(after).finish(&before, &mut HeldBack::default());
    }

    #[test]
    #[should_panic(expected = "the revision went backwards")]
    fn a_batch_cannot_lower_the_revision() {
        check(
            State { revision: Revision(5), ..State::FRESH },
            State { revision: Revision(4), ahead: 1, ..State::FRESH },
        );
    }

    #[test]
    #[should_panic(expected = "the newest write went backwards")]
    fn a_batch_cannot_forget_the_writes_after_an_open_transaction() {
        check(State { ahead: 3, ..State::FRESH }, State::FRESH);
    }

    #[test]
    #[should_panic(expected = "the compaction floor fell")]
    fn a_batch_cannot_lower_the_compaction_floor() {
        check(State { compacted: Revision(1), ..State::FRESH }, State::FRESH);
    }

    #[test]
    #[should_panic(expected = "a retired store became Opened")]
    fn a_retired_store_stays_retired() {
        check(
            State { split: SplitState::Retired, ..State::FRESH },
            State { split: SplitState::Opened, ..State::FRESH },
        );
    }

    #[test]
    #[should_panic(expected = "a batch ends within the revision")]
    fn a_batch_cannot_end_before_it_has_left_a_revision() {
        let mut store = StagedStore::empty(State::FRESH);
        let _entered = store.enter(Revision(7), 0);
        store.finish(&State::FRESH, &mut HeldBack::default());
    }
}

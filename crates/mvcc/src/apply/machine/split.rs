//! Applies the steps of a split (see [`crate::model::split`]), and rejects what a sealed or retired store must not do.
//!
//! Invariant: once a source is sealed and drained, its keys, history and lease copies do not change until group 0 has
//! aborted the attempt. A target is opened only with all of them, and group 0 then notes it for the source's leases.

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, LeaseId, Revision};
use bytes::Bytes;

use super::Apply;
use crate::metadata::lease::{self, LeaseChange};
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::{reserved_revisions, split};
use crate::model::command::{Command, LeaseStep};
use crate::model::import::{ImportChanges, ImportCursor};
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::model::split::{SplitOpening, SplitSeal, SplitSource, SplitState, SplitStep, SplitSwitch};
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::View as _;
use crate::store::keys;

impl Apply<'_> {
    /// Whether a [`SplitStep::Switch`] has succeeded in this batch, and so has replaced the notes of leases.
    #[must_use]
    pub fn has_switched(&self) -> bool {
        self.has_switched
    }

    pub(super) fn step_split(&mut self, step: &SplitStep) -> Result<OutcomeResult, ReadError> {
        let is_first = self.machine.space.is_first();
        match step {
            SplitStep::Begin { attempt, rules } => self.begin_copy(*attempt, *rules)?,
            SplitStep::Seal { attempt } => self.seal(*attempt),
            SplitStep::Reopen { attempt } => self.reopen(*attempt),
            SplitStep::Retire | SplitStep::Receive { .. } if is_first => {}
            SplitStep::Retire => self.retire()?,
            SplitStep::Receive { floor } => self.receive(*floor)?,
            SplitStep::Copy(changes) => self.copy(changes)?,
            SplitStep::Open(opening) => self.open_target(opening)?,
            SplitStep::Switch(switch) => return Ok(OutcomeResult::Topology(self.switch(switch)?)),
        }
        Ok(OutcomeResult::Split(self.state.split))
    }

    /// Whether the command must be rejected with [`Reject::Moved`] because the store is sealed or retired.
    pub(super) fn is_sealed_against(&self, command: &Command) -> bool {
        let is_retired = self.state.is_retired();
        if !(is_retired || matches!(self.state.split, SplitState::Sealed(..))) {
            return false;
        }
        match command {
            Command::LeaseStep(LeaseStep::End(_)) if planted(Defect::SealedEndsLeases) => is_retired,
            // The sender of a plain revocation has checked permissions only for the keys of this store.
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseStep(LeaseStep::Copy(_) | LeaseStep::End(_) | LeaseStep::Seal(_)) => true,
            // A retired group 0 is the group 0 of a cluster with several partitions.
            Command::LeaseExpire(_)
            | Command::LeaseStep(LeaseStep::Note(_) | LeaseStep::Remove(_) | LeaseStep::Revoke(_))
            | Command::Rule(_) => !(is_retired && self.machine.space.is_first()),
            // A prepare gets a refusing vote instead, which its coordinator can learn from any replica.
            Command::Transaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseCheckpoint(_)
            | Command::Auth(_)
            | Command::Import(_)
            | Command::Split(_)
            | crate::cluster_setting!() => false,
            Command::ByUser(request) => self.is_sealed_against(&request.command),
            Command::Stamped(stamped) => self.is_sealed_against(&stamped.command),
        }
    }

    /// Whether a transaction that prepares now must be refused.
    pub(super) fn refuses_prepares(&self) -> bool {
        let is_sealed = matches!(self.state.split, SplitState::Sealed(..)) && !planted(Defect::SealedPrepares);
        is_sealed || self.state.is_retired()
    }

    /// Updates the seal after a step of a transaction, which may have committed it at a revision.
    pub(super) fn drain(&mut self, committed_at: Option<Revision>) {
        if let SplitState::Sealed(_, seal) = &mut self.state.split {
            seal.last = committed_at.map_or(seal.last, |revision| revision.max(seal.last));
            seal.is_drained = !self.prepared.has_any_through(seal.revision) || planted(Defect::OpenedBeforeDrained);
        }
    }

    fn begin_copy(&mut self, attempt: u64, rules: u32) -> Result<(), Fault> {
        let state = self.state;
        let is_below_floor = state.revision < state.compacted;
        // With an open transaction below the compaction floor, there is no complete revision that every replica can
        // still read. Without one, the latest state is such a revision, although its events may have been swept.
        let is_blocked = self.import.is_some() || state.is_retired() || (is_below_floor && !self.prepared.is_empty());
        if attempt <= state.split.attempt() || is_blocked {
            return Ok(());
        }
        let floor = state.compacted.min(state.revision);
        let (from, to) = keys::event_bounds(floor.0, 0, floor.0);
        let has_floor_events = !is_below_floor && self.staged.scan(from, to).next().transpose()?.is_some();
        self.state.split = SplitState::Copying(SplitSource { attempt, floor, has_floor_events, rules });
        Ok(())
    }

    fn seal(&mut self, attempt: u64) {
        if let SplitState::Copying(source) = self.state.split
            && source.attempt == attempt
        {
            let revision = self.state.newest();
            self.state.split = SplitState::Sealed(source, SplitSeal { revision, last: revision, is_drained: false });
            self.drain(None);
        }
    }

    fn reopen(&mut self, attempt: u64) {
        let split = self.state.split;
        if attempt >= split.attempt() && !matches!(split, SplitState::Receiving(_) | SplitState::Retired) {
            self.state.split = SplitState::Reopened { attempt };
        } else if planted(Defect::ReopenOfAnyAttempt) {
            self.state.split = split.source().map_or(split, SplitState::Copying);
        }
    }

    /// The lease copies stay: their absence would tell a leader of group 0 with outdated notes that they have ended.
    pub(super) fn retire(&mut self) -> Result<(), Fault> {
        if !self.state.is_retired() {
            (self.state.split, self.state.keys) = (SplitState::Retired, 0);
            self.staged.hide_keys();
            self.end_import()?;
        }
        Ok(())
    }

    fn receive(&mut self, floor: Revision) -> Result<(), Fault> {
        if self.state.is_unused() && self.import.is_none() {
            // The import keeps the cursor of this state up to date.
            self.state.split = SplitState::Receiving(ImportCursor::default());
            self.begin_import(floor)?;
        }
        Ok(())
    }

    fn copy(&mut self, changes: &ImportChanges) -> Result<(), ReadError> {
        if let (SplitState::Receiving(cursor), Some(mut import)) = (self.state.split, self.import)
            && (changes.from == cursor || planted(Defect::ImportAtAnyCursor))
        {
            self.import_changes(&mut import, changes)?;
            self.set_import(import);
        }
        Ok(())
    }

    fn open_target(&mut self, opening: &SplitOpening) -> Result<(), ReadError> {
        let is_complete = self.state.split == SplitState::Receiving(ImportCursor::after(opening.revision));
        if !is_complete || opening.revision != self.state.revision {
            return Ok(());
        }
        let rules = AddedRules::decode(opening.rules.clone()).map_err(|_| Reject::ImportMalformed)?;
        let mut versions = VersionHistory::decode(opening.versions.clone()).map_err(|_| Reject::ImportMalformed)?;
        versions.raise(self.cluster_version().max(versions.current()), opening.revision)?;
        self.set_versions(versions);
        if rules.count() > 0 {
            self.staged.put(Bytes::from_static(keys::RULES), rules.encode());
            self.rules = Arc::new(rules);
        }
        self.state.compacted = self.state.compacted.max(opening.compacted);
        self.open_partition(|_| Ok(opening.lease_number), opening.has_sealed_copies)?;
        self.raise_counter(keys::LEASES_ENDED, opening.lease_number)?;
        self.lease_changes.push(LeaseChange::Ended(opening.lease_number));
        Ok(())
    }

    /// Returns whether the targets have replaced the source.
    fn switch(&mut self, switch: &SplitSwitch) -> Result<bool, ReadError> {
        let is_own = switch.source == GroupId::META;
        let is_sealed = self.state.split.attempt() == switch.attempt && self.state.split.final_revision().is_some();
        let has_same_rules = self.rules.count() == switch.rules && self.rules.proposed().is_none();
        if !(has_same_rules && (is_sealed || !is_own) && self.replace_topology(&switch.change)?) {
            return Ok(false);
        }
        self.inherit_notes(switch.source, &switch.targets)?;
        split::add_retired(&mut self.staged, switch.source)?;
        if is_own {
            // The revision oracle continues above every reservation.
            reserved_revisions::reserve(&mut self.staged, self.state.revision)?;
            self.retire()?;
        }
        self.has_switched = true;
        Ok(true)
    }

    /// Notes all targets for the leases that may have keys in the source. The number is fresh, so it is above that of
    /// the copies in the targets, and a revocation that was checked against the source is checked again.
    fn inherit_notes(&mut self, source: GroupId, targets: &[GroupId]) -> Result<(), Fault> {
        let with_keys = match source {
            GroupId::META => lease::attached_leases(&self.staged, LeaseId(i64::MIN), usize::MAX)?,
            _ => Vec::new(),
        };
        let number = lease::next_instance(&mut self.staged)?;
        for mut found in lease::leases(&self.staged)? {
            let was_noted = found.noted.extract_if(.., |(partition, _)| *partition == source).count() > 0;
            if !(was_noted || with_keys.binary_search(&found.id).is_ok()) {
                continue;
            }
            if !planted(Defect::NotesNotInherited) {
                targets.iter().for_each(|target| found.note(*target, number));
            } else if found.is_closing && found.noted.is_empty() {
                continue;
            }
            self.staged.put(keys::lease(found.id).into(), found.encode());
            self.lease_changes.push(if found.is_closing {
                LeaseChange::Closing(found)
            } else {
                LeaseChange::Noted(found)
            });
        }
        Ok(())
    }
}

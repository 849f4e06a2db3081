//! Prepares the store of a partition for a new group, after the old group has lost its majority and the end of its log.
//!
//! Invariant: afterwards the store agrees with group 0, whichever entries it lacks. It has all rules and no key that a
//! rule has moved, no copy of a lease that has ended, and no history that a watcher could mistake for the lost one.
//!
//! Prepared transactions stay open, so that the commit protocol ends them as it does in the other participants. Their
//! writes may then be below the compaction floor. Reads wait for them, and no watch starts there.

use base::{Fault, Revision};
use bytes::Bytes;
use txn::{Entry, Outcome, Progress};

use super::{Apply, txn_records};
use crate::metadata::lease::{self, Lease};
use crate::metadata::partition_rules::{AddedRules, RuleFate};
use crate::metadata::split::retired_groups;
use crate::model::command::DeleteRange;
use crate::model::reject::ReadError;
use crate::model::response_budget::Budget;
use crate::model::rule_step::RuleStep;
use crate::model::span::{Span, end_of_prefix};
use crate::store::cluster_version::cluster_version;
use crate::store::engine::View;
use crate::store::keys;

impl Apply<'_> {
    /// Makes the store the first state of a new group, at `revision` and compacted there. `cluster` is the store of
    /// group 0, from after the old group's last commit. `revision` must have been allocated after that commit too, and
    /// to no write.
    ///
    /// # Panics
    /// In group 0.
    pub fn refound(&mut self, cluster: &dyn View, revision: Revision) -> Result<(), Fault> {
        assert!(!self.machine.space.is_first(), "group 0 is recovered offline");
        // A leader without a majority may have appended writes with later revisions before it stepped down.
        let revision = revision.max(self.state.newest()).max(self.state.compacted);
        self.raise_cluster_version(cluster_version(cluster)?)?;
        if retired_groups(cluster)?.contains(&self.machine.space.group()) {
            // Even the seal may be lost. Members with an outdated map must not use the store again.
            self.retire()?;
        }
        if self.import.is_some() {
            // The entry that ended the import is lost. A copy without a note gets number 0, and is ended below.
            let group = self.machine.space.group();
            let noted = |lease: Lease| lease.noted.into_iter().find(|(partition, _)| *partition == group);
            let number_of = |id| Ok(lease::lease(cluster, id)?.and_then(noted).map_or(0, |(_, number)| number));
            self.open_partition(number_of, false)?;
        }
        let moved = self.learn_rules(cluster)?;
        let ended = if self.state.is_retired() { Vec::new() } else { self.ended_copies(cluster)? };
        if !(moved.is_empty() && ended.is_empty()) {
            // They may have locked the keys that are about to be deleted.
            self.abort_open_transactions()?;
        }
        let (from, to) = keys::event_bounds(revision.0, 0, revision.0);
        let events = self.staged.scan(from, to).try_fold(0, |count, event| event.map(|_| count + 1))?;
        self.at(revision, |apply| {
            apply.stamp = Some((revision.0, events));
            moved.iter().try_for_each(|keys| apply.delete_moved(keys))?;
            ended.iter().try_for_each(|copy| apply.end_lease(copy.id, &mut { usize::MAX }).map(drop))
        })?;
        self.state.compacted = revision;
        // A delayed copy may belong to a lease whose end is lost. Leases that still exist get new numbers.
        if !self.state.is_retired() {
            self.raise_counter(keys::LEASES_ENDED, lease::granted(cluster)?)?;
        }
        // Transactions whose records are lost count as forgotten, so a request to commit one is not a fault.
        self.txn_changes.floor = self.txn_changes.floor.max(revision);
        self.raise_counter(keys::TXN_FLOOR, revision.0.unsigned_abs())
    }

    /// Adds the rules that the store lacks, and returns the ranges of its keys that they have moved. A rule takes
    /// effect only for an empty prefix, so lost entries have deleted those keys.
    fn learn_rules(&mut self, cluster: &dyn View) -> Result<Vec<DeleteRange>, Fault> {
        let (rules, mut moved) = (AddedRules::load(cluster)?, Vec::new());
        for (number, rule) in (1..).zip(rules.all()).skip(self.rules.all().len()) {
            self.step_rule(&RuleStep::Add { number, prefix: rule.prefix.clone(), text: rule.text.clone() });
            let (key, range_end) = (rule.prefix.clone(), end_of_prefix(&rule.prefix));
            let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
            let (from, to) = keys::current_bounds(&Span::new(&key, &range_end));
            if matches!(rule.fate, RuleFate::InForce(_)) && self.staged.scan(from, to).next().transpose()?.is_some() {
                moved.push(DeleteRange { key, range_end, prev_kv: false });
            }
        }
        Ok(moved)
    }

    /// The copies that group 0 no longer notes. Lost entries have ended them, and nothing would end them again.
    fn ended_copies(&self, cluster: &dyn View) -> Result<Vec<Lease>, Fault> {
        let (group, granted, mut ended) = (self.machine.space.group(), lease::granted(cluster)?, Vec::new());
        for copy in lease::leases(&self.staged)? {
            let is_noted = lease::lease(cluster, copy.id)?.is_some_and(|lease| {
                lease.instance <= copy.instance && lease.noted.iter().any(|(partition, _)| *partition == group)
            });
            if !is_noted && copy.instance <= granted {
                ended.push(copy);
            }
        }
        Ok(ended)
    }

    /// Their votes stay on record, so the other participants decide as they would have.
    fn abort_open_transactions(&mut self) -> Result<(), Fault> {
        for record in txn_records(&self.staged)?.records {
            if matches!(record.progress, Progress::Open { .. }) {
                self.transaction(&Entry::Finish(record.txn, Outcome::Aborted))?;
            }
        }
        Ok(())
    }

    fn delete_moved(&mut self, keys: &DeleteRange) -> Result<(), Fault> {
        let mut writer = self.writer();
        match writer.delete_range(keys, &mut { usize::MAX }, &mut Budget::none()) {
            Ok(_) => {}
            Err(ReadError::Fault(fault)) => return Err(fault),
            Err(ReadError::Reject(reject)) => unreachable!("a delete without a limit was rejected: {reject}"),
        }
        let written = writer.finish();
        self.keep(written);
        Ok(())
    }

    pub(super) fn raise_counter(&mut self, row_key: &'static [u8], to: u64) -> Result<(), Fault> {
        if to > lease::counter(&self.staged, row_key)? {
            self.staged.put(Bytes::from_static(row_key), lease::encode_counter(to));
        }
        Ok(())
    }
}

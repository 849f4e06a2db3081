//! The transactions with locks that the logs of earlier releases contain.
//!
//! Invariant: no leader of the model grants locks. A prepare with locks is put into a log directly, and only where an
//! earlier release would have admitted it.

use std::collections::BTreeMap;

use base::{GroupId, Revision};
use txn::coordinator::commit_revision;
use txn::{Attempt, Entry, Message, Outcome, Prepare, Role, Txn};

use super::Config;
use super::clients::{branch, id_of, parts_of};
use super::lagging::Logs;
use super::leaders::{BALLOT, Status};
use super::requests::{Old, OldCoordinator, index_of};
use super::world::State;

impl State {
    /// Applies the entries of the first requests, which have begun before the start.
    pub(super) fn replay(&mut self, config: &Config, logs: &mut Logs) -> Result<(), String> {
        for (number, old) in config.requests.iter().map_while(|request| request.old.as_ref()).enumerate() {
            self.submitted += 1;
            self.has_faults = true;
            let txn = match old.coordinator {
                OldCoordinator::Running => {
                    self.pending.insert(number);
                    self.begin(config, number, None)?;
                    self.txns[&id_of(number)].clone()
                }
                OldCoordinator::Gone { .. } => {
                    self.abandoned.insert(id_of(number));
                    self.new_txn(config, number, None)?
                }
            };
            self.replay_one(config, old, &txn, logs)?;
        }
        for leader in &mut self.leaders {
            leader.participant.lead(Role::Leader(BALLOT));
        }
        Ok(())
    }

    fn replay_one(&mut self, config: &Config, old: &Old, txn: &Txn, logs: &mut Logs) -> Result<(), String> {
        let parts = parts_of(config, txn, true);
        for group in &old.prepared {
            if self.could_lock(index_of(*group), &parts[group]) {
                self.append_locking(index_of(*group), parts[group].clone());
                self.apply_old(config, index_of(*group), logs)?;
            }
        }
        let OldCoordinator::Gone { later_entries } = old.coordinator else { return Ok(()) };
        for (group, entry) in self.later_entries(txn).into_iter().take(later_entries) {
            self.leaders[index_of(group)].append_entry(entry);
            self.apply_old(config, index_of(group), logs)?;
        }
        Ok(())
    }

    /// What the coordinator proposes once all participants have voted, in order.
    fn later_entries(&self, txn: &Txn) -> Vec<(GroupId, Entry)> {
        let vote = |group: &GroupId| {
            let record = self.leaders[index_of(*group)].replica.known.records.get(&txn.id)?;
            Some((*group, record.vote.clone()?))
        };
        let Some(votes) = txn.participants().iter().map(vote).collect::<Option<BTreeMap<_, _>>>() else {
            return Vec::new();
        };
        let outcome = match (commit_revision(&votes), branch(&votes)) {
            (Some(revision), Some(branch)) => Outcome::Committed { revision, branch },
            _ => Outcome::Aborted,
        };
        let accept = |group: &GroupId| (*group, Entry::Accept(txn.clone(), Attempt::FIRST, outcome.clone(), false));
        let finish = |group: &GroupId| (*group, Entry::Finish(txn.clone(), outcome.clone()));
        txn.acceptors().iter().map(accept).chain(txn.participants().iter().map(finish)).collect()
    }

    fn apply_old(&mut self, config: &Config, partition: usize, logs: &mut Logs) -> Result<(), String> {
        logs.record(self, partition);
        self.apply(config, partition)
    }

    /// The packet's prepare and its partition, if a leader of an earlier release could grant it its locks now.
    pub(super) fn lockable(&self, packet: usize) -> Option<(usize, &Prepare)> {
        let Message::Propose(group, Entry::Prepare(part)) = &self.net[packet].message else { return None };
        let partition = index_of(*group);
        (!part.is_ordered() && self.could_lock(partition, part)).then_some((partition, part))
    }

    /// Such a leader appends the prepare, and is replaced. That happens during a rolling upgrade.
    pub(super) fn inherit(&mut self, packet: usize) {
        let (partition, part) = self.lockable(packet).expect("the step is enabled");
        let part = part.clone();
        self.append_locking(partition, part);
        self.elect(partition, 0..1);
    }

    fn could_lock(&self, partition: usize, part: &Prepare) -> bool {
        let leader = &self.leaders[partition];
        let is_quiet = leader.log.is_empty() && leader.inbox.is_empty() && leader.participant.waiting() == 0;
        let mut held = leader.replica.open().filter_map(|record| record.footprint());
        leader.status != Status::Removed
            && is_quiet
            && !leader.participant.has_ordered()
            && !leader.replica.known.records.contains_key(&part.txn.id)
            && !held.any(|keys| keys.conflicts(&part.footprint))
    }

    fn append_locking(&mut self, partition: usize, part: Prepare) {
        self.revision = Revision(self.revision.0 + 1);
        self.leaders[partition].append_prepare(part, self.revision);
    }
}

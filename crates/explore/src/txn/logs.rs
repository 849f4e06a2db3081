//! Applies the decided log entries of a partition to its state, and checks the invariants.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::txn::{Entry as TxnEntry, Outcome, Progress, Response, Role, Store, apply};
use base::Revision;
use base::planted::{Defect, planted};

use super::Config;
use super::store::{Evaluation, PartitionState};
use super::world::{Applied, Command, Retirement, Situation, State, id_of};
use crate::groups::{What, has_effect};

impl State {
    /// A quorum holds the next entry: from now on its effect on the state is certain.
    pub(super) fn decide(&mut self, config: &Config, group: usize) -> Result<(), String> {
        let entry = self.groups[group].next_to_decide().expect("an undecided entry").clone();
        let Applied { partition_state, top, .. } = self.history[group].0.last().expect("the epoch start").clone();
        let mut applied = Applied { partition_state, response: None, top: top.max(entry.origin) };
        match &entry.what {
            What::Command(_) if !has_effect(&entry, top) => self.see(Situation::Void),
            What::Command(command) => {
                let partition_state = Arc::make_mut(&mut applied.partition_state);
                match &**command {
                    Command::Seal => partition_state.data.is_sealed = true,
                    Command::Write(request, _) if partition_state.data.is_sealed => self.ledger.not_done(*request),
                    Command::Write(request, revision) => {
                        self.write(config, group, *request, revision.0, partition_state)?
                    }
                    Command::Txn(entry, revision) => {
                        applied.response = self.advance(config, group, entry, *revision, partition_state)?;
                    }
                }
                self.ledger.check(group, partition_state)?;
                let is_drained = partition_state.records.values().all(|it| matches!(it.progress, Progress::Closed(_)));
                let is_unused = partition_state.records.is_empty() && partition_state.decisions.is_empty();
                if partition_state.data.is_sealed && (is_unused || is_drained && planted(Defect::RemovedWithRecords)) {
                    self.retirement = self.retirement.max(Retirement::Unused);
                }
            }
            What::EpochStart => {}
        }
        self.history[group].0.push(applied);
        self.groups[group].decided.push(entry);
        Ok(())
    }

    fn write(
        &mut self,
        config: &Config,
        group: usize,
        request: u8,
        at: i64,
        partition_state: &mut PartitionState,
    ) -> Result<(), String> {
        let (_, part) = &config.requests[usize::from(request)].parts[0];
        partition_state.data.stamp(at)?;
        self.ledger.done(request)?;
        let seen = part.keys().map(|key| (key, partition_state.data.below(key, at))).collect();
        self.ledger.saw(group, request, at, seen);
        let branch = vec![u8::from(request % 4 != 3)].into();
        partition_state.write(&part.encode(), &branch, Revision(at)).map_err(|fault| fault.to_string())?;
        self.ledger.complete(request, at, true)?;
        self.see(Situation::Written);
        Ok(())
    }

    /// Applies a step of a transaction.
    fn advance(
        &mut self,
        config: &Config,
        group: usize,
        entry: &TxnEntry,
        revision: Revision,
        partition_state: &mut PartitionState,
    ) -> Result<Option<Response>, String> {
        if matches!(entry, TxnEntry::Prepare(_)) {
            partition_state.data.stamp(revision.0)?;
        }
        let ends = |partition_state: &PartitionState| {
            let closed = partition_state.records.iter().filter_map(|(id, record)| match &record.progress {
                Progress::Closed(outcome) => Some((*id, outcome.clone())),
                Progress::Open { .. } => None,
            });
            closed.collect::<BTreeMap<_, _>>()
        };
        let before = ends(partition_state);
        let response = apply(partition_state, entry, revision).map_err(|fault| format!("A1: {fault}"))?;
        if matches!(response, Some(Response::Refused { is_late: true } | Response::Promised { is_late: true, .. })) {
            self.see(Situation::Late);
        }
        let after = ends(partition_state);
        if before.len() > after.len() {
            self.see(Situation::Forgotten);
        }
        for (id, outcome) in after.into_iter().filter(|(id, _)| !before.contains_key(id)) {
            self.ledger.ended(id, &outcome)?;
            let (Outcome::Committed { revision, .. }, Some(vote)) = (outcome, &partition_state.records[&id].vote)
            else {
                continue;
            };
            let request = self.ledger.request_of(id);
            let found = Evaluation::decode(&vote.evaluation).found;
            let parts = &config.requests[usize::from(request)].parts;
            let (_, part) = parts.iter().find(|(at, _)| *at == group).expect("a participant");
            let seen = part.keys().map(|key| (key, found.get(&key).copied())).collect();
            self.ledger.saw(group, request, revision.0, seen);
        }
        Ok(response)
    }

    pub(super) fn apply(&mut self, node: usize, group: usize) -> Result<(), String> {
        let replica = &mut *self.nodes[node].replicas[group];
        let nth = replica.applied;
        replica.applied += 1;
        let entry = self.groups[group].decided[nth].clone();
        let before = &self.history[group].0[nth - 1];
        let (top, partition_state) = (before.top, Arc::clone(&before.partition_state));
        let Applied { partition_state: after, response, .. } = self.history[group].0[nth].clone();
        let mut effects = Vec::new();
        match &entry.what {
            What::Command(command) if has_effect(&entry, top) => {
                if let Command::Txn(entry, _) = &**command {
                    replica.participant.applied(entry, response.as_ref(), &*after, &mut effects);
                }
                check_watch(group, replica.watched, &partition_state, &after)?;
            }
            What::Command(_) => {}
            What::EpochStart => {
                if self.groups[group].led_on_by(id_of(node)).is_some_and(|leader| leader.ballot == entry.origin) {
                    self.lead(node, group, Role::Leader(entry.origin));
                }
            }
        }
        let replica = &mut *self.nodes[node].replicas[group];
        let complete_to = txn::complete_to(replica.participant.first_prepared(), Revision(after.data.last));
        replica.watched = replica.watched.max(complete_to.0);
        self.react(node, group, effects);
        Ok(())
    }
}

/// Checks W1: new versions in a partition must be above the revision up to which a watch is complete.
fn check_watch(group: usize, watched: i64, before: &PartitionState, after: &PartitionState) -> Result<(), String> {
    for (key, versions) in &after.data.versions {
        let known = before.data.versions.get(key).map_or(0, Vec::len);
        if let Some(new) = versions[known..].iter().find(|version| version.revision <= watched) {
            let new = new.revision;
            return Err(format!("W1: key {key} of partition {group} changes at {new}, and a watch is at {watched}"));
        }
    }
    Ok(())
}

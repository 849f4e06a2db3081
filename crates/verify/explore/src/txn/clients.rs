//! The coordinators and recoveries, and what their verdicts mean to a client.
//!
//! Invariant Q8: without a fault, no transaction restarts. An outcome is unknown only if something was forgotten or
//! removed.

use std::collections::BTreeMap;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, build_response, decide, fails_early};
use mvcc::{OutcomeResult, Reject};
use txn::coordinator::{Effect, commit_revision};
use txn::{
    CommitProtocol, Coordinator, Entry, Footprint, Isolation, Lookup as _, Outcome, Prepare, Response, Txn, TxnId,
    Verdict, Vote, VoteKind,
};

use super::leaders::Status;
use super::requests::{GROUPS, Old, START, index_of};
use super::world::State;
use super::{Config, Situation};
use crate::shared::Shared;
use crate::split::store::fault;

/// The node of all clients. Recoveries run on other nodes.
pub(super) const COORDINATOR: NodeId = NodeId(1);
const ATTEMPTS_MAX: u64 = 100;

/// The first attempt of a request.
pub(super) const fn id_of(request: usize) -> TxnId {
    TxnId { node: COORDINATOR, number: request as u64 * ATTEMPTS_MAX }
}

pub(super) const fn request_of(id: TxnId) -> usize {
    (id.number / ATTEMPTS_MAX) as usize
}

/// Whether a request finds its partition stalled, which the model assumes for every other one. An end of leases is then
/// a plain write without locks.
pub(super) const fn is_stalled_for(request: usize) -> bool {
    request.is_multiple_of(2)
}

pub(super) fn parts_of(config: &Config, txn: &Txn, is_locking: bool) -> BTreeMap<GroupId, Prepare> {
    let request = &config.requests[request_of(txn.id)];
    let ordered = Isolation::Ordered { fails_early: fails_early(&request.command) };
    let isolation = if is_locking { Isolation::Locking } else { ordered };
    let parts = request.parts.iter().map(|(group, part)| {
        let footprint = if request.is_end() && !is_locking { Footprint::default() } else { part.footprint() };
        (*group, Prepare { txn: txn.clone(), footprint, operations: part.encode(), isolation })
    });
    parts.collect()
}

pub(super) fn branch(votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
    decide(votes.values())
}

impl State {
    pub(super) fn submit(&mut self, config: &Config) -> Result<(), String> {
        let number = self.submitted;
        self.submitted += 1;
        self.pending.insert(number);
        let request = &config.requests[number];
        let first = index_of(*request.parts.keys().next().expect("a request has keys"));
        let participant = &self.leaders[first].participant;
        let is_queued_end = request.is_end() && participant.has_ordered() && !is_stalled_for(number);
        if request.parts.len() > 1 || is_queued_end {
            return self.begin(config, number, None);
        }
        self.write(config, first, number);
        Ok(())
    }

    /// Begins a request as a transaction, or restarts it.
    pub(super) fn begin(&mut self, config: &Config, number: usize, aborted: Option<TxnId>) -> Result<(), String> {
        let request = &config.requests[number];
        if request.parts.keys().any(|group| self.leaders[index_of(*group)].status == Status::Removed) {
            self.pending.remove(&number);
            return Ok(());
        }
        let txn = self.new_txn(config, number, aborted)?;
        let id = txn.id;
        let parts = parts_of(config, &txn, request.old.is_some() && aborted.is_none());
        let mut effects = Vec::new();
        self.coordinators.insert((COORDINATOR, id), Shared::new(Coordinator::begin(txn, parts, &mut effects)));
        self.perform(config, COORDINATOR, id, effects)
    }

    /// Adds the first attempt of a request, or the one after `aborted`.
    pub(super) fn new_txn(&mut self, config: &Config, number: usize, aborted: Option<TxnId>) -> Result<Txn, String> {
        let request = &config.requests[number];
        let floors = self.leaders.iter().map(|leader| Revision(leader.replica.known.floor.0 + 1));
        // Only forgetting depends on it, so other searches do without the additional states.
        let begin = floors.fold(if config.budget.forgets > 0 { self.revision } else { START }, Revision::max);
        let protocol = if request.parts.len() == 1 { CommitProtocol::Parallel } else { config.protocol };
        let mut txn = match aborted {
            Some(id) => self.txns[&id].again(TxnId { number: id.number + 1, ..id }, begin),
            None => Txn::new(id_of(number), begin, request.parts.keys().copied(), protocol, &GROUPS).map_err(fault)?,
        };
        if let Some(Old { decider: Some(group), .. }) = request.old {
            txn = txn.decided_in(group);
        }
        if request_of(txn.id) != number {
            return Err(format!("Q9: request {number} restarts for ever"));
        }
        self.txns.insert(txn.id, txn.clone());
        Ok(txn)
    }

    pub(super) fn recover(&mut self, config: &Config, id: TxnId) -> Result<(), String> {
        let by = self.next_recovery(id);
        let mut effects = Vec::new();
        let recovery = Coordinator::recover(self.txns[&id].clone(), by, &mut effects);
        self.coordinators.insert((by.node, id), Shared::new(recovery));
        self.perform(config, by.node, id, effects)
    }

    /// A new name on the first node that does not resolve the transaction. It may receive a predecessor's responses.
    fn next_recovery(&mut self, id: TxnId) -> TxnId {
        self.recoveries += 1;
        let mut node = NodeId(COORDINATOR.0 + 1);
        while self.coordinators.contains_key(&(node, id)) {
            node.0 += 1;
        }
        TxnId { node, number: self.recoveries }
    }

    pub(super) fn crash(&mut self, node: NodeId, id: TxnId) {
        self.coordinators.remove(&(node, id));
        self.forgetting.remove(&(node, id));
        self.abandoned.insert(id);
        let has_restarted = self.txns.contains_key(&TxnId { number: id.number + 1, ..id });
        if node == COORDINATOR && !has_restarted {
            self.pending.remove(&request_of(id));
        }
    }

    pub(super) fn time_out(&mut self, config: &Config, id: TxnId) -> Result<(), String> {
        let was_undecided = !self.history.outcomes.contains_key(&id);
        self.drive(config, COORDINATOR, id, Coordinator::end)?;
        self.see(was_undecided && self.history.outcomes.contains_key(&id), Situation::AbortedAlone);
        Ok(())
    }

    /// Forgets a transaction in a partition, after it has finished in all participants.
    pub(super) fn expire(&mut self, config: &Config, partition: usize, id: TxnId) -> Result<(), String> {
        let txn = self.txns[&id].clone();
        if self.is_over(&txn) {
            self.leaders[partition].append_entry(Entry::Forget(vec![id]));
            return Ok(());
        }
        let by = self.next_recovery(id);
        let mut effects = Vec::new();
        let outcome = self.leaders[partition].replica.known.outcome(id);
        self.coordinators.insert((by.node, id), Shared::new(Coordinator::finish(txn, by, outcome, &mut effects)));
        self.forgetting.insert((by.node, id), partition);
        self.perform(config, by.node, id, effects)
    }

    fn on_over(&mut self, node: NodeId, id: TxnId) {
        self.coordinators.remove(&(node, id));
        if let Some(partition) = self.forgetting.remove(&(node, id))
            && self.leaders[partition].status != Status::Removed
        {
            self.see(true, Situation::FinishedToForget);
            self.leaders[partition].append_entry(Entry::Forget(vec![id]));
        }
    }

    pub(super) fn on_response(
        &mut self,
        config: &Config,
        (node, id): (NodeId, TxnId),
        group: GroupId,
        response: Response,
    ) -> Result<(), String> {
        self.see(matches!(response, Response::Refused { is_late: true } | Response::Closed(None)), Situation::Late);
        self.see(node != COORDINATOR && matches!(response, Response::Outbid { .. }), Situation::RecoveryOutbid);
        self.drive(config, node, id, |coordinator, effects| coordinator.receive(group, response, branch, effects))
    }

    /// Passes an input to a coordinator, if it still runs.
    pub(super) fn drive(
        &mut self,
        config: &Config,
        node: NodeId,
        id: TxnId,
        input: impl FnOnce(&mut Coordinator, &mut Vec<Effect>),
    ) -> Result<(), String> {
        let Some(coordinator) = self.coordinators.get_mut(&(node, id)) else { return Ok(()) };
        let mut effects = Vec::new();
        input(coordinator, &mut effects);
        self.perform(config, node, id, effects)
    }

    fn perform(&mut self, config: &Config, node: NodeId, id: TxnId, effects: Vec<Effect>) -> Result<(), String> {
        for effect in effects {
            match effect {
                Effect::Send(to, message) => self.send(node, to, message),
                Effect::Over => self.on_over(node, id),
                Effect::Decided(Verdict::Decided(outcome)) => {
                    self.history.decide(id, &outcome)?;
                    self.see(node != COORDINATOR && outcome != Outcome::Aborted, Situation::RecoveryCommits);
                    self.see(node != COORDINATOR && outcome == Outcome::Aborted, Situation::RecoveryAborts);
                    if node == COORDINATOR {
                        self.on_decided(config, id, &outcome)?;
                    }
                }
                Effect::Decided(Verdict::Unknown) => {
                    if self.left.forgets == config.budget.forgets && self.left.removals == config.budget.removals {
                        return Err(format!("Q8: the outcome of {id} is unknown, although nothing was forgotten"));
                    }
                    self.see(true, Situation::Unknown);
                    if node == COORDINATOR {
                        self.pending.remove(&request_of(id));
                    }
                }
            }
        }
        Ok(())
    }

    /// Responds or restarts, by the rules of `node::partitioned::transactions::coordinators`.
    fn on_decided(&mut self, config: &Config, id: TxnId, outcome: &Outcome) -> Result<(), String> {
        let request = request_of(id);
        let votes = self.coordinators[&(COORDINATOR, id)].votes().clone();
        let has_all = votes.len() == self.txns[&id].participants().len();
        let abort = votes.values().find(|vote| vote.kind == VoteKind::Abort);
        let (revision, votes) = match (abort, commit_revision(&votes)) {
            (Some(vote), _) => (vote.revision, vec![vote]),
            (None, Some(revision)) if has_all && (*outcome != Outcome::Aborted || branch(&votes).is_none()) => {
                (revision, votes.values().collect())
            }
            _ if *outcome != Outcome::Aborted => return Err(format!("Q8: {id} commits without the votes")),
            _ if !self.has_faults => return Err(format!("Q8: {id} restarts without a fault")),
            _ if config.restarts && self.unavailable.is_none() => return self.begin(config, request, Some(id)),
            _ => {
                self.pending.remove(&request);
                return Ok(());
            }
        };
        // An end has no response, and the reject of a transaction with locks has no revision.
        if config.requests[request].is_end() || votes[0].kind == VoteKind::Locking && *outcome == Outcome::Aborted {
            self.pending.remove(&request);
            return Ok(());
        }
        let evaluations = votes.iter().map(|vote| Evaluation::decode(vote.evaluation.clone()));
        let evaluations: Vec<_> = evaluations.collect::<Result<_, _>>().map_err(fault)?;
        let Ok(mvcc::Outcome { result, .. }) =
            build_response(&config.requests[request].command, &evaluations, revision)
        else {
            // The member reads the pairs at the preceding revision, which never changes (Q4).
            self.see(true, Situation::ReadsMissing);
            self.pending.remove(&request);
            return self.history.execute(request, revision);
        };
        let is_rejected = matches!(result, OutcomeResult::Rejected(_));
        if is_rejected && *outcome != Outcome::Aborted {
            return Err(format!("Q2: {id} commits, and its client gets {result:?}"));
        }
        self.see(abort.is_some() && !is_rejected, Situation::EarlyFailure);
        self.see(result == OutcomeResult::Rejected(Reject::KeyNotFound), Situation::Rejected);
        self.see(result == OutcomeResult::Rejected(Reject::Compacted), Situation::Compacted);
        self.respond(config, request, revision, &result)
    }

    pub(super) fn respond(
        &mut self,
        config: &Config,
        request: usize,
        revision: Revision,
        result: &OutcomeResult,
    ) -> Result<(), String> {
        self.pending.remove(&request);
        match result {
            OutcomeResult::Rejected(reject) if self.has_local_cause(config, request, *reject)? => Ok(()),
            _ => self.history.respond(request, revision, result),
        }
    }
}

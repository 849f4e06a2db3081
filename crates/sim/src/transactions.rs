//! The ledger of cross-partition transactions: each partition's vote, and the outcome.
//!
//! Invariant: all replicas of a partition compute the same evaluation, all partitions reach the same outcome at the
//! same revision, and clients see only that outcome. This ledger resolves the outcomes that clients did not receive.

use std::collections::BTreeMap;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::batch::{BatchPart, is_batch, replay};
use mvcc::cross_partition::{Evaluation, build_response};
use mvcc::{Command, Outcome, TxnStep};
use txn::{Entry, Outcome as End, Response, TxnId};

use crate::leases::is_end;
use crate::timeline::Locked;

/// One transaction.
#[derive(Default)]
struct TxnState {
    /// Each partition's operations and their evaluation.
    parts: BTreeMap<GroupId, (Bytes, Bytes)>,
    /// The outcome, and when it was first applied.
    end: Option<(End, u64)>,
    /// Since when it holds locks in each partition, and until when.
    locked: BTreeMap<GroupId, (u64, Option<u64>)>,
}

impl TxnState {
    /// Whether this is an internal transaction that ends leases.
    fn ends_leases(&self) -> bool {
        self.parts.values().any(|(operations, _)| is_end(operations))
    }

    /// The requests that a commit at `revision` has applied: one, unless this is a batch.
    fn requests(&self, revision: Revision) -> Result<Vec<Request>, String> {
        let votes = self.parts.values().map(|(_, evaluation)| evaluation);
        if !self.parts.values().any(|(operations, _)| is_batch(operations)) {
            let parts = self.parts.iter().map(|(group, (operations, _))| (*group, operations.clone())).collect();
            let evaluations: Result<_, _> = votes.cloned().map(Evaluation::decode).collect();
            return Ok(vec![Request { parts, evaluations: evaluations.map_err(|error| error.to_string())?, revision }]);
        }
        let replayed = replay(votes, revision).ok_or("a partition has refused the batch")?;
        let mut slots = vec![Parts::new(); replayed.len()];
        for (group, (operations, _)) in &self.parts {
            for (slot, part) in BatchPart::decode(operations.clone()).map_err(|error| error.to_string())?.requests {
                slots[usize::from(slot)].insert(*group, part);
            }
        }
        let requests = slots.into_iter().zip(replayed).filter_map(|(parts, replayed)| {
            replayed.map(|it| Request { parts, evaluations: it.evaluations, revision: it.revision })
        });
        Ok(requests.collect())
    }
}

/// A client's request that was applied.
struct Request {
    parts: Parts,
    evaluations: Vec<Evaluation>,
    revision: Revision,
}

/// The operations of a transaction, by partition.
type Parts = BTreeMap<GroupId, Bytes>;

/// All cross-partition transactions of a run.
#[derive(Default)]
pub(crate) struct Transactions {
    states: BTreeMap<TxnId, TxnState>,
    /// The commands of clients.
    commands: BTreeMap<Parts, Command>,
}

/// A transaction that was committed.
pub(crate) struct Committed {
    pub(crate) command: Command,
    pub(crate) outcome: Outcome,
    /// When its first partition had applied that.
    pub(crate) at: u64,
}

impl Transactions {
    /// Records a client's command and its division into parts.
    pub(crate) fn on_command(&mut self, parts: Parts, command: &Command) {
        self.commands.insert(parts, command.clone());
    }

    /// A replica of a partition has taken a step.
    pub(crate) fn step(&mut self, group: GroupId, step: &TxnStep, at: u64) -> Result<(), String> {
        let Some(txn) = step.entry.txn() else { return Ok(()) };
        let state = self.states.entry(txn.id).or_default();
        if let (Entry::Prepare(part), Some(Response::Prepared(vote))) = (&step.entry, &step.response) {
            let found = (part.operations.clone(), vote.evaluation.clone());
            state.locked.entry(group).or_insert((at, None));
            let first = state.parts.entry(group).or_insert_with(|| found.clone());
            if *first != found {
                return Err(format!("{} evaluates to {found:?} in {group}, but to {first:?} on another node", txn.id));
            }
        }
        if let (Entry::Finish(..), Some(Response::Closed(Some(end)))) = (&step.entry, &step.response) {
            if let Some((_, until)) = state.locked.get_mut(&group) {
                until.get_or_insert(at);
            }
            let (first, _) = state.end.get_or_insert_with(|| (end.clone(), at));
            if first != end {
                return Err(format!("{} ends with {end:?} in {group}, and with {first:?} elsewhere", txn.id));
            }
        }
        Ok(())
    }

    /// Whether a transaction holds locks in this partition.
    pub(crate) fn holds_locks_in(&self, group: GroupId) -> bool {
        self.states.values().any(|state| state.locked.get(&group).is_some_and(|(_, until)| until.is_none()))
    }

    /// All locks that were held.
    pub(crate) fn locks(&self) -> Vec<Locked> {
        let of_one = |(id, state): (&TxnId, &TxnState)| {
            let (coordinator, participants) = (id.node, state.locked.keys().copied().collect::<Vec<_>>());
            let lock = |(group, (from, until)): (&GroupId, &(u64, Option<u64>))| Locked {
                coordinator,
                participants: participants.clone(),
                group: *group,
                from: *from,
                until: *until,
            };
            state.locked.iter().map(lock).collect::<Vec<_>>()
        };
        self.states.iter().flat_map(of_one).collect()
    }

    /// All that were committed, in the order in which that was applied.
    pub(crate) fn committed(&self) -> Result<Vec<Committed>, String> {
        let mut committed = Vec::new();
        for (id, state) in &self.states {
            let Some((End::Committed { revision, .. }, at)) = &state.end else { continue };
            if state.ends_leases() {
                continue;
            }
            let invalid = |reason| format!("{id} is committed at {revision}, but {reason}");
            for request in state.requests(*revision).map_err(invalid)? {
                let (command, outcome) = self.outcome(&request).map_err(invalid)?;
                committed.push(Committed { command, outcome, at: *at });
            }
        }
        committed.sort_by_key(|committed| committed.at);
        Ok(committed)
    }

    fn outcome(&self, request: &Request) -> Result<(Command, Outcome), String> {
        let Request { parts, evaluations, revision } = request;
        let command =
            self.commands.get(parts).ok_or("no client requested it, or not all of its partitions prepared")?;
        let outcome = build_response(command, evaluations, *revision).map_err(|fault| fault.to_string())?;
        Ok((command.clone(), outcome))
    }
}

//! The ledger of cross-partition transactions: each partition's vote, and the outcome.
//!
//! Invariant: all replicas of a partition compute the same evaluation, all partitions reach the same outcome at the
//! same revision, and clients see only that outcome. This ledger resolves the outcomes that clients did not receive.

use std::collections::BTreeMap;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, MissingReads, build_response, decide};
use mvcc::{Command, Outcome, TxnStep};
use txn::{Entry, Outcome as End, Record, TxnId, Vote, VoteKind};

use crate::counters::{Counter, Counters};
use crate::leases::is_end;
use crate::timeline::Locked;

/// One transaction in a partition that has applied its prepare.
struct PartState {
    operations: Bytes,
    /// The vote that lacked pairs, if there was one.
    early_vote: Option<Vote>,
    /// The vote that no longer changes.
    vote: Option<Vote>,
    /// Its evaluation with the reads that it is not stored with, if a replica has reported them.
    with_reads: Option<Bytes>,
    opened_at: u64,
    closed_at: Option<u64>,
}

/// One transaction.
#[derive(Default)]
struct TxnState {
    participants: Vec<GroupId>,
    parts: BTreeMap<GroupId, PartState>,
    /// The outcome, and when it was first applied.
    end: Option<(End, u64)>,
}

impl TxnState {
    /// Compares a record with those of the other replicas and partitions.
    fn on_record(&mut self, group: GroupId, record: &Record, at: u64) -> Result<(), String> {
        let id = record.txn.id;
        if let Some(part) = self.parts.get_mut(&group) {
            if record.outcome().is_some() {
                part.closed_at.get_or_insert(at);
            }
            if let Some(vote) = &record.vote {
                let known = if vote.kind == VoteKind::Incomplete { &mut part.early_vote } else { &mut part.vote };
                let first = known.get_or_insert_with(|| vote.clone());
                if first != vote {
                    return Err(format!("{id} has {vote:?} in {group}, but {first:?} on another node"));
                }
            }
        }
        let Some(end) = record.decided() else { return Ok(()) };
        let (first, _) = self.end.get_or_insert_with(|| (end.clone(), at));
        if *first != end {
            return Err(format!("{id} ends with {end:?} in {group}, and with {first:?} elsewhere"));
        }
        Ok(())
    }

    /// Whether this is an internal transaction that ends leases.
    fn ends_leases(&self) -> bool {
        self.parts.values().any(|part| is_end(&part.operations))
    }

    /// The request that a commit at `revision` has applied.
    fn request(&self, revision: Revision) -> Result<Request, String> {
        let evaluation = |part: &PartState| {
            let vote = part.vote.as_ref().or(part.early_vote.as_ref())?;
            Some(part.with_reads.as_ref().unwrap_or(&vote.evaluation).clone())
        };
        let encoded: Vec<_> =
            self.parts.values().map(evaluation).collect::<Option<_>>().ok_or("a partition has not voted")?;
        let parts = self.parts.iter().map(|(group, part)| (*group, part.operations.clone())).collect();
        let evaluations: Result<_, _> = encoded.into_iter().map(Evaluation::decode).collect();
        Ok(Request { parts, evaluations: evaluations.map_err(|error| error.to_string())?, revision })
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
    pub(crate) revision: Revision,
    /// `None` if the votes lack pairs: they are too large, or a partition was lost before it could complete its vote.
    pub(crate) outcome: Option<Outcome>,
    /// It has written nothing, and its response needs a further read.
    pub(crate) may_be_reported_as_failed: bool,
    /// When its first partition had applied that.
    pub(crate) at: u64,
}

type Response = Result<Outcome, MissingReads>;

impl Transactions {
    /// Records a client's command and its division into parts.
    pub(crate) fn on_command(&mut self, parts: Parts, command: &Command) {
        self.commands.insert(parts, command.clone());
    }

    /// A replica of a partition has taken a step.
    pub(crate) fn step(&mut self, group: GroupId, step: &TxnStep, at: u64) -> Result<(), String> {
        if let (Entry::Prepare(prepare), Some(record)) = (&step.entry, &step.record)
            && (record.vote.is_some() || record.outcome().is_none())
        {
            let id = prepare.txn.id;
            let state = self.states.entry(id).or_default();
            prepare.txn.participants().clone_into(&mut state.participants);
            let part = state.parts.entry(group).or_insert_with(|| PartState {
                operations: prepare.operations.clone(),
                early_vote: None,
                vote: None,
                with_reads: None,
                opened_at: at,
                closed_at: None,
            });
            if part.operations != prepare.operations {
                return Err(format!("{id} has prepared {:?} and {:?} in {group}", part.operations, prepare.operations));
            }
        }
        for record in step.advanced.iter().chain(&step.record) {
            self.states.entry(record.txn.id).or_default().on_record(group, record, at)?;
        }
        for (id, evaluation) in &step.with_reads {
            let Some(part) = self.states.get_mut(id).and_then(|state| state.parts.get_mut(&group)) else { continue };
            let first = part.with_reads.get_or_insert_with(|| evaluation.clone());
            if first != evaluation {
                return Err(format!("{id} reads {evaluation:?} in {group}, but {first:?} on another node"));
            }
        }
        Ok(())
    }

    /// Whether a transaction is open in this partition.
    pub(crate) fn has_open_in(&self, group: GroupId) -> bool {
        self.states.values().any(|state| state.parts.get(&group).is_some_and(|part| part.closed_at.is_none()))
    }

    /// Whether some partition has applied the commit of a transaction.
    pub(crate) fn is_committed(&self, id: TxnId) -> bool {
        self.states.get(&id).is_some_and(|state| matches!(state.end, Some((End::Committed { .. }, _))))
    }

    /// The periods for which all records were open.
    pub(crate) fn locks(&self) -> Vec<Locked> {
        let mut locks = Vec::new();
        for (id, state) in &self.states {
            locks.extend(state.parts.iter().map(|(group, part)| Locked {
                coordinator: id.node,
                participants: state.participants.clone(),
                group: *group,
                from: part.opened_at,
                until: part.closed_at,
            }));
        }
        locks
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
            let is_complete = state.parts.values().all(|part| part.vote.is_some());
            let request = state.request(*revision).map_err(invalid)?;
            let (command, response) = self.response(&request, is_complete).map_err(invalid)?;
            let may_be_reported_as_failed = matches!(&response, Some(Err(missing)) if !missing.has_writes());
            let outcome = response.and_then(Result::ok);
            committed.push(Committed { command, revision: *revision, outcome, may_be_reported_as_failed, at: *at });
        }
        committed.sort_by_key(|committed| committed.at);
        Ok(committed)
    }

    fn response(&self, request: &Request, is_complete: bool) -> Result<(Command, Option<Response>), String> {
        let Request { parts, evaluations, revision } = request;
        let command =
            self.commands.get(parts).ok_or("no client requested it, or not all of its partitions prepared")?;
        Ok((command.clone(), is_complete.then(|| build_response(command, evaluations, *revision))))
    }
}

/// Counts the paths that a step has taken on the first replica that applies it.
pub(crate) fn count_step(step: &TxnStep, counters: &mut Counters) {
    let is_blocked = step.record.as_ref().is_some_and(|record| record.is_blocked());
    match &step.entry {
        Entry::Prepare(part) if is_blocked && is_end(&part.operations) => counters.count(Counter::QueuedLeaseEnds),
        Entry::Prepare(_) if is_blocked => counters.count(Counter::QueuedPrepares),
        Entry::Finish(..) if is_blocked => counters.count(Counter::QueuedCommits),
        _ => {}
    }
    // An entry examines its own record. A resumption follows an election or much useful work, and examines all.
    if step.entry != Entry::Resume {
        counters.add(Counter::FruitlessExaminations, step.examined.saturating_sub(step.advanced.len() + 1) as u64);
    }
    for vote in step.advanced.iter().filter_map(|record| record.vote.as_ref()) {
        match vote.kind {
            VoteKind::Incomplete => counters.count(Counter::IncompleteVotes),
            VoteKind::Abort if decide(std::iter::once(vote)).is_some() => counters.count(Counter::EarlyFailures),
            VoteKind::Abort | VoteKind::Locking | VoteKind::Complete => {}
        }
    }
}

/// Checks that the work of the state machines has grown no faster than the number of records that had to wait.
pub(crate) fn check_work(counters: &Counters) -> Result<(), String> {
    /// A record waits for several events in turn, and is examined once more after each restart and each pause.
    const EXAMINATIONS_MAX: u64 = 4;
    let waits = [Counter::QueuedPrepares, Counter::QueuedCommits, Counter::QueuedLeaseEnds];
    let waits: u64 = waits.into_iter().map(|counter| counters.get(counter)).sum();
    let examinations = counters.get(Counter::FruitlessExaminations);
    if examinations > EXAMINATIONS_MAX * waits {
        return Err(format!("records have waited {waits} times, and were examined {examinations} times in vain"));
    }
    Ok(())
}

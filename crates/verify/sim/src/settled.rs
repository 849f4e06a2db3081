//! The true outcome of every command, from the log: whether it was applied, and when the first node applied it.
//!
//! Clients often do not learn an outcome, and a history with many unknown outcomes is a weak test. The log resolves
//! them: a command in the log was applied, one that is missing was not, and one that appears more often than it was
//! requested was applied twice.
//!
//! This is also the ledger of settled revisions: after a partition has been read at a revision, no command at or below
//! that revision may be applied there. This is checked when the read is served and when a command is first applied, so
//! a violation is detected even if no client observes it.
//!
//! Invariant: each group has one ledger. Commands are numbered from the start of the log, so a number identifies the
//! same command on every node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Index, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, LeaseRevoke, LeaseStep, Outcome, OutcomeResult, Reject, TxnStep};
use txn::{Entry, TxnId};

use crate::groups::ByGroup;
use crate::history::{ClientReply, ClientRequest, Operation};
use crate::restrictions::is_forbidden;
use crate::transactions::{Committed, Transactions};

/// A command that took effect.
struct Effect {
    /// World time at which the first node had applied it.
    at: u64,
    /// As its client sent it.
    payload: Bytes,
    /// The revision that the revision oracle assigned to it.
    stamp: Option<Revision>,
    /// The lowest revision at which it has let a transaction write.
    written: Option<Revision>,
    outcome: Outcome,
}

/// A lease that the store ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseEnd {
    pub(crate) id: LeaseId,
    /// The revision at which its keys were deleted, or the store's revision if it had none.
    pub(crate) revision: Revision,
    /// When, in nanoseconds.
    pub(crate) moment: u64,
}

/// The applied commands of one group, in order.
pub(crate) struct Settled {
    effects: Vec<Effect>,
    /// Expired leases, each with the number of the command that ended it.
    ends: Vec<(usize, LeaseEnd)>,
    /// Leases that have ended but still have keys in other groups, and whether they expired.
    closing: BTreeMap<LeaseId, bool>,
    /// The number of commands up to each applied index that some node has had.
    counts: BTreeMap<Index, usize>,
    /// The greatest revision at which this group was read together with others.
    read_at: Revision,
    /// The same for reads of some keys, after which only open transactions may still commit at or below it.
    keys_read_at: Revision,
    /// The cross-partition transactions that have written in this group.
    committed: BTreeSet<TxnId>,
}

impl Default for Settled {
    fn default() -> Self {
        let counts = BTreeMap::from([(Index(0), 0)]);
        let (effects, ends, committed) = (Vec::new(), Vec::new(), BTreeSet::new());
        Self {
            effects,
            ends,
            closing: BTreeMap::new(),
            counts,
            read_at: Revision(0),
            keys_read_at: Revision(0),
            committed,
        }
    }
}

impl Settled {
    /// The number of the first command after `index`. `None` if that was never a node's applied index.
    pub(crate) fn number_after(&self, index: Index) -> Option<usize> {
        self.counts.get(&index).copied()
    }

    /// Whether no node has applied this command before.
    pub(crate) fn is_new(&self, number: Option<usize>) -> bool {
        number == Some(self.effects.len())
    }

    /// Records the next applied command, with its steps. Fails if a read has already settled its revision.
    pub(crate) fn add(
        &mut self,
        at: u64,
        payload: Bytes,
        mut outcome: Outcome,
        steps: &[TxnStep],
    ) -> Result<(), String> {
        // The history has the result that the client gets.
        if matches!(outcome.result, OutcomeResult::LeaseClosing(_)) {
            outcome.result = OutcomeResult::LeaseRevoke;
        }
        let (payload, stamp) = unstamped(payload);
        // A repeated commit has no effect.
        let written = written_by(steps).filter(|(id, _)| self.committed.insert(*id));
        let written = written.map(|(_, revision)| revision).min();
        self.effects.push(Effect { at, payload, stamp, written, outcome });
        for (revision, read_at) in [(stamp, self.read_at()), (written, self.read_at)] {
            if let Some(late) = revision.filter(|revision| *revision <= read_at) {
                return Err(format!("a command with revision {late} is applied after a read at revision {read_at}"));
            }
        }
        Ok(())
    }

    /// Records a read at `revision` of the state after `number` commands. Fails if it misses a command.
    pub(crate) fn read(&mut self, number: Option<usize>, revision: Revision) -> Result<(), String> {
        self.read_at = self.read_at.max(revision);
        let rest = &self.effects[number.unwrap_or(self.effects.len())..];
        match rest.iter().flat_map(|effect| [effect.stamp, effect.written]).flatten().find(|stamp| *stamp <= revision) {
            Some(stamp) => Err(format!("is read at revision {revision} without the command at {stamp}")),
            None => Ok(()),
        }
    }

    /// Like [`Self::read`], for a read that may pass open transactions. The history check judges their writes.
    pub(crate) fn read_keys(&mut self, number: Option<usize>, revision: Revision) -> Result<(), String> {
        self.keys_read_at = self.keys_read_at.max(revision);
        let rest = &self.effects[number.unwrap_or(self.effects.len())..];
        match rest.iter().filter_map(|effect| effect.stamp).find(|stamp| *stamp <= revision) {
            Some(stamp) => Err(format!("has keys read at revision {revision} without the command at {stamp}")),
            None => Ok(()),
        }
    }

    /// The greatest revision at which it was read.
    pub(crate) fn read_at(&self) -> Revision {
        self.read_at.max(self.keys_read_at)
    }

    /// The group replaces a source that was read at this revision.
    pub(crate) fn inherit(&mut self, read_at: Revision) {
        self.read_at = self.read_at.max(read_at);
    }

    /// Records that a lease has expired or was revoked, and still has keys in other groups.
    pub(crate) fn closes(&mut self, id: LeaseId, is_expiry: bool) {
        self.closing.insert(id, is_expiry);
    }

    /// Whether any lease has ended and still has keys in other groups.
    pub(crate) fn has_closing_leases(&self) -> bool {
        !self.closing.is_empty()
    }

    /// Whether a lease that has just been removed expired, through this command or an earlier one.
    pub(crate) fn has_expired(&mut self, id: LeaseId, is_expiry: bool) -> bool {
        self.closing.remove(&id).unwrap_or(is_expiry)
    }

    /// The command that was added last ended a lease.
    pub(crate) fn ended(&mut self, id: LeaseId, revision: Revision) {
        let end = LeaseEnd { id, revision, moment: 0 };
        self.ends.push((self.effects.len() - 1, end));
    }

    /// Sets the revision at which the keys of an expired lease were deleted.
    pub(crate) fn ended_at(&mut self, id: LeaseId, revision: Revision) {
        if let Some((_, end)) = self.ends.iter_mut().rev().find(|(_, end)| end.id == id) {
            end.revision = revision;
        }
    }

    /// The expired leases, with their times.
    pub(crate) fn lease_ends(&self) -> Vec<LeaseEnd> {
        let mut moments = Vec::with_capacity(self.effects.len());
        let mut moment = 0;
        for effect in &self.effects {
            moment = (moment + 1).max(effect.at * 1000);
            moments.push(moment);
        }
        self.ends.iter().map(|(number, end)| LeaseEnd { moment: moments[*number], ..*end }).collect()
    }

    /// A node has applied `index`, which is `number` commands into the log.
    pub(crate) fn reached(&mut self, index: Index, number: usize) {
        self.counts.insert(index, number);
    }

    /// The group is founded again at `index`. Commands that it has lost are no longer expected of it. Its first
    /// state has `records`, which may have written in entries that only the recovery has applied.
    pub(crate) fn restart_at(&mut self, index: Index, records: &[txn::Record]) {
        let has_written = |record: &&txn::Record| matches!(record.outcome(), Some(txn::Outcome::Committed { .. }));
        self.committed.extend(records.iter().filter(has_written).map(|record| record.txn.id));
        self.reached(index, self.effects.len());
    }

    /// The effects of clients' commands in this group. Compactions are only removed from the unmatched requests.
    fn client_effects(&self, unmatched: &mut BTreeMap<Bytes, Vec<usize>>) -> Vec<(&Effect, u64)> {
        let mut effects = Vec::new();
        let mut moment = 0;
        for effect @ Effect { at, payload, stamp, outcome, .. } in &self.effects {
            match Command::decode(payload.clone()) {
                // Proposed by the operator or the leader, not by a client.
                Ok(
                    Command::Member(_)
                    | Command::ClusterVersion(_)
                    | Command::ReserveRevisions(_)
                    | Command::Topology(_)
                    | Command::Split(_)
                    | Command::Auth(_)
                    | Command::Replication(_)
                    | Command::Rule(_),
                ) => continue,
                // The copier of a merge takes a revision.
                Ok(Command::Txn(txn)) if txn == mvcc::Txn::default() => continue,
                // It had no effect, and its procedure may have proposed it again.
                _ if matches!(outcome.result, OutcomeResult::Rejected(Reject::Moved | Reject::Conflict)) => continue,
                _ if matches!(outcome.result, OutcomeResult::Rejected(reject) if is_forbidden(reject)) => continue,
                _ if stamp.is_some() && outcome.result == OutcomeResult::Rejected(Reject::LeaseNotFound) => continue,
                // Transactions have their own ledger.
                _ if outcome.result == OutcomeResult::Transaction => continue,
                // Every partition applies the compaction, so only the client's reply has the combined outcome.
                Ok(Command::Compact(_)) if stamp.is_some() => {
                    unmatched.remove(payload);
                    continue;
                }
                _ => {}
            }
            // What is applied in one batch happened in its order.
            moment = (moment + 1).max(at * 1000);
            if matches!(
                outcome.result,
                OutcomeResult::LeaseExpire(_) | OutcomeResult::LeaseCheckpoint(_) | OutcomeResult::LeaseSeal(_)
            ) {
                // Proposed by the leader itself.
                continue;
            }
            effects.push((effect, moment));
        }
        effects
    }
}

/// The earliest and the latest time at which an operation took effect, in nanoseconds.
pub(crate) type Moment = (u64, u64);

/// The history with all true outcomes, and with times for the operations that received no response. Fails if a command
/// was applied without a request, or more often than requested.
pub(crate) fn resolve(
    groups: &ByGroup<Settled>,
    transactions: &Transactions,
    history: &[Operation],
) -> Result<Vec<(Operation, Option<Moment>)>, String> {
    let mut history: Vec<_> = history.iter().map(|operation| (operation.clone(), None)).collect();
    let mut unmatched: BTreeMap<Bytes, Vec<usize>> = BTreeMap::new();
    for (position, (operation, _)) in history.iter().enumerate() {
        if let ClientRequest::Write(command) = &operation.request {
            unmatched.entry(command.encode()).or_default().push(position);
        }
    }
    let repeated: Vec<_> = unmatched.values().filter(|positions| positions.len() > 1).cloned().collect();
    let mut effects: Vec<_> = groups.iter().flat_map(|(_, settled)| settled.client_effects(&mut unmatched)).collect();
    effects.sort_by_key(|(effect, _)| effect.at);
    // In the order of time, so that no effect takes the only request that is early enough for another.
    let mut committed = VecDeque::from(transactions.committed()?);
    for (effect, moment) in effects {
        while let Some(earlier) = committed.pop_front_if(|transaction| transaction.at < effect.at) {
            resolve_transaction(&mut history, &mut unmatched, earlier)?;
        }
        resolve_command(&mut history, &mut unmatched, effect, moment)?;
    }
    for transaction in committed {
        resolve_transaction(&mut history, &mut unmatched, transaction)?;
    }
    for positions in repeated {
        order_by_revision(&mut history, &positions);
    }
    // The run has ended, so the remaining requests were never applied.
    for position in unmatched.into_values().flatten() {
        let (operation, known) = &mut history[position];
        if operation.reply == ClientReply::Unknown {
            operation.reply = ClientReply::NotApplied;
            *known = Some((operation.called_at * 1000, operation.called_at * 1000));
        }
    }
    Ok(history)
}

/// Matches a command of one group with its request, and fills in its outcome if that is unknown.
fn resolve_command(
    history: &mut [(Operation, Option<Moment>)],
    unmatched: &mut BTreeMap<Bytes, Vec<usize>>,
    Effect { at, payload, stamp, outcome, .. }: &Effect,
    moment: u64,
) -> Result<(), String> {
    let is_same = |reply: &Outcome| is_response_of(reply, outcome);
    let Some(position) = unmatched.get_mut(payload).and_then(|positions| take(positions, history, *at, is_same)) else {
        return Err(format!("a command applied at {at} matches no pending request: {outcome:?}"));
    };
    let (operation, known) = &mut history[position];
    if operation.reply == ClientReply::Unknown {
        operation.reply = ClientReply::Outcome(outcome.clone());
        // No read can distinguish the times between the decision and now. But a revision from the oracle may be older
        // than the decision, and clients may already have seen higher ones.
        let since = if stamp.is_some() { operation.called_at * 1000 } else { moment };
        *known = Some((since, moment));
        // No connection delivered this outcome, so no per-connection guarantee applies.
        operation.connection = u64::MAX - position as u64;
    }
    Ok(())
}

/// Like [`resolve_command`], for a cross-partition transaction.
fn resolve_transaction(
    history: &mut [(Operation, Option<Moment>)],
    unmatched: &mut BTreeMap<Bytes, Vec<usize>>,
    Committed { command, revision, outcome, may_be_reported_as_failed, at }: Committed,
) -> Result<(), String> {
    // The history's checkers verify a response that was read after the commit.
    let is_same = |reply: &Outcome| outcome.as_ref().map_or(reply.revision == revision, |it| reply == it);
    let position = unmatched.get_mut(&command.encode()).and_then(|positions| take(positions, history, at, is_same));
    let Some(position) = position else {
        if may_be_reported_as_failed {
            return Ok(());
        }
        return Err(format!("a transaction committed at {at} matches no pending request: {outcome:?}"));
    };
    let (operation, known) = &mut history[position];
    if operation.reply == ClientReply::Unknown
        && let Some(outcome) = outcome
    {
        operation.reply = ClientReply::Outcome(outcome);
        *known = Some((operation.called_at * 1000, at * 1000));
        operation.connection = u64::MAX - position as u64;
    }
    Ok(())
}

/// Gives the earlier of equal requests without a response the lower revisions. The logs do not show which is which.
fn order_by_revision(history: &mut [(Operation, Option<Moment>)], positions: &[usize]) {
    let mut resolved = Vec::new();
    let mut effects = Vec::new();
    for &position in positions {
        // A command without a revision from the oracle has an exact moment, and is in order already.
        if let (Operation { reply: ClientReply::Outcome(outcome), .. }, Some((since, until))) = &history[position]
            && since < until
        {
            resolved.push(position);
            effects.push((outcome.clone(), *until));
        }
    }
    effects.sort_by_key(|(outcome, until)| (outcome.revision, *until));
    for (position, (outcome, until)) in resolved.into_iter().zip(effects) {
        let (operation, known) = &mut history[position];
        operation.reply = ClientReply::Outcome(outcome);
        *known = Some((operation.called_at * 1000, until));
    }
}

/// A command as its client sent it, and its revision. For a cross-partition transaction, this partition's part.
pub(crate) fn unstamped(payload: Bytes) -> (Bytes, Option<Revision>) {
    match Command::decode(payload.clone()) {
        Ok(Command::Stamped(stamped)) => match stamped.command {
            Command::Transaction(entry) => match entry {
                Entry::Prepare(part) => (part.operations, Some(stamped.revision)),
                entry => (Command::Transaction(entry).encode(), Some(stamped.revision)),
            },
            command => (command.encode(), Some(stamped.revision)),
        },
        Ok(Command::ByUser(request)) => unstamped(request.command.encode()),
        // A restricted user, and a cluster that has grown from one partition, revoke leases with this step.
        Ok(Command::LeaseStep(LeaseStep::Revoke(lease))) => {
            (Command::LeaseRevoke(LeaseRevoke { id: lease.id }).encode(), None)
        }
        // Encoding it again drops the number of rules that it was routed by.
        Ok(command) => (command.encode(), None),
        Err(_) => (payload, None),
    }
}

/// The transactions that have written by the end of these steps, with their revisions. An ordered one may write long
/// after its commit, in the step of another.
fn written_by(steps: &[TxnStep]) -> impl Iterator<Item = (TxnId, Revision)> {
    let records = steps.iter().flat_map(|step| step.record.iter().chain(&step.advanced));
    records.filter_map(|record| match record.outcome()? {
        txn::Outcome::Committed { revision, .. } => Some((record.txn.id, *revision)),
        txn::Outcome::Aborted => None,
    })
}

/// Whether a client's response is this outcome.
fn is_response_of(reply: &Outcome, outcome: &Outcome) -> bool {
    // With several partitions, the revision in the response to a lease command comes from a read barrier.
    let is_about_lease = matches!(reply.result, OutcomeResult::LeaseGrant(_) | OutcomeResult::LeaseRevoke);
    reply.result == outcome.result && (is_about_lease || reply.revision == outcome.revision)
}

/// Removes and returns the operation that produced an outcome: one that received it, or else one without a response.
/// Equal commands are interchangeable.
fn take(
    positions: &mut Vec<usize>,
    history: &[(Operation, Option<Moment>)],
    at: u64,
    is_same: impl Fn(&Outcome) -> bool,
) -> Option<usize> {
    let has_reply =
        |position: &usize| matches!(&history[*position].0.reply, ClientReply::Outcome(reply) if is_same(reply));
    let open =
        |position: &usize| history[*position].0.reply == ClientReply::Unknown && history[*position].0.called_at <= at;
    let found = positions.iter().position(has_reply).or_else(|| positions.iter().position(open))?;
    Some(positions.remove(found))
}

#[cfg(test)]
mod tests {
    use mvcc::{Put, PutResult};

    use super::*;

    fn put(revision: i64) -> (Bytes, Outcome) {
        let put = Put { key: revision.to_string().into(), ..Put::default() };
        let revision = Revision(revision);
        let outcome = Outcome { revision, result: OutcomeResult::Put(PutResult::default()) };
        (mvcc::stamp(&Command::Put(put).encode(), revision), outcome)
    }

    #[test]
    fn a_write_below_a_revision_that_was_read_is_found_at_once() {
        let mut settled = Settled::default();
        let add = |settled: &mut Settled, revision| {
            let (payload, outcome) = put(revision);
            settled.add(0, payload, outcome, &[])
        };
        assert_eq!(add(&mut settled, 5), Ok(()));
        assert_eq!(settled.read(Some(1), Revision(7)), Ok(()));
        assert_eq!(add(&mut settled, 8), Ok(()));
        assert!(settled.read(Some(1), Revision(8)).is_err(), "another node has applied more");
        assert_eq!(settled.read(Some(2), Revision(10)), Ok(()));
        assert!(add(&mut settled, 10).is_err());
    }

    #[test]
    fn the_log_shows_what_the_client_sent() {
        let (payload, outcome) = put(5);
        assert_eq!(unstamped(payload.clone()), unstamped(payload));
        let command = Command::Put(Put { key: "5".into(), ..Put::default() }).encode();
        assert_eq!(unstamped(put(5).0), (command.clone(), Some(outcome.revision)));
        assert_eq!(unstamped(command.clone()), (command, None));
    }
}

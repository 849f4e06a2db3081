//! The true outcome of every command, from the log: whether it was applied, and when the first node applied it.
//!
//! Clients often do not learn an outcome, and a history full of "unknown" allows too much. The simulator knows: a
//! command in the log was done by then, one that is not in the log was not done, and one that is there more often than
//! it was requested was done twice.
//!
//! It is also the ledger of settled revisions: once somebody has read a partition at a revision, no command at or below
//! it may still come there. That is judged when the read is served and when a command is first applied, so no client
//! has to be lucky.
//!
//! Invariant: there is one for each group. Commands are numbered from the start of the log, so a number means the same
//! command on every node.

use std::collections::{BTreeMap, BTreeSet};

use base::{Index, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, Outcome, OutcomeResult, Reject};
use txn::{Entry, TxnId};

use crate::groups::ByGroup;
use crate::history::{Asked, Operation, Told};
use crate::transactions::{Committed, Transactions};

/// A command that took effect.
struct Effect {
    /// World time at which the first node had applied it.
    at: u64,
    /// As its client sent it.
    payload: Bytes,
    /// The revision that the clock gave it.
    stamp: Option<Revision>,
    outcome: Outcome,
}

/// A lease that the store ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseEnd {
    pub(crate) id: LeaseId,
    /// The revision at which its keys went; that of the store if it had none.
    pub(crate) revision: Revision,
    /// When, in nanoseconds.
    pub(crate) moment: u64,
}

/// All that took effect, in order.
pub(crate) struct Settled {
    effects: Vec<Effect>,
    /// Leases that ended because their time was up, with the number of the command that did it.
    ends: Vec<(usize, LeaseEnd)>,
    /// Leases that are over, with keys left in other groups. Whether their time was up.
    closing: BTreeMap<LeaseId, bool>,
    /// How many commands there are up to an index, for every index at which a node has stood.
    counts: BTreeMap<Index, usize>,
    /// The greatest revision at which this group was read together with others.
    read_at: Revision,
    /// The transactions over several partitions that were committed here.
    committed: BTreeSet<TxnId>,
}

impl Default for Settled {
    fn default() -> Self {
        let counts = BTreeMap::from([(Index(0), 0)]);
        let (effects, ends, committed) = (Vec::new(), Vec::new(), BTreeSet::new());
        Self { effects, ends, closing: BTreeMap::new(), counts, read_at: Revision(0), committed }
    }
}

impl Settled {
    /// Number of the first command after `index`; none if no node has stood there.
    pub(crate) fn number_after(&self, index: Index) -> Option<usize> {
        self.counts.get(&index).copied()
    }

    /// Whether nobody has applied this command before.
    pub(crate) fn is_news(&self, number: Option<usize>) -> bool {
        number == Some(self.effects.len())
    }

    /// The next command was applied. An error if a read has shown that there would be none at its revision.
    pub(crate) fn add(&mut self, at: u64, payload: Bytes, outcome: Outcome) -> Result<(), String> {
        let (payload, stamp) = unstamped(payload);
        // Whoever says it again changes nothing.
        let committed = committed_by(&payload).filter(|(id, _)| self.committed.insert(*id));
        let stamp = stamp.or(committed.map(|(_, revision)| revision));
        self.effects.push(Effect { at, payload, stamp, outcome });
        match stamp.filter(|stamp| *stamp <= self.read_at) {
            Some(stamp) => {
                Err(format!("a command has revision {stamp}, and was not there when {} was read", self.read_at))
            }
            None => Ok(()),
        }
    }

    /// The state after so many commands is read at `revision`. An error if more will appear there.
    pub(crate) fn read(&mut self, number: Option<usize>, revision: Revision) -> Result<(), String> {
        self.read_at = self.read_at.max(revision);
        let rest = &self.effects[number.unwrap_or(self.effects.len())..];
        match rest.iter().filter_map(|effect| effect.stamp).find(|stamp| *stamp <= revision) {
            Some(stamp) => Err(format!("is read at revision {revision} without the command at {stamp}")),
            None => Ok(()),
        }
    }

    /// A lease is over, and its keys are to go in other groups; because its time was up, or not.
    pub(crate) fn closes(&mut self, id: LeaseId, is_expiry: bool) {
        self.closing.insert(id, is_expiry);
    }

    /// Whether a lease that is gone now ended because its time was up, with this command or before.
    pub(crate) fn has_expired(&mut self, id: LeaseId, is_expiry: bool) -> bool {
        self.closing.remove(&id).unwrap_or(is_expiry)
    }

    /// The command that was added last ended a lease.
    pub(crate) fn ended(&mut self, id: LeaseId, revision: Revision) {
        let end = LeaseEnd { id, revision, moment: 0 };
        self.ends.push((self.effects.len() - 1, end));
    }

    /// The command with this number ended a lease with its keys at this revision.
    pub(crate) fn ended_at(&mut self, id: LeaseId, revision: Revision) {
        if let Some((_, end)) = self.ends.iter_mut().rev().find(|(_, end)| end.id == id) {
            end.revision = revision;
        }
    }

    /// What the store ended, with the moments of it.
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

    /// Fills in the outcomes of this group's commands, and takes them off the list of what was asked for.
    fn resolve(
        &self,
        history: &mut [(Operation, Option<Moment>)],
        asked: &mut BTreeMap<Bytes, Vec<usize>>,
    ) -> Result<(), String> {
        let mut moment = 0;
        for Effect { at, payload, stamp, outcome } in &self.effects {
            match Command::decode(payload.clone()) {
                // The operator's or the leader's, and no client's.
                Ok(
                    Command::Member(_) | Command::ClusterVersion(_) | Command::ReserveRevisions(_) | Command::Rule(_),
                ) => continue,
                // It had no effect, and its procedure may have proposed it again.
                _ if stamp.is_some()
                    && matches!(outcome.result, OutcomeResult::Rejected(Reject::Moved | Reject::LeaseNotFound)) =>
                {
                    continue;
                }
                // Of these there is a ledger of its own.
                _ if outcome.result == OutcomeResult::Transaction => continue,
                // Every partition has one: what came of all together is the client's to know.
                Ok(Command::Compact(_)) if stamp.is_some() => {
                    asked.remove(payload);
                    continue;
                }
                _ => {}
            }
            // What is applied in one batch happened in its order.
            moment = (moment + 1).max(at * 1000);
            if matches!(outcome.result, OutcomeResult::LeaseExpire(_) | OutcomeResult::LeaseCheckpoint(_)) {
                // The leader's own doing.
                continue;
            }
            let places = asked.get_mut(payload).map(|places| take(places, history, *at, outcome));
            let Some(place) = places.flatten() else {
                return Err(format!("{outcome:?} at {at} is the outcome of a command nobody waits for any more"));
            };
            let (operation, known) = &mut history[place];
            if operation.told == Told::Unknown {
                operation.told = Told::Outcome(outcome.clone());
                // Any moment from the decision to this one would do: no read can tell them apart. But its revision may
                // be older than that, and others know greater ones by now.
                let since = if stamp.is_some() { operation.called_at * 1000 } else { moment };
                *known = Some((since, moment));
                // Nobody was told so on a connection, so no connection promises anything.
                operation.connection = u64::MAX - place as u64;
            }
        }
        Ok(())
    }
}

/// When an operation happened, in nanoseconds: not before the first, and not after the second.
pub(crate) type Moment = (u64, u64);

/// The history with all true outcomes. Operations whose client got no answer come with the time at which they happened.
/// An error if a command was done that no client requested, or more often than requested.
pub(crate) fn resolve(
    groups: &ByGroup<Settled>,
    transactions: &Transactions,
    history: &[Operation],
) -> Result<Vec<(Operation, Option<Moment>)>, String> {
    let mut history: Vec<_> = history.iter().map(|operation| (operation.clone(), None)).collect();
    let mut asked: BTreeMap<Bytes, Vec<usize>> = BTreeMap::new();
    for (place, (operation, _)) in history.iter().enumerate() {
        if let Asked::Write(command) = &operation.asked {
            asked.entry(command.encode()).or_default().push(place);
        }
    }
    groups.iter().try_for_each(|(_, settled)| settled.resolve(&mut history, &mut asked))?;
    for Committed { command, outcome, at } in transactions.committed()? {
        let places = asked.get_mut(&command.encode()).map(|places| take(places, &history, at, &outcome));
        let Some(place) = places.flatten() else {
            return Err(format!("{outcome:?} at {at} is the outcome of a transaction nobody waits for any more"));
        };
        let (operation, known) = &mut history[place];
        if operation.told == Told::Unknown {
            operation.told = Told::Outcome(outcome);
            *known = Some((operation.called_at * 1000, at * 1000));
            operation.connection = u64::MAX - place as u64;
        }
    }
    // The rest never happened, and the run is over.
    for place in asked.into_values().flatten() {
        let (operation, known) = &mut history[place];
        if operation.told == Told::Unknown {
            operation.told = Told::NotDone;
            *known = Some((operation.called_at * 1000, operation.called_at * 1000));
        }
    }
    Ok(history)
}

/// A command as its client sent it, and the revision that it got. Of a transaction over several partitions, this
/// one's part is what was sent.
pub(crate) fn unstamped(payload: Bytes) -> (Bytes, Option<Revision>) {
    match Command::decode(payload.clone()) {
        Ok(Command::Stamped(stamped)) => match stamped.command {
            Command::Transaction(entry) => match *entry {
                Entry::Prepare(part) => (part.operations, Some(stamped.revision)),
                entry => (Command::Transaction(Box::new(entry)).encode(), Some(stamped.revision)),
            },
            command => (command.encode(), Some(stamped.revision)),
        },
        // Encoding it again drops the number of rules that it was routed by.
        Ok(command) => (command.encode(), None),
        Err(_) => (payload, None),
    }
}

/// The transaction that is committed by this command, and its revision.
fn committed_by(payload: &Bytes) -> Option<(TxnId, Revision)> {
    match Command::decode(payload.clone()) {
        Ok(Command::Transaction(entry)) => match *entry {
            Entry::Finish(txn, txn::Outcome::Committed { revision, .. }) => Some((txn.id, revision)),
            _ => None,
        },
        _ => None,
    }
}

/// Takes the operation that this effect belongs to off the list: the one that was told so, or one of those that were
/// told nothing. Equal commands are worth the same, so any of them will do.
fn take(places: &mut Vec<usize>, history: &[(Operation, Option<Moment>)], at: u64, outcome: &Outcome) -> Option<usize> {
    // With several partitions, the revision in the response to a lease command comes from a read barrier.
    let is_about_lease = matches!(outcome.result, OutcomeResult::LeaseGrant(_) | OutcomeResult::LeaseRevoke);
    let is_same =
        |told: &Outcome| told.result == outcome.result && (is_about_lease || told.revision == outcome.revision);
    let told = |place: &usize| matches!(&history[*place].0.told, Told::Outcome(told) if is_same(told));
    let open = |place: &usize| history[*place].0.told == Told::Unknown && history[*place].0.called_at <= at;
    let found = places.iter().position(told).or_else(|| places.iter().position(open))?;
    Some(places.remove(found))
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
    fn what_appears_below_a_revision_that_was_read_is_found_at_once() {
        let mut settled = Settled::default();
        let add = |settled: &mut Settled, revision| {
            let (payload, outcome) = put(revision);
            settled.add(0, payload, outcome)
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

//! The durability ledger: the log records that each node has written and synced, tracked independently of the code
//! under test. Every promise in a message is checked against it.
//!
//! Invariant: a promise is checked when it is sent, so a premature promise is detected without a crash at the right
//! moment.

use std::collections::{BTreeMap, VecDeque};

use base::{Ballot, GroupId, Index, Lsn};
use kernel::{Body, Entry, EntryKind, Message, Position, Record, Recovered};

use crate::trace::hash_bytes;

/// An entry without its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EntryKey {
    pub(crate) stamp: Ballot,
    pub(crate) origin: Ballot,
    pub(crate) kind: EntryKind,
    payload: u64,
}

impl EntryKey {
    pub(crate) fn of(entry: &Entry) -> Self {
        let Entry { stamp, origin, kind, ref payload, .. } = *entry;
        Self { stamp, origin, kind, payload: hash_bytes(payload) }
    }

    /// Whether both are the same proposal, possibly accepted in different ballots.
    pub(crate) fn same_value(&self, other: &Self) -> bool {
        (self.origin, self.kind, self.payload) == (other.origin, other.kind, other.payload)
    }
}

/// A record without payloads.
#[derive(Clone, Debug)]
enum Change {
    HardState { promised: Ballot, accepted: Ballot },
    Append { first: Index, keys: Vec<EntryKey> },
    Truncate { from: Index },
    Compact { base: Position, keep_suffix: bool },
}

impl Change {
    fn of(record: &Record) -> Option<Self> {
        Some(match record {
            Record::HardState { promised, accepted, .. } => {
                Self::HardState { promised: *promised, accepted: *accepted }
            }
            Record::Append(entries) => {
                Self::Append { first: entries.first()?.index, keys: entries.iter().map(EntryKey::of).collect() }
            }
            Record::Truncate { from } => Self::Truncate { from: *from },
            Record::Compact { base, keep_suffix } => Self::Compact { base: *base, keep_suffix: *keep_suffix },
        })
    }
}

/// A replica's log and promises, reconstructed from its records.
#[derive(Clone, Default, Debug)]
pub(crate) struct ShadowLog {
    pub(crate) promised: Ballot,
    accepted: Ballot,
    base: Position,
    /// From the index after the base on.
    entries: VecDeque<EntryKey>,
}

impl ShadowLog {
    pub(crate) fn base(&self) -> Index {
        self.base.index
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.base.index.0 + self.entries.len() as u64)
    }

    pub(crate) fn get(&self, index: Index) -> Option<&EntryKey> {
        self.entries.get(usize::try_from(index.0.checked_sub(self.base.index.0 + 1)?).ok()?)
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::HardState { promised, accepted } => (self.promised, self.accepted) = (*promised, *accepted),
            Change::Append { first, keys } => {
                for (key, index) in keys.iter().zip(first.0..) {
                    let at = (index - self.base.index.0 - 1) as usize;
                    if at < self.entries.len() { self.entries[at] = *key } else { self.entries.push_back(*key) }
                }
            }
            Change::Truncate { from } => {
                self.entries.truncate((from.0 - self.base.index.0 - 1) as usize);
            }
            Change::Compact { base, keep_suffix } => {
                let gone = (base.index.0 - self.base.index.0) as usize;
                if *keep_suffix {
                    drop(self.entries.drain(..gone.min(self.entries.len())))
                } else {
                    self.entries.clear()
                }
                self.base = *base;
            }
        }
    }

    /// The change that recovery makes when the state machine is at `mark`: it resets a log that does not reach the mark
    /// or has a different history there. A log with damage begins at the mark.
    fn connection(&self, mark: Position, is_damaged: bool) -> Option<Change> {
        let connects = mark.index == self.base.index || self.get(mark.index).is_some_and(|key| key.stamp >= mark.stamp);
        (!connects || is_damaged).then_some(Change::Compact { base: mark, keep_suffix: connects })
    }

    /// Describes how a recovered state differs from this one.
    fn difference(&self, found: &Recovered) -> Option<String> {
        if (found.promised, found.accepted) != (self.promised, self.accepted) {
            return Some(format!("promise {} became {}", self.promised, found.promised));
        }
        if (found.base, found.last) != (self.base, self.last()) {
            let (base, last) = (self.base.index, self.last());
            return Some(format!("log {base}..={last} became {}..={}", found.base.index, found.last));
        }
        let wrong = found.entries.iter().find(|entry| self.get(entry.index) != Some(&EntryKey::of(entry)));
        wrong.map(|entry| format!("entry {} differs", entry.index))
    }
}

/// Before the first entry.
const START: Position = Position { index: Index(0), stamp: Ballot::ZERO };

/// The log of a group without records.
static NOTHING: ShadowLog =
    ShadowLog { promised: Ballot::ZERO, accepted: Ballot::ZERO, base: START, entries: VecDeque::new() };

/// The logs of a node's groups.
#[derive(Clone, Default)]
struct Logs(BTreeMap<GroupId, ShadowLog>);

impl Logs {
    fn of(&self, group: GroupId) -> &ShadowLog {
        self.0.get(&group).unwrap_or(&NOTHING)
    }

    fn apply(&mut self, changes: &[(GroupId, Change)]) {
        for (group, change) in changes {
            self.0.entry(*group).or_default().apply(change);
        }
    }

    /// The changes that recovery makes to the logs, given these state machines.
    fn connections(&self, found: &BTreeMap<GroupId, Recovered>, is_damaged: bool) -> Vec<(GroupId, Change)> {
        let connection = |(group, found): (&GroupId, &Recovered)| {
            Some((*group, self.of(*group).connection(found.mark.position, is_damaged)?))
        };
        found.iter().filter_map(connection).collect()
    }

    /// Describes how a recovered state differs from this one.
    fn difference(&self, found: &BTreeMap<GroupId, Recovered>) -> Option<String> {
        let difference = |(group, found): (&GroupId, &Recovered)| {
            let difference = self.of(*group).difference(found)?;
            Some(format!("{group}: {difference}"))
        };
        found.iter().find_map(difference)
    }
}

/// One node's ledger.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    appended: Logs,
    durable: Logs,
    pending: VecDeque<(Lsn, Vec<(GroupId, Change)>)>,
}

impl Ledger {
    /// Everything handed to the log of a group.
    pub(crate) fn appended(&self, group: GroupId) -> &ShadowLog {
        self.appended.of(group)
    }

    /// The synced part of a group's log.
    pub(crate) fn durable(&self, group: GroupId) -> &ShadowLog {
        self.durable.of(group)
    }

    /// Records a batch that was submitted to the log. Returns its numbers of truncations and compactions.
    pub(crate) fn issue(&mut self, lsn: Lsn, batch: &[(GroupId, Vec<Record>)]) -> (u64, u64) {
        let records = batch.iter().flat_map(|(group, records)| records.iter().map(move |record| (*group, record)));
        let changes: Vec<_> = records.filter_map(|(group, record)| Some((group, Change::of(record)?))).collect();
        let (mut cut, mut compacted) = (0, 0);
        for (_, change) in &changes {
            cut += u64::from(matches!(change, Change::Truncate { .. }));
            compacted += u64::from(matches!(change, Change::Compact { .. }));
        }
        self.appended.apply(&changes);
        self.pending.push_back((lsn, changes));
        (cut, compacted)
    }

    /// Records that everything up to `lsn` is synced.
    pub(crate) fn synced(&mut self, lsn: Lsn) {
        while let Some((_, changes)) = self.pending.pop_front_if(|(pending, _)| *pending <= lsn) {
            self.durable.apply(&changes);
        }
    }

    /// Records that the log of a group is durably replaced by these records.
    pub(crate) fn restart(&mut self, group: GroupId, records: &[Record]) {
        let changes: Vec<_> = records.iter().filter_map(|record| Some((group, Change::of(record)?))).collect();
        for logs in [&mut self.appended, &mut self.durable] {
            logs.0.remove(&group);
            logs.apply(&changes);
        }
        self.pending.iter_mut().for_each(|(_, changes)| changes.retain(|(of, _)| *of != group));
    }

    /// Checks a recovered state. It must be the synced state plus a prefix of the pending batches, each complete with
    /// the records of all groups.
    pub(crate) fn recovered(&mut self, found: &BTreeMap<GroupId, Recovered>, is_damaged: bool) -> Result<(), String> {
        let mut candidate = self.durable.clone();
        let mut pending = std::mem::take(&mut self.pending);
        let mut first_difference = None;
        loop {
            let mut connected = candidate.clone();
            let connections = candidate.connections(found, is_damaged);
            connected.apply(&connections);
            match connected.difference(found) {
                None => {
                    self.durable = candidate;
                    self.appended = connected;
                    // Staged by the start, durable with the first sync.
                    self.pending.extend(Some((Lsn(0), connections)).filter(|(_, changes)| !changes.is_empty()));
                    return Ok(());
                }
                Some(difference) => drop(first_difference.get_or_insert(difference)),
            }
            let Some((_, changes)) = pending.pop_front() else { break };
            candidate.apply(&changes);
        }
        Err(first_difference.unwrap_or_default())
    }

    /// Checks that the state recovered from a crashed copy of the disk is the synced state.
    pub(crate) fn audit(&self, found: &BTreeMap<GroupId, Recovered>) -> Result<(), String> {
        let mut durable = self.durable.clone();
        durable.apply(&durable.connections(found, false));
        durable.difference(found).map_or(Ok(()), Err)
    }

    /// Whether the node holds this entry durably.
    pub(crate) fn holds(&self, group: GroupId, index: Index, key: &EntryKey, checkpoint: Index) -> bool {
        let durable = self.durable(group);
        index <= checkpoint || index <= durable.base() || durable.get(index).is_some_and(|held| held.same_value(key))
    }

    /// Checks that what this message promises is on disk. `checkpoint` is the engine's durable index for the group.
    /// Returns whether the message promises anything.
    pub(crate) fn check(&self, message: &Message, checkpoint: Index) -> Result<bool, String> {
        let (durable, appended) = (self.durable(message.group), self.appended(message.group));
        let promised = |ballot: Ballot| match durable.promised >= ballot {
            true => Ok(true),
            false => Err(format!("promises {ballot}, but only {} is synced", durable.promised)),
        };
        match &message.body {
            Body::Elect { .. } => promised(message.ballot),
            Body::ElectReply { granted: true, .. } => promised(message.ballot),
            Body::ElectReply { granted: false, promised: reported, .. } => promised(*reported),
            Body::AppendReply { ok: true, matched, .. } => {
                promised(message.ballot)?;
                if *matched > durable.last().max(checkpoint) {
                    return Err(format!("acknowledges {matched}, but only {} is synced", durable.last()));
                }
                // An entry that a later leader has written at this index is not part of the acknowledgement.
                let (synced, written) = (durable.get(*matched), appended.get(*matched));
                let is_meant = written.is_some_and(|written| written.stamp <= message.ballot);
                if *matched > checkpoint && synced.is_some() && is_meant && synced != written {
                    return Err(format!("acknowledges entry {matched}, but an older one is synced there"));
                }
                Ok(true)
            }
            Body::SnapshotInstalled { position } if position.index > checkpoint => {
                Err(format!("has installed {}, but the engine's checkpoint is at {checkpoint}", position.index))
            }
            Body::SnapshotInstalled { .. } => Ok(true),
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::FetchLog { .. }
            | Body::FetchLogReply { .. }
            | Body::Append { .. }
            | Body::AppendReply { ok: false, .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TimeoutNow { .. }
            | Body::FetchMark { .. }
            | Body::FetchMarkReply { .. }
            | Body::Reminder { .. }
            | Body::Removed { .. } => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::{NodeId, ReplicaId};
    use bytes::Bytes;
    use kernel::{Entries, Mark, Protocol, Suffix};

    use super::*;

    const BALLOT: Ballot = Ballot::new(1, NodeId(1));
    const GROUP: GroupId = GroupId(0);

    fn entry(index: u64) -> Entry {
        let payload = Bytes::from(index.to_string());
        Entry { index: Index(index), stamp: BALLOT, origin: BALLOT, kind: EntryKind::Command, payload }
    }

    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        let hard = Record::HardState { promised: BALLOT, accepted: Ballot::ZERO, commit: Index(0) };
        ledger.issue(Lsn(1), &[(GROUP, vec![hard, Record::Append(vec![entry(1), entry(2)].into())])]);
        ledger.synced(Lsn(1));
        ledger.issue(Lsn(2), &[(GROUP, vec![Record::Append(vec![entry(3)].into())])]);
        ledger
    }

    fn acknowledgement(matched: u64) -> Message {
        let (hint, promised) = (Position::default(), BALLOT);
        let body = Body::AppendReply { ok: true, matched: Index(matched), hint, promised, confirm_seq: 1, priority: 0 };
        let (from, to) = (ReplicaId(1), ReplicaId(2));
        Message { group: GROUP, protocol: Protocol::Raft, from, to, ballot: BALLOT, body }
    }

    fn recovered(last: u64) -> BTreeMap<GroupId, Recovered> {
        let entries = (1..=last).map(entry).collect();
        let found =
            Recovered { promised: BALLOT, entries, last: Index(last), mark: Mark::default(), ..Recovered::default() };
        BTreeMap::from([(GROUP, found)])
    }

    #[test]
    fn an_acknowledgement_before_the_sync_is_found() {
        let mut ledger = ledger();
        assert_eq!(ledger.check(&acknowledgement(2), Index(0)), Ok(true));
        assert!(ledger.check(&acknowledgement(3), Index(0)).is_err());
        ledger.synced(Lsn(2));
        assert_eq!(ledger.check(&acknowledgement(3), Index(0)), Ok(true));
    }

    #[test]
    fn writes_of_a_later_leader_do_not_invalidate_an_acknowledgement() {
        let mut ledger = ledger();
        let overwrite = |stamp| vec![(GROUP, vec![Record::Append(vec![Entry { stamp, ..entry(2) }].into())])];
        ledger.issue(Lsn(3), &overwrite(Ballot::new(2, NodeId(2))));
        assert_eq!(ledger.check(&acknowledgement(2), Index(0)), Ok(true));
        let mut ledger = self::ledger();
        ledger.issue(Lsn(3), &overwrite(Ballot::new(1, NodeId(0))));
        assert!(ledger.check(&acknowledgement(2), Index(0)).is_err(), "this leader's entry is not synced");
    }

    #[test]
    fn a_vote_before_the_sync_is_found() {
        let body = Body::ElectReply {
            granted: true,
            promised: Ballot::new(2, NodeId(2)),
            accepted: Ballot::ZERO,
            commit: Index(0),
            last: Position::default(),
            suffix: Suffix { from: Index(0), entries: Entries::default() }.into(),
        };
        let vote = Message { ballot: Ballot::new(2, NodeId(2)), body, ..acknowledgement(0) };
        assert!(ledger().check(&vote, Index(0)).is_err());
    }

    /// A batch holds records of several groups, and recovery must find all or none of them.
    #[test]
    fn half_a_batch_is_found() {
        let other = GroupId(1);
        let both = || {
            let mut ledger = ledger();
            ledger.synced(Lsn(2));
            let append = |entry| vec![Record::Append(vec![entry].into())];
            ledger.issue(Lsn(3), &[(GROUP, append(entry(4))), (other, append(entry(1)))]);
            ledger
        };
        let with = |last, of_other| {
            let entries = (1..=of_other).map(entry).collect();
            let found = Recovered { entries, last: Index(of_other), ..Recovered::default() };
            BTreeMap::from([(GROUP, recovered(last).remove(&GROUP).expect("the group")), (other, found)])
        };
        assert!(both().recovered(&with(3, 0), false).is_ok());
        assert!(both().recovered(&with(4, 1), false).is_ok());
        assert!(both().recovered(&with(4, 0), false).is_err());
        assert!(both().recovered(&with(3, 1), false).is_err());
    }

    #[test]
    fn a_start_may_find_more_than_was_synced_and_never_less() {
        assert!(ledger().recovered(&recovered(2), false).is_ok());
        assert!(ledger().recovered(&recovered(3), false).is_ok());
        assert!(ledger().recovered(&recovered(1), false).is_err());
        let mut other = recovered(2);
        other.get_mut(&GROUP).expect("the group").entries[1].payload = Bytes::from_static(b"other");
        assert!(ledger().recovered(&other, false).is_err());
        assert!(ledger().audit(&recovered(2)).is_ok());
        assert!(ledger().audit(&recovered(1)).is_err());
    }
}

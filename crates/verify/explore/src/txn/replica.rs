//! The state machine of one partition, with the invariants that every entry must preserve.
//!
//! | | invariant |
//! |---|---|
//! | Q4 | what a read has returned at a revision never changes |
//! | Q6 | a reopened state machine equals the running one, and the reported records equal the stored ones |
//! | Q7 | a drained source of a split changes no more |

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, Revision};
use mvcc::{Command, Joined, KeyValue, LeaseStep, RangeRequest, View};
use txn::{Entry, Memory, OpenWrites, Record, Span, TxnId};

use super::requests::{KEYS, attach, copy_in, index_of};
use crate::split::store::{Applied, Store, fault};

#[derive(Clone, Hash)]
pub(super) struct Replica {
    group: GroupId,
    pub(super) store: Store,
    /// The records, as the state machine has reported them, and the stored decision records.
    pub(super) known: Memory<()>,
    /// The revisions that it has reported as applied.
    pub(super) revisions: Vec<Revision>,
    /// The last read of each key, and that of the range with both.
    reads: [Option<Read>; 3],
}

#[derive(Clone, Hash)]
struct Read {
    /// The highest revision at which it was permitted.
    revision: Revision,
    /// The `mod_revision` of each pair.
    found: Vec<Revision>,
}

impl Replica {
    pub(super) fn new(group: GroupId) -> Self {
        let store = initial_store(&[group]);
        Self { group, store, known: Memory::default(), revisions: Vec::new(), reads: Default::default() }
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.known.records.values().filter(|record| record.outcome().is_none())
    }

    /// The transactions that it may forget: those with a closed record, or with only a decision record.
    pub(super) fn retained(&self) -> impl Iterator<Item = TxnId> {
        let closed = self.known.records.iter().filter(|(_, record)| record.outcome().is_some()).map(|(id, _)| id);
        closed.chain(self.known.decisions.keys().filter(|id| !self.known.records.contains_key(id))).copied()
    }

    pub(super) fn apply(&mut self, command: &Command) -> Result<Applied, String> {
        let drained = self.store.state().split.final_revision();
        let copied = drained.map(|revision| pairs_at(&self.store, revision)).transpose()?;
        let applied = self.store.apply_all(std::slice::from_ref(command))?;
        if matches!(command, Command::Compact(_)) {
            self.store.sweep()?;
        }
        self.revisions.extend(&applied.revisions);
        for step in &applied.steps {
            self.known.floor = step.floor;
            let records = step.advanced.iter().chain(&step.record);
            self.known.records.extend(records.map(|record| (record.txn.id, Arc::clone(record))));
            if let Entry::Forget(ids) = &step.entry {
                self.known.records.retain(|id, record| !ids.contains(id) || record.outcome().is_none());
            }
        }
        if let Some(copied) = copied
            && copied != pairs_at(&self.store, self.store.state().newest())?
        {
            return Err(format!("Q7: {} differs from what its targets have copied: {copied:?}", self.group));
        }
        self.check_reads()?;
        let stored = mvcc::txn_records(&*self.store.view()).map_err(fault)?;
        self.known.decisions = stored.decisions.into_iter().map(|decision| (decision.txn.id, decision)).collect();
        self.check_memory(&stored.records)?;
        Ok(applied)
    }

    fn check_memory(&self, stored: &[Record]) -> Result<(), String> {
        if !stored.iter().eq(self.known.records.values().map(|record| &**record)) {
            return Err(format!("Q6: {} stores {stored:?}, and has reported {:?}", self.group, self.known.records));
        }
        if !self.store.equals_reopened()? {
            return Err(format!("Q6: the state machine of {} differs after a restart", self.group));
        }
        Ok(())
    }

    /// Repeats the last read of each span, and reads it at the highest revision at which that need not wait.
    fn check_reads(&mut self) -> Result<(), String> {
        let state = self.store.state();
        let [first, second] = KEYS[index_of(self.group)];
        let spans = [Span::Key(first.into()), Span::Key(second.into()), Span::Range(first.into(), None)];
        // Most reads are at the same revision.
        let mut pairs = BTreeMap::new();
        for (nth, span) in spans.iter().enumerate() {
            let mut read = |revision| -> Result<Vec<_>, String> {
                let all = match pairs.entry(revision) {
                    MapEntry::Occupied(known) => known.into_mut(),
                    MapEntry::Vacant(unknown) => unknown.insert(pairs_at(&self.store, revision)?),
                };
                Ok(all
                    .iter()
                    .filter(|kv| span.overlaps(&Span::Key(kv.key.clone())))
                    .map(|kv| kv.mod_revision)
                    .collect())
            };
            let last = self.reads[nth].as_ref().filter(|last| last.revision >= state.compacted);
            if let Some(Read { revision, found }) = last
                && read(*revision)? != *found
            {
                return Err(format!("Q4: {span:?} has changed at or below {revision}, where it was read"));
            }
            let is_permitted = |revision: &Revision| {
                let writes = OpenWrites::of_records(*revision, self.open().map(|record| &**record));
                !writes.overlaps(std::slice::from_ref(span))
            };
            let lowest = last.map_or(state.revision.0, |last| last.revision.0 + 1);
            if let Some(revision) = (lowest..=state.newest().0).rev().map(Revision).find(is_permitted) {
                self.reads[nth] = Some(Read { revision, found: read(revision)? });
            }
        }
        Ok(())
    }
}

/// A store with the first keys and the leases of these partitions.
pub(super) fn initial_store(groups: &[GroupId]) -> Store {
    let mut commands = vec![Command::ClusterVersion(ClusterVersion::LATEST)];
    for &group in groups {
        commands.push(Command::LeaseStep(LeaseStep::Copy(vec![copy_in(group)])));
        commands.push(stamped(Command::Put(attach(KEYS[index_of(group)][0], "0")), Revision(group.0 as i64 + 1)));
    }
    let mut store = Store::new(groups[0]);
    store.apply_all(&commands).expect("a new store accepts these commands");
    store
}

pub(super) fn stamped(command: Command, revision: Revision) -> Command {
    Command::Stamped(Box::new(mvcc::Stamped { revision, rules: 0, command }))
}

pub(super) fn pairs_at(store: &Store, revision: Revision) -> Result<Vec<KeyValue>, String> {
    pairs(&Joined::new(vec![mvcc::without_split(store.view()).map_err(fault)?], revision).map_err(fault)?)
}

pub(super) fn pairs(view: &dyn View) -> Result<Vec<KeyValue>, String> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    Ok(mvcc::range(view, &all).map_err(fault)?.result.kvs)
}

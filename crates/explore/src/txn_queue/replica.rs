//! The state machine of one partition, with the invariants that every entry must preserve.
//!
//! | | invariant |
//! |---|---|
//! | Q4 | what a read has returned at a revision never changes |
//! | Q6 | a reopened state machine equals the running one, and the reported records equal the stored ones |
//! | Q7 | a drained source of a split changes no more |

use std::sync::Arc;

use base::{ClusterVersion, GroupId, Revision};
use mvcc::{Command, Joined, KeyValue, LeaseStep, RangeRequest, View};
use txn::{Entry, Memory, OpenWrites, Record, Span};

use super::requests::{KEYS, attach, copy_in, index_of};
use crate::split::store::{Applied, Store, fault};

#[derive(Clone, Hash)]
pub(super) struct Replica {
    group: GroupId,
    pub(super) store: Store,
    /// The records, as the state machine has reported them.
    pub(super) known: Memory<()>,
    /// The revisions that it has reported as applied.
    pub(super) revisions: Vec<Revision>,
    /// For each key, the highest revision at which a read was permitted, and the `mod_revision` that it found.
    reads: [Option<(Revision, Option<Revision>)>; 2],
}

impl Replica {
    pub(super) fn new(group: GroupId) -> Self {
        let store = initial_store(&[group]);
        Self { group, store, known: Memory::default(), revisions: Vec::new(), reads: [None; 2] }
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.known.records.values().filter(|record| record.outcome().is_none())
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
                self.known.records.retain(|id, _| !ids.contains(id));
            }
        }
        if let Some(copied) = copied
            && copied != pairs_at(&self.store, self.store.state().newest())?
        {
            return Err(format!("Q7: {} differs from what its targets have copied: {copied:?}", self.group));
        }
        self.check_reads()?;
        self.check_memory()?;
        Ok(applied)
    }

    fn check_memory(&self) -> Result<(), String> {
        let stored = mvcc::txn_records(&*self.store.view()).map_err(fault)?.records;
        if !stored.iter().eq(self.known.records.values().map(|record| &**record)) {
            return Err(format!("Q6: {} stores {stored:?}, and has reported {:?}", self.group, self.known.records));
        }
        if !self.store.equals_reopened()? {
            return Err(format!("Q6: the state machine of {} differs after a restart", self.group));
        }
        Ok(())
    }

    /// Repeats the last read of each key, and reads it at the highest revision at which that need not wait.
    fn check_reads(&mut self) -> Result<(), String> {
        let state = self.store.state();
        for (nth, key) in KEYS[index_of(self.group)].into_iter().enumerate() {
            let read = |revision| -> Result<_, String> {
                Ok(pairs_at(&self.store, revision)?.iter().find(|kv| kv.key == key).map(|kv| kv.mod_revision))
            };
            let last = self.reads[nth].filter(|(revision, _)| *revision >= state.compacted);
            if let Some((revision, found)) = last
                && read(revision)? != found
            {
                return Err(format!("Q4: {key} has changed at or below {revision}, where it was read"));
            }
            let is_permitted = |revision: &Revision| {
                let writes = OpenWrites::of_records(*revision, self.open().map(|record| &**record));
                !writes.overlaps(&[Span::Key(key.into())])
            };
            let lowest = last.map_or(state.revision.0, |(revision, _)| revision.0 + 1);
            if let Some(revision) = (lowest..=state.newest().0).rev().map(Revision).find(is_permitted) {
                self.reads[nth] = Some((revision, read(revision)?));
            }
        }
        Ok(())
    }
}

/// A store with the first keys and the leases of these partitions.
pub(super) fn initial_store(groups: &[GroupId]) -> Store {
    let mut commands = vec![Command::ClusterVersion(ClusterVersion::ORDERED_TRANSACTIONS)];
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

//! The store that an import copies, with random writes, and the comparison of a copy with it.
//!
//! Invariant: the source is never compacted and never reuses the ID of a lease, so it can be read at every revision.

use base::{LeaseId, Prng, Revision};
use bytes::Bytes;
use mvcc::read::hash::hash_versions;
use mvcc::{
    Change, Command, DeleteRange, Engine as _, EventBudget, EventQuery, ImportBatcher, ImportChanges, ImportCursor,
    ImportLeases, KeyValue, LeaseGrant, LeaseRevoke, Machine, MemEngine, Op, Put, RangeRequest, ReadError, Span, Txn,
    View,
};

use crate::random::{between, percent};

const KEYS: u64 = 24;
/// Keys are attached to the leases that were granted last, of which there are this many.
const RECENT_LEASES: u64 = 4;
/// The revisions at which hashes are compared are this many changes apart. Each hash covers the history before it.
const HASH_INTERVAL: usize = 16;

/// A single store outside the simulated cluster.
pub(crate) struct Source {
    engine: MemEngine,
    machine: Machine,
    /// The number of leases that were granted, which is also the last ID.
    granted: u64,
}

impl Source {
    pub(crate) fn new() -> Self {
        let engine = MemEngine::new();
        Self { machine: Machine::open(&engine).expect("an empty store opens"), engine, granted: 0 }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.machine.state().revision
    }

    /// The ID of a lease that may exist, may have been revoked, or may never have been granted.
    pub(crate) fn some_lease(&self, prng: &mut Prng) -> LeaseId {
        LeaseId(self.granted.saturating_sub(prng.below(RECENT_LEASES)).max(1) as i64)
    }

    /// Executes a random command.
    pub(crate) fn write(&mut self, prng: &mut Prng) {
        let key = |number: u64| Bytes::from(format!("source/{:02}", number % KEYS));
        let (first, value) = (prng.below(KEYS), Bytes::from(self.revision().to_string()));
        let lease = if percent(prng, 50) { self.some_lease(prng) } else { LeaseId(0) };
        let put = |number| Put { key: key(number), value: value.clone(), lease, ..Put::default() };
        let command = match prng.below(20) {
            0..8 => Command::Put(put(first)),
            8..14 => {
                let success = (first..first + between(prng, 2, 8)).map(put).map(Op::Put).collect();
                Command::Txn(Txn { success, ..Txn::default() })
            }
            14..16 => Command::DeleteRange(DeleteRange { key: key(first), range_end: key(first + 6), prev_kv: false }),
            16..19 => {
                self.granted += 1;
                Command::LeaseGrant(LeaseGrant { id: LeaseId(self.granted as i64), ttl_s: between(prng, 3, 6) as i64 })
            }
            _ => Command::LeaseRevoke(LeaseRevoke { id: self.some_lease(prng) }),
        };
        let mut apply = self.machine.begin(self.engine.view()).expect("the engine in memory is intact");
        apply.execute(&command, false).expect("the engine in memory is intact");
        self.engine.write(apply.finish(Bytes::new()).0).expect("the engine in memory accepts every write");
    }

    /// The next batch for a store with this cursor, unless it has everything.
    pub(crate) fn changes(&self, cursor: ImportCursor, events_max: usize) -> Option<ImportChanges> {
        let mut batcher = ImportBatcher::new(cursor).with_events_max(events_max);
        let history = history(&*self.engine.view(), Revision(cursor.revision.0 + 1)).expect("nothing is compacted");
        let full = history.into_iter().flat_map(|change| change.events).find_map(|event| batcher.push(event.into()));
        batcher.complete(self.revision());
        full.or_else(|| batcher.take())
    }

    /// The leases that exist, and those that were revoked.
    pub(crate) fn leases(&self) -> ImportLeases {
        let stored = mvcc::leases(&*self.engine.view()).expect("the engine in memory is intact");
        let is_revoked = |id: &LeaseId| stored.iter().all(|lease| lease.id != *id);
        let removed = (1..=self.granted as i64).map(LeaseId).filter(is_revoked).collect();
        ImportLeases {
            leases: stored.iter().map(|lease| LeaseGrant { id: lease.id, ttl_s: lease.ttl_s }).collect(),
            removed,
        }
    }

    /// A request for all keys that the source writes.
    pub(crate) fn all_keys() -> RangeRequest {
        RangeRequest { key: "source/".into(), range_end: "source0".into(), ..RangeRequest::default() }
    }

    /// Checks the pairs that a copy has returned at a revision.
    pub(crate) fn check_pairs(&self, revision: Revision, pairs: &[KeyValue]) -> Result<(), String> {
        let expected = mvcc::range(&*self.engine.view(), &RangeRequest { revision, ..Self::all_keys() });
        match expected.map(|response| response.result.kvs) {
            Ok(expected) if expected == pairs => Ok(()),
            expected => Err(format!("a read at revision {revision} returns {pairs:?}, and the source {expected:?}")),
        }
    }

    /// Checks the events and hashes of a copy from its compaction floor up to revision `end`.
    pub(crate) fn check_history(&self, copy: &dyn View, end: Revision) -> Result<(), String> {
        let compared = compare_histories(copy, &*self.engine.view(), end);
        compared.unwrap_or_else(|error| Err(format!("the imported history cannot be read: {error}")))
    }
}

/// Compares the events and hashes of a copy with those of its source, from the copy's floor up to revision `end`.
pub(crate) fn compare_histories(
    copy: &dyn View,
    source: &dyn View,
    end: Revision,
) -> Result<Result<(), String>, ReadError> {
    let floor = mvcc::state(copy)?.compacted;
    let comparable = |view: &dyn View| {
        let mut changes = history(view, floor)?;
        changes.retain(|change| change.revision <= end);
        // Partitions do not keep the order of keys within a revision.
        changes.iter_mut().for_each(|change| change.events.sort_by_key(|event| event.kv.key.clone()));
        Ok::<_, ReadError>(changes.into_iter().map(Some).chain([None]))
    };
    if let Some((found, expected)) = comparable(copy)?.zip(comparable(source)?).find(|(a, b)| a != b) {
        return Ok(Err(format!("the copy has {found:?} where the source has {expected:?}")));
    }
    // Revisions from the oracle have gaps, so those of the events are taken.
    let changed = history(source, floor)?.into_iter().map(|change| change.revision).filter(|revision| *revision <= end);
    for revision in changed.chain([end]).rev().step_by(HASH_INTERVAL) {
        if hash_versions(copy, floor, revision)? != hash_versions(source, floor, revision)? {
            return Ok(Err(format!("the copy and the source have different hashes at revision {revision}")));
        }
    }
    Ok(Ok(()))
}

/// All changes from a revision on.
pub(crate) fn history(view: &dyn View, from: Revision) -> Result<Vec<Change>, ReadError> {
    let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
    Ok(mvcc::events(view, &EventQuery { span: Span::all(), from, prev_kv: false }, budget)?.changes)
}

//! One copy of the prefix: a store that imports for ever (decision 0025), and the watch hubs on it.
//!
//! A reload makes a new copy with new hubs, because its revisions need not continue those of the old one.
//!
//! Invariant: changes reach the journal before readers see them. The files exist as long as any reader has the store.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use base::{Fault, GroupId, Revision, limits};
use bytes::Bytes;
use member::clock;
use member::shared::feed::SharedFeed;
use member::timers::Timers;
use member::watch::{CountLimit, LocalHub, Partitions, PendingBarrier, Publisher};
use mvcc::{
    Apply, Change, Command, Compact, Engine as _, EventCache, Import, ImportChanges, ImportCursor, Machine, Outcome,
    OutcomeResult, ReadError, Span, State, View,
};
use parking_lot::Mutex;
use storage::disk::create_directories;
use storage::{EngineOptions, LsmEngine};
use tokio::sync::watch;
use tracing::warn;
use watch_hub::Source;

use crate::journal::{Entry, Journal};

const ENGINE: &str = "engine";
/// A copy has no log position; its cursor has that role.
const MARK: Bytes = Bytes::from_static(b"edge");

/// The rows of a copy.
pub(crate) struct Store {
    pub(crate) engine: LsmEngine,
    /// The revisions of one copy say nothing about the age of the next one's, so each has its own.
    pub(crate) timers: Timers,
    writer: Mutex<Writer>,
    event_cache: EventCache,
    /// Dropped after the engine.
    files: Files,
}

struct Writer {
    machine: Machine,
    /// `None` while the store is loaded or replayed.
    journal: Option<Journal>,
    confirmed: Option<(Revision, u64)>,
}

/// The directory of a store, which is removed with it unless it is the current copy.
struct Files {
    path: PathBuf,
    is_kept: AtomicBool,
}

impl Store {
    /// Creates a store that awaits the pairs at `revision`. It must not be read before [`Self::finish_loading`].
    pub(crate) fn create(path: PathBuf, revision: Revision, cache_bytes: u64) -> Result<Self, Fault> {
        create_directories(&path.join(ENGINE))?;
        let store = Self::new(Files { path, is_kept: false.into() }, cache_bytes)?;
        store.write(|apply, _| apply.begin_import(revision))?;
        Ok(store)
    }

    /// Opens a complete store, and replays its journal.
    pub(crate) fn open(path: PathBuf, cache_bytes: u64) -> Result<Self, Fault> {
        let corrupt = |detail: String| Fault::corrupt(path.display().to_string(), detail);
        let store = Self::new(Files { path: path.clone(), is_kept: true.into() }, cache_bytes)?;
        if store.writer.lock().machine.import().is_none() {
            return Err(corrupt("the copy is missing".to_owned()));
        }
        for entry in Journal::read(&path)? {
            match entry {
                // Changes that the engine has already do not begin at its cursor, and have no effect.
                Entry::Command(command) => {
                    let command = Command::decode(command).map_err(|error| corrupt(error.to_string()))?;
                    store.execute(&command, false).map_err(|error| match error {
                        ReadError::Fault(fault) => fault,
                        ReadError::Reject(reject) => corrupt(reject.to_string()),
                    })?;
                }
                Entry::Confirmed(revision, unix_ms) if revision <= store.state().revision => {
                    store.writer.lock().confirmed = Some((revision, unix_ms));
                }
                Entry::Confirmed(..) => {}
            }
        }
        store.finish_loading()?;
        Ok(store)
    }

    fn new(files: Files, cache_bytes: u64) -> Result<Self, Fault> {
        let options = EngineOptions { cache_bytes, ..EngineOptions::default() };
        let engine = LsmEngine::open(files.path.join(ENGINE), options)?;
        let writer = Writer { machine: Machine::open(&engine)?, journal: None, confirmed: None };
        // The file is removed with the copy, which therefore needs no incarnation.
        let timers = Timers::open(&files.path, 0);
        let event_cache = EventCache::new(member::memory::response_bytes_max);
        Ok(Self { engine, timers, writer: Mutex::new(writer), event_cache, files })
    }

    /// Makes the store durable, and journals later changes.
    pub(crate) fn finish_loading(&self) -> Result<(), Fault> {
        self.checkpoint(&mut self.writer.lock())
    }

    /// Sets whether the files outlive the store.
    pub(crate) fn set_kept(&self, is_kept: bool) {
        self.files.is_kept.store(is_kept, Ordering::Relaxed);
    }

    pub(crate) fn state(&self) -> State {
        self.writer.lock().machine.state()
    }

    /// Where the next changes must begin.
    pub(crate) fn cursor(&self) -> ImportCursor {
        self.writer.lock().machine.import().expect("checked when the store was opened").cursor
    }

    /// When the last recorded confirmation began, as Unix time in milliseconds.
    pub(crate) fn confirmed_unix_ms(&self) -> Option<u64> {
        self.writer.lock().confirmed.map(|(_, unix_ms)| unix_ms)
    }

    /// Records that a confirmation that began at this Unix time is complete.
    pub(crate) fn record_confirmation(&self, unix_ms: u64) -> Result<(), Fault> {
        let mut writer = self.writer.lock();
        let revision = writer.machine.state().revision;
        writer.confirmed = Some((revision, unix_ms));
        writer.journal.iter_mut().try_for_each(|journal| journal.append(&Entry::Confirmed(revision, unix_ms)))?;
        self.maybe_checkpoint(&mut writer)
    }

    /// Applies changes, and returns their events if it `keeps_changes`. Rejected changes have no effect.
    pub(crate) fn import(&self, changes: ImportChanges, keeps_changes: bool) -> Result<Vec<Change>, ReadError> {
        self.execute(&Command::Import(Box::new(Import::Changes(changes))), keeps_changes)
    }

    /// Whether the last import, which began at revision `before`, has omitted events because it deleted much.
    fn has_dropped_changes(&self, before: Revision) -> bool {
        self.writer.lock().machine.has_dropped_changes(before)
    }

    /// Raises the compaction floor.
    pub(crate) fn compact(&self, revision: Revision) -> Result<(), ReadError> {
        let command = Command::Compact(Compact { revision });
        self.write(|apply, _| accepted(apply.execute(&command, true)?)).map(drop)
    }

    fn execute(&self, command: &Command, keeps_changes: bool) -> Result<Vec<Change>, ReadError> {
        self.write(|apply, journal| {
            if keeps_changes {
                apply.keep_changes();
            }
            accepted(apply.execute(command, true)?)?;
            Ok(journal.map_or(Ok(()), |journal| journal.append(&Entry::Command(command.encode())))?)
        })
    }

    /// Writes one batch, unless `stage` fails.
    fn write<E: From<Fault>>(
        &self,
        stage: impl FnOnce(&mut Apply<'_>, Option<&mut Journal>) -> Result<(), E>,
    ) -> Result<Vec<Change>, E> {
        let writer = &mut *self.writer.lock();
        let mut apply = writer.machine.begin(self.engine.view())?;
        apply.defer_history(limits::DELETE_HELD_BYTES_MAX);
        stage(&mut apply, writer.journal.as_mut())?;
        let copies = apply.take_history_copies();
        let (batch, changes) = apply.finish(MARK);
        copies.write_all(&self.engine)?;
        self.engine.write(batch)?;
        self.maybe_checkpoint(writer)?;
        Ok(changes)
    }

    fn maybe_checkpoint(&self, writer: &mut Writer) -> Result<(), Fault> {
        if writer.journal.as_ref().is_some_and(Journal::is_full) { self.checkpoint(writer) } else { Ok(()) }
    }

    /// Flushes the engine, and starts an empty journal.
    fn checkpoint(&self, writer: &mut Writer) -> Result<(), Fault> {
        self.engine.flush_all()?;
        let journal = writer.journal.insert(Journal::create(&self.files.path)?);
        writer.confirmed.map_or(Ok(()), |(revision, unix_ms)| journal.append(&Entry::Confirmed(revision, unix_ms)))
    }
}

fn accepted(outcome: Option<Outcome>) -> Result<(), ReadError> {
    match outcome.map(|outcome| outcome.result) {
        Some(OutcomeResult::Rejected(reject)) => Err(reject.into()),
        _ => Ok(()),
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut()
            && let Err(error) = std::fs::remove_dir_all(&self.path)
        {
            warn!(path = %self.path.display(), %error, "cannot remove an old copy; the next start will");
        }
    }
}

impl Partitions for Store {
    fn groups(&self) -> Vec<GroupId> {
        vec![GroupId::META]
    }

    fn source_of(&self, _: &Span, _: Revision) -> Source {
        Source::Partition(GroupId::META)
    }

    fn feed(&self) -> Option<&SharedFeed> {
        None
    }

    fn stores(&self, _: &Source) -> Result<Vec<Box<dyn View>>, Fault> {
        Ok(vec![self.engine.view()])
    }

    fn event_cache(&self) -> &EventCache {
        &self.event_cache
    }

    fn state(&self, _: &Source) -> Result<State, Fault> {
        mvcc::state(&*self.engine.view())
    }

    fn read_barrier(&self, _: Vec<GroupId>) -> PendingBarrier {
        let revision = mvcc::state(&*self.engine.view()).map(|state| state.revision);
        Box::pin(std::future::ready(revision.map_err(Into::into)))
    }
}

/// A complete store, and the watches on it.
pub(crate) struct LocalCopy {
    pub(crate) store: Arc<Store>,
    /// The cluster whose keys it has.
    pub(crate) cluster: u64,
    pub(crate) publisher: Arc<Publisher>,
    /// The hub of each client thread, and whether its task runs.
    hubs: Vec<(Arc<LocalHub>, Once)>,
    retire: watch::Sender<bool>,
    /// Never read, so that each clone notices the retirement.
    retired: watch::Receiver<bool>,
}

impl LocalCopy {
    pub(crate) fn new(store: Store, cluster: u64, threads: usize, progress_interval: Duration) -> Arc<Self> {
        let store = Arc::new(store);
        let (watches, streams) = (CountLimit::new(limits::WATCHES_MAX), CountLimit::new(limits::WATCH_STREAMS_MAX));
        let new_hub = |_| {
            let (watches, streams) = (Arc::clone(&watches), Arc::clone(&streams));
            LocalHub::new(Arc::clone(&store) as _, progress_interval, clock::random(), watches, streams)
        };
        let hubs: Vec<_> = (0..threads).map(new_hub).collect();
        let (retire, retired) = watch::channel(false);
        let publisher = Publisher::new(hubs.clone(), None);
        let hubs = hubs.into_iter().map(|hub| (hub, Once::new())).collect();
        Arc::new(Self { store, cluster, publisher, hubs, retire, retired })
    }

    /// The hub of a client thread. Call this on that thread, which then runs the hub until the copy is retired.
    pub(crate) fn hub(&self, thread: usize) -> Arc<LocalHub> {
        let (hub, started) = &self.hubs[thread];
        started.call_once(|| drop(tokio::spawn(Arc::clone(hub).run(self.retired.clone()))));
        Arc::clone(hub)
    }

    /// Applies changes, and passes them to the watches. Returns the new revision.
    pub(crate) fn import(&self, changes: ImportChanges) -> Result<Revision, ReadError> {
        let (before, is_wanted) = (self.store.state().revision, self.publisher.is_wanted(GroupId::META));
        let changes = self.store.import(changes, is_wanted)?;
        let after = self.store.state().revision;
        let has_changes = is_wanted && !self.store.has_dropped_changes(before);
        self.publisher.publish(GroupId::META, before, after, has_changes.then_some(changes));
        Ok(after)
    }

    /// The state that readers see. Unlike [`Store::state`], this does not wait for the writer.
    pub(crate) fn state(&self) -> Result<State, Fault> {
        mvcc::state(&*self.store.engine.view())
    }

    /// Stops the hubs, because the copy has been replaced.
    pub(crate) fn retire(&self) {
        self.retire.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use mvcc::{ImportBatcher, ImportEvent, KeyValue, RangeRequest, Reject};

    use super::*;

    const CACHE_BYTES: u64 = 1024 * 1024;

    /// Imports version `version` of one key, which was created at revision 3.
    fn put(store: &Store, version: i64, revision: i64, complete: i64) -> Result<Vec<Change>, ReadError> {
        let (create_revision, mod_revision) = (Revision(3), Revision(revision));
        let pair = KeyValue { key: "k".into(), create_revision, mod_revision, version, ..KeyValue::default() };
        let mut batcher = ImportBatcher::new(store.cursor());
        assert_eq!(batcher.push(ImportEvent::Put(pair)), None);
        batcher.complete(Revision(complete));
        store.import(batcher.take().expect("changes"), false)
    }

    #[test]
    fn unflushed_changes_are_replayed_and_rejected_ones_are_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("copy");
        let store = Store::create(path.clone(), Revision(10), CACHE_BYTES).expect("created");
        put(&store, 2, 7, 10).expect("loaded");
        store.finish_loading().expect("flushed");
        store.set_kept(true);
        put(&store, 3, 15, 15).expect("imported");
        store.engine.flush_all().expect("flushed");
        assert_matches!(put(&store, 9, 20, 20), Err(ReadError::Reject(Reject::ImportDiverged)));
        put(&store, 4, 21, 30).expect("imported");
        store.record_confirmation(77).expect("recorded");
        drop(store);

        for _ in 0..2 {
            let store = Store::open(path.clone(), CACHE_BYTES).expect("opened");
            let found = mvcc::range(&*store.engine.view(), &RangeRequest { key: "k".into(), ..Default::default() });
            let found = found.expect("read");
            assert_eq!((found.revision, found.result.kvs[0].version), (Revision(30), 4));
            assert_eq!(store.confirmed_unix_ms(), Some(77));
        }
    }

    #[test]
    fn an_abandoned_store_removes_its_files_and_a_missing_one_is_not_read_as_empty() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("copy");
        drop(Store::create(path.clone(), Revision(10), CACHE_BYTES).expect("created"));
        assert!(!path.exists());
        assert!(matches!(Store::open(path, CACHE_BYTES), Err(Fault::Corrupt { .. })));
    }
}

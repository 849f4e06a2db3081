//! One LSM tree and its write buffers: batches, visibility, flush and compaction.
//!
//! Invariant: a view at sequence number s sees exactly the batches numbered below s, and every batch below the
//! published number is complete. Batches and versions of the tree take their numbers from one counter.
//!
//! A view takes its number and the buffers in one step. A buffer leaves the layers only when the published number is
//! above that of the version of the tree that holds its rows. So a view without the buffer finds that version, or a
//! later one; and a view whose number is lower still has the buffer.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::Fault;
use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, SeqNo, SequenceNumberCounter, Tree};
use mvcc::{Batch, Scan, Space, View};
use parking_lot::{Mutex, MutexGuard};

use super::arena::SpareChunks;
use super::backpressure::{LEVEL0_RUNS_MAX, LEVEL0_RUNS_STORABLE};
use super::blobs::Blobs;
use super::buffer::Buffer;
use super::compaction::TableSizes;
use super::compaction_strategy::urgent_runs;
use super::config::{Caches, fault, open_tree, verify_version};
use super::damage::Damage;
use super::disk_full::{DiskFullState, Work};
use super::foreign;
use super::internals::{Format, Levels, TableFile, add_tables, move_level0, release_versions, version_number};
use super::key_ranges::ROW_KEY_BYTES_MAX;
use super::layers::{Layers, newest_first, newest_rows};
use super::merge::copy;
use super::new_tables::NewTables;
use super::pointer::tree_path;
use super::replacement::Changes;
use super::resident::{GROUPS, ResidentGroup, ResidentRows};
use super::row_cache::RowCache;
use super::survey::{Ledger, Survey};
use super::{DiskBytes, EngineOptions, EngineStats, MARK_KEY};
use crate::disk::{io_fault, is_full};

/// In a tree above this size, a compaction waits for the views of the tables that it has replaced, so that they are
/// deleted before the next one needs disk space.
const LARGE_TREE_BYTES: u64 = 256 << 20;
/// How long it waits, and how often it checks. Most views are open for less than a millisecond.
const OLDER_VIEWS_TIMEOUT: Duration = Duration::from_secs(1);
const OLDER_VIEWS_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A flush writes one table, unless it has more rows than this.
const FLUSHED_TABLE_BYTES: u64 = 64 << 20;

/// Rows are not loaded into memory from more full tables than this. They may be mostly garbage, and flushes would wait.
const RESIDENT_SCAN_TABLES_MAX: u64 = 16;

/// The first bytes of the keys of marks: of all replicated groups but the first, and of that one.
const MARK_TAGS: [u8; 2] = [MARK_KEY[0].to_ascii_uppercase(), MARK_KEY[0]];

/// Whether a tree opens although it cannot read its marks or the index of its blobs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loading {
    Strict,
    /// Only for a scratch copy: it does not know its groups, and keeps all blobs.
    Tolerant,
}

/// What a view sees, and which sequence numbers are in use by views.
struct Snapshots {
    /// Views are taken here: batches below it are complete.
    published: SeqNo,
    layers: Arc<Layers>,
    /// The number of the last version of the tree that was published.
    version: u64,
    /// The buffers that were sealed so far, which is the number of the active one.
    sealed_buffers: u64,
    open: BTreeMap<SeqNo, usize>,
    /// Views that hold their tables themselves, and only need their blobs to be kept.
    pinned: BTreeMap<SeqNo, usize>,
}

/// A tree and its bookkeeping. Views hold it, so its files live as long as the last view.
pub(super) struct Store {
    tree: Tree,
    pub(super) blobs: Blobs,
    root: PathBuf,
    number: u64,
    pub(super) path: PathBuf,
    pub(super) options: EngineOptions,
    pub(super) seqno: SequenceNumberCounter,
    snapshots: Mutex<Snapshots>,
    pub(super) row_cache: RowCache,
    /// Held while a batch is written, and while buffers are sealed or leave.
    writer: Mutex<()>,
    /// One flush at a time.
    pub(super) flusher: Mutex<()>,
    /// The rows of each group were too many to hold when the tables took twice this.
    resident_below: [AtomicU64; GROUPS.len()],
    /// The marks in the tree, one for each replicated group.
    persisted: Mutex<Marks>,
    /// Memory of all buffers, those included that only views still hold.
    buffered_bytes: Arc<AtomicU64>,
    /// Chunks of dropped buffers and resident rows, for reuse.
    spare: Arc<SpareChunks>,
    /// Whether the files are removed when the store is dropped.
    doomed: AtomicBool,
    /// Runs in level 0 after the last flush or compaction. The tree itself reports this only while neither is
    /// persisting its result, which takes several disk syncs.
    pub(super) level0_runs: AtomicUsize,
    /// What was written while compaction was behind, and no writer has waited for yet.
    pub(super) undelayed_bytes: AtomicUsize,
    /// The runs at which compaction is behind, for the size of the tree before the last one.
    pub(super) urgent_runs: AtomicUsize,
    /// Seeks in level 0 since its last compaction, beyond one for each scan. A scan seeks in every run, and a range at
    /// a past revision scans once or twice for each key that has changed since.
    pub(super) extra_seeks: AtomicU64,
    pub(super) table_sizes: Mutex<TableSizes>,
    /// The tables before each compaction, until the views below the number are closed.
    replaced: Mutex<Vec<(SeqNo, Levels)>>,
    /// The first fatal error of a flush or compaction.
    pub(super) failed: OnceLock<Fault>,
    pub(super) damage: Damage,
    pub(super) disk_full: DiskFullState,
    pub(super) survey: Mutex<Survey>,
    pub(super) ledger: Mutex<Ledger>,
}

/// Encoded marks of replicated groups.
type Marks = BTreeMap<Space, Bytes>;

impl Store {
    /// Creates an empty tree. A leftover of the same number is removed.
    pub(super) fn create(root: &Path, number: u64, options: EngineOptions, caches: &Caches) -> Result<Self, Fault> {
        let path = tree_path(root, number);
        if path.exists() {
            std::fs::remove_dir_all(&path).map_err(|error| io_fault("remove", &path, &error))?;
        }
        Self::new(root, number, options, caches, Loading::Strict)
    }

    /// Opens a tree that must exist.
    pub(super) fn open(
        root: &Path,
        number: u64,
        options: EngineOptions,
        caches: &Caches,
        loading: Loading,
    ) -> Result<Self, Fault> {
        let path = tree_path(root, number);
        verify_version(&path)?;
        foreign::put_aside(root, &path)?;
        Self::new(root, number, options, caches, loading)
    }

    fn new(root: &Path, number: u64, options: EngineOptions, caches: &Caches, loading: Loading) -> Result<Self, Fault> {
        let path = tree_path(root, number);
        let seqno = SequenceNumberCounter::new(1);
        let tree = open_tree(&path, caches, &seqno)?;
        seqno.fetch_max(tree.get_highest_persisted_seqno().map_or(1, |highest| highest + 1));
        let damage = Damage::default();
        let blobs = Blobs::open(&path, &tree, &seqno, options.inline_bytes_max, damage.clone(), loading)?;
        let (published, version) = (seqno.get(), version_number(&tree));
        let persisted = match loading {
            Loading::Strict => marks(&tree, published).map_err(|error| fault("read", &path, &error))?,
            Loading::Tolerant => Marks::new(),
        };
        let buffered_bytes = Arc::default();
        // A flush leaves a buffer, and resident rows, which in most stores are less than half of one.
        let spare = Arc::new(SpareChunks::new(options.memtable_bytes / 2 * 3));
        let nothing = |tags| (tree.table_count() == 0).then(|| Arc::new(ResidentGroup::empty(tags, &spare)));
        let resident = ResidentRows(GROUPS.map(nothing));
        let level0_runs = AtomicUsize::new(tree.l0_run_count());
        let disk_full = DiskFullState::new(&path, Levels::of(&tree).table_numbers().collect());
        let active = Arc::new(Buffer::new(&spare, &buffered_bytes));
        let layers = Layers { active, sealed: Vec::new(), resident };
        let ledger = Mutex::new(Ledger::new(tree.disk_space() + blobs.bytes()));
        Ok(Self {
            tree,
            blobs,
            row_cache: RowCache::new(options.row_cache_bytes()),
            root: root.to_owned(),
            number,
            path,
            options,
            seqno,
            snapshots: Mutex::new(Snapshots {
                published,
                layers: Arc::new(layers),
                version,
                sealed_buffers: 0,
                open: BTreeMap::new(),
                pinned: BTreeMap::new(),
            }),
            writer: Mutex::new(()),
            flusher: Mutex::new(()),
            resident_below: GROUPS.map(|_| AtomicU64::new(u64::MAX)),
            persisted: Mutex::new(persisted),
            buffered_bytes,
            spare,
            doomed: AtomicBool::new(false),
            level0_runs,
            undelayed_bytes: AtomicUsize::new(0),
            urgent_runs: AtomicUsize::new(urgent_runs(0, options.table_bytes)),
            extra_seeks: AtomicU64::new(0),
            table_sizes: Mutex::default(),
            replaced: Mutex::default(),
            failed: OnceLock::new(),
            damage,
            disk_full,
            survey: Mutex::default(),
            ledger,
        })
    }

    /// Opens the flushed tree of a builder again, as a start would. If that succeeds, its files are kept.
    pub(super) fn reopen(&self, caches: &Caches) -> Result<Self, Fault> {
        let reopened = Self::open(&self.root, self.number, self.options, caches, Loading::Strict)?;
        self.doomed.store(false, Ordering::Release);
        Ok(reopened)
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) const fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Where the tree is, for messages.
    pub(super) fn place(&self) -> String {
        self.path.display().to_string()
    }

    pub(super) fn fault(&self, operation: &'static str, error: &lsm_tree::Error) -> Fault {
        self.damage.note(fault(operation, &self.path, error))
    }

    /// The files are not needed any more once the last view is gone.
    pub(super) fn doom(&self) {
        self.doomed.store(true, Ordering::Release);
    }

    /// Writes a batch and publishes it. Small rows are copied: their bytes may be slices of much larger buffers.
    pub(super) fn write(&self, batch: Batch) -> Result<(), Fault> {
        check_rows(&self.blobs, &batch)?;
        let _writer = self.writer.lock();
        let snapshots = self.snapshots.lock();
        let (active, buffer) = (Arc::clone(&snapshots.layers.active), snapshots.sealed_buffers);
        drop(snapshots);
        let seqno = self.seqno.next();
        for (key, value) in &batch.rows {
            self.row_cache.written(key, seqno, value.as_ref());
        }
        active.write(&batch.rows, seqno);
        self.ledger.lock().written(buffer, &batch);
        self.charge(&batch);
        let mut snapshots = self.snapshots.lock();
        if active.bytes() >= self.options.memtable_bytes {
            self.seal_locked(&mut snapshots);
        }
        snapshots.published = seqno + 1;
        Ok(())
    }

    pub(super) fn layers(&self) -> Arc<Layers> {
        Arc::clone(&self.snapshots.lock().layers)
    }

    /// The batches below this number are complete.
    pub(super) fn published(&self) -> SeqNo {
        self.snapshots.lock().published
    }

    /// The buffers below this number are in the tree.
    pub(super) fn flushed_buffers(&self) -> u64 {
        let snapshots = self.snapshots.lock();
        snapshots.sealed_buffers - snapshots.layers.sealed.len() as u64
    }

    /// The buffers below this number are sealed.
    pub(super) fn sealed_buffers(&self) -> u64 {
        self.snapshots.lock().sealed_buffers
    }

    /// Seals the active buffer, between batches.
    pub(super) fn seal(&self) {
        let _writer = self.writer.lock();
        self.seal_locked(&mut self.snapshots.lock());
    }

    fn seal_locked(&self, snapshots: &mut Snapshots) {
        if !snapshots.layers.active.is_empty() {
            snapshots.layers = Arc::new(snapshots.layers.seal(Buffer::new(&self.spare, &self.buffered_bytes)));
            snapshots.sealed_buffers += 1;
        }
    }

    /// Writes sealed buffers to level 0, durably and all at once. Returns whether there were any.
    pub(super) fn flush(&self) -> Result<bool, Fault> {
        let _one = self.flusher.lock();
        self.run_maintenance(Work::Flush, || self.flush_once(LEVEL0_RUNS_MAX))
    }

    pub(super) fn flush_once(&self, runs_max: usize) -> Result<bool, Fault> {
        let sealed = self.layers().sealed.clone();
        if sealed.is_empty() {
            // A full disk may have prevented that, and a store that refuses writes has no later flush.
            if self.tree.version_free_list_len() > 0 {
                self.remove_versions()?;
            }
            self.load_resident()?;
            return Ok(false);
        }
        let fits = |bytes| self.disk_full.check("flush", bytes);
        // If not all of them fit the disk, the oldest ones may.
        let all_fit = fits(bytes_of(&sealed)).or_else(|_| fits(bytes_to_write(&sealed))).is_ok();
        for buffers in sealed.chunks(if all_fit { sealed.len() } else { 1 }) {
            if !all_fit {
                fits(bytes_to_write(buffers))?;
            }
            self.check_level0("flush", runs_max)?;
            self.write_tables(buffers)?;
            let resident = self.next_resident(buffers);
            self.settle_buffers(buffers, resident);
            self.remove_versions()?;
        }
        Ok(true)
    }

    /// Makes the rows of sealed buffers part of the tree, in one durable step.
    fn write_tables(&self, sealed: &[Arc<Buffer>]) -> Result<(), Fault> {
        let rows = newest_first(sealed);
        let tables = NewTables::write(
            self,
            "flush",
            Format::Plain,
            FLUSHED_TABLE_BYTES,
            newest_rows(&rows, &(0..=u8::MAX)).map(Ok),
        )?;
        self.register("flush", tables)
    }

    /// Makes tables part of level 0, all in one durable step.
    fn register(&self, operation: &'static str, NewTables { tables, blobs }: NewTables<'_>) -> Result<(), Fault> {
        let runs = self.tree.l0_run_count();
        assert!(runs < LEVEL0_RUNS_STORABLE, "level 0 has {runs} runs, and cannot store another");
        // Before the tree has them: a compaction may replace them at once, and views still read them.
        self.disk_full.learn(tables.iter().map(TableFile::number));
        if let Err(error) = add_tables(&self.tree, &tables, self.watermark()) {
            self.disk_full.forget(tables.iter().map(TableFile::number));
            let fault = self.fault(operation, &error);
            if !(is_full(&fault) && self.knows_its_version()) {
                blobs.keep_files();
            }
            return Err(fault);
        }
        blobs.commit();
        Ok(())
    }

    /// Makes a run the last level of a builder's empty tree.
    pub(super) fn fill(&self, tables: NewTables<'_>) -> Result<(), Fault> {
        let _one = self.flusher.lock();
        self.change_rows(&[], || {
            self.register("install", tables)?;
            move_level0(&self.tree, self.tree.config.level_count - 1).map_err(|error| self.fault("install", &error))
        })
    }

    /// Replaces all rows of a replicated group with those of `new`, or removes them, in one durable step. The group
    /// must have no other writer meanwhile.
    pub(super) fn replace(self: &Arc<Self>, space: Space, new: Option<&Arc<Self>>) -> Result<(), Fault> {
        // A row in a buffer would hide the new one in the tree.
        self.seal();
        self.flush()?;
        self.run_maintenance(Work::Replacement, || {
            let old = space.view(Box::new(Arc::clone(self).view()));
            let written = self.tables_with_changes(space, all_rows(&*old), new)?;
            drop(old);
            if written.tables.is_empty() { Ok(()) } else { self.activate_tables(space, written, new.is_none()) }
        })
    }

    /// Tables with what has to be written to get from the `old` rows of a replicated group to those of `new`.
    pub(super) fn tables_with_changes(
        &self,
        space: Space,
        old: Scan<'_>,
        new: Option<&Arc<Self>>,
    ) -> Result<NewTables<'_>, Fault> {
        self.disk_full.check("install", new.map_or(0, |new| new.stats().disk_bytes.0))?;
        let source = new.map_or(self, Arc::as_ref);
        let table_bytes = source.full_table_bytes(&Levels::of(&source.tree));
        let new = new.map(|new| Arc::clone(new).view());
        let seqno = self.seqno.next();
        let changes = Changes::new(Box::new(old), new.as_ref().map(|new| all_rows(new)));
        let rows = changes.map(|change| change.map(|(key, value)| (space.placed(&key), seqno, value)));
        NewTables::write(self, "install", Format::Compressed, table_bytes, rows)
    }

    /// Makes tables with rows of a replicated group part of the tree, and of what views see.
    fn activate_tables(&self, space: Space, tables: NewTables<'_>, is_removal: bool) -> Result<(), Fault> {
        // A flush relies on being the only one to add rows to the tree.
        let flusher = self.flusher.lock();
        // Removing a group frees disk space, so it may use the last runs.
        self.check_level0("install", if is_removal { LEVEL0_RUNS_STORABLE } else { LEVEL0_RUNS_MAX })?;
        self.change_rows(&[space], || self.register("install", tables))?;
        drop(flusher);
        self.remove_versions()
    }

    /// Lets `change` alter the rows that some groups have in the tree, and views see that. The caller is the flusher.
    pub(super) fn change_rows(
        &self,
        spaces: &[Space],
        change: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        // No batch may be published before the caches are empty: the next view would see the tables and old rows.
        let _writer = self.writer.lock();
        change()?;
        for &space in spaces {
            let mark = self.tree.get(space.placed(MARK_KEY), SeqNo::MAX).map_err(|error| self.fault("read", &error))?;
            match mark {
                Some(mark) => self.persisted.lock().insert(space, copy(&mark)),
                None => self.persisted.lock().remove(&space),
            };
        }
        let mut snapshots = self.publish(version_number(&self.tree));
        self.row_cache.forget_all(snapshots.published);
        snapshots.layers = Arc::new(snapshots.layers.without(0, ResidentRows::none()));
        drop(snapshots);
        // The next flush reads them again, if they are few.
        self.resident_below.iter().for_each(|below| below.store(u64::MAX, Ordering::Relaxed));
        Ok(())
    }

    /// The resident rows after a flush of these buffers.
    fn next_resident(&self, flushed: &[Arc<Buffer>]) -> ResidentRows {
        let mut residents = self.layers().resident.clone();
        let rows = newest_first(flushed);
        for (group, (resident, tags)) in residents.0.iter_mut().zip(&GROUPS).enumerate() {
            let Some(before) = resident.take() else { continue };
            let changes =
                newest_rows(&rows, tags).map(|(key, _, value)| (key, value.map(|value| self.blobs.stored(key, value))));
            *resident = before.changed(changes, self.options.resident_bytes());
            self.note_resident(group, resident.is_some());
        }
        residents
    }

    /// Loads rows of the tree into memory if they are likely to fit. Only the flusher may call it: the tree must not
    /// get new rows meanwhile.
    fn load_resident(&self) -> Result<(), Fault> {
        let mut residents = self.layers().resident.clone();
        let mut loaded = false;
        for (group, tags) in GROUPS.into_iter().enumerate() {
            let too_large = self.tree.disk_space() >= self.resident_below[group].load(Ordering::Relaxed);
            if residents.0[group].is_some() || too_large {
                continue;
            }
            let range = Bytes::from(vec![*tags.start()])..Bytes::from(vec![*tags.end() + 1]);
            let scanned = Levels::of(&self.tree).tables().filter(|it| it.overlaps(&range)).map(TableFile::bytes).sum();
            if RESIDENT_SCAN_TABLES_MAX * self.options.table_bytes < scanned {
                continue;
            }
            let rows = self.tree.range(range, SeqNo::MAX, None).map(Guard::into_inner);
            let read = ResidentGroup::empty(tags, &self.spare).load(rows, self.options.resident_bytes());
            residents.0[group] = match read.map_err(|error| self.fault("read", &error)) {
                // The other rows are read from the tables.
                Err(fault) if fault.is_corruption() => None,
                read => read?.map(Arc::new),
            };
            self.note_resident(group, residents.0[group].is_some());
            loaded = true;
        }
        if loaded {
            let mut snapshots = self.snapshots.lock();
            snapshots.layers = Arc::new(snapshots.layers.without(0, residents));
        }
        Ok(())
    }

    /// Remembers when not to try again.
    fn note_resident(&self, group: usize, is_held: bool) {
        if !is_held {
            self.resident_below[group].store(self.tree.disk_space() / 2, Ordering::Relaxed);
        }
    }

    /// Takes buffers whose rows are in the tree out of the layers.
    fn settle_buffers(&self, flushed: &[Arc<Buffer>], resident: ResidentRows) {
        let rows = newest_first(flushed);
        for (key, _, mark) in MARK_TAGS.iter().flat_map(|tag| newest_rows(&rows, &(*tag..=*tag))) {
            if let (Some(space), Some(mark)) = (Space::with_mark(key), mark) {
                self.persisted.lock().insert(space, Bytes::copy_from_slice(mark));
            }
        }
        drop(rows);
        let version = version_number(&self.tree);
        let _writer = self.writer.lock();
        let mut snapshots = self.publish(version);
        snapshots.layers = Arc::new(snapshots.layers.without(flushed.len(), resident));
    }

    /// Lets new views see a version of the tree. The caller holds the writer's lock, so every sequence number drawn so
    /// far belongs to something complete, and that of the version is among them.
    fn publish(&self, version: u64) -> MutexGuard<'_, Snapshots> {
        let mut snapshots = self.snapshots.lock();
        (snapshots.published, snapshots.version) = (self.seqno.get(), snapshots.version.max(version));
        snapshots
    }

    /// Lets new views see the version of the tree that a compaction has made, and deletes the tables that it replaced.
    pub(super) fn settle_versions(&self, before: Levels) -> Result<(), Fault> {
        self.disk_full.learn(Levels::of(&self.tree).table_numbers());
        let version = version_number(&self.tree);
        let writer = self.writer.lock();
        let published = self.publish(version).published;
        drop(writer);
        if self.tree.disk_space() > LARGE_TREE_BYTES {
            let deadline = Instant::now() + OLDER_VIEWS_TIMEOUT;
            while self.watermark() < published && Instant::now() < deadline {
                std::thread::sleep(OLDER_VIEWS_POLL_INTERVAL);
            }
        }
        self.replaced.lock().push((published, before));
        self.remove_versions()?;
        self.remove_replaced_tables()
    }

    /// A table's file is deleted with its last handle, and deleting gigabytes takes seconds. So the handles in
    /// `replaced` outlive those of the views, and of the tree, which drops its own under a lock that every read needs.
    fn remove_replaced_tables(&self) -> Result<(), Fault> {
        let watermark = self.watermark();
        let unused: Vec<_> = self.replaced.lock().extract_if(.., |(published, _)| *published <= watermark).collect();
        if unused.is_empty() { Ok(()) } else { self.remove_versions() }
    }

    /// Removes the versions of the tree that no view needs, and the tables that only they contain. On some file systems
    /// even that needs disk space. The work that made them obsolete is done nevertheless, and the next flush retries.
    fn remove_versions(&self) -> Result<(), Fault> {
        let watermark = self.watermark();
        self.level0_runs.store(self.tree.l0_run_count(), Ordering::Relaxed);
        match release_versions(&self.tree, watermark).map_err(|error| self.fault("remove old versions", &error)) {
            Err(fault) if is_full(&fault) => {
                tracing::debug!(%fault, "cannot remove obsolete files yet");
                Ok(())
            }
            removed => removed,
        }
    }

    /// Deletes the blobs that no view can read. This needs no disk space, but may take too long for the flusher.
    pub(super) fn remove_blobs(&self) {
        self.blobs.remove_obsolete(|readers| {
            let Snapshots { published, open, pinned, .. } = &*self.snapshots.lock();
            *published < readers.end || [open, pinned].iter().any(|views| views.range(readers.clone()).next().is_some())
        });
    }

    /// Records a scan of the tree, so that frequent scans bring the next compaction forward.
    pub(super) fn count_scan(&self) {
        let extra_runs = self.level0_runs.load(Ordering::Relaxed).saturating_sub(1);
        self.extra_seeks.fetch_add(extra_runs as u64, Ordering::Relaxed);
    }

    /// Performs one compaction if one is due. Returns whether it did.
    pub(super) fn compact(&self) -> Result<bool, Fault> {
        self.remove_blobs();
        self.check_usable()?;
        self.remove_replaced_tables()?;
        let damaged = self.damaged_tables();
        if !damaged.is_empty() {
            return self.compact_around(&damaged);
        }
        // A scrub may have found damage since.
        self.run_maintenance(Work::Compaction, || Ok(self.damaged_tables().is_empty() && self.compact_once()?))
    }

    /// Row versions that no view at or above this number needs may be dropped.
    fn watermark(&self) -> SeqNo {
        let snapshots = self.snapshots.lock();
        snapshots.open.keys().next().copied().unwrap_or(snapshots.published)
    }

    /// Registers a view: its number, the buffers to look at, and the number of the version below them.
    pub(super) fn open_snapshot(&self) -> (SeqNo, Arc<Layers>, u64) {
        let mut snapshots = self.snapshots.lock();
        let seqno = snapshots.published;
        *snapshots.open.entry(seqno).or_default() += 1;
        (seqno, Arc::clone(&snapshots.layers), snapshots.version)
    }

    /// Unregisters a view.
    pub(super) fn close_snapshot(&self, seqno: SeqNo) {
        unregister(&mut self.snapshots.lock().open, seqno);
    }

    /// Turns a registered view into one that holds its tables itself.
    pub(super) fn pin_snapshot(&self, seqno: SeqNo) {
        let mut snapshots = self.snapshots.lock();
        unregister(&mut snapshots.open, seqno);
        *snapshots.pinned.entry(seqno).or_default() += 1;
    }

    /// Unregisters a pinned view.
    pub(super) fn unpin_snapshot(&self, seqno: SeqNo) {
        unregister(&mut self.snapshots.lock().pinned, seqno);
    }

    pub(super) fn groups(&self) -> Vec<Space> {
        self.persisted.lock().keys().copied().collect()
    }

    pub(super) fn persisted_mark(&self, space: Space) -> Option<Bytes> {
        self.persisted.lock().get(&space).cloned()
    }

    pub(super) fn sealed_count(&self) -> usize {
        self.snapshots.lock().layers.sealed.len()
    }

    pub(super) fn has_sealed(&self) -> bool {
        self.sealed_count() > 0
    }

    /// Whether sealed buffers wait for space on the disk.
    pub(super) fn waits_for_space(&self) -> bool {
        self.disk_full.refuses_flushes()
    }

    pub(super) fn stats(&self) -> EngineStats {
        let pinned = self.tree.pinned_block_index_size() + self.tree.pinned_filter_size();
        EngineStats {
            disk_bytes: DiskBytes(self.tree.disk_space() + self.blobs.bytes()),
            tables: self.tree.table_count() as u64,
            level0_runs: self.tree.l0_run_count() as u64,
            memtable_bytes: self.buffered_bytes.load(Ordering::Relaxed),
            pinned_bytes: pinned as u64,
            resident_bytes: self.layers().resident.bytes(),
            views: self.snapshots.lock().open.values().sum::<usize>() as u64,
        }
    }
}

/// Fails if the tree cannot store one of the rows.
pub(super) fn check_rows(blobs: &Blobs, batch: &Batch) -> Result<(), Fault> {
    if let Some((key, _)) = batch.rows.iter().find(|(key, _)| key.is_empty() || key.len() > ROW_KEY_BYTES_MAX) {
        return Err(Fault::Refused(format!(
            "a row key of {} bytes cannot be stored: 1 to {ROW_KEY_BYTES_MAX} bytes are possible",
            key.len()
        )));
    }
    if let Some((key, _)) = batch.rows.iter().find(|(key, value)| blobs.is_reserved(key, value.as_deref())) {
        return Err(Fault::Refused(format!("row {key:?} cannot be stored: its encoding is reserved by the engine")));
    }
    Ok(())
}

fn unregister(views: &mut BTreeMap<SeqNo, usize>, seqno: SeqNo) {
    let count = views.get_mut(&seqno).expect("the snapshot was opened");
    *count -= 1;
    if *count == 0 {
        views.remove(&seqno);
    }
}

/// The marks in a tree.
fn marks(tree: &Tree, seqno: SeqNo) -> lsm_tree::Result<Marks> {
    let first = tree.get(MARK_KEY, seqno)?.map(|mark| (Space::FIRST, copy(&mark)));
    let others = MARK_TAGS[0];
    let rows = tree.range([others]..[others + 1], seqno, None).map(Guard::into_inner);
    let marks = rows.filter_map(|row| row.map(|(key, mark)| Some((Space::with_mark(&key)?, copy(&mark)))).transpose());
    first.into_iter().map(Ok).chain(marks).collect()
}

/// Every row of a view.
fn all_rows(view: &dyn View) -> Scan<'_> {
    view.scan(Bound::Unbounded, Bound::Unbounded)
}

fn bytes_of(buffers: &[Arc<Buffer>]) -> u64 {
    buffers.iter().map(|buffer| buffer.bytes()).sum()
}

/// What a flush of these buffers writes. After a large delete that is much less than they hold.
pub(super) fn bytes_to_write(buffers: &[Arc<Buffer>]) -> u64 {
    let rows = newest_first(buffers);
    newest_rows(&rows, &(0..=u8::MAX)).map(|(key, _, value)| (key.len() + value.map_or(0, <[u8]>::len)) as u64).sum()
}

impl Drop for Store {
    fn drop(&mut self) {
        if !self.doomed.load(Ordering::Acquire) {
            return;
        }
        // Only a nuisance: the next start removes what is left.
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "could not remove the replaced tree");
        }
    }
}

#[cfg(test)]
#[path = "store_tests.rs"]
mod tests;

//! The storage engine of the state machine: an LSM tree without a log of its own, since the node's write-ahead log
//! replays what the tree loses in a crash.
//!
//! Invariant: after a crash the tree holds, of each group's store, exactly the batches up to some mark,
//! [`LsmEngine::persisted_mark`]; log entries above it must be kept.
//!
//! ```text
//!  write ─► active buffer ─► sealed buffers ─ flush ─► tables of level 0 ─ compaction ─► levels 1..6
//!           └─────────────── ours ───────┘            └───────── the tree's: the crate lsm-tree ─────┘
//! ```
//! A full disk fails a flush or a compaction and nothing else ([`crate::disk::is_full`]): it can be tried again, and
//! what was written is read from memory meanwhile. A damaged table fails only the work that meets it first. After any
//! other failure every later flush and compaction returns the same fault and changes nothing. Written data is safe:
//! open the engine again, and the log replays what is missing.
//!
//! Flushes and compactions run on the caller's threads. The tree's own memtable stays empty, because its skip list took
//! most of the time of a write.
//!
//! - `store`: one tree: batches, visibility, flush. `config`: the tree's memory.
//! - `compaction_strategy`: what is compacted, and when. `compaction`: does it. `backpressure`: when writers slow down.
//! - `layers`: the write buffers in front of a tree. `buffer`: one of them, made of `sorted_keys` and `arena` (bytes).
//! - `new_tables`: the output of a flush. `blobs`: large values, which are stored outside the tables.
//! - `view`: snapshots. `merge`: their scans.
//! - `row_cache`: the latest value of rows that are read by key. `resident`: all current rows, while the tree is small.
//!   `sorted_runs`: their keys.
//! - `disk_full`: handles a full disk. `failures`: which failures the tree survives.
//! - `damage`: finds and remembers damaged files. `repair`: avoids and replaces them. `salvage`: reads what is left.
//!   `reconstruct`: replaces the files without which that cannot be opened.
//! - `early_writeback`: tables go to the disk while they are written, not all at once.
//! - `pointer`: which directory is the current tree.
//! - `copy`: the same state in another directory.
//! - `builder`: a second tree, for a snapshot from another node. `replacement`: replaces the rows of one group.
//! - `survey`: the garbage and the size of each group. `slices`: where garbage is worth freeing. `reclaim`: frees it.
//! - `internals`: what needs undocumented interfaces of `lsm-tree`.
//! - `foreign`: files in the directory that are not ours.

mod arena;
mod backpressure;
mod blobs;
mod buffer;
mod builder;
mod compaction;
mod compaction_strategy;
mod config;
mod copy;
mod damage;
mod disk_full;
mod early_writeback;
mod failures;
mod foreign;
mod internals;
mod key_ranges;
mod layers;
mod merge;
mod new_tables;
mod pointer;
mod reclaim;
mod reconstruct;
mod repair;
mod replacement;
mod resident;
mod row_cache;
mod salvage;
mod slices;
mod sorted_keys;
mod sorted_runs;
mod store;
mod survey;
mod view;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{ClusterVersion, Fault};
use bytes::Bytes;
use kernel::Mark;
use mvcc::{Batch, Engine, Space, View};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::disk::{OsDisk, SyncMode, is_full};
use config::Caches;
use key_ranges::KeyRange;
use store::{Loading, Store};

pub use backpressure::Pressure;
pub use builder::{Built, EngineBuilder};
pub use config::EngineOptions;
pub use copy::copy_engine;
pub use damage::DamagedFile;
pub use early_writeback::pace_compactions;
pub use reclaim::Reclamation;
pub use salvage::{LostRows, Salvaged};
pub use slices::Effort;
pub use survey::{GroupSize, GroupSizes};

/// The row that holds the state machine's [`Mark`]; written by the state machine in every batch. Each group has one,
/// see [`Space::placed`].
pub const MARK_KEY: &[u8] = b"mmark";

/// The size of files, which are compressed. The quota may count many times as much; see [`GroupSize`] for that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskBytes(pub u64);

/// Statistics for metrics and status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EngineStats {
    /// The size of tables and blobs.
    pub disk_bytes: DiskBytes,
    /// Tables.
    pub tables: u64,
    /// Runs in level 0, each of which a scan has to look at.
    pub level0_runs: u64,
    /// Memory of write buffers: those in use, sealed ones, and flushed ones that views still hold.
    pub memtable_bytes: u64,
    /// Bytes of filters and indexes that are always in memory.
    pub pinned_bytes: u64,
    /// Bytes of the tree's rows in memory, those of leases included; `None` if the current rows are too many, or were
    /// not read yet after a start.
    pub resident_bytes: Option<u64>,
    /// Snapshots in use.
    pub views: u64,
}

/// The engine. Writes come from one thread at a time, [`LsmEngine::flush_sealed`] and [`LsmEngine::compact`] best from
/// one other thread each, reads from any.
pub struct LsmEngine {
    root: PathBuf,
    options: EngineOptions,
    caches: Caches,
    current: RwLock<Arc<Store>>,
    /// Held by writers for the duration of a batch, and while the tree is replaced. Contains the group whose rows are
    /// being replaced: batches with rows of that group wait.
    writer: Mutex<Option<Space>>,
    /// Notified when a replacement of rows ends.
    replaced: Condvar,
    /// One builder is made at a time.
    building: Mutex<()>,
    /// Held while rows of a group are replaced or removed. It is taken before `compacting`.
    replacing: Mutex<()>,
    /// One compaction at a time.
    compacting: Mutex<()>,
    /// A removal of rows waits for `compacting`.
    is_compaction_awaited: AtomicBool,
}

impl LsmEngine {
    /// Opens the engine in the directory `root`, or creates an empty one if there is none. What an interrupted snapshot
    /// installation left behind is removed.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if a file is missing or damaged, with what to do; [`Fault::Io`].
    pub fn open(root: impl Into<PathBuf>, options: EngineOptions) -> Result<Self, Fault> {
        Self::open_with(root.into(), options, Loading::Strict)
    }

    fn open_with(root: PathBuf, options: EngineOptions, loading: Loading) -> Result<Self, Fault> {
        std::fs::create_dir_all(&root).map_err(|error| crate::disk::io_fault("create directory", &root, &error))?;
        let disk = OsDisk::new(&root, SyncMode::Durable);
        let caches = Caches::new(options.block_cache_bytes());
        let number = pointer::read(&disk)?;
        pointer::remove_others(&disk, &root, number)?;
        let store = match number {
            Some(number) => Store::open(&root, number, options, &caches, loading)?,
            None => {
                pointer::write(&disk, 0)?;
                let store = Store::create(&root, 1, options, &caches)?;
                pointer::write(&disk, 1)?;
                store
            }
        };
        Ok(Self {
            root,
            options,
            caches,
            current: RwLock::new(Arc::new(store)),
            writer: Mutex::new(None),
            replaced: Condvar::new(),
            building: Mutex::new(()),
            replacing: Mutex::new(()),
            compacting: Mutex::new(()),
            is_compaction_awaited: AtomicBool::new(false),
        })
    }

    fn store(&self) -> Arc<Store> {
        Arc::clone(&self.current.read())
    }

    /// Allows the formats of a cluster version, which the data directory must have recorded already. Until this is
    /// called after opening, the engine writes large values in the format that every release can read.
    pub fn raise_format(&self, version: ClusterVersion) {
        self.current.read().blobs.raise_format(version);
    }

    /// Runs all maintenance: [`Self::flush_sealed`], then [`Self::compact`]. For callers that can wait or have only one
    /// thread: nothing is flushed during a compaction, and writers may have to wait for it.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn maintain(&self) -> Result<bool, Fault> {
        let flushed = self.flush_sealed()?;
        Ok(self.compact()? || flushed)
    }

    /// Writes sealed buffers to level 0, durably. Returns whether there were any. Takes about as long as the disk
    /// needs for them; reads, writes and a compaction continue meanwhile. Must be called by a thread of its own as soon
    /// as [`Self::write_stall`] is above [`Pressure::None`], or every few milliseconds.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn flush_sealed(&self) -> Result<bool, Fault> {
        self.store().flush()
    }

    /// Performs at most one compaction. Returns whether there may be more to do. It can take seconds; reads, writes and
    /// flushes continue meanwhile.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn compact(&self) -> Result<bool, Fault> {
        let _one = self.compacting.lock();
        self.store().compact()
    }

    /// Begins to free the disk space of the rows that are deleted or replaced by now. It may flush.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn begin_reclamation(&self, effort: Effort) -> Result<Reclamation, Fault> {
        self.store().begin_reclamation(effort)
    }

    /// Performs one step of a reclamation, which rewrites a few tables. Returns whether there may be more to do. Reads,
    /// writes and flushes continue meanwhile; call [`Self::compact`] between the steps.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn reclaim(&self, reclamation: &mut Reclamation) -> Result<bool, Fault> {
        let _one = self.compacting.lock();
        self.store().reclaim(reclamation)
    }

    /// Runs a whole reclamation, for callers that can wait.
    ///
    /// # Errors
    /// [`Fault::Io`], permanently unless the disk is full.
    pub fn reclaim_all(&self, effort: Effort) -> Result<(), Fault> {
        let mut reclamation = self.begin_reclamation(effort)?;
        while self.reclaim(&mut reclamation)? {}
        Ok(())
    }

    /// Makes everything written so far durable, and with it the mark.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn flush_all(&self) -> Result<(), Fault> {
        let store = self.store();
        store.seal();
        store.flush().map(|_| ())
    }

    /// Whether writers should hold back until [`LsmEngine::maintain`] has caught up.
    #[must_use]
    pub fn write_stall(&self) -> Pressure {
        self.store().pressure()
    }

    /// Whether a slower compaction would soon delay reads, writes or the move of a replica.
    #[must_use]
    pub fn is_compaction_behind(&self) -> bool {
        self.store().is_compaction_behind() || self.is_compaction_awaited.load(Ordering::Relaxed)
    }

    /// How long a writer should wait for what was written since the last call, so that compaction can keep up.
    #[must_use]
    pub fn take_write_delay(&self) -> std::time::Duration {
        self.store().take_write_delay()
    }

    /// Whether the last flush failed because the disk is full.
    #[must_use]
    pub fn waits_for_space(&self) -> bool {
        self.store().waits_for_space()
    }

    /// The free space with which a failed flush would succeed, and free more than it writes. Each reclamation that
    /// needs such a flush is reported once.
    #[must_use]
    pub fn take_space_request(&self) -> Option<u64> {
        self.store().disk_full.take_space_request()
    }

    /// Whether a buffer waits to be flushed: time to call [`LsmEngine::maintain`].
    #[must_use]
    pub fn wants_maintenance(&self) -> bool {
        self.store().has_sealed()
    }

    /// A group's mark in the part that survives a crash; `None` as long as no mark was flushed. Entries of the group's
    /// log up to it are no longer needed for recovery.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the row is not a mark.
    pub fn persisted_mark(&self, space: Space) -> Result<Option<Mark>, Fault> {
        let store = self.store();
        store.persisted_mark(space).map(|row| decode_mark(&row, &store.place())).transpose()
    }

    /// The groups that have a mark in the part that survives a crash: after a start, all whose stores are here.
    #[must_use]
    pub fn groups(&self) -> Vec<Space> {
        self.store().groups()
    }

    /// A group's mark as last written.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the row is not a mark; [`Fault::Io`].
    pub fn applied_mark(&self, space: Space) -> Result<Option<Mark>, Fault> {
        let store = self.store();
        let row = self.view().get(&space.placed(MARK_KEY))?;
        row.map(|row| decode_mark(&row, &store.place())).transpose()
    }

    /// A [pinned](View::pin) snapshot of one group's store.
    #[must_use]
    pub fn stream_view(&self, space: Space) -> Box<dyn View> {
        space.view(Box::new(self.store().pinned_view()))
    }

    /// Creates a second tree next to this one, to be filled from a group's snapshot and to replace the group's rows.
    /// Several groups may each have one at the same time.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn builder(&self, space: Space) -> Result<EngineBuilder, Fault> {
        let _one = self.building.lock();
        let mut number = self.store().number() + 1;
        while pointer::tree_path(&self.root, number).exists() {
            number += 1;
        }
        let store = Store::create(&self.root, number, self.options, &self.caches)?;
        store.blobs.raise_format(self.store().blobs.version());
        Ok(EngineBuilder::new(space, store))
    }

    /// Replaces all rows of a group with those of a finished builder, atomically and durably: after a crash the engine
    /// has either the old rows or the new ones. Existing views keep the old ones.
    ///
    /// If the engine holds no other group, the new tree replaces the old one, whose files are removed once their last
    /// view is dropped. Otherwise the differences are written to this tree, in time proportional to the group's rows.
    /// Writers of other groups continue meanwhile; those of this group wait. Damage to the old rows that a scrub has
    /// found disappears with them.
    ///
    /// # Errors
    /// [`Fault::Io`]; nothing has changed then, unless the fault names the pointer file.
    ///
    /// # Panics
    /// If the builder was not made by this engine since its last installation of a tree: a bug of the caller.
    pub fn install(&self, built: Built) -> Result<(), Fault> {
        let writer = self.lock_writer();
        if built.space.is_first() && !holds_others(&self.store())? {
            return self.switch_to(built.into_store(&self.caches)?);
        }
        let space = built.space;
        self.replace(writer, space, Some(&built.into_source()))
    }

    /// Removes all rows of a group that this node does not hold any more, atomically and durably.
    ///
    /// # Errors
    /// [`Fault::Io`]; nothing has changed then.
    ///
    /// # Panics
    /// For the first group, which every node holds.
    pub fn forget(&self, space: Space) -> Result<(), Fault> {
        assert!(!space.is_first(), "group 0 is never forgotten");
        self.replace(self.lock_writer(), space, None)
    }

    /// Removes the [rows about keys](mvcc::is_key_row) of a retired group, unless deleting each is cheaper or the disk
    /// is too full. Returns `false` if it must be called again, because other rows are being replaced.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn discard_keys(&self, space: Space) -> Result<bool, Fault> {
        let Some(_one) = self.replacing.try_lock() else { return Ok(false) };
        let store = self.store();
        // The replica may have been replaced by one that has not reached the retirement yet.
        if mvcc::state(&*space.view(Box::new(Arc::clone(&store).view())))?.is_retired() {
            let ranges: Vec<_> = space.ranges().filter(|range| mvcc::is_key_row(&range.start)).collect();
            self.remove_ranges(&store, space, &ranges)?;
        }
        Ok(true)
    }

    /// Removes many rows of a group without deleting each. Returns whether it did. The caller holds `replacing`.
    fn remove_ranges(&self, store: &Store, space: Space, ranges: &[KeyRange]) -> Result<bool, Fault> {
        // This also makes durable whatever has made the rows obsolete.
        store.seal();
        let removed = store.flush().and_then(|_| {
            if !store.is_worth_removing(ranges) {
                return Ok(false);
            }
            let _one = self.lock_compactions();
            store.remove_ranges(space, ranges)
        });
        removed.or_else(|fault| if is_full(&fault) { store.check_usable().map(|()| false) } else { Err(fault) })
    }

    /// Waits for the running compaction, which hurries meanwhile.
    fn lock_compactions(&self) -> MutexGuard<'_, ()> {
        self.is_compaction_awaited.store(true, Ordering::Relaxed);
        let compacting = self.compacting.lock();
        self.is_compaction_awaited.store(false, Ordering::Relaxed);
        compacting
    }

    /// Waits until no rows are being replaced.
    fn lock_writer(&self) -> MutexGuard<'_, Option<Space>> {
        let mut writer = self.writer.lock();
        self.replaced.wait_while(&mut writer, |replacing| replacing.is_some());
        writer
    }

    /// Replaces the rows of one group while other groups keep writing.
    fn replace(
        &self,
        mut writer: MutexGuard<'_, Option<Space>>,
        space: Space,
        new: Option<&Arc<Store>>,
    ) -> Result<(), Fault> {
        *writer = Some(space);
        drop(writer);
        let done = self.replace_rows(space, new);
        *self.writer.lock() = None;
        self.replaced.notify_all();
        done
    }

    fn replace_rows(&self, space: Space, new: Option<&Arc<Store>>) -> Result<(), Fault> {
        let _one = self.replacing.lock();
        if self.store().has_damage_around(space) {
            return self.replace_damaged(space, new);
        }
        if new.is_none() && self.remove_ranges(&self.store(), space, &space.ranges().collect::<Vec<_>>())? {
            return Ok(());
        }
        // Each replacement adds a run to level 0, and many may follow each other during one long compaction.
        while self.store().is_level0_full() && self.compact()? {}
        self.store().replace(space, new)
    }

    /// Replaces the current tree. The caller holds the writer lock.
    fn switch_to(&self, store: Store) -> Result<(), Fault> {
        let mut current = self.current.write();
        assert!(store.number() > current.number(), "a builder of another engine, or an old one");
        assert!(store.root() == self.root, "a builder of another engine");
        pointer::write(&OsDisk::new(&self.root, SyncMode::Durable), store.number())?;
        store.blobs.raise_format(current.blobs.version());
        let old = std::mem::replace(&mut *current, Arc::new(store));
        old.doom();
        Ok(())
    }

    /// Whether any view exists. Until the last one is dropped, files may be deleted by their paths.
    #[must_use]
    pub fn has_views(&self) -> bool {
        Arc::strong_count(&self.current.read()) > 1
    }

    /// Some damage in the files of the current tree, if any is known or suspected.
    #[must_use]
    pub fn damage(&self) -> Option<Fault> {
        let store = self.store();
        let file = store.damaged_files().into_iter().next();
        file.map(|file| file.fault).or_else(|| store.damage.suspicion())
    }

    /// Whether a read has met damage since the last scrub. That may be damage which is known already.
    #[must_use]
    pub fn has_suspicion(&self) -> bool {
        self.store().damage.suspicion().is_some()
    }

    /// The files of the current tree that a scrub has found damaged.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<DamagedFile> {
        self.store().damaged_files()
    }

    /// Whether a fault of this engine is due to damaged files, so that all other rows can still be read and written.
    #[must_use]
    pub fn is_damage(&self, fault: &Fault) -> bool {
        let store = self.store();
        fault.is_corruption() && store.damage.has_been_met() && store.check_usable().is_ok()
    }

    /// Verifies the checksums of all files, as the device has them. `read` is given the bytes of each step, and returns
    /// whether to continue. Reads, writes and compactions continue meanwhile.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] for the first of the [damaged files](Self::damaged_files); [`Fault::Io`].
    pub fn scrub(&self, read: &mut dyn FnMut(u64) -> bool) -> Result<(), Fault> {
        let store = self.store();
        if store.scrub(None, read)? {
            let _one = self.compacting.lock();
            store.scrub_list()?;
            store.damage.clear_suspicion();
        }
        store.damaged_files().into_iter().next().map_or(Ok(()), |file| Err(file.fault))
    }

    /// Like [`Self::scrub`], for the files that may have rows of these groups. Damage is not an error here.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn scrub_groups(&self, spaces: &[Space], read: &mut dyn FnMut(u64) -> bool) -> Result<(), Fault> {
        let ranges: Vec<KeyRange> = spaces.iter().copied().flat_map(damage::ranges_of).collect();
        self.store().scrub(Some(&ranges), read).map(drop)
    }

    /// Statistics for metrics and status.
    #[must_use]
    pub fn stats(&self) -> EngineStats {
        self.store().stats()
    }

    /// Samples some of the tables that are new since the last call. Returns whether none is left.
    pub fn survey(&self) -> bool {
        self.store().update_survey()
    }

    /// Estimates what each group counts towards the quota. That grows with every write, and shrinks when deletions are
    /// flushed and a [survey](Self::survey) is complete. Before the first one, it is the size of the files.
    #[must_use]
    pub fn group_sizes(&self) -> GroupSizes {
        self.store().ledger.lock().sizes()
    }

    /// Runs `write`, which moves rows in several batches. [`Self::group_sizes`] follows no survey until all of them are
    /// flushed, because it would count the rows twice. Calls must not overlap.
    pub fn keeping_sizes<T>(&self, write: impl FnOnce() -> T) -> T {
        let store = self.store();
        store.ledger.lock().flushed_buffers_min = u64::MAX;
        let written = write();
        store.seal();
        let sealed_buffers = store.sealed_buffers();
        store.ledger.lock().flushed_buffers_min = sealed_buffers;
        written
    }

    /// The directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }
}

impl Engine for LsmEngine {
    fn view(&self) -> Box<dyn View> {
        Box::new(self.store().view())
    }

    fn write(&self, batch: Batch) -> Result<(), Fault> {
        let mut writer = self.writer.lock();
        let waits = |replacing: &mut Option<Space>| replacing.is_some_and(|space| has_rows_of(&batch, space));
        self.replaced.wait_while(&mut writer, waits);
        let store = self.store();
        store.write(batch)?;
        drop(writer);
        // The bound that holds when the caller ignores the pressure: the writer does the flush itself.
        match store.overfull().then(|| store.flush()) {
            // The rows stay in memory, and the log has them.
            Some(Err(fault)) if !is_full(&fault) => Err(fault),
            _ => Ok(()),
        }
    }
}

fn has_rows_of(batch: &Batch, space: Space) -> bool {
    batch.rows.iter().any(|(key, _)| Space::with(key) == space)
}

/// Whether a tree may have rows of groups other than the first.
fn holds_others(store: &Arc<Store>) -> Result<bool, Fault> {
    // Their first rows may be unreadable.
    if store.groups().iter().any(|space| !space.is_first()) {
        return Ok(true);
    }
    let view = Arc::clone(store).view();
    let found = view.scan(Bound::Unbounded, Bound::Excluded(Bytes::from_static(mvcc::FIRST_ROW))).next();
    match found.transpose() {
        Err(fault) if fault.is_corruption() => Ok(true),
        found => found.map(|row| row.is_some()),
    }
}

fn decode_mark(row: &Bytes, place: &str) -> Result<Mark, Fault> {
    kernel::wire::decode_mark(row.clone())
        .map_err(|error| Fault::corrupt(format!("{place}, mark row"), error.to_string()))
}

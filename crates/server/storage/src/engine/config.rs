//! Options of the LSM tree, checks before it is opened, and the translation of its errors.
//!
//! Memory must not grow with the data: only the small top level of each table's index and filter stays in memory, the
//! rest is read through the block cache. The exception is level 0, which is small and searched by every read.
//! `internals::writer` sets the format of the tables.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::Fault;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AnyTree, Cache, Config, DescriptorTable, SequenceNumberCounter, Tree};

use super::early_writeback::{TABLES, numbers};
use super::internals::open_table;
use crate::disk::{drop_cache, is_bad_sector};

/// Open table files kept, of all trees of an engine.
const DESCRIPTORS_MAX: usize = 256;

/// Memory limits and options of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineOptions {
    /// Bytes of caches: half for the current rows as long as they all fit (twice that for the moment in which a flush
    /// renews them), three eighths for blocks of tables, an eighth for single rows in use.
    pub cache_bytes: u64,
    /// A write buffer is sealed when it takes this much memory.
    pub memtable_bytes: u64,
    /// Sealed buffers above which writers should wait, see [`super::LsmEngine::write_stall`].
    pub sealed_max: usize,
    /// The size of a full table before compression, while the store has at most 128 of them; then they grow. The sizes
    /// of levels and of the steps that free disk space follow from it.
    pub table_bytes: u64,
    /// Current and history rows with larger values get files of their own, see [`super::LsmEngine::raise_format`].
    pub inline_bytes_max: usize,
    /// Whether a flush that is not urgent pauses regularly, so that it does not delay the syncs of a log.
    pub pauses_flushes: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            memtable_bytes: 6 << 20,
            sealed_max: 2,
            table_bytes: 32 << 20,
            inline_bytes_max: 128 << 10,
            pauses_flushes: true,
        }
    }
}

impl EngineOptions {
    pub(super) const fn resident_bytes(&self) -> u64 {
        self.cache_bytes / 2
    }

    pub(super) const fn block_cache_bytes(&self) -> u64 {
        self.cache_bytes / 8 * 3
    }

    pub(super) const fn row_cache_bytes(&self) -> u64 {
        self.cache_bytes / 8
    }
}

/// What the trees of an engine share, so that a second one for a snapshot takes no more memory and open files.
#[derive(Clone)]
pub(super) struct Caches {
    blocks: Arc<Cache>,
    tables: Arc<DescriptorTable>,
}

impl Caches {
    /// Empty caches, for `blocks_bytes` bytes of blocks.
    pub(super) fn new(blocks_bytes: u64) -> Self {
        Self {
            blocks: Arc::new(Cache::with_capacity_bytes(blocks_bytes)),
            tables: Arc::new(DescriptorTable::new(DESCRIPTORS_MAX)),
        }
    }
}

/// Opens or creates the tree in `path`.
pub(super) fn open_tree(path: &Path, caches: &Caches, seqno: &SequenceNumberCounter) -> Result<Tree, Fault> {
    // The tree's own notion of visibility is not used: it moves whenever a version is installed, even in the middle of
    // a batch. The store publishes its own.
    let config = Config::new(path, seqno.clone(), SequenceNumberCounter::default())
        .use_cache(Arc::clone(&caches.blocks))
        .use_descriptor_table(Some(Arc::clone(&caches.tables)))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]));
    // The library panics for the same tables as in `open_table`.
    let opened = catch_unwind(AssertUnwindSafe(|| config.open()));
    match opened.unwrap_or(Err(lsm_tree::Error::Unrecoverable)) {
        Ok(AnyTree::Standard(tree)) => Ok(tree),
        Ok(AnyTree::Blob(_)) => {
            Err(damaged(path, "the tree uses key-value separation, which this program never enables"))
        }
        Err(error) => Err(open_fault(path, &error)),
    }
}

/// The library does not say which file has failed, nor whether an `EIO` came from a read. So each table is tried.
fn open_fault(path: &Path, error: &lsm_tree::Error) -> Fault {
    let is_unreadable = |error: &lsm_tree::Error| matches!(error, lsm_tree::Error::Io(error) if is_bad_sector(error));
    if !is_damage(error) {
        return fault("open", path, error);
    }
    let tables = path.join(TABLES);
    let numbers = match numbers(&tables) {
        Ok(numbers) => numbers,
        Err(error) => return read_fault(&tables, &error),
    };
    let mut unopenable = numbers.into_iter().filter_map(|number| damage_of(tables.join(number.to_string())));
    match unopenable.find(|(_, own)| is_unreadable(own) == is_unreadable(error)) {
        Some((table, lsm_tree::Error::Io(error))) if is_bad_sector(&error) => read_fault(&table, &error),
        Some((table, _)) => damaged(&table, "the end of the table does not match its checksum"),
        None => fault("open", path, error),
    }
}

/// The damage that keeps a table from being opened, with its path.
fn damage_of(table: PathBuf) -> Option<(PathBuf, lsm_tree::Error)> {
    let error = open_table(&table).err().filter(is_damage)?;
    Some((table, error))
}

/// Whether the failure of a read is due to the file, and not to the machine.
pub(super) fn is_damage(error: &lsm_tree::Error) -> bool {
    use std::io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
    let lsm_tree::Error::Io(error) = error else { return true };
    // An offset that no file can have is an invalid input.
    matches!(error.kind(), NotFound | UnexpectedEof | InvalidData | InvalidInput) || is_bad_sector(error)
}

/// The number of the active version, as named by `current` in the tree at `path`.
pub(super) fn active_version(path: &Path) -> Option<u64> {
    let current = std::fs::read(path.join("current")).ok()?;
    Some(u64::from_le_bytes(current.first_chunk().copied()?))
}

/// Verifies the file that lists the tree's tables, and returns its path. The tree itself would silently start empty if
/// `current` were missing, and would trust a corrupt list.
///
/// `current` holds the version's number (u64), the checksum of the file `v<number>` (XXH3, 128 bits) and the kind of
/// checksum (u8, zero).
pub(super) fn verify_version(path: &Path) -> Result<PathBuf, Fault> {
    let read = |name: &str| {
        let file = path.join(name);
        read_from_device(&file).map_err(|error| read_fault(&file, &error))
    };
    let current = read("current")?;
    let (number, checksum) = match current.as_slice() {
        [fields @ .., 0] if fields.len() == 24 => fields.split_at(8),
        _ => return Err(damaged(&path.join("current"), "the file does not name a version of the tree")),
    };
    let number = number.iter().rev().fold(0u64, |number, byte| number << 8 | u64::from(*byte));
    let name = format!("v{number}");
    if xxhash_rust::xxh3::xxh3_128(&read(&name)?).to_le_bytes() != checksum {
        return Err(damaged(&path.join(name), "the checksum of the list of tables does not match"));
    }
    Ok(path.join(name))
}

/// The contents of a file, bypassing the page cache.
pub(super) fn read_from_device(path: &Path) -> std::io::Result<Vec<u8>> {
    drop_cache(&std::fs::File::open(path)?);
    std::fs::read(path)
}

/// Translates an error of the tree. An `EIO` of work that also writes is not known to be damage.
pub(super) fn fault(operation: &'static str, path: &Path, error: &lsm_tree::Error) -> Fault {
    match error {
        lsm_tree::Error::Io(error) if operation == "read" => read_fault(path, error),
        lsm_tree::Error::Io(error)
            if !matches!(
                error.kind(),
                std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData
            ) =>
        {
            crate::disk::io_fault(operation, path, error)
        }
        // The tree reads only files that it has written in full: an early end is damage.
        lsm_tree::Error::Io(error) => damaged(path, &format!("{operation}: a file is missing or truncated ({error})")),
        lsm_tree::Error::Unrecoverable => damaged(path, &format!("{operation}: a file is missing or damaged")),
        other => damaged(path, &format!("{operation}: {other}")),
    }
}

/// Translates an error of reading a file that was written in full. `EIO` is how a disk reports a bad sector.
pub(super) fn read_fault(path: &Path, error: &std::io::Error) -> Fault {
    use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    match error.kind() {
        NotFound | UnexpectedEof | InvalidData => damaged(path, &format!("a file is missing or truncated ({error})")),
        _ if is_bad_sector(error) => damaged(path, &format!("the disk cannot read it ({error})")),
        _ => crate::disk::io_fault("read", path, error),
    }
}

/// The fault for damage in the tree at `path`.
pub(super) fn damaged(path: &Path, detail: &str) -> Fault {
    Fault::corrupt_with_remedy(path.display().to_string(), detail, crate::advice::REPLACE_NODE)
}

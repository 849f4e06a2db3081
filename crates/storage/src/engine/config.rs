//! Options of the LSM tree, checks before it is opened, and the translation of its errors.
//!
//! Memory must not grow with the data: only the small top level of each table's index and filter stays in memory, the
//! rest is read through the block cache. The exception is level 0, which is small and searched by every read.

use std::path::Path;
use std::sync::Arc;

use base::Fault;
use lsm_tree::compaction::Leveled;
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy, PinningPolicy,
};
use lsm_tree::{AnyTree, Cache, CompressionType, Config, DescriptorTable, SequenceNumberCounter, Tree};

use super::EngineOptions;
use super::early_writeback::CompactionWriteback;

/// Open table files kept, of all trees of an engine.
const DESCRIPTORS_MAX: usize = 256;
/// Bits per row in bloom filters: about one false positive in a hundred.
const FILTER_BITS_PER_ROW: f32 = 10.0;
/// Size of a table on disk.
pub(super) const TABLE_BYTES: u64 = 32 << 20;
/// Size of a table when disk space is low.
const FRUGAL_TABLE_BYTES: u64 = 8 << 20;
/// Runs in level 0 that start a compaction. A read has to look at all of them.
const LEVEL0_RUNS: u8 = 8;
/// Runs in level 0 that start a compaction when current rows and leases are resident, so that only historical reads
/// search the runs. Each compaction rewrites the entire history, so half as many compactions are half the work.
const LEVEL0_RUNS_RESIDENT: u8 = 64;
/// Runs in level 0 that start a compaction once scans have spent as much on searching them as a compaction costs.
const LEVEL0_RUNS_SCANNED: u8 = 2;
/// Bytes that a compaction rewrites in about the time that a scan takes to seek in one run.
const BYTES_PER_SEEK: u64 = 2 << 10;
/// Runs in level 0 that show that compaction falls behind, and that it is far behind.
pub(super) const LEVEL0_RUNS_HIGH: usize = 80;
pub(super) const LEVEL0_RUNS_FULL: usize = 112;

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
pub(super) fn open_tree(
    path: &Path,
    options: EngineOptions,
    caches: &Caches,
    seqno: &SequenceNumberCounter,
) -> Result<Tree, Fault> {
    let compression = if options.compression {
        CompressionPolicy::new([CompressionType::None, CompressionType::Lz4])
    } else {
        CompressionPolicy::all(CompressionType::None)
    };
    let filter = BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_ROW);
    // The tree's own notion of visibility is not used: it moves whenever a version is installed, even in the middle of
    // a batch. The store publishes its own.
    let config = Config::new(path, seqno.clone(), SequenceNumberCounter::default())
        .use_cache(Arc::clone(&caches.blocks))
        .use_descriptor_table(Some(Arc::clone(&caches.tables)))
        .with_compaction_filter_factory(Some(Arc::new(CompactionWriteback(path.to_owned()))))
        .data_block_compression_policy(compression)
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(filter)))
        .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]));
    match config.open() {
        Ok(AnyTree::Standard(tree)) => Ok(tree),
        Ok(AnyTree::Blob(_)) => {
            Err(damaged(path, "the tree uses key-value separation, which this program never enables"))
        }
        Err(error) => Err(fault("open", path, &error)),
    }
}

/// The compaction strategy for a tree whose current rows and leases are in memory, or are not. Scans have made
/// `extra_seeks` that a compaction of level 0 would have saved, and the tables take `disk_bytes`.
pub(super) fn strategy(resident: bool, extra_seeks: u64, disk_bytes: u64) -> Arc<Leveled> {
    let runs = if !resident {
        LEVEL0_RUNS
    } else if extra_seeks > disk_bytes / BYTES_PER_SEEK {
        LEVEL0_RUNS_SCANNED
    } else {
        LEVEL0_RUNS_RESIDENT
    };
    Arc::new(Leveled::default().with_l0_threshold(runs).with_table_target_size(TABLE_BYTES))
}

/// The strategy when the disk has no space for another copy of the tree: more work in all, but no piece needs more than
/// about a hundred megabytes of space.
pub(super) fn frugal_strategy() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_l0_threshold(LEVEL0_RUNS).with_table_target_size(FRUGAL_TABLE_BYTES))
}

/// The number of the active version, as named by `current` in the tree at `path`.
pub(super) fn active_version(path: &Path) -> Option<u64> {
    let current = std::fs::read(path.join("current")).ok()?;
    Some(u64::from_le_bytes(current.first_chunk().copied()?))
}

/// Verifies the file that lists the tree's tables. The tree itself does not: it would silently start empty if `current`
/// were missing, and would trust a corrupt list.
///
/// `current` holds the version's number (u64), the checksum of the file `v<number>` (XXH3, 128 bits) and the kind of
/// checksum (u8, zero).
pub(super) fn verify_version(path: &Path) -> Result<(), Fault> {
    let read = |name: &str| {
        let file = path.join(name);
        std::fs::read(&file).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => damaged(&file, "the file is missing"),
            _ => crate::disk::io_fault("read", &file, &error),
        })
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
    Ok(())
}

/// Translates an error of the tree.
pub(super) fn fault(operation: &'static str, path: &Path, error: &lsm_tree::Error) -> Fault {
    match error {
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

/// The fault for damage in the tree at `path`.
pub(super) fn damaged(path: &Path, detail: &str) -> Fault {
    Fault::Corrupt { place: path.display().to_string(), detail: format!("{detail}; {}", crate::advice::REPLACE_NODE) }
}

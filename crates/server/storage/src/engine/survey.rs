//! Estimates which parts of the tables are garbage, and what the rest counts towards the quota, from a sample of rows.
//!
//! Tables never change, so each is sampled once. A sampled row is looked up once in each table above it; it is garbage
//! from the first that has it. Nothing is stored, so the estimate is right after a restart, or a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use lsm_tree::SeqNo;
use mvcc::{Batch, Space};
use tracing::warn;

use super::internals::{Levels, Probe, TableFile, find, probes};

/// The sample has at least about this many rows. Its standard error is then one percent of the tables, at worst.
const ROWS_MIN: u64 = 2048;
/// And at least this many for each full table.
const ROWS_PER_TABLE_MIN: u64 = 64;
/// The tables that one step samples.
const TABLES_PER_STEP: usize = 32;
/// More pairs of a write buffer and a group than can be in memory at once.
const LEDGER_ENTRIES_MAX: usize = 16_384;

/// What a group counts towards the [quota](mvcc::quota), and what it takes on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupSize {
    /// Current keys and their history.
    pub key_bytes: u64,
    /// Leases, users and the like, which a retired group keeps.
    pub other_bytes: u64,
    /// The disk space for a copy of all these rows. Those that are not compressed yet count in full.
    pub disk_bytes: u64,
}

impl GroupSize {
    /// Keys and all other rows.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.key_bytes + self.other_bytes
    }

    fn add(&mut self, key: &[u8], bytes: u64, disk_bytes: u64) {
        self.disk_bytes += disk_bytes;
        *(if mvcc::is_key_row(key) { &mut self.key_bytes } else { &mut self.other_bytes }) += bytes;
    }
}

impl AddAssign for GroupSize {
    fn add_assign(&mut self, other: Self) {
        self.key_bytes += other.key_bytes;
        self.other_bytes += other.other_bytes;
        self.disk_bytes += other.disk_bytes;
    }
}

/// The size of each group.
pub type GroupSizes = BTreeMap<Space, GroupSize>;

/// Whether a row is still needed. If not, the sequence number of the batch that ended that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    Live,
    Overwritten(SeqNo),
    /// Also the deletion itself.
    Deleted(SeqNo),
}

/// A row that stands for a part of a table.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) key: Box<[u8]>,
    pub(super) disk_bytes: u64,
    pub(super) quota_bytes: u64,
    pub(super) state: State,
}

impl Sample {
    /// About the size without compression, on which the time to read or rewrite the rows depends.
    pub(super) fn bytes(&self) -> u64 {
        self.disk_bytes.max(self.quota_bytes)
    }
}

#[derive(Debug)]
pub(super) struct SampledTable {
    pub(super) first_key: Box<[u8]>,
    pub(super) last_key: Box<[u8]>,
    pub(super) is_level0: bool,
    /// In key order.
    pub(super) samples: Vec<Sample>,
}

/// Receives the error of a read.
type Report<'a> = &'a dyn Fn(&lsm_tree::Error);

/// The samples of a tree's tables, by table number. It does not keep their files.
#[derive(Default)]
pub(super) struct Survey(BTreeMap<u64, SampledTable>);

impl Survey {
    /// Follows the tree by one step, and reports failed reads. Returns whether the survey now has exactly the tables of
    /// `levels`.
    pub(super) fn update(&mut self, levels: &Levels, table_bytes: u64, report: Report<'_>) -> bool {
        let tables: Vec<&TableFile> = levels.tables().collect();
        let numbers: BTreeSet<u64> = tables.iter().map(|table| table.number()).collect();
        self.0.retain(|number, _| numbers.contains(number));
        let total_bytes: u64 = tables.iter().map(|table| table.row_bytes_min()).sum();
        let stretch_bytes = (total_bytes / ROWS_MIN).min(table_bytes / ROWS_PER_TABLE_MIN);
        let is_new = |position: &usize| !self.0.contains_key(&tables[*position].number());
        let new: Vec<usize> = (0..tables.len()).filter(is_new).take(TABLES_PER_STEP).collect();
        let level0_tables = levels.level0().count();
        for (position, table) in tables.iter().enumerate() {
            // The nearest table comes first, so that a row is garbage since the earliest batch.
            let above: Vec<usize> = if new.contains(&position) {
                self.0.insert(table.number(), SampledTable::read(table, stretch_bytes, report));
                (0..position).rev().collect()
            } else {
                new.iter().rev().copied().filter(|above| *above < position).collect()
            };
            let Some(sampled) = self.0.get_mut(&table.number()) else { continue };
            sampled.is_level0 = position < level0_tables;
            above.into_iter().for_each(|above| sampled.compare(tables[above], report));
        }
        self.0.len() == tables.len()
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &SampledTable> + Clone {
        self.0.values()
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.tables().flat_map(|table| &table.samples)
    }

    pub(super) fn live_samples(&self) -> impl Iterator<Item = &Sample> {
        self.samples().filter(|sample| sample.state == State::Live)
    }

    pub(super) fn sizes(&self) -> GroupSizes {
        let mut sizes = GroupSizes::new();
        for sample in self.live_samples().filter(|sample| sample.quota_bytes > 0) {
            sizes.entry(Space::with(&sample.key)).or_default().add(&sample.key, sample.quota_bytes, sample.disk_bytes);
        }
        sizes
    }
}

impl SampledTable {
    /// A table that cannot be read counts as live. That must not stop the member: no client may ever need its rows.
    fn read(table: &TableFile, stretch_bytes: u64, report: Report<'_>) -> Self {
        let sample = |Probe { key, row, disk_bytes, quota_bytes }| {
            let state = if row.is_deletion { State::Deleted(row.seqno) } else { State::Live };
            Sample { key, disk_bytes, quota_bytes, state }
        };
        let samples = match probes(table, stretch_bytes) {
            Ok(probes) => probes.into_iter().map(sample).collect(),
            Err(error) => {
                warn!(table = table.number(), %error, "cannot read a table of the engine to estimate its size");
                report(&error);
                let (key, bytes) = (table.first_key().into(), table.bytes());
                vec![Sample { key, disk_bytes: bytes, quota_bytes: bytes, state: State::Live }]
            }
        };
        Self { first_key: table.first_key().into(), last_key: table.last_key().into(), is_level0: false, samples }
    }

    /// Finds the samples that a newer table hides.
    fn compare(&mut self, newer: &TableFile, report: Report<'_>) {
        let from = self.samples.partition_point(|sample| *sample.key < *newer.first_key());
        let overlapped = self.samples[from..].iter_mut().take_while(|sample| *sample.key <= *newer.last_key());
        for sample in overlapped.filter(|sample| sample.state == State::Live) {
            match find(newer, &sample.key) {
                Ok(None) => {}
                Ok(Some(row)) if row.is_deletion => sample.state = State::Deleted(row.seqno),
                Ok(Some(row)) => sample.state = State::Overwritten(row.seqno),
                Err(error) => {
                    warn!(table = newer.number(), %error, "cannot read a table of the engine to find garbage");
                    return report(&error);
                }
            }
        }
    }
}

/// The sizes of the groups between two surveys: those in the tables at the last one, and what was written since.
#[derive(Default)]
pub(super) struct Ledger {
    surveyed: GroupSizes,
    /// By the number of the write buffer.
    added: BTreeMap<(u64, Space), GroupSize>,
    /// A survey is ignored unless the buffers below this number are flushed.
    pub(super) flushed_buffers_min: u64,
}

impl Ledger {
    /// Until the first survey, all of `disk_bytes` counts for the first group.
    pub(super) fn new(disk_bytes: u64) -> Self {
        let surveyed =
            GroupSizes::from([(Space::FIRST, GroupSize { key_bytes: 0, other_bytes: disk_bytes, disk_bytes })]);
        Self { surveyed, ..Self::default() }
    }

    pub(super) fn written(&mut self, buffer: u64, batch: &Batch) {
        for (key, bytes) in mvcc::quota::added_rows(batch) {
            self.added.entry((buffer, Space::with(key))).or_default().add(key, bytes, bytes);
        }
        // An edge never surveys its tree.
        while self.added.len() > LEDGER_ENTRIES_MAX
            && let Some(((_, space), oldest)) = self.added.pop_first()
        {
            *self.surveyed.entry(space).or_default() += oldest;
        }
    }

    /// Records the sizes of the tables, which have the rows of the buffers below this number.
    pub(super) fn surveyed(&mut self, sizes: GroupSizes, flushed_buffers: u64) {
        if flushed_buffers < self.flushed_buffers_min {
            return;
        }
        self.surveyed = sizes;
        self.added = self.added.split_off(&(flushed_buffers, Space::FIRST));
    }

    pub(super) fn sizes(&self) -> GroupSizes {
        let mut sizes = self.surveyed.clone();
        for ((_, space), added) in &self.added {
            *sizes.entry(*space).or_default() += *added;
        }
        sizes
    }
}

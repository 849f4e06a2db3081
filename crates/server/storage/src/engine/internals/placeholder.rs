//! A placeholder is a table that fails every read of its key range. It replaces the lost blocks of a rewritten table.
//!
//! It has no filter, and its only data block is damaged on purpose. So reads, compactions, scrubs and recoveries treat
//! it like any damaged table, also in earlier releases, and no older row in its range reappears.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use lsm_tree::config::BloomConstructionPolicy;
use lsm_tree::table::Writer;
use lsm_tree::{Checksum, SeqNo};

use super::tree_row;
use crate::engine::key_ranges::{KeyRange, last_key};

/// Replaces the magic number of the data block.
const MARKER: &[u8] = b"LOST";
/// More than two keys take.
const BLOCK_BYTES: u32 = 1 << 20;

/// Durably writes the placeholder for rows that were not newer than `seqno`. Returns the checksum for the list of
/// tables, which the file does not match.
pub(super) fn write(path: &Path, number: u64, range: &KeyRange, seqno: SeqNo) -> lsm_tree::Result<Checksum> {
    let mut writer = Writer::new(path.to_owned(), number, 0)?
        .use_data_block_size(BLOCK_BYTES)
        .use_bloom_policy(BloomConstructionPolicy::BitsPerKey(0.0));
    let mut bounds = vec![range.start.to_vec(), last_key(range)];
    bounds.dedup();
    for key in &bounds {
        writer.write(tree_row((key, seqno, None)))?;
    }
    let (_, checksum) = writer.finish()?.expect("the table has a row");
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(MARKER)?;
    file.sync_all()?;
    Ok(checksum)
}

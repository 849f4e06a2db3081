//! Refuses a client's write that would delete more than the [memory limit](crate::memory) allows.
//!
//! The state machine has a fixed limit, because all replicas must decide alike. A lower one is therefore checked before
//! the proposal, by reading the ranges. Keys that are written in between are not counted.

use base::limits::DELETE_PAIR_BYTES;
use mvcc::{Command, Op, RangeRequest};

use super::{Context, Reader, accesses};
use crate::errors::{Denial, Error};

/// Counts the ranges of both branches of a transaction, since it is not known which will run.
pub(super) async fn check(reader: &Reader, command: &Command, bytes_max: usize) -> Result<(), Error> {
    let mut ranges = Vec::new();
    match command {
        Command::DeleteRange(delete) => ranges.push(delete),
        Command::Txn(txn) => accesses::operations(txn, &mut |op| {
            if let Op::DeleteRange(delete) = op {
                ranges.push(delete);
            }
        }),
        _ => {}
    }
    // Of single keys there are few, and reading them would slow down the usual deletes.
    ranges.retain(|delete| !delete.range_end.is_empty());
    let (mut bytes, mut pairs) = (0, 0);
    for delete in ranges {
        let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
        let range = RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() };
        let mut cursor = reader.open_cursor(Context::MEMBER, range).await?;
        while let Some((rest, chunk)) = reader.next_chunk(cursor, bytes_max / DELETE_PAIR_BYTES).await? {
            bytes += chunk.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + DELETE_PAIR_BYTES).sum::<usize>();
            pairs += chunk.kvs.len();
            // One pair must always be deletable.
            if bytes > bytes_max && pairs > 1 {
                return Err(Denial::DeleteTooLarge(bytes_max).into());
            }
            cursor = rest;
        }
    }
    Ok(())
}

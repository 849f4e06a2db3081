//! Refuses a client's write that would delete or replace more than the [memory limit](crate::memory) allows.
//!
//! The state machine has a fixed limit, because all replicas must decide alike. A lower one is therefore checked before
//! the proposal, by reading the keys. Keys that are written in between are not counted.

use base::limits::DELETE_PAIR_BYTES;
use bytes::Bytes;
use mvcc::{Command, Op, RangeRequest};

use super::{Context, Reader, accesses};
use crate::errors::{Denial, Error};

/// Counts the writes of both branches of a transaction, since it is not known which will run. A stored pair has up to
/// `pair_bytes_max`.
pub(super) async fn check(
    reader: &Reader,
    command: &Command,
    bytes_max: usize,
    pair_bytes_max: usize,
) -> Result<(), Error> {
    let (mut ranges, single) = (Vec::new(), Bytes::new());
    match command {
        Command::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end)),
        Command::Txn(txn) => accesses::operations(txn, &mut |op| match op {
            Op::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end)),
            Op::Put(put) => ranges.push((&put.key, &single)),
            Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => {}
        }),
        _ => {}
    }
    // A few single keys fit in any case, and reading them would slow down the usual writes.
    if ranges.len() <= bytes_max / pair_bytes_max.max(1) {
        ranges.retain(|(_, range_end)| !range_end.is_empty());
    }
    let (mut bytes, mut pairs) = (0, 0);
    for (key, range_end) in ranges {
        let (key, range_end) = (key.clone(), range_end.clone());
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

//! Refuses a client's write that would delete or replace more than the [memory limit](crate::memory) or the free
//! disk space allows.
//!
//! The state machine has a fixed limit, because all replicas must decide alike. A lower one is therefore checked before
//! the proposal, by reading the keys. Keys that are written in between are not counted.

use base::limits::{DELETE_BYTES_MAX, DELETE_PAIR_BYTES};
use bytes::Bytes;
use mvcc::{Command, DeleteRange, Op, RangeRequest};

use super::{Context, Reader, accesses};
use crate::errors::{Denial, Error};
use crate::memory;
use crate::state::MemberState;

/// What one write may delete or replace.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    bytes_max: usize,
    /// The largest size of a stored pair.
    pair_bytes_max: usize,
    /// If so, deleted values count even without `prev_kv`.
    is_disk_full: bool,
    /// The disk space for the copies of keys and values in history, if it may not suffice.
    copy_bytes_max: Option<usize>,
}

impl Limit {
    /// The present limit of a member, if it is lower than that of the state machine.
    pub(super) fn of(state: &MemberState) -> Option<Self> {
        // Deleted values are copied to history. Without disk space, the copies have to fit into memory.
        let is_disk_full = state.quota.is_disk_full();
        let bytes_max = memory::delete_bytes_max().or(is_disk_full.then_some(DELETE_BYTES_MAX));
        let copy_bytes_max = state.quota.copy_bytes_max();
        if bytes_max.is_none() && copy_bytes_max.is_none() {
            return None;
        }
        let (bytes_max, pair_bytes_max) = (bytes_max.unwrap_or(usize::MAX), state.config.max_request_bytes);
        Some(Self { bytes_max, pair_bytes_max, is_disk_full, copy_bytes_max })
    }
}

/// Counts the writes of both branches of a transaction, since it is not known which will run.
pub(super) async fn check(reader: &Reader, command: &Command, limit: Limit) -> Result<(), Error> {
    let Limit { bytes_max, pair_bytes_max, is_disk_full, copy_bytes_max } = limit;
    let lowest_bytes_max = bytes_max.min(copy_bytes_max.unwrap_or(usize::MAX));
    let omits_values = |delete: &DeleteRange| !is_disk_full && !delete.prev_kv;
    let (mut ranges, single) = (Vec::new(), Bytes::new());
    match command {
        Command::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end, omits_values(delete))),
        Command::Txn(txn) => accesses::operations(txn, &mut |op| match op {
            Op::DeleteRange(delete) => ranges.push((&delete.key, &delete.range_end, omits_values(delete))),
            Op::Put(put) => ranges.push((&put.key, &single, false)),
            Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => {}
        }),
        _ => {}
    }
    // A few single keys fit in any case, and reading them would slow down the usual writes.
    if ranges.len() <= lowest_bytes_max / pair_bytes_max.max(1) {
        ranges.retain(|(_, range_end, _)| !range_end.is_empty());
    }
    let (mut bytes, mut copy_bytes, mut pairs) = (0, 0, 0);
    let chunk_keys_max = bytes_max.min(DELETE_BYTES_MAX) / DELETE_PAIR_BYTES;
    for (key, range_end, is_without_values) in ranges {
        let keys_only = is_without_values && copy_bytes_max.is_none();
        let (key, range_end) = (key.clone(), range_end.clone());
        let range = RangeRequest { key, range_end, keys_only, serializable: true, ..RangeRequest::default() };
        let mut cursor = reader.open_cursor(Context::MEMBER, range).await?;
        while let Some((rest, chunk)) = reader.next_chunk(cursor, chunk_keys_max).await? {
            for kv in &chunk.kvs {
                let held_bytes = if is_without_values { 0 } else { kv.value.len() };
                bytes += kv.key.len() + held_bytes + DELETE_PAIR_BYTES;
                copy_bytes += kv.key.len() + kv.value.len();
            }
            pairs += chunk.kvs.len();
            // One pair must always be deletable.
            if bytes > bytes_max && pairs > 1 {
                let denial = if is_disk_full { Denial::NoSpaceToDelete } else { Denial::DeleteTooLarge };
                return Err(denial(bytes_max).into());
            }
            if let Some(copy_bytes_max) = copy_bytes_max
                && copy_bytes > copy_bytes_max
            {
                return Err(Denial::NoSpaceToDelete(copy_bytes_max).into());
            }
            cursor = rest;
        }
    }
    Ok(())
}

//! Writes a plan in conditional transactions.
//!
//! Invariant: a transaction is sent again only in parts, and only if it is known not to have been applied.

use std::io::Write;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use base::limits::TXN_OPS_MAX;
use connect::{Failure, progress_bar};
use prost::Message as _;
use tonic::Code;

use super::plan::{Change, Plan};
use crate::kv::unchanged;
use crate::quote::{counted, quoted};
use crate::store::Store;

/// Each key is sent twice, so this is below half of the default of `--max-request-bytes`.
const BATCH_BYTES: usize = 512 * 1024;

/// What has been done so far.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) keys: u64,
    pub(super) transactions: u64,
    /// The keys that somebody else has changed.
    pub(super) conflicts: u64,
}

/// Whether the plan fits into one transaction of a server with the default limits.
pub(super) const fn is_one_transaction(plan: &Plan) -> bool {
    plan.changes() <= 1 || plan.changes() <= TXN_OPS_MAX as u64 && plan.bytes <= BATCH_BYTES
}

pub(super) async fn apply(
    store: &Store,
    plan: &mut Plan,
    applied: &mut Applied,
    err: &mut dyn Write,
) -> Result<(), Failure> {
    // A read replaces a connection or a token that has expired during the confirmation.
    store.revision().await?;
    let bar = progress_bar(plan.changes(), "Reverting keys [{bar:30}] {human_pos} of {human_len}, {eta} left");
    let (mut batch, mut bytes) = (Vec::new(), 0);
    let mut changes = plan.read()?;
    loop {
        let next = changes.next().transpose()?;
        let is_full =
            next.as_ref().is_none_or(|next| batch.len() == TXN_OPS_MAX || bytes + next.encoded_len() > BATCH_BYTES);
        if is_full && !batch.is_empty() {
            write(store, &batch, applied, &mut |key| {
                bar.suspend(|| writeln!(err, "{} was changed by another client", quoted(key)))
            })
            .await?;
            bar.inc(batch.len() as u64);
            (batch, bytes) = (Vec::new(), 0);
        }
        let Some(next) = next else { break };
        bytes += next.encoded_len();
        batch.push(next);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Writes a batch. It is halved while it has a conflict, or is too large for the server.
async fn write(
    store: &Store,
    batch: &[Change],
    applied: &mut Applied,
    on_conflict: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
) -> Result<(), Failure> {
    let mut parts = vec![batch];
    while let Some(part) = parts.pop() {
        // The inner result is not retried.
        let sent = store.with_link(async |link| Ok(link.call(transaction(part)).await)).await?;
        match (sent, part) {
            (Ok(response), _) if response.succeeded => {
                applied.keys += part.len() as u64;
                applied.transactions += 1;
                continue;
            }
            (Ok(_), [change]) => {
                applied.conflicts += 1;
                on_conflict(&change.key)?;
                continue;
            }
            (Ok(_), _) => {}
            (Err(error), [_, _, ..]) if error.code() == Some(Code::InvalidArgument) => {}
            (Err(error), _) => {
                return Err(Failure::Request(format!(
                    "{}. The last transaction, with {}, was not confirmed; repeat the command to continue",
                    Failure::from(error).reason(),
                    counted(part.len() as u64, "key")
                )));
            }
        }
        let (first, second) = part.split_at(part.len() / 2);
        parts.extend([second, first]);
    }
    Ok(())
}

fn transaction(changes: &[Change]) -> TxnRequest {
    let compare = changes.iter().map(|change| unchanged(&change.key, change.expected)).collect();
    let write = |Change { key, value, .. }| match value {
        Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    };
    let success = changes.iter().map(|change| RequestOp { request: Some(write(change.clone())) }).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

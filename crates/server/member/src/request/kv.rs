//! Transactions and fenced operations. A transaction is served as a write or as a read, depending on its operations.

use std::sync::Arc;

use base::Revision;
use mvcc::{Command, CommitRecord, Limits, Op, OpResult, OutcomeResult, Txn, TxnResult};

use super::{Context, Fences, Reader, TxnRead, Writer};
use crate::errors::{self, Error};
use crate::state::MemberState;

/// Passes each transaction to the reader or to the writer.
pub struct Kv {
    pub(super) state: Arc<MemberState>,
    pub(super) reader: Arc<Reader>,
    pub(super) writer: Arc<Writer>,
}

impl Kv {
    /// Runs a transaction: through the log if it may write, otherwise as a read.
    pub async fn txn(&self, context: &Context, txn: Txn) -> Result<(Revision, TxnResult), Error> {
        if txn.is_read_only() {
            self.read_txn(context, txn).await.map(|(revision, result, _)| (revision, result))
        } else {
            txn_result(self.writer.write(context, &Command::Txn(txn)).await?)
        }
    }

    /// Runs a read-only transaction.
    pub async fn read_txn(&self, context: &Context, txn: Txn) -> Result<TxnRead, Error> {
        txn.validate(&self.state.config.limits(context.is_large_txn))?;
        self.reader.txn(context, txn).await
    }

    /// Runs a transaction only if all `fences` hold, and returns the result of that transaction alone.
    pub async fn fenced_txn(
        &self,
        context: &Context,
        txn: Txn,
        fences: &Fences,
    ) -> Result<(Revision, TxnResult), Error> {
        // The enclosing transaction must not count against the client's limits.
        txn.validate(&self.state.config.limits(context.is_large_txn))?;
        self.guarded(context, txn, fences).await
    }

    /// Runs a transaction, and writes `record` if it succeeds. The record does not count against `--max-txn-ops`.
    pub(super) async fn recorded_txn(
        &self,
        context: &Context,
        mut txn: Txn,
        record: CommitRecord,
        fences: &Fences,
    ) -> Result<(Revision, TxnResult), Error> {
        let rejected = |reject| self.state.metrics.refusals.rejected(reject);
        txn.validate(&self.state.config.limits(context.is_large_txn)).map_err(rejected)?;
        txn.success.push(Op::Record(Box::new(record)));
        if !fences.is_empty() {
            return self.guarded(context, txn, fences).await;
        }
        txn.validate(&Limits { txn_ops_max: usize::MAX }).map_err(rejected)?;
        txn_result(self.writer.write_validated(context, &Command::Txn(txn)).await?)
    }

    async fn guarded(&self, context: &Context, txn: Txn, fences: &Fences) -> Result<(Revision, TxnResult), Error> {
        let guarded = fences.guard(Op::Txn(txn));
        guarded.validate(&Limits { txn_ops_max: usize::MAX })?;
        let (revision, result) = if guarded.is_read_only() {
            self.reader.txn(context, guarded).await.map(|(revision, result, _)| (revision, result))?
        } else {
            txn_result(self.writer.write_validated(context, &Command::Txn(guarded)).await?)?
        };
        if !result.succeeded {
            return Err(fences.lost());
        }
        match only_result(result)? {
            OpResult::Txn(result) => Ok((revision, result)),
            _ => Err(errors::mismatched_response()),
        }
    }

    /// Runs a put or a delete only if all `fences` hold.
    pub async fn fenced(&self, context: &Context, op: Op, fences: &Fences) -> Result<(Revision, OpResult), Error> {
        let (revision, result) = self.fenced_txn(context, Txn { success: vec![op], ..Txn::default() }, fences).await?;
        Ok((revision, only_result(result)?))
    }
}

fn txn_result(outcome: (Revision, OutcomeResult)) -> Result<(Revision, TxnResult), Error> {
    match outcome {
        (revision, OutcomeResult::Txn(result)) => Ok((revision, result)),
        _ => Err(errors::mismatched_response()),
    }
}

/// The result of a transaction's only operation.
fn only_result(mut result: TxnResult) -> Result<OpResult, Error> {
    result.responses.pop().map(|response| response.result).ok_or_else(errors::mismatched_response)
}

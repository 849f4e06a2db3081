//! Refuses a client's write that would add to a prefix whose quota is exceeded.
//!
//! Invariant: only puts are refused, and before they are proposed. The keys are read first, so a concurrent write may
//! still get through: a quota is not exact.

use std::time::Instant;

use mvcc::{Command, Op, OpResult, RangeRequest, Txn};

use super::{Context, Reader, accesses};
use crate::errors::{self, Error};
use crate::limits::Fill;
use crate::metrics::refusals::Reason;
use crate::shared::requester::Requester;

/// Checks the puts of both branches of a transaction, since it is not known which will run.
pub(super) async fn check(reader: &Reader, context: &Context, command: &Command) -> Result<(), Error> {
    if Requester::current().is_exempt() {
        return Ok(());
    }
    let (state, mut covered) = (&reader.state, Vec::new());
    accesses::puts(command, &mut |put| covered.push((put, state.limits.exceeded_at(&put.key))));
    covered.retain(|(put, quotas)| !put.ignore_value && !quotas.is_empty() && !(context.is_exempt_put)(put));
    if covered.is_empty() {
        return Ok(());
    }
    let reads = covered.iter().map(|(put, quotas)| {
        let keys_only = quotas.iter().all(|(_, fill)| *fill < Fill::Full);
        Op::Range(RangeRequest { key: put.key.clone(), keys_only, ..RangeRequest::default() })
    });
    let (_, stored, _) = reader.txn(&Context::MEMBER, Txn { success: reads.collect(), ..Txn::default() }).await?;
    let mut refusing = Vec::new();
    for ((put, quotas), response) in covered.iter().zip(&stored.responses) {
        let OpResult::Range(found) = &response.result else { return Err(errors::mismatched_response()) };
        let is_refused =
            |fill| found.kvs.first().is_none_or(|old| fill == Fill::Full && put.value.len() > old.value.len());
        refusing.extend(quotas.iter().filter(|(_, fill)| is_refused(*fill)).map(|(enforced, _)| enforced));
    }
    refusing.sort_by_key(|enforced| (enforced.limit.is_observed, &enforced.limit.name));
    refusing.dedup_by_key(|enforced| &enforced.limit.name);
    refusing.iter().for_each(|enforced| enforced.count_refused(Instant::now()));
    match refusing.first().filter(|enforced| !enforced.limit.is_observed) {
        Some(enforced) => {
            Err(state.metrics.refusals.counted(Reason::Limit, errors::quota_exceeded(&enforced.limit.name)))
        }
        None => Ok(()),
    }
}

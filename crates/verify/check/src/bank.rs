//! Property 4: transfers between accounts preserve the total balance.
//!
//! Every response that contains all accounts, at any consistency level and revision, is a snapshot: the balances add up
//! to the total, or no accounts exist yet. O(size of the responses).

use crate::history::{Bytes, History, Operation, Workload};
use crate::observed::observed;
use crate::verdict::{Impossible, Verdict};

/// Checks `history`.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let mut judged = 0;
    for workload in &history.header.workloads {
        let Workload::Bank { prefix, accounts, total } = workload else { continue };
        for operation in &history.operations {
            match judge(operation, prefix, *accounts, *total) {
                Ok(seen) => judged += usize::from(seen),
                Err(reason) => return Impossible::new(reason, [operation.id]).into(),
            }
        }
    }
    Verdict::Possible { judged }
}

/// Whether the response shows all accounts.
fn judge(operation: &Operation, prefix: &Bytes, accounts: u64, total: i64) -> Result<bool, String> {
    let Some(shown) = observed(operation) else { return Ok(false) };
    let mut sum = 0i64;
    let mut count = 0;
    for pair in shown.with_prefix(prefix) {
        let balance = std::str::from_utf8(&pair.value).ok().and_then(|text| text.parse::<i64>().ok());
        let balance = balance.ok_or_else(|| format!("{} holds {}, which is not a balance", pair.key, pair.value))?;
        sum = sum.saturating_add(balance);
        count += 1;
    }
    if shown.covers(prefix) && count != 0 && count != accounts {
        return Err(format!("{count} of {accounts} accounts exist, although one transaction created them all"));
    }
    if count == accounts && sum != total {
        return Err(format!("the accounts add up to {sum}, not to {total}"));
    }
    Ok(count == accounts)
}

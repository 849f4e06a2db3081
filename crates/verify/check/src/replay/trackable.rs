//! Reduces a history to the keys that can be tracked, when others are created or deleted without an operation.
//!
//! Invariant: operations that are left out wrote none of the remaining keys, so every remaining response must still
//! come out as recorded. Of a write under a fence the condition is left out and the write kept: the response says
//! whether the condition held, and the property of locks checks the key that it names.

use std::borrow::Cow;

use crate::ephemeral::EphemeralKeys;
use crate::history::{Compare, History, Operation, Outcome, Request, Response, Span, Txn};

/// The operations that involve ephemeral keys at most in a condition.
///
/// # Errors
/// The id of a write that touches both ephemeral and other keys inseparably.
pub(super) fn followed(history: &History) -> Result<Cow<'_, History>, u64> {
    let ephemeral = EphemeralKeys::of(history);
    let is_end = |one: &Operation| matches!(&one.request, Request::Lease(lease) if !lease.ended().is_empty());
    if ephemeral.is_empty() && !history.operations.iter().any(is_end) {
        return Ok(Cow::Borrowed(history));
    }
    let mut operations = Vec::new();
    for operation in history.operations.iter().filter(|one| !is_end(one)) {
        let spans = operation.request.spans();
        if !spans.iter().any(|span| ephemeral.meets(span)) {
            operations.push(operation.clone());
        } else if let Some(unfenced) = unfenced(operation, &ephemeral) {
            operations.push(unfenced);
        } else if operation.request.may_write()
            && !spans.iter().all(|span| matches!(span, Span::Key(key) if ephemeral.contains(key)))
        {
            return Err(operation.id);
        }
    }
    Ok(Cow::Owned(History { header: history.header.clone(), operations }))
}

/// Strips the conditions on ephemeral keys from a transaction that names them nowhere else; `None` if its branch cannot
/// be determined.
fn unfenced(operation: &Operation, ephemeral: &EphemeralKeys<'_>) -> Option<Operation> {
    let Request::Txn(txn) = &operation.request else { return None };
    let is_fence = |compare: &Compare| ephemeral.meets(&Span::new(&compare.key, &compare.range_end));
    let compares = txn.compares.iter().filter(|compare| !is_fence(compare)).cloned().collect();
    let kept = Txn { compares, ..txn.clone() };
    if Request::Txn(kept.clone()).spans().iter().any(|span| ephemeral.meets(span)) {
        return None;
    }
    let mut unfenced = operation.clone();
    unfenced.request = Request::Txn(kept);
    match &mut unfenced.outcome {
        // Perhaps because of the fence, so that it says nothing of the other conditions.
        Outcome::Done { response: Response::Txn { succeeded, .. }, .. } if !*succeeded => {
            *succeeded = true;
            unfenced.request = Request::Txn(Txn { success: txn.failure.clone(), ..Txn::default() });
        }
        Outcome::Unknown if !Request::Txn(Txn { success: txn.failure.clone(), ..Txn::default() }).may_write() => {}
        Outcome::Unknown => return None,
        Outcome::Done { .. } | Outcome::Failed { .. } => {}
    }
    Some(unfenced)
}

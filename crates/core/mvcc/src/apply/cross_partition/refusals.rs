//! Finds the lists of a part that cannot run: the counterpart of the checks of a transaction in one store.
//!
//! Invariant: a write that is not refused here succeeds when its record writes.

use std::ops::ControlFlow;

use base::{ClusterVersion, Fault, limits};
use txn::SpanIndex;

use super::evaluation::Refused;
use super::part::Part;
use crate::apply::txn::{check_put, check_range, needs_existing};
use crate::apply::writer::charged_bytes;
use crate::model::command::{DeleteRange, Op};
use crate::model::reject::{ReadError, Reject};
use crate::model::span::Span;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::state::State;

/// `state` is the state just before the transaction.
pub(super) fn refusals(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
) -> Result<Vec<Refused>, Fault> {
    let mut refused = Vec::new();
    let mut delete_bytes_left = limits::DELETE_BYTES_MAX;
    let mut deletes: Option<SpanIndex<usize>> = None;
    for (position, (list, op)) in part.ops.iter().enumerate() {
        let checked = match op {
            Op::Range(range) => check_range(state, range).map_err(ReadError::from),
            Op::Put(put) => check_put(view, put),
            Op::DeleteRange(delete) => check_delete(view, version, delete, &mut delete_bytes_left),
            Op::Record(_) => Ok(()),
            Op::Txn(_) | Op::Empty => Err(Reject::KeyNotFound.into()),
        };
        match checked {
            Ok(()) => {}
            Err(ReadError::Reject(reject)) => refused.push(Refused { list: *list, after: None, reject }),
            Err(ReadError::Fault(fault)) => return Err(fault),
        }
        // Only reachable through the gaps in the check for duplicate keys.
        if let Op::Put(put) = op
            && needs_existing(put)
        {
            let deleting = deletes.get_or_insert_with(|| part.deletes()).overlapping(&txn::Span::Key(put.key.clone()));
            for earlier in deleting.into_iter().take_while(|earlier| *earlier < position) {
                refused.push(Refused { list: *list, after: Some(part.ops[earlier].0), reject: Reject::KeyNotFound });
            }
        }
    }
    Ok(refused)
}

/// Deducts the size of a range delete from `bytes_left`. Single keys do not count, and a single pair always fits.
fn check_delete(
    view: &dyn View,
    version: ClusterVersion,
    delete: &DeleteRange,
    bytes_left: &mut usize,
) -> Result<(), ReadError> {
    let span = Span::new(&delete.key, &delete.range_end);
    if matches!(span, Span::Key(_)) {
        return Ok(());
    }
    let mut fits = true;
    let mut is_first = true;
    scan::visit_headers(view, &span, None, &mut |key, row| {
        let bytes = charged_bytes(version, delete, &key, &row);
        fits = bytes <= *bytes_left || is_first;
        *bytes_left = bytes_left.saturating_sub(bytes);
        is_first = false;
        Ok(if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if fits { Ok(()) } else { Err(Reject::TooMuchToDelete.into()) }
}

//! Evaluates the compares of a transaction.
//!
//! Invariant: every compare, those of nested transactions included, is evaluated on the state before the outermost
//! transaction.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use base::Fault;

use crate::model::command::{Compare, CompareResult, CompareTarget};
use crate::model::outcome::KeyValue;
use crate::model::span::Span;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::omitted_values::omit_values;
use crate::store::rows;
use crate::store::state::latest;

/// Whether all compares hold in the latest state that the view is to show.
pub(crate) fn all_hold(view: &dyn View, compares: &[Compare]) -> Result<bool, Fault> {
    for compare in compares {
        if !holds(view, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A range passes if all its keys do; an empty range is treated as a missing key.
fn holds(view: &dyn View, compare: &Compare) -> Result<bool, Fault> {
    evaluate(view, compare).map(|(_, passed)| passed)
}

/// Whether there is any key to compare, and whether the condition holds here.
pub(crate) fn evaluate(view: &dyn View, compare: &Compare) -> Result<(bool, bool), Fault> {
    let mut found = false;
    let mut passed = true;
    let span = Span::new(&compare.key, &compare.range_end);
    omit_values(!needs_value(compare), || {
        scan::visit(view, &span, latest(view), &mut |key, row| {
            found = true;
            passed = pair_passes(compare, &rows::read_version(key, &row)?);
            Ok(if passed { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    })?;
    Ok((found, if found { passed } else { key_passes(compare, None) }))
}

pub(crate) const fn needs_value(compare: &Compare) -> bool {
    matches!(compare.target, CompareTarget::Value(_))
}

/// Whether the condition holds for one key, which may be missing.
pub(crate) fn key_passes(compare: &Compare, kv: Option<&KeyValue>) -> bool {
    if let Some(kv) = kv {
        return pair_passes(compare, kv);
    }
    match compare.target {
        // There is no value to compare with, and an empty one would be a different claim.
        CompareTarget::Value(_) => false,
        CompareTarget::Version(_)
        | CompareTarget::CreateRevision(_)
        | CompareTarget::ModRevision(_)
        | CompareTarget::Lease(_) => pair_passes(compare, &KeyValue::default()),
    }
}

fn pair_passes(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(operand) => kv.version.cmp(operand),
        CompareTarget::CreateRevision(operand) => kv.create_revision.cmp(operand),
        CompareTarget::ModRevision(operand) => kv.mod_revision.cmp(operand),
        CompareTarget::Value(operand) => kv.value.cmp(operand),
        CompareTarget::Lease(operand) => kv.lease.cmp(operand),
    };
    order_passes(compare.result, order)
}

/// Whether a pair passes whose target has this order relative to the operand.
pub(crate) fn order_passes(result: CompareResult, order: Ordering) -> bool {
    match result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
    }
}

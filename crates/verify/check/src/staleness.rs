//! Checks bounded staleness: a read reflects everything that any client had seen longer ago than its bound. O(n log n).

use crate::history::{History, Level, Operation};
use crate::time::floors_at;
use crate::verdict::{Impossible, Options, Verdict};

/// Checks `history`.
#[must_use]
pub fn check(history: &History, options: &Options) -> Verdict {
    let bound_ms = |operation: &Operation| match operation.request.level() {
        Level::Bounded { max_age_ms } => Some(max_age_ms),
        Level::Strict | Level::Serializable | Level::Session { .. } => None,
    };
    // The node measures the age, with a clock that may run slow against the one of the history.
    let nanoseconds_per_ms = 10_000 * (100 + options.clock_error_percent);
    let since = |operation: &Operation| {
        operation.invoked.saturating_sub(bound_ms(operation).unwrap_or(0).saturating_mul(nanoseconds_per_ms))
    };
    let mut judged = 0;
    for (operation, known) in history.operations.iter().zip(floors_at(&history.operations, since)) {
        let (Some(bound_ms), Some(revision)) = (bound_ms(operation), operation.revision()) else { continue };
        judged += 1;
        if let Some(known) = known.filter(|known| known.revision > revision) {
            let reason = format!(
                "a response has revision {revision}, but revision {} was known more than {bound_ms} ms before",
                known.revision
            );
            return Impossible::new(reason, [operation.id, history.operations[known.at].id]).into();
        }
    }
    Verdict::Possible { judged }
}

//! The greatest revision that any client had seen before an operation was invoked.
//!
//! Invariant: only responses that came strictly before count; operations that touch in time are concurrent.

use crate::history::{Operation, Response, Revision};

/// The greatest revision of an earlier response, and whose it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) revision: Revision,
    /// Position of the operation in the history.
    pub(crate) at: usize,
}

/// The floor of each operation; none when nothing had been answered. O(n log n).
pub(crate) fn floors(operations: &[Operation]) -> Vec<Option<Floor>> {
    floors_at(operations, |operation| operation.invoked)
}

/// Like [`floors`], but at a given time for each operation instead of its invocation.
pub(crate) fn floors_at(operations: &[Operation], moment: impl Fn(&Operation) -> u64) -> Vec<Option<Floor>> {
    let mut responses: Vec<(u64, Revision, usize)> = operations
        .iter()
        .enumerate()
        .filter_map(|(at, operation)| Some((operation.returned?, operation.revision()?, at)))
        .chain(operations.iter().enumerate().flat_map(|(at, operation)| delivered(at, operation)))
        .collect();
    responses.sort_unstable();
    let mut by_moment: Vec<usize> = (0..operations.len()).collect();
    by_moment.sort_by_key(|at| moment(&operations[*at]));
    let mut floors = vec![None; operations.len()];
    let mut responses = responses.into_iter().peekable();
    let mut floor: Option<Floor> = None;
    for at in by_moment {
        while let Some((_, revision, by)) = responses.next_if(|response| response.0 < moment(&operations[at])) {
            if floor.is_none_or(|floor| revision > floor.revision) {
                floor = Some(Floor { revision, at: by });
            }
        }
        floors[at] = floor;
    }
    floors
}

/// What a watch delivered was known from then on.
fn delivered(at: usize, operation: &Operation) -> impl Iterator<Item = (u64, Revision, usize)> + '_ {
    let batches = match operation.response() {
        Some(Response::Watch { batches }) => &batches[..],
        _ => &[],
    };
    batches.iter().filter_map(move |batch| Some((batch.at, batch.events.last()?.revision(), at)))
}

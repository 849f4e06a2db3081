//! Property 1: replaying the history in the order of its revisions on a reference store gives every recorded response.
//!
//! Rules, in this order: no strict response is older than a revision that some client knew before the request; no two
//! writes share a revision; a write of unknown outcome happened where a response shows it, or where nothing else
//! explains a response, at most once and not before it was invoked; every response is that of a reference store at its
//! revision. Unless every write is in the history, it does not record when leases ended: then keys that were ever
//! attached to one are left out.
//!
//! Cost: O(n log n) comparisons plus the size of all responses. Only unknown outcomes that several operations could
//! explain cost more; that search is bounded, and undecided beyond.
//!
//! Invariant: "impossible" rests on responses alone. This property trusts the revisions in them; `linearizable` does
//! not.

mod blame;
mod explain;
mod gaps;
mod search;
mod slots;
pub(crate) mod timeline;
mod trackable;

use std::borrow::Cow;

use crate::history::{History, Lease, Level, Numbering, Operation, Request};
use crate::time::{Floor, floors};
use crate::verdict::{Impossible, Options, Verdict};
use search::Search;
use timeline::Timeline;

/// Checks `history`.
#[must_use]
pub fn check(history: &History, options: &Options) -> Verdict {
    let numbering = options.numbering.unwrap_or(history.header.numbering);
    let is_dense = numbering == Numbering::Dense;
    if let Err(impossible) = check_time(history, numbering, &floors(&history.operations)) {
        return impossible.into();
    }
    let followed = if numbering.has_all_writes() { complete(history) } else { trackable::followed(history) };
    let history = match &followed {
        Ok(history) => &**history,
        Err(id) => {
            let why = format!("operation {id} concerns a lease that may expire unobserved, which cannot be tracked");
            return Verdict::Undecided { why };
        }
    };
    let floors = floors(&history.operations);
    let timeline = match Timeline::new(history) {
        Ok(timeline) => timeline,
        Err(impossible) => return impossible.into(),
    };
    // The quick search almost always finds an explanation; only the exhaustive one can prove that there is none.
    let search = |is_thorough| match Search::new(history, &timeline, &floors, options, is_thorough) {
        Ok(search) => search.run(is_dense),
        Err(impossible) => impossible.into(),
    };
    let verdict = search(false);
    if verdict.is_possible() { verdict } else { search(true) }
}

/// A history with all writes records every end of a lease, unless the outcome of a request to end one is unknown: then
/// its id is returned.
fn complete(history: &History) -> Result<Cow<'_, History>, u64> {
    let is_open = |operation: &&Operation| {
        operation.is_unknown() && matches!(&operation.request, Request::Lease(lease) if !lease.ended().is_empty())
    };
    match history.operations.iter().find(is_open) {
        Some(operation) => Err(operation.id),
        None => Ok(Cow::Borrowed(history)),
    }
}

/// A strict response has a revision at least, and a write a revision above, all that were known before it was invoked.
fn check_time(history: &History, numbering: Numbering, floors: &[Option<Floor>]) -> Result<(), Impossible> {
    for (operation, floor) in history.operations.iter().zip(floors) {
        let (Some(revision), Some(floor)) = (operation.revision(), floor) else { continue };
        if operation.request.level() != Level::Strict || !is_one_moment(&operation.request, numbering) {
            continue;
        }
        let modified = timeline::modifies(operation);
        if revision < floor.revision || (modified && revision == floor.revision) {
            let earlier = history.operations[floor.at].id;
            let what = if modified { "write" } else { "strict response" };
            let reason = format!(
                "a {what} has revision {revision}, but revision {} was known before it was invoked",
                floor.revision
            );
            return Err(Impossible::new(reason, [operation.id, earlier]));
        }
    }
    Ok(())
}

/// Whether the revision of a response belongs to one instant between request and response. A watch responds throughout
/// its lifetime, a lease's timer is independent of the state, and a lock consists of several requests.
fn is_one_moment(request: &Request, numbering: Numbering) -> bool {
    match request {
        Request::Watch(_) | Request::Lock(_) => false,
        Request::Lease(_) if numbering == Numbering::Sparse => false,
        Request::Lease(lease) => matches!(lease, Lease::Grant { .. } | Lease::Revoke { .. }),
        Request::Range(_) | Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) | Request::Compact(_) => true,
    }
}

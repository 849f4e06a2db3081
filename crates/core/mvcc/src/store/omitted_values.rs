//! Lets work that needs no values skip those that an engine stores outside its tables.
//!
//! An engine may then return an [abridged](super::rows::abridge) row, which has only the header and the size. The
//! choice belongs to the calling thread, and therefore applies through every view that wraps or joins others.
//!
//! Invariant: anywhere else, an abridged row is malformed. So it is never taken for one with an empty value.

use std::cell::Cell;
use std::mem::DropGuard;

thread_local! {
    static ARE_OMITTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` with this choice instead of any outer one.
pub fn omit_values<T>(are_omitted: bool, work: impl FnOnce() -> T) -> T {
    let _restore = DropGuard::new(ARE_OMITTED.replace(are_omitted), |outer| ARE_OMITTED.set(outer));
    work()
}

/// Whether the work on this thread accepts abridged rows.
#[must_use]
pub fn are_values_omitted() -> bool {
    ARE_OMITTED.get()
}

//! Chooses between Linux and the fallbacks.
//!
//! Invariant: the choice never changes while a process runs, because the two have different clocks.

use crate::portable::Portable;
use crate::system::System;

/// The implementation that this process uses.
#[inline]
#[must_use]
pub fn system() -> &'static dyn System {
    #[cfg(target_os = "linux")]
    if !are_fallbacks_requested() {
        return &crate::linux::Linux;
    }
    &Portable
}

/// Whether a test runs the fallbacks on Linux.
#[cfg(target_os = "linux")]
#[inline]
pub(crate) fn are_fallbacks_requested() -> bool {
    use std::sync::LazyLock;

    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("PORTABLE_FALLBACKS").is_some_and(|value| !value.is_empty()));
    cfg!(debug_assertions) && *IS_SET
}

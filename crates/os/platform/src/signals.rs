//! Reads the disposition of a signal, for which neither `rustix` nor `tokio` has a call. It is the same on all systems.

use std::{mem, ptr};

/// Whether this process ignores a signal, as it does SIGHUP under `nohup`. An invalid signal is not ignored.
#[must_use]
#[expect(unsafe_code, reason = "sigaction has no safe wrapper that leaves the disposition unchanged")]
pub fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: zero is valid for every field of the structure.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    // SAFETY: without a new action, the call only writes the current one to `action`.
    let result = unsafe { libc::sigaction(signal, ptr::null(), &raw mut action) };
    result == 0 && action.sa_sigaction == libc::SIG_IGN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ignored_signal_is_reported() {
        assert!(is_signal_ignored(libc::SIGPIPE), "every Rust program ignores it");
        assert!(!is_signal_ignored(libc::SIGSEGV));
        assert!(!is_signal_ignored(-1));
    }
}

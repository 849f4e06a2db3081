//! Interrupts the scans of a piece of work: when they have read too much, or when its result is no longer needed.
//!
//! The cost of a scan is not known from its result, because an engine also steps over deleted rows. So the engine
//! [charges](charge) what it reads. The limit belongs to the calling thread, and therefore applies through every view
//! that wraps or joins others.
//!
//! Invariant: interrupted work has no result, so a limit never changes a response. The work must have no other effect.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::Fault;

pub(crate) const BRIEF_BYTES: usize = 1024 * 1024;

/// When the scans of some work are interrupted.
#[derive(Debug)]
pub enum ScanLimit {
    /// Once they have been charged more than this number of bytes.
    Bytes(usize),
    /// Once this flag is set.
    /// The bytes of the rows are added to the counter, which shows the progress of long work.
    Cancelled(Arc<AtomicBool>, Arc<AtomicU64>),
}

struct Active {
    limit: ScanLimit,
    is_reached: bool,
}

thread_local! {
    static ACTIVE: RefCell<Option<Active>> = const { RefCell::new(None) };
}

impl ScanLimit {
    /// About a millisecond of work: the limit on a thread that also serves other requests.
    pub const BRIEF: Self = Self::Bytes(BRIEF_BYTES);

    /// Runs `work` under this limit instead of any outer one. Returns `None` if it was interrupted.
    pub fn apply<T>(self, work: impl FnOnce() -> T) -> Option<T> {
        self.apply_and_keep(work).map(|(result, _)| result)
    }

    /// Like [`Self::apply`], and also returns what remains of the limit.
    fn apply_and_keep<T>(self, work: impl FnOnce() -> T) -> Option<(T, Self)> {
        let outer = ACTIVE.replace(Some(Active { limit: self, is_reached: false }));
        let _restore = DropGuard::new(outer, |outer| ACTIVE.set(outer));
        let result = work();
        ACTIVE.take().filter(|active| !active.is_reached).map(|active| (result, active.limit))
    }
}

/// Runs `work` under a limit of `bytes_max`. Returns its result, unless it was interrupted, and the bytes charged.
pub(crate) fn metered<T>(bytes_max: usize, work: impl FnOnce() -> T) -> (Option<T>, usize) {
    match ScanLimit::Bytes(bytes_max).apply_and_keep(work) {
        Some((result, ScanLimit::Bytes(left))) => (Some(result), bytes_max - left),
        Some((_, ScanLimit::Cancelled(..))) | None => (None, bytes_max),
    }
}

/// Whether the limit of this thread is a number of bytes. Otherwise an engine need not charge the rows that it skips.
#[must_use]
pub fn counts_bytes() -> bool {
    ACTIVE.with_borrow(|active| matches!(active, Some(Active { limit: ScanLimit::Bytes(_), .. })))
}

/// Records that a scan has read a row of this size, whether or not it returns the row.
///
/// # Errors
/// The limit is reached. The scan must return the fault, which [`ScanLimit::apply`] discards.
pub fn charge(row_bytes: usize) -> Result<(), Fault> {
    /// Stepping over a row takes about as long as reading this many bytes.
    const STEP_BYTES: usize = 128;
    let is_reached = ACTIVE.with_borrow_mut(|active| {
        let Some(Active { limit, is_reached }) = active else { return false };
        *is_reached |= match limit {
            ScanLimit::Bytes(left) => left.checked_sub(row_bytes + STEP_BYTES).map(|rest| *left = rest).is_none(),
            ScanLimit::Cancelled(flag, scanned) => {
                scanned.fetch_add(row_bytes as u64, Ordering::Relaxed);
                flag.load(Ordering::Relaxed)
            }
        };
        *is_reached
    });
    if is_reached { Err(interrupt()) } else { Ok(()) }
}

/// Ends the work that runs under a limit, as if that were reached. The scan must return the fault.
#[must_use]
pub fn interrupt() -> Fault {
    ACTIVE.with_borrow_mut(|active| active.iter_mut().for_each(|active| active.is_reached = true));
    Fault::Refused("the scan was interrupted".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_work_has_no_result_and_the_outer_limit_continues() {
        let outer = ScanLimit::Bytes(3000).apply(|| {
            assert_eq!(ScanLimit::Bytes(10).apply(|| drop(charge(2000))), None);
            assert_eq!(ScanLimit::Bytes(3000).apply(|| charge(2000)), Some(Ok(())));
            charge(2000)
        });
        assert_eq!(outer, Some(Ok(())));
        assert_eq!(ScanLimit::Bytes(3000).apply(|| [2000, 2000, 0].map(charge)), None);
        assert_eq!(charge(1 << 30), Ok(()));
    }
}

//! How the long operations on snapshot files report their progress, and learn that they are cancelled.

use base::Fault;

/// Observes an operation on a snapshot file.
pub trait Progress {
    /// Reports that `done` of `total` units of `step` are complete. It is called very often, and must be cheap.
    ///
    /// # Errors
    /// The operation is cancelled. It removes what it has created, and returns this fault.
    fn report(&self, step: &'static str, done: u64, total: u64) -> Result<(), Fault>;
}

/// For an operation that nobody observes.
#[derive(Debug, Clone, Copy)]
pub struct Unobserved;

impl Progress for Unobserved {
    fn report(&self, _: &'static str, _: u64, _: u64) -> Result<(), Fault> {
        Ok(())
    }
}

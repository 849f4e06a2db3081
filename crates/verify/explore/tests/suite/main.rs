//! The searches of the model checker. They share one binary, so that all of them can run in parallel.

mod exhausted;
mod lease_copies;
mod moves;
mod planted;
mod revision_oracle;
mod split;
mod txn;

/// The system allocator would take about a tenth of the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

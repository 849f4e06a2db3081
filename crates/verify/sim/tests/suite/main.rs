//! The tests that simulate whole clusters. They share one binary, so that all of them can run in parallel.
//!
//! No unit test of the crate runs a simulation, because its binary would then compile the whole simulator again.

mod availability;
mod comparisons;
mod contention;
mod damage;
mod jobs;
mod planted;
mod queues;
mod round_trips;
mod runs;
mod stranded;
mod swarm;
mod workload;

/// The system allocator would take about a tenth of the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

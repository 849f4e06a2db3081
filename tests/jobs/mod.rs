//! Jobs with real workers.

mod clock_jumps;
mod commands;
mod edge_cases;
mod housekeeping;
mod workers;

//! Jobs with real workers.

mod commands;
mod edge_cases;
mod workers;

//! Maps a request to the partitions that serve it.
//!
//! - `table`: the partition of a key, by the rules in force.
//! - `route`: the groups that execute a command.

mod route;
mod table;

pub use route::{Route, of_command, of_txn};
pub use table::Routing;

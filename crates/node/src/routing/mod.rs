//! Which partitions a request goes to. Both hosts ask here before they hand a request to the node.
//!
//! - `table`: where keys lie, by the rules in force.
//! - `route`: where a command is decided.
//! - `leases`: which leases a partition has to learn before it gets a command.

mod leases;
mod route;
mod table;

pub use leases::LeaseCopies;
pub use route::{Route, of_command, of_txn};
pub use table::Routing;

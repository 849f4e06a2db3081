//! Maps a request to the partitions that serve it.
//!
//! - `table`: the partition of a key, by the rules in force.
//! - `route`: the groups that execute a command.
//! - `move_wait`: how long a request waits for a partition that is being split.

mod move_wait;
mod route;
mod table;

pub use move_wait::{MOVE_TIMEOUT, MoveWait};
pub use route::{Route, of_command, of_txn};
pub use table::{Layout, Routing};

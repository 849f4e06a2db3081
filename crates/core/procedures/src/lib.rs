//! Requests that take several steps, as async functions without a runtime, a clock or IO.
//!
//! They run on the threads of their clients, and reach the [`node`] and the stores only through a [`host`]. There are
//! two hosts, the server and the simulator, which therefore run the same steps.
//!
//! | module | contents |
//! |---|---|
//! | [`procedure`] | writes: authorizes them, finds their partitions, and proposes them here or at a holder |
//! | [`read`] | opens the state for a read, once it is recent enough |
//! | [`split`] | copies a partition into those that replace it |
//! | [`remote`] | reads, watches, inspects and saves the partitions that other members hold |
//! | [`host`] | what all of these need from the member that runs them |
//! | `call` | chooses and retries holders |
//! | [`consistency`] | decides how recent the state of a read must be |
//! | [`routing`] | finds the partitions of a request |
//! | [`recipe`] | the queue behind locks and elections |
//! | [`backup`] | carries the partition layout and the revisions over to a restored cluster |

pub mod backup;
mod call;
pub mod consistency;
pub mod host;
pub mod procedure;
pub mod read;
pub mod recipe;
pub mod remote;
pub mod routing;
pub mod split;

//! Jobs: lists of tasks that any number of workers run, each with a result that counts exactly once.
//!
//! Invariant: all state is in ordinary keys, and every step is one transaction that any client could send. The store
//! checks each step's guard, so concurrent decisions are safe.
//!
//! | module | what it does |
//! |---|---|
//! | [`keys`], [`record`] | names and values of the keys |
//! | `layout` | which of them a cluster version allows |
//! | `rules` | the defaults and bounds of a job's [`Rules`] |
//! | [`lanes`] | how the tasks of a job are spread over partitions |
//! | [`input`] | reads a file of tasks |
//! | [`job`], [`task`] | every step as a transaction |
//! | [`changes`] | what a task may commit with its result |
//! | [`attempts`] | which ends of a run use up an attempt |
//! | [`control`] | pause, resume, cancel, retry, remove; and in which state each is allowed |
//! | [`batch`] | many steps as one request |
//! | [`query`] | reads that take several requests |
//! | [`candidates`] | which task of a job is claimed next |
//! | [`queue`] | jobs that stay open, and whose tasks have IDs |
//! | [`compact`], `action` | the form of their small tasks; what a transaction does with an ID |
//! | [`worker_pool`] | workers that share a session: what they claim, read and write |
//! | [`pool_set`], [`fair_share`] | pools for several lanes or jobs, and which job gets the next free worker |
//! | [`roster`] | which worker gets a task, and how long one that has left keeps its runs |
//! | [`run_status`] | whether the result of a run counts that another pool may hold |
//! | [`reaper`] | housekeeping: reclaims the tasks of lost workers, ends jobs |
//! | [`retention`], [`agenda`] | when ended jobs are removed; what is due next |
//! | [`clock`] | the median of the members' clocks, for deadlines and schedules |
//! | [`cron`], [`times`], [`schedule`] | cron expressions; those or intervals; scheduled jobs |
//! | [`count`], [`verify`] | a job's progress, and whether every task is accounted for |
//!
//! The crate is pure: it uses no clock, file, thread or OS randomness. Its hosts are the
//! command line, the server and the simulator.

mod action;
pub mod agenda;
pub mod attempts;
pub mod batch;
pub mod candidates;
pub mod changes;
pub mod clock;
pub mod compact;
pub mod control;
pub mod count;
pub mod cron;
pub mod fair_share;
pub mod input;
pub mod job;
pub mod keys;
pub mod lanes;
mod layout;
pub mod pool_set;
pub mod query;
pub mod queue;
pub mod reaper;
pub mod record;
pub mod retention;
pub mod roster;
mod rules;
pub mod run_status;
pub mod schedule;
pub mod task;
pub mod times;
pub mod txn;
pub mod verify;
pub mod worker_pool;

pub use attempts::End;
pub use changes::Changes;
pub use clock::Clock;
pub use control::Control;
pub use count::Counts;
pub use keys::LaneKeys;
pub use layout::Layout;
pub use pool_set::PoolSet;
pub use query::Query;
pub use record::{Damaged, Job, JobRecord, JobState, Lane, Rules, Task};
pub use roster::Roster;
pub use task::{IdleTask, Outcome, Run};
pub use worker_pool::{Effect, StopReason, StoreResponse, WorkerPool};

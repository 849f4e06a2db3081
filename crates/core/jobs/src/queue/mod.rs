//! Queues: jobs that stay open, and whose tasks are added by unrelated transactions (decision 0066).
//!
//! Invariant: in the general form, a task has exactly three keys until it expires: its payload, its status and its
//! state. Its transitions are those of [`crate::task`], and its workers are in the same [pools](crate::worker_pool) as
//! those of a job. A small task that succeeds in its first run takes a shorter path (decision 0079).
//!
//! | module | what it does |
//! |---|---|
//! | [`definition`] | creates a queue, and changes its settings |
//! | [`addition`], `new_task` | adds, replaces or cancels a task in a transaction |
//! | [`replacements`] | finds the tasks that were replaced while they ran |
//! | [`periodic`] | adds tasks at planned times |
//! | `shared_claim` | the shorter path, for [compact](crate::compact) tasks |
//! | `window`, `lines` | which task is claimed next; the same among those with keys |
//! | [`status`] | finds, cancels or retries one task |
//! | [`listing`], [`bulk`] | lists tasks by state; cancels or retries them |
//! | [`backlog`], [`attention`] | counts the tasks; when they need the owner |
//! | [`workers`] | which workers are connected, and what they run |
//! | [`expiry`] | deletes committed and cancelled tasks |

pub mod addition;
pub mod attention;
pub mod backlog;
pub mod bulk;
pub mod definition;
pub mod expiry;
mod lines;
pub mod listing;
mod new_task;
pub mod periodic;
pub mod replacements;
pub(crate) mod shared_claim;
pub mod status;
pub(crate) mod window;
pub mod workers;

#[cfg(test)]
mod tests;

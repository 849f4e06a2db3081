//! Queues: jobs that stay open, and whose tasks are added by unrelated transactions (decision 0066).
//!
//! Invariant: a task has exactly three keys until it expires: its payload, its status and its state. Its transitions
//! are those of [`crate::task`], and its workers are in the same [pools](crate::worker_pool) as those of a job.
//!
//! | module | what it does |
//! |---|---|
//! | [`definition`] | creates a queue, and changes its settings |
//! | [`addition`] | adds a task |
//! | `window` | which task is claimed next |
//! | [`status`] | finds, cancels or retries one task |
//! | [`backlog`] | counts the tasks |
//! | [`expiry`] | deletes finished tasks |

pub mod addition;
pub mod backlog;
pub mod definition;
pub mod expiry;
pub mod status;
pub(crate) mod window;

#[cfg(test)]
mod tests;

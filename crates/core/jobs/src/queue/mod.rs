//! Queues: jobs that stay open, and whose tasks are added by unrelated transactions (decision 0066).
//!
//! Invariant: in the general form, a task has exactly three keys until it expires: its payload, its status and its
//! state. Its transitions are those of [`crate::task`], and its workers are in the same [pools](crate::worker_pool) as
//! those of a job. A small task that succeeds in its first run takes a shorter path (decision 0079).
//!
//! | module | what it does |
//! |---|---|
//! | [`definition`] | creates a queue, and changes its settings |
//! | [`addition`] | adds a task |
//! | `shared_claim` | that path, for [compact](crate::compact) tasks |
//! | `window` | which task is claimed next |
//! | [`status`] | finds, cancels or retries one task |
//! | [`bulk`] | cancels or retries many |
//! | [`backlog`] | counts the tasks |
//! | [`expiry`] | deletes committed and cancelled tasks |

pub mod addition;
pub mod backlog;
pub mod bulk;
pub mod definition;
pub mod expiry;
pub(crate) mod shared_claim;
pub mod status;
pub(crate) mod window;

#[cfg(test)]
mod tests;

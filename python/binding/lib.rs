//! The extension module `sinew._core`, which binds the Rust client. `_core.pyi` declares its interface.
//!
//! ```text
//! Python thread ── starts ──► Call ──► task on the connection's runtime thread
//!       ▲                                   │
//!       └── condition variable, or Mailbox ◄┘
//! ```
//!
//! Invariants: a runtime thread never touches the interpreter, and Rust never runs Python code. So neither can meet an
//! interpreter that is shutting down. No lock is taken by a thread without the interpreter's lock, except a call's.
//!
//! `runtime` has the threads and forks, `call` the results, and `resource` the leases that outlive their calls.

mod cache;
mod call;
mod client;
mod connection;
mod convert;
mod failure;
mod job;
mod logs;
mod mailbox;
mod queue;
mod resource;
mod runtime;
mod testing;
mod transaction;
mod watch;
mod worker;

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;

#[pymodule]
mod _core {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        cache::Cache,
        call::Call,
        client::Client,
        connection::Connection,
        job::Job,
        logs::{logs_ready, take_logs},
        mailbox::Mailbox,
        queue::Queue,
        resource::{Lease, Registration},
        runtime::{after_fork_in_child, after_fork_in_parent, before_fork},
        testing::Server,
        transaction::{Attempts, Transaction},
        watch::Watch,
        worker::{Run, Worker},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::failure::load_types(module.py())?;
        crate::logs::install();
        Ok(())
    }
}

/// A panic becomes an exception, after which the program may continue, so it must not poison a lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

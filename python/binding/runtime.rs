//! The thread on which one connection's tasks run in one process, and what happens to it at a fork.
//!
//! Invariant: a child never runs or drops an inherited runtime, whose sockets and leases are the parent's. It may read
//! and drop the other inherited objects, because every runtime thread is paused at a fork, and so holds no lock.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::{Builder, Client};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::lock;

/// How long a fork waits for a runtime thread, and how long that waits for the end of the fork. Another handler of the
/// fork may need a call to complete.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The process that has last used this module, and the number of forks that have led to it.
static PROCESS: AtomicU32 = AtomicU32::new(0);
static GENERATION: AtomicU64 = AtomicU64::new(0);
static RUNTIMES: Mutex<Vec<Weak<Runtime>>> = Mutex::new(Vec::new());
/// Dropping these resumes the paused threads.
static PAUSES: Mutex<Vec<mpsc::Sender<!>>> = Mutex::new(Vec::new());

/// A client and its thread. Closing or dropping it drops all its tasks, and leaves its leases to expire.
pub(crate) struct Runtime {
    pub(crate) client: Client,
    pub(crate) handle: Handle,
    generation: u64,
    is_closed: AtomicBool,
    /// Dropping the sender ends the thread.
    thread: Mutex<Option<(oneshot::Sender<!>, JoinHandle<()>)>>,
}

impl Runtime {
    /// Its client connects at the first call, and continues the session of an inherited one.
    pub(crate) fn start(builder: &Builder, inherited: Option<&Client>) -> PyResult<Arc<Self>> {
        let generation = generation();
        let tokio = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = tokio.handle().clone();
        let client = {
            let _entered = handle.enter();
            builder.connect_lazily(inherited).map_err(|error| PyValueError::new_err(error.to_string()))?
        };
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("sinew".to_owned()).spawn(move || drop(tokio.block_on(stopped)))?;
        let thread = Mutex::new(Some((stop, thread)));
        let runtime = Arc::new(Self { client, handle, generation, is_closed: AtomicBool::new(false), thread });
        let mut runtimes = lock(&RUNTIMES);
        runtimes.retain(|other| other.strong_count() > 0);
        runtimes.push(Arc::downgrade(&runtime));
        Ok(runtime)
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.generation != generation()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Whether its thread runs in this process.
    pub(crate) fn is_running(&self) -> bool {
        !self.is_closed() && !self.is_inherited()
    }

    /// Returns when all calls have failed, and all connections are closed.
    pub(crate) fn close(&self, py: Python<'_>) {
        self.is_closed.store(true, Ordering::Relaxed);
        if self.is_inherited() {
            return;
        }
        let Some((stop, thread)) = lock(&self.thread).take() else { return };
        drop(stop);
        // A panic of the thread has been printed, and leaves nothing to close.
        py.detach(|| drop(thread.join()));
    }
}

/// Rises with each fork, even if the program has called none of Python's handlers.
pub(crate) fn generation() -> u64 {
    if PROCESS.load(Ordering::Relaxed) != std::process::id() {
        after_fork_in_child();
    }
    GENERATION.load(Ordering::Relaxed)
}

/// Pauses all runtime threads between two tasks.
#[pyfunction]
pub(crate) fn before_fork() {
    generation();
    let runtimes: Vec<_> = lock(&RUNTIMES).iter().filter_map(Weak::upgrade).collect();
    let (arriving, arrived) = mpsc::channel::<!>();
    for runtime in runtimes {
        let (resume, resumed) = mpsc::channel::<!>();
        let arriving = arriving.clone();
        runtime.handle.spawn(async move {
            drop(arriving);
            let Err(_) = resumed.recv_timeout(PAUSE_TIMEOUT);
        });
        lock(&PAUSES).push(resume);
    }
    drop(arriving);
    let Err(_) = arrived.recv_timeout(PAUSE_TIMEOUT);
}

#[pyfunction]
pub(crate) fn after_fork_in_parent() {
    lock(&PAUSES).clear();
}

#[pyfunction]
pub(crate) fn after_fork_in_child() {
    PROCESS.store(std::process::id(), Ordering::Relaxed);
    GENERATION.fetch_add(1, Ordering::Relaxed);
    std::mem::forget(std::mem::take(&mut *lock(&PAUSES)));
    for runtime in lock(&RUNTIMES).drain(..) {
        std::mem::forget(runtime.upgrade());
    }
    tls::dial::forget_inherited();
    crate::logs::forget_inherited();
}

//! Stopping the node: the first fault on any thread stops it, and every waiter receives the reason.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use base::Fault;
use parking_lot::{Condvar, Mutex};
use storage::DirWatch;
use tokio::sync::watch;
use tracing::error;

/// How the node ended.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    Running,
    Stopped,
    Failed(Fault),
}

/// Notifies all threads when the node stops, and why.
#[derive(Debug)]
pub struct Failure {
    end: Mutex<End>,
    ended: Condvar,
    stop: watch::Sender<bool>,
    /// Known once the data directory is open.
    dir_watch: OnceLock<DirWatch>,
}

impl Default for Failure {
    fn default() -> Self {
        Self::new()
    }
}

impl Failure {
    /// The state of a running node.
    pub fn new() -> Self {
        Self {
            end: Mutex::new(End::Running),
            ended: Condvar::new(),
            stop: watch::Sender::new(false),
            dir_watch: OnceLock::new(),
        }
    }

    /// Registers the data directory, so that any fault caused by its loss is reported as such, on whichever thread.
    pub(crate) fn knows(&self, dir_watch: DirWatch) {
        // There is one data directory, so the first value stays true.
        let _ = self.dir_watch.set(dir_watch);
    }

    /// Stops the node. Only the first fault is reported; later ones are its consequences.
    pub(crate) fn fail(&self, thread: &str, fault: Fault) {
        let lost = self.dir_watch.get().and_then(|dir_watch| dir_watch.verify().err());
        let fault = lost.unwrap_or(fault);
        let mut end = self.end.lock();
        if *end == End::Running {
            error!(%thread, %fault, "stopping the node");
            *end = End::Failed(fault);
        }
        drop(end);
        self.announce();
    }

    /// Reports that the node must stop, because it leaves its cluster. Its threads continue until the caller of
    /// [`Self::wait`] has shut it down, so that the requests in flight get their responses.
    pub(crate) fn request_stop(&self, fault: Fault) {
        let mut end = self.end.lock();
        if *end == End::Running {
            error!(%fault, "stopping the node");
            *end = End::Failed(fault);
            self.ended.notify_all();
        }
    }

    /// Runs `work` on a named thread; a fault, or a panic, stops the node.
    pub fn spawn(
        self: &Arc<Self>,
        name: &'static str,
        work: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> std::io::Result<JoinHandle<()>> {
        let failure = Arc::clone(self);
        let panicked = move |_| Err(Fault::Refused(format!("internal error: the {name} thread panicked; see the log")));
        std::thread::Builder::new().name(format!("sinew-{name}")).spawn(move || {
            if let Err(fault) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) {
                failure.fail(name, fault);
            }
        })
    }

    /// The node was asked to stop and did.
    pub fn stopped(&self) {
        let mut end = self.end.lock();
        if *end == End::Running {
            *end = End::Stopped;
        }
        drop(end);
        self.announce();
    }

    fn announce(&self) {
        self.ended.notify_all();
        self.stop.send_replace(true);
    }

    /// Changes to true when the threads of the node must end, for whatever reason.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Blocks until the node ends.
    pub fn wait(&self) -> Result<(), Fault> {
        let mut end = self.end.lock();
        loop {
            match &*end {
                End::Running => self.ended.wait(&mut end),
                End::Stopped => return Ok(()),
                End::Failed(fault) => return Err(fault.clone()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_fault_is_the_one_reported() {
        let failure = Failure::new();
        let first = Fault::Refused("first".into());
        failure.fail("a", first.clone());
        failure.fail("b", Fault::Refused("second".into()));
        failure.stopped();
        assert_eq!(failure.wait(), Err(first));
        assert!(*failure.watch().borrow());
    }

    #[test]
    fn a_removed_node_runs_until_it_is_shut_down() {
        let (failure, removed) = (Failure::new(), Fault::Refused("removed".into()));
        failure.request_stop(removed.clone());
        assert_eq!((failure.wait(), *failure.watch().borrow()), (Err(removed.clone()), false));
        failure.stopped();
        assert_eq!((failure.wait(), *failure.watch().borrow()), (Err(removed), true));
    }
}

//! Tracks whether a connection may have input, so that a watch stream need not poll it.
//!
//! A watch stream is woken by changes far more often than by its client, and polling an idle connection costs as much
//! as the rest of a delivery.
//!
//! Invariant: a task that found no input is woken when input arrives.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

#[derive(Debug)]
struct Shared {
    woken: AtomicBool,
    /// The task to wake.
    task: Mutex<Waker>,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        // A panic cannot leave a waker half replaced.
        let task = self.task.lock().clone();
        task.wake();
    }
}

/// A readiness flag that the connection sets and the stream checks.
#[derive(Debug)]
pub struct InputReadiness {
    shared: Arc<Shared>,
    /// The waker that is passed to the connection.
    waker: Waker,
    /// The waker of the currently registered task.
    task: Waker,
    /// The connection has woken the task, and its input is not drained yet.
    may_be_ready: bool,
}

impl Default for InputReadiness {
    fn default() -> Self {
        Self::new()
    }
}

impl InputReadiness {
    /// Starts as ready, so that the connection is polled at least once.
    pub fn new() -> Self {
        let task = Waker::noop().clone();
        let shared = Arc::new(Shared { woken: AtomicBool::new(false), task: Mutex::new(task.clone()) });
        Self { waker: Waker::from(Arc::clone(&shared)), shared, task, may_be_ready: true }
    }

    /// Whether the connection may have input. If not, `task` is woken when some arrives.
    pub fn may_have_input(&mut self, task: &Waker) -> bool {
        if !self.task.will_wake(task) {
            self.task.clone_from(task);
            self.shared.task.lock().clone_from(task);
        }
        // Checked after the task is registered: a concurrent wake either sets the flag or finds the new task.
        self.may_be_ready |= self.shared.woken.swap(false, Ordering::SeqCst);
        self.may_be_ready
    }

    /// The waker to poll the connection with.
    pub const fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Records that all input is consumed. The connection wakes the task when more arrives.
    pub fn drained(&mut self) {
        self.may_be_ready = false;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn input_is_reported_until_all_is_taken_and_the_last_task_is_woken() {
        let tasks: [Arc<Woken>; 2] = Default::default();
        let wakers = tasks.each_ref().map(|task| Waker::from(Arc::clone(task)));
        let woken = || tasks.each_ref().map(|task| task.0.load(Ordering::SeqCst));
        let mut input = InputReadiness::new();
        assert!(input.may_have_input(&wakers[0]) && input.may_have_input(&wakers[0]), "nothing was polled yet");
        input.drained();
        assert!(!input.may_have_input(&wakers[0]));
        input.waker().wake_by_ref();
        assert_eq!(woken(), [1, 0]);
        assert!(input.may_have_input(&wakers[1]) && input.may_have_input(&wakers[1]), "the input is not drained");
        // Input arrives between the last poll and `drained`.
        input.waker().wake_by_ref();
        input.drained();
        assert_eq!(woken(), [1, 1]);
        assert!(input.may_have_input(&wakers[1]), "input that arrived meanwhile is not lost");
    }
}

//! Runs a long operation on a snapshot file, with a progress bar and a clean exit on SIGINT and SIGTERM.
//!
//! Invariant: after one signal, the process exits only when the operation has removed what it created. A second signal
//! ends it at once.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::Fault;
use connect::{Failure, begin_step, set_progress, signals, step_bar};
use indicatif::ProgressBar;
use offline::Progress;
use tokio::sync::oneshot;

/// The length of the progress bar.
const BAR_STEPS: u64 = 100;
/// What an operation leaves behind if the process exits during it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaves {
    /// Nothing, so a signal need not wait for it.
    Nothing,
    /// Files, which it removes when it is cancelled.
    Files,
}

/// Runs `operation` on another thread. The bar is shown only on a terminal.
pub(super) async fn run<T: Send + 'static>(
    leaves: Leaves,
    operation: impl FnOnce(&dyn Progress) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let bar = step_bar();
    let observer = Observer::new(bar.clone());
    let is_cancelled = Arc::clone(&observer.is_cancelled);
    // Not a blocking task of the runtime, which would wait for it before it shuts down.
    let mut result = std::pin::pin!(async {
        let (sender, receiver) = oneshot::channel();
        std::thread::Builder::new().spawn(move || drop(sender.send(operation(&observer))))?;
        // The sender is dropped only by a panic, which has printed its message.
        receiver.await.unwrap_or(Err(Failure::Silent))
    });
    // The order matters: the handlers are installed before the operation starts.
    let mut outcome = tokio::select! {
        biased;
        () = signals::stop() => None,
        result = &mut result => Some(result),
    };
    if outcome.is_none() && leaves == Leaves::Files {
        is_cancelled.store(true, Ordering::Relaxed);
        outcome = tokio::select! {
            () = signals::stop() => None,
            result = &mut result => result.ok().map(Ok),
        };
    }
    bar.finish_and_clear();
    outcome.unwrap_or(Err(Failure::Exit(signals::EXIT_INTERRUPTED)))
}

/// Shows the progress of an operation on a [`step_bar`].
pub(super) struct Observer {
    bar: ProgressBar,
    /// The step and the position that the bar has.
    shown: Cell<(&'static str, u64)>,
    is_cancelled: Arc<AtomicBool>,
}

impl Observer {
    pub(super) fn new(bar: ProgressBar) -> Self {
        Self { bar, shown: Cell::default(), is_cancelled: Arc::default() }
    }
}

impl Progress for Observer {
    fn report(&self, step: &'static str, done: u64, total: u64) -> Result<(), Fault> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(Fault::Refused("interrupted".to_owned()));
        }
        let position = done.saturating_mul(BAR_STEPS).checked_div(total).unwrap_or(0).min(BAR_STEPS);
        let before = self.shown.replace((step, position));
        if before.0 != step {
            begin_step(self.bar.clone(), step)(position, BAR_STEPS);
        } else if before.1 != position {
            set_progress(&self.bar, position, BAR_STEPS);
        }
        Ok(())
    }
}

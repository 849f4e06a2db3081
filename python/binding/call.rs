//! An operation in progress, and its result.
//!
//! Invariant: every call completes. If its task is dropped or panics, it fails, with an unknown outcome for a write.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, Condvar, Mutex};
use std::task::Poll;
use std::time::Duration;

use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use sinew_client::Outcome;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::convert::Seconds;
use crate::failure::Failure;
use crate::lock;
use crate::mailbox::{Letter, Mailbox};
use crate::runtime::Runtime;

/// What a call can return. It becomes a Python object only on the thread that takes it.
pub(crate) trait Output: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> Output for T {}

type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Dropping it cancels the operation, unless its result has been taken.
#[pyclass(frozen, generic, module = "sinew._core")]
pub(crate) struct Call {
    slot: Arc<Slot>,
    /// `None` if the operation continues.
    cancellation: Option<Cancellation>,
    /// Its thread must run even if the client is no longer referenced.
    runtime: Option<Arc<Runtime>>,
}

pub(crate) enum Cancellation {
    /// The task is dropped.
    Abort(AbortHandle),
    /// The task releases what it has acquired, and then drops the receivers.
    Signal(watch::Sender<bool>),
}

#[derive(Default)]
struct Slot {
    state: Mutex<State>,
    completed: Condvar,
}

#[derive(Default)]
struct State {
    is_complete: bool,
    result: Option<Result<Conversion, Failure>>,
    letter: Option<Letter>,
}

/// The task's side of a call.
pub(crate) struct Completer {
    slot: Option<Arc<Slot>>,
    /// The outcome if the task ends without a result.
    interrupted: Outcome,
}

impl Runtime {
    /// Starts an operation that changes nothing.
    pub(crate) fn read<T: Output>(
        self: &Arc<Self>,
        operation: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> PyResult<Call> {
        self.spawn(Outcome::NotApplied, operation)
    }

    /// Starts an operation whose outcome is unknown if it is interrupted.
    pub(crate) fn write<T: Output>(
        self: &Arc<Self>,
        operation: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> PyResult<Call> {
        self.spawn(Outcome::Unknown, operation)
    }

    /// Like [`Runtime::write`], but the operation continues if the call is cancelled.
    pub(crate) fn release(
        self: &Arc<Self>,
        operation: impl Future<Output = Result<(), Failure>> + Send + 'static,
    ) -> PyResult<Call> {
        let runtime = Arc::clone(self);
        let mut call = self.write(async move {
            let _running = runtime;
            operation.await
        })?;
        call.cancellation = None;
        Ok(call)
    }

    /// A call for a task that the caller spawns.
    pub(crate) fn call(self: &Arc<Self>, interrupted: Outcome) -> PyResult<(Call, Completer)> {
        if self.is_closed() {
            return Err(Failure::closed("the client is closed").into());
        }
        if self.is_inherited() {
            return Err(Failure::closed("this object belongs to the parent process").into());
        }
        let (mut call, completer) = Call::new(interrupted);
        call.runtime = Some(Arc::clone(self));
        Ok((call, completer))
    }

    fn spawn<T: Output>(
        self: &Arc<Self>,
        interrupted: Outcome,
        operation: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> PyResult<Call> {
        let (call, completer) = self.call(interrupted)?;
        let operation = Box::pin(operation);
        let task = self.handle.spawn(async move { completer.complete(catching(interrupted, operation).await) });
        Ok(call.with(Cancellation::Abort(task.abort_handle())))
    }
}

impl Call {
    pub(crate) fn new(interrupted: Outcome) -> (Self, Completer) {
        let slot = Arc::<Slot>::default();
        let completer = Completer { slot: Some(Arc::clone(&slot)), interrupted };
        (Self { slot, cancellation: None, runtime: None }, completer)
    }

    pub(crate) fn with(mut self, cancellation: Cancellation) -> Self {
        self.cancellation = Some(cancellation);
        self
    }

    fn interrupt(&self) {
        match &self.cancellation {
            Some(Cancellation::Abort(task)) => task.abort(),
            Some(Cancellation::Signal(cancelled)) => _ = cancelled.send_replace(true),
            None => {}
        }
    }
}

#[pymethods]
impl Call {
    fn wait(&self, py: Python<'_>, timeout: Option<Seconds>) -> bool {
        let limit = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        py.detach(|| {
            let waited =
                self.slot.completed.wait_timeout_while(lock(&self.slot.state), limit, |state| !state.is_complete);
            waited.is_ok_and(|(state, _)| state.is_complete)
        })
    }

    fn notify(&self, mailbox: &Mailbox) -> u64 {
        let letter = mailbox.letter();
        let number = letter.number;
        let mut state = lock(&self.slot.state);
        if state.is_complete {
            letter.deliver();
        } else {
            state.letter = Some(letter);
        }
        number
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let result = lock(&self.slot.state).result.take();
        result.ok_or_else(|| PyRuntimeError::new_err("the call has no result"))??(py)
    }

    fn cancel(&self) -> PyResult<Option<Self>> {
        self.interrupt();
        let (Some(Cancellation::Signal(cancelled)), Some(runtime)) = (&self.cancellation, &self.runtime) else {
            return Ok(None);
        };
        let cancelled = cancelled.clone();
        let released = async move {
            cancelled.closed().await;
            Ok(())
        };
        runtime.is_running().then(|| runtime.read(released)).transpose()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // In a child, a waiting thread of the parent may have held the lock.
        if !self.runtime.as_ref().is_some_and(|runtime| runtime.is_running()) {
            return;
        }
        let state = lock(&self.slot.state);
        let is_taken = state.is_complete && state.result.is_none();
        drop(state);
        if !is_taken {
            self.interrupt();
        }
    }
}

impl Completer {
    pub(crate) fn complete<T: Output>(mut self, result: Result<T, Failure>) {
        self.store(result.map(|value| -> Conversion { Box::new(move |py| value.into_py_any(py)) }));
    }

    fn store(&mut self, result: Result<Conversion, Failure>) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = lock(&slot.state);
        state.is_complete = true;
        state.result = Some(result);
        let letter = state.letter.take();
        drop(state);
        match letter {
            Some(letter) => letter.deliver(),
            None => slot.completed.notify_all(),
        }
    }
}

impl Drop for Completer {
    fn drop(&mut self) {
        if self.slot.is_some() {
            self.store(Err(Failure { outcome: self.interrupted, ..Failure::closed("the client is closed") }));
        }
    }
}

/// Turns a panic into a failure with this outcome.
pub(crate) async fn catching<T>(
    outcome: Outcome,
    operation: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut operation = pin!(operation);
    std::future::poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| operation.as_mut().poll(context)))
            .unwrap_or_else(|panic| Poll::Ready(Err(Failure { outcome, ..Failure::of_panic(&*panic) })))
    })
    .await
}

//! Queues the log events of the client for Python's `logging`, which a thread of the package then calls.

use std::io;
use std::sync::Mutex;

use pyo3::prelude::*;
use sinew_client::Outcome;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::call::{Call, Completer};
use crate::lock;

/// Further events are dropped while this many wait.
const EVENTS_MAX: usize = 10_000;

static QUEUE: Mutex<Queue> = Mutex::new(Queue { events: Vec::new(), waiter: None });

struct Queue {
    /// Whether each is a warning, and its text.
    events: Vec<(bool, String)>,
    waiter: Option<Completer>,
}

/// Receives each event in one write.
struct Writer {
    is_warning: bool,
}

pub(crate) fn install() {
    let format = tracing_subscriber::fmt().without_time().with_level(false).with_target(false).with_ansi(false);
    let subscriber = format.with_max_level(Level::DEBUG).with_writer(Writer { is_warning: true }).finish();
    let own = Targets::new().with_target("sinew_", Level::DEBUG);
    // Only this module sets one, so a failure means that it has been imported before.
    drop(tracing::subscriber::set_global_default(subscriber.with(own)));
}

pub(crate) fn forget_inherited() {
    let mut queue = lock(&QUEUE);
    queue.events.clear();
    std::mem::forget(queue.waiter.take());
}

#[pyfunction]
pub(crate) fn logs_ready() -> Call {
    let (call, completer) = Call::new(Outcome::NotApplied);
    let mut queue = lock(&QUEUE);
    if queue.events.is_empty() {
        queue.waiter = Some(completer);
    } else {
        completer.complete(Ok(()));
    }
    call
}

#[pyfunction]
pub(crate) fn take_logs() -> Vec<(bool, String)> {
    std::mem::take(&mut lock(&QUEUE).events)
}

impl MakeWriter<'_> for Writer {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self { is_warning: true }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self { is_warning: *event.level() <= Level::WARN }
    }
}

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = lock(&QUEUE);
        if queue.events.len() < EVENTS_MAX {
            queue.events.push((self.is_warning, String::from_utf8_lossy(line.trim_ascii()).into_owned()));
        }
        let waiter = queue.waiter.take();
        drop(queue);
        if let Some(waiter) = waiter {
            waiter.complete(Ok(()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! One phase of load on one service, which runs until its duration or operation count is reached.
//!
//! In a closed loop, each client sends its next operation when the previous one completes. In an open loop, any free
//! client sends at the times set by a [`Pacer`](pacer). Everything runs on one thread, so the lock is never contended.
//!
//! Invariant: a phase ends no later than its deadline plus the operation timeout.

mod pacer;
pub(crate) mod progress;
pub(crate) mod watchers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::pacer::{Pacer, Schedule};
use self::progress::Progress;
use self::watchers::Deliveries;
use crate::client::{CallError, Caller, Channel};
use crate::workload::{Effect, Generator, Operation};

/// Different error texts kept per phase; further ones are counted together.
const ERROR_TEXTS_MAX: usize = 32;
/// The bucket of errors beyond [`ERROR_TEXTS_MAX`].
const OTHER_ERRORS: &str = "other errors";
/// What a client waits after a connection error before it tries again.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// How often progress is shown and interruption noticed.
const TICK: Duration = Duration::from_millis(100);
/// Range of recorded latencies in nanoseconds: one microsecond to one hour, with three significant digits.
const LATENCY_NS: (u64, u64) = (1_000, 3_600_000_000_000);

/// How a phase is driven.
#[derive(Clone, Debug)]
pub(crate) struct Drive {
    /// Clients, each with one operation in flight.
    pub(crate) clients: usize,
    /// When to stop sending.
    pub(crate) duration: Duration,
    /// Operations after which to stop, if that comes first.
    pub(crate) total: Option<u64>,
    /// Operations per second; none for a closed loop.
    pub(crate) rate: Option<f64>,
    /// How long one operation may take.
    pub(crate) timeout: Duration,
}

/// The results of a phase.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    /// Latency of successful operations in nanoseconds.
    pub(crate) latency_ns: Histogram<u64>,
    /// Successful operations that completed within `elapsed`; the basis of the throughput.
    pub(crate) completed: u64,
    /// Successful operations, also those that ended late.
    pub(crate) succeeded: u64,
    /// Failed operations.
    pub(crate) failed: u64,
    /// Successful operations without effect, see [`Effect::Missed`].
    pub(crate) missed: u64,
    /// Operations that were due but found no free client.
    pub(crate) unsent: u64,
    /// Failures by text.
    pub(crate) errors: BTreeMap<String, u64>,
    /// From the first send until time or operations ran out.
    pub(crate) elapsed: Duration,
}

/// An empty histogram for latencies.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    let (low, high) = LATENCY_NS;
    Histogram::new_with_bounds(low, high, 3).expect("the bounds are valid")
}

/// A length of time as histograms take it.
pub(crate) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Outcome {
    pub(crate) fn new() -> Self {
        Self {
            latency_ns: latency_histogram(),
            completed: 0,
            succeeded: 0,
            failed: 0,
            missed: 0,
            unsent: 0,
            errors: BTreeMap::new(),
            elapsed: Duration::ZERO,
        }
    }

    fn count_error(&mut self, error: &CallError) {
        self.failed += 1;
        let text = error.to_string();
        if let Some(count) = self.errors.get_mut(&text) {
            *count += 1;
        } else if self.errors.len() < ERROR_TEXTS_MAX {
            self.errors.insert(text, 1);
        } else {
            *self.errors.entry(OTHER_ERRORS.to_owned()).or_insert(0) += 1;
        }
    }
}

/// The state all clients of a phase share.
struct Phase {
    generator: Generator,
    outcome: Outcome,
    started: Instant,
    deadline: Instant,
    total: Option<u64>,
    issued: u64,
    last_end: Instant,
}

impl Phase {
    /// The next operation and its number, or none if the phase is over.
    fn begin(&mut self, now: Instant) -> Option<(Operation, u64)> {
        if now >= self.deadline || self.is_all_issued() {
            return None;
        }
        let number = self.issued;
        self.issued += 1;
        Some((self.generator.next_operation(), number))
    }

    /// Records the result of `operation`, with its latency measured from `since`. Returns whether it succeeded.
    fn finish(&mut self, operation: &Operation, since: Instant, result: Result<Bytes, CallError>) -> bool {
        let now = Instant::now();
        self.last_end = now;
        match result.and_then(|response| self.generator.settle(operation, response)) {
            Ok(effect) => {
                self.outcome.latency_ns.saturating_record(nanoseconds(now.saturating_duration_since(since)));
                self.outcome.succeeded += 1;
                self.outcome.completed += u64::from(now <= self.deadline);
                self.outcome.missed += u64::from(effect == Effect::Missed);
                true
            }
            Err(error) => {
                self.outcome.count_error(&error);
                false
            }
        }
    }

    fn is_all_issued(&self) -> bool {
        self.total.is_some_and(|total| self.issued >= total)
    }

    /// The figures, when all clients are done.
    fn end(mut self, schedule: Option<&Schedule>) -> (Outcome, Generator) {
        let finished = if self.is_all_issued() { self.last_end.min(self.deadline) } else { self.deadline };
        self.outcome.elapsed = finished.saturating_duration_since(self.started);
        self.outcome.unsent = schedule.map_or(0, |schedule| schedule.due(self.deadline).saturating_sub(self.issued));
        let outcome = self.outcome;
        assert_eq!(outcome.succeeded + outcome.failed, self.issued, "every issued operation succeeded or failed");
        (outcome, self.generator)
    }
}

/// What every task of a phase holds.
struct Shared {
    phase: Mutex<Phase>,
    pacer: Option<Pacer>,
    timeout: Duration,
    /// Where puts are announced that watchers will see.
    deliveries: Option<Deliveries>,
}

/// Runs one phase and returns the generator for reuse.
///
/// # Errors
/// If the operating system has no timer for the open loop.
pub(crate) async fn run(
    drive: &Drive,
    channels: &[Arc<Channel>],
    generator: Generator,
    deliveries: Option<&Deliveries>,
    progress: &Progress,
    interrupted: &AtomicBool,
) -> std::io::Result<(Outcome, Generator)> {
    assert!(drive.clients > 0 && !channels.is_empty(), "{} clients on {} connections", drive.clients, channels.len());
    let started = Instant::now();
    let pacer = drive.rate.map(|rate| Pacer::new(Schedule::new(started, rate, drive.duration, drive.total)));
    let deadline = started + drive.duration;
    let (total, outcome) = (drive.total, Outcome::new());
    let deliveries = deliveries.cloned();
    let phase = Phase { generator, outcome, started, deadline, total, issued: 0, last_end: started };
    let shared = Arc::new(Shared { phase: Mutex::new(phase), pacer, timeout: drive.timeout, deliveries });

    let mut clients = JoinSet::new();
    for number in 0..drive.clients {
        clients.spawn(client(Arc::clone(&shared), Caller::new(&channels[number % channels.len()])));
    }
    let paced = async {
        match &shared.pacer {
            Some(pacer) => pacer.run(deadline).await.inspect_err(|_| pacer.close()),
            None => Ok(()),
        }
    };
    let joined = async { while clients.join_next().await.transpose().expect("a client does not panic").is_some() {} };
    let work = async { tokio::join!(paced, joined).0 };
    tokio::select! {
        result = work => result?,
        never = supervise(&shared, drive, progress, interrupted) => match never {},
    }
    let shared = Arc::into_inner(shared).expect("all clients are joined");
    let schedule = shared.pacer.as_ref().map(|pacer| *pacer.schedule());
    Ok(shared.phase.into_inner().end(schedule.as_ref()))
}

/// One client: one operation after the other.
async fn client(shared: Arc<Shared>, mut caller: Caller) {
    loop {
        if let Some(pacer) = &shared.pacer
            && !pacer.turn().await
        {
            break;
        }
        let now = Instant::now();
        let Some((operation, number)) = shared.phase.lock().begin(now) else { break };
        let since = shared.pacer.as_ref().map_or(now, |pacer| pacer.schedule().due_at(number));
        if let Some(deliveries) = &shared.deliveries {
            deliveries.sent(operation.stamp, since);
        }
        let calls = perform(&mut caller, &operation);
        let result = tokio::time::timeout(shared.timeout, calls).await.unwrap_or(Err(CallError::TimedOut));
        let is_disconnected = matches!(&result, Err(error) if error.is_connection());
        let succeeded = shared.phase.lock().finish(&operation, since, result);
        if let Some(deliveries) = shared.deliveries.as_ref().filter(|_| !succeeded) {
            deliveries.forget(operation.stamp);
        }
        if is_disconnected {
            tokio::time::sleep(RECONNECT_BACKOFF).await;
        }
    }
    // Wake the other clients, which may be waiting for a permit that will never come.
    if let Some(pacer) = &shared.pacer {
        pacer.close();
    }
}

/// Makes the calls of one operation and returns the last response.
async fn perform(caller: &mut Caller, operation: &Operation) -> Result<Bytes, CallError> {
    if let Some((call, framed)) = &operation.before {
        caller.call(*call, framed.clone()).await?;
    }
    caller.call(operation.call, operation.framed.clone()).await
}

/// Shows progress, and ends the phase at its deadline or on an interrupt. The clients then stop by themselves.
async fn supervise(shared: &Shared, drive: &Drive, progress: &Progress, interrupted: &AtomicBool) -> ! {
    loop {
        tokio::time::sleep(TICK).await;
        let (started, is_over, done) = {
            let mut phase = shared.phase.lock();
            if interrupted.load(Ordering::Relaxed) {
                phase.deadline = phase.deadline.min(Instant::now());
            }
            let is_over = phase.deadline <= Instant::now() || phase.is_all_issued();
            (phase.started, is_over, phase.outcome.succeeded)
        };
        if is_over && let Some(pacer) = &shared.pacer {
            pacer.close();
        }
        progress.show(started.elapsed(), drive, done);
    }
}

#[cfg(test)]
mod tests;

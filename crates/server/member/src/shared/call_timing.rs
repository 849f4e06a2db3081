//! Breaks the latency of a call down by stage. The client port starts a timing, and code that waits on behalf of the
//! call records each stage in it.
//!
//! Invariant: each moment belongs to one stage, so the stages add up to the whole. Outside a timed call, recording a
//! stage does nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::time::micros;
use bytes::Bytes;

tokio::task_local! {
    static TIMING: Arc<CallTiming>;
}

/// What a call waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Receiving the complete request.
    Receiving,
    /// Waiting for one of the few permits for large reads and responses.
    Queueing,
    /// Waiting for the leader and the log: until a write is committed, or until a read may be served.
    Deciding,
    /// Applying a committed write on this member.
    Applying,
    /// Reading the state and building the response.
    Reading,
    /// Sending the response to the client.
    Sending,
}

const STAGES: usize = Stage::Sending as usize + 1;

/// The time that one call has spent in each stage.
#[derive(Debug)]
pub struct CallTiming {
    /// When the call began.
    pub begun: Instant,
    spent_us: [AtomicU64; STAGES],
    request: OnceLock<Bytes>,
}

impl CallTiming {
    /// Starts to time a call.
    pub fn new(begun: Instant) -> Arc<Self> {
        Arc::new(Self { begun, spent_us: Default::default(), request: OnceLock::new() })
    }

    /// Attributes to `stage` all elapsed time that belongs to no stage yet.
    pub fn passed(&self, stage: Stage) {
        let spent: u64 = self.spent_us.iter().map(|spent| spent.load(Ordering::Relaxed)).sum();
        let rest = micros(self.begun.elapsed()).saturating_sub(spent);
        self.spent_us[stage as usize].fetch_add(rest, Ordering::Relaxed);
    }

    /// Milliseconds that a stage took.
    pub fn spent_ms(&self, stage: Stage) -> u64 {
        self.spent_us[stage as usize].load(Ordering::Relaxed) / 1000
    }

    /// The message of the request, if it was noted.
    pub fn request(&self) -> Option<&Bytes> {
        self.request.get()
    }
}

/// Runs `work` as part of the call.
pub async fn follow<F: Future>(timing: Arc<CallTiming>, work: F) -> F::Output {
    TIMING.scope(timing, work).await
}

/// Attaches the current call's timing to `work`, so that it still applies in a spawned task.
pub(crate) fn propagate<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let timing = TIMING.try_with(Arc::clone).ok();
    async move {
        match timing {
            Some(timing) => follow(timing, work).await,
            None => work.await,
        }
    }
}

fn with(note: impl FnOnce(&CallTiming)) {
    // Outside a timed call there is nothing to record.
    TIMING.try_with(|timing| note(timing)).unwrap_or_default();
}

/// Awaits `work`, and attributes the time until it completes or is dropped to `stage`.
pub async fn waits<F: Future>(stage: Stage, work: F) -> F::Output {
    let _guard = StageGuard(stage);
    work.await
}

struct StageGuard(Stage);

impl Drop for StageGuard {
    fn drop(&mut self) {
        with(|timing| timing.passed(self.0));
    }
}

/// Moves `took`, the time spent applying, from the stage `Deciding` to `Applying`.
pub(crate) fn applied(took: Duration) {
    with(|timing| {
        let deciding = &timing.spent_us[Stage::Deciding as usize];
        let applying = micros(took).min(deciding.load(Ordering::Relaxed));
        deciding.fetch_sub(applying, Ordering::Relaxed);
        timing.spent_us[Stage::Applying as usize].fetch_add(applying, Ordering::Relaxed);
    });
}

/// Keeps the request's message for the log of slow requests.
pub fn received(message: &Bytes) {
    with(|timing| {
        timing.request.get_or_init(|| message.clone());
    });
}

/// An approximate current time that saves a clock read: the start of the call, or now outside a timed call.
pub(crate) fn approximate_now() -> Instant {
    TIMING.try_with(|timing| timing.begun).unwrap_or_else(|_| Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(20);

    fn took(timing: &CallTiming, stage: Stage) -> bool {
        timing.spent_ms(stage) >= 20
    }

    #[tokio::test]
    async fn every_moment_belongs_to_one_stage() {
        let timing = CallTiming::new(Instant::now());
        follow(Arc::clone(&timing), async {
            waits(Stage::Receiving, tokio::time::sleep(STEP)).await;
            received(&Bytes::from_static(b"message"));
            // On a task of its own.
            let deciding = waits(Stage::Deciding, tokio::time::sleep(3 * STEP));
            tokio::spawn(propagate(deciding)).await.expect("no panic");
            applied(STEP);
            // The apply thread may have begun to count before this call did.
            assert!(took(&timing, Stage::Deciding) && timing.spent_ms(Stage::Applying) == 20);
            applied(Duration::from_secs(3600));
            assert!(!took(&timing, Stage::Deciding) && took(&timing, Stage::Applying));
            assert_eq!(approximate_now(), timing.begun);
        })
        .await;
        timing.passed(Stage::Sending);
        assert_eq!(timing.request().map(|message| &message[..]), Some(&b"message"[..]));
        let sum: u64 = timing.spent_us.iter().map(|spent| spent.load(Ordering::Relaxed)).sum();
        assert!(sum >= 80_000 && sum <= micros(timing.begun.elapsed()), "{sum}");
    }

    #[tokio::test]
    async fn a_cancelled_wait_counts_for_its_stage() {
        let timing = CallTiming::new(Instant::now());
        let waiting = follow(Arc::clone(&timing), waits(Stage::Queueing, std::future::pending::<()>()));
        tokio::time::timeout(STEP, waiting).await.expect_err("it never ends");
        assert!(took(&timing, Stage::Queueing));
    }
}

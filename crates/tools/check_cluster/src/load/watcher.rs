//! A client that runs one watch after another. Each starts at the current revision, at a past revision, or where the
//! previous one ended. The client switches endpoints after each failure, and sometimes at random.
//!
//! Invariant: every established watch is recorded once, when it ends, with all of its events. A watch is limited in
//! time and in events, so memory does not grow with the run.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use check::history::{Outcome, Request, Response, Revision, Watch, WatchBatch};
use tokio::time::{Instant, sleep, timeout};

use super::{Shared, lease_holder};
use crate::connection::{Connection, WatchStream};
use crate::convert;
use crate::recorder::Caller;

/// Pause after an endpoint that could not be reached.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Interval between checks whether the watch should end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a watch lasts.
const LIFE_MS: std::ops::Range<u64> = 500..4000;
/// Number of events after which a watch ends.
const EVENTS_MAX: usize = 1000;
/// How long to wait for the remaining events after the last write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// A client that watches.
pub(crate) struct Watcher {
    shared: Rc<Shared>,
    prng: Prng,
    caller: Caller,
    /// Everything before this was delivered, to this watch or an earlier one; 0 at first.
    next: Revision,
}

impl Watcher {
    pub(crate) fn new(shared: Rc<Shared>, client: u64, seed: u64) -> Self {
        let node = client % shared.endpoints.len() as u64;
        Self { shared, prng: Prng::new(seed), caller: Caller { client, node, connection: 0 }, next: 0 }
    }

    /// Watches until everything has been written and delivered.
    pub(crate) async fn work(mut self) {
        while !self.shared.is_closing() {
            let is_broken = self.one_watch().await;
            if is_broken {
                sleep(RETRY_BACKOFF).await;
            }
            if is_broken || self.prng.below(2) == 0 {
                self.caller.node = (self.caller.node + 1) % self.shared.endpoints.len() as u64;
            }
            self.caller.connection += 1;
        }
    }

    /// Runs one watch and returns whether the endpoint failed.
    async fn one_watch(&mut self) -> bool {
        let endpoint = &self.shared.endpoints[self.caller.node as usize];
        let Ok(connection) = Connection::open(&self.shared.settings, endpoint).await else { return true };
        let watch = self.choose();
        let invoked = self.shared.recorder.now();
        let Ok(mut stream) = connection.watch(&watch).await else { return true };
        let mut batches = Vec::new();
        let is_broken = self.follow(&mut stream, &mut batches).await;
        self.advance(&batches);
        // A watch that received no response is not recorded.
        if let Some(revision) = batches.iter().map(|batch| batch.revision).max() {
            let outcome = Outcome::Done { revision, response: Response::Watch { batches } };
            self.shared.recorder.add(self.caller, invoked, Request::Watch(watch), outcome);
        }
        is_broken
    }

    /// What to watch, and from where.
    fn choose(&mut self) -> Watch {
        // Each client always watches the same keys, so that a watch can resume where the previous one ended.
        let names = ["", "key/", lease_holder::KEYS];
        let range = self.shared.range(names[(self.caller.client % names.len() as u64) as usize]);
        let first = self.shared.start_revision + 1;
        let start_revision = match self.next {
            0 if self.prng.below(2) == 0 => 0,
            0 => first,
            next if self.prng.below(4) == 0 => {
                let back = self.prng.below((next - first).max(1).unsigned_abs());
                next.saturating_sub_unsigned(back).max(first)
            }
            next => next,
        };
        let prev_kv = self.prng.below(2) == 0;
        Watch { key: range.key, range_end: range.range_end, start_revision, prev_kv, ..Watch::default() }
    }

    /// Receives events until the watch reaches a limit. Returns whether it failed before that.
    async fn follow(&mut self, stream: &mut WatchStream, batches: &mut Vec<WatchBatch>) -> bool {
        let life = LIFE_MS.start + self.prng.below(LIFE_MS.end - LIFE_MS.start);
        let mut until = Instant::now() + Duration::from_millis(life);
        let (mut events, mut is_last) = (0, false);
        while events < EVENTS_MAX && Instant::now() < until {
            if self.shared.is_closing() && !is_last {
                is_last = true;
                until = Instant::now() + DRAIN_TIMEOUT;
                stream.request_progress();
            }
            let response = match timeout(POLL_INTERVAL, stream.responses.message()).await {
                Err(_) => continue,
                Ok(Ok(Some(response))) => response,
                Ok(Ok(None) | Err(_)) => return true,
            };
            let Some(batch) = convert::batch(self.shared.recorder.now(), response) else { return true };
            let (is_end, is_created, count) = (batch.is_end(), batch.created, batch.events.len());
            batches.push(batch);
            events += count;
            match (is_end, is_created, count) {
                (true, ..) => return true,
                // The progress notification confirms that there is nothing left to receive.
                (false, false, 0) if is_last => return false,
                _ if self.prng.below(50) == 0 => stream.request_progress(),
                _ => {}
            }
        }
        false
    }

    /// Records the revision to resume from.
    fn advance(&mut self, batches: &[WatchBatch]) {
        for batch in batches {
            let next = match (batch.events.last(), batch.compact_revision) {
                (Some(last), _) => last.revision() + 1,
                (None, 0) if batch.cancelled.is_none() && !batch.created => batch.revision + 1,
                (None, floor) => floor,
            };
            self.next = self.next.max(next);
        }
    }
}

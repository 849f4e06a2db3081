//! The watches of one node: its hub, and the queue of applied steps that feeds it.
//!
//! Invariant: as in the server, steps are queued only while there are watches, the queue is bounded, and the hub
//! notices the gap if steps were dropped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::limits;
use mvcc::EventBudget;
use watch_hub::{Config, Hub, Step, StepQueue, StreamId};

use super::{LocalFeed, WatchRequest};
use crate::random::{between, pick, stream};
use crate::routes::Routes;

/// A client's stream, as the host sees it.
pub(crate) struct ClientStream {
    pub(crate) client: usize,
    /// The next response is being made.
    pub(crate) is_pumping: bool,
    /// When the last response arrives: they do not overtake each other.
    pub(crate) arrives_at: u64,
    /// Whether a create request waits for the current revision. Later requests queue up in `waiting`.
    pub(crate) is_querying: bool,
    pub(crate) waiting: VecDeque<WatchRequest>,
}

impl ClientStream {
    pub(crate) fn new(client: usize) -> Self {
        Self { client, is_pumping: false, arrives_at: 0, is_querying: false, waiting: VecDeque::new() }
    }
}

/// A node's watch hub with its step queue and client streams.
pub(crate) struct LocalHub {
    pub(crate) hub: Hub,
    pub(crate) feed: LocalFeed,
    is_wanted: bool,
    pub(crate) steps: StepQueue,
    steps_bytes_max: usize,
    pub(crate) streams: BTreeMap<StreamId, ClientStream>,
    /// World time of the hub's next tick.
    pub(crate) tick_at: u64,
}

impl LocalHub {
    /// With limits so small that the slow paths are taken often, unless the run is timed.
    pub(crate) fn new(run: &crate::config::Config, routes: &Routes, has_feed: bool) -> Self {
        let seed = run.seed;
        let mut prng = stream(seed, 21);
        let mut config = Config {
            progress_interval: Duration::from_millis(between(&mut prng, 300, 5000)),
            watchers_per_stream_max: 100,
            recent_bytes_max: *pick(&mut prng, &[1_000, 20_000, 500_000]),
            pending_max: *pick(&mut prng, &[1, 4, 1000]),
            budget: EventBudget {
                events_max: *pick(&mut prng, &[4, 16, 1000]),
                bytes_max: *pick(&mut prng, &[500, 10_000, 1_000_000]),
            },
            seed,
        };
        let mut steps_bytes_max = *pick(&mut prng, &[500, 2_000, 1_000_000]);
        if run.is_timed {
            config.progress_interval = limits::WATCH_PROGRESS_INTERVAL;
            config.recent_bytes_max = limits::WATCH_RECENT_BYTES_MAX;
            config.pending_max = limits::WATCH_PENDING_MAX;
            config.budget =
                EventBudget { events_max: limits::WATCH_EVENTS_MAX, bytes_max: limits::WATCH_RESPONSE_BYTES };
            steps_bytes_max = limits::WATCH_RECENT_BYTES_MAX;
        }
        let (steps, streams) = (StepQueue::default(), BTreeMap::new());
        let feed = LocalFeed::new(routes.partitions().collect(), routes.is_partitioned() && has_feed);
        let hub = match (routes.is_partitioned(), feed.is_enabled) {
            (true, true) => Hub::with_interests(config),
            (true, false) => Hub::over_partitions(config),
            (false, _) => Hub::new(config),
        };
        Self { hub, feed, is_wanted: false, steps, steps_bytes_max, streams, tick_at: u64::MAX }
    }

    /// Whether there are watches, so that the changes of the next commands are needed.
    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted && !self.feed.is_enabled
    }

    /// From now on every step is kept. Called before the state is read from which a watch starts.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Stops keeping steps if there are no watches any more.
    pub(crate) fn rest(&mut self) {
        if self.hub.counts().watchers == 0 {
            self.is_wanted = false;
            self.steps = StepQueue::default();
        }
    }

    /// Queues a step if there are watches. Returns whether it did.
    pub(crate) fn queue(&mut self, step: Arc<Step>) -> bool {
        if self.is_wanted {
            self.steps.push(step, self.steps_bytes_max);
        }
        self.is_wanted
    }

    /// Passes changes of the watched keys to the feed. Returns whether there were any.
    pub(crate) fn update_feed(&mut self) -> bool {
        let has_interests = self.hub.has_interests();
        self.feed.feed.borrow_mut().update_hub(0, &mut self.hub);
        has_interests
    }

    /// Passes the queued steps to the hub.
    pub(crate) fn take_steps(&mut self) {
        while let Some(step) = self.steps.pop() {
            self.hub.applied_in(step.group, step.before, step.after, step.changes.as_deref());
        }
    }

    /// Makes the feed the source of all steps. Open watches continue.
    pub(crate) fn enable_feed(&mut self) {
        self.take_steps();
        self.feed.feed.borrow_mut().adopt_hub(0, &mut self.hub);
        self.feed.is_enabled = true;
    }
}

//! The state that the threads of an edge share. Only the follower changes the [`Status`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api::etcdserverpb as pb;
use base::{Instant, Revision};
use http::HeaderValue;
use tokio::sync::{Notify, watch};

use super::config::EdgeConfig;
use super::copy::LocalCopy;
use super::prefix::Prefix;
use super::standing::Standing;
use crate::clock;
use crate::metrics::{Counter, Metrics};
use crate::request::ReadPermits;
use crate::shared::clients::Clients;
use crate::shared::leadership::Leadership;
use crate::shared::readiness::Readiness;

/// The current copy, and what is known about it. All of it changes together.
#[derive(Default)]
pub(super) struct Status {
    pub(super) standing: Standing,
    pub(super) copy: Option<Arc<LocalCopy>>,
    /// The upstream's, at the last confirmation.
    pub(super) raft_term: u64,
    /// The upstream that is followed, or else the next one to try.
    pub(super) upstream: usize,
    /// Counts the links that were opened or lost.
    pub(super) link_changes: u64,
}

/// Handles to the shared state of an edge.
pub(super) struct EdgeState {
    pub(super) config: EdgeConfig,
    pub(super) prefix: Prefix,
    /// Identifies this process, in response headers and to detect loops.
    id: u64,
    /// The id as metadata.
    pub(super) via: HeaderValue,
    pub(super) threads: usize,
    pub(super) status: watch::Sender<Status>,
    /// An edge has a leader while it follows an upstream.
    pub(super) leadership: Leadership,
    pub(super) readiness: watch::Sender<Readiness>,
    /// Changes when the edge stops.
    pub(super) stop: watch::Sender<bool>,
    pub(super) permits: ReadPermits,
    pub(super) clients: Arc<Clients>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) local_reads: Counter,
    pub(super) forwarded_calls: Counter,
    pub(super) loads: Counter,
    /// When the last confirmation began.
    confirming_since: AtomicU64,
    pub(super) confirmation_wanted: Notify,
}

impl EdgeState {
    pub(super) fn new(config: EdgeConfig, threads: usize, status: Status) -> Arc<Self> {
        let id = clock::random().max(1);
        let readiness = if status.copy.is_some() { Readiness::Ready } else { Readiness::CatchingUp };
        Arc::new(Self {
            prefix: Prefix::new(config.prefix.clone()),
            config,
            id,
            via: id.into(),
            threads,
            status: watch::Sender::new(status),
            leadership: Leadership::new(false),
            readiness: watch::Sender::new(readiness),
            stop: watch::Sender::new(false),
            permits: ReadPermits::new(),
            clients: Arc::default(),
            metrics: Arc::default(),
            local_reads: Counter::default(),
            forwarded_calls: Counter::default(),
            loads: Counter::default(),
            confirming_since: AtomicU64::new(0),
            confirmation_wanted: Notify::new(),
        })
    }

    pub(super) fn standing(&self) -> Standing {
        self.status.borrow().standing
    }

    pub(super) fn copy(&self) -> Option<Arc<LocalCopy>> {
        self.status.borrow().copy.clone()
    }

    /// The header of a response at the cursor.
    pub(super) fn header(&self, status: &Status) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: status.copy.as_ref().map_or(0, |copy| copy.cluster),
            member_id: self.id,
            revision: status.standing.cursor.unwrap_or(Revision(0)).0,
            raft_term: status.raft_term,
        }
    }

    /// Requests a confirmation that begins after `moment`. Concurrent readers share one.
    pub(super) fn want_confirmation(&self, moment: Instant) {
        if self.confirming_since.load(Ordering::Relaxed) <= moment.0 {
            self.confirmation_wanted.notify_one();
        }
    }

    /// Records that a confirmation begins, and returns the time.
    pub(super) fn begin_confirmation(&self) -> Instant {
        let now = clock::now();
        self.confirming_since.store(now.0, Ordering::Relaxed);
        now
    }

    /// Completes when the edge stops.
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stop = self.stop.subscribe();
        // An error means that the edge is gone.
        async move { drop(stop.wait_for(|is_stopping| *is_stopping).await) }
    }
}

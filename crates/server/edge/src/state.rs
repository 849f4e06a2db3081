//! The state that the threads of an edge share. Only the follower changes the [`Status`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api::etcdserverpb as pb;
use base::{HistoryId, Instant, Revision};
use http::HeaderValue;
use member::clock;
use member::errors::{Denial, Error};
use member::metrics::{Counter, Metrics};
use member::request::ReadPermits;
use member::shared::clients::Clients;
use member::shared::leadership::Leadership;
use member::shared::readiness::Readiness;
use tokio::sync::{Notify, watch};

use crate::config::EdgeConfig;
use crate::copy::LocalCopy;
use crate::lookup_queue::Lookups;
use crate::permissions::Permissions;
use crate::prefix::Prefix;
use crate::standing::Standing;

/// The current copy, and what is known about it. All of it changes together.
#[derive(Default)]
pub(crate) struct Status {
    pub(crate) standing: Standing,
    pub(crate) copy: Option<Arc<LocalCopy>>,
    /// Those of the copy's history. Empty while authentication is disabled.
    pub(crate) permissions: Permissions,
    /// The history of the copy, if its upstream has reported one.
    pub(crate) history: Option<HistoryId>,
    /// The upstream's, at the last confirmation.
    pub(crate) raft_term: u64,
    /// The upstream that is followed, or else the next one to try.
    pub(crate) upstream: usize,
    /// Counts the links that were opened or lost.
    pub(crate) link_changes: u64,
    /// The cluster has handed over to its standby, and no upstream of that one responds.
    pub(crate) is_superseded: bool,
}

/// Handles to the shared state of an edge.
pub(crate) struct EdgeState {
    pub(crate) config: EdgeConfig,
    pub(crate) prefix: Prefix,
    /// Identifies this process, in response headers and to detect loops.
    id: u64,
    /// The id as metadata.
    pub(crate) via: HeaderValue,
    pub(crate) threads: usize,
    pub(crate) status: watch::Sender<Status>,
    /// An edge has a leader while it follows an upstream.
    pub(crate) leadership: Leadership,
    pub(crate) readiness: watch::Sender<Readiness>,
    /// Changes when the edge stops.
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) permits: ReadPermits,
    pub(crate) clients: Arc<Clients>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) local_reads: Counter,
    pub(crate) forwarded_calls: Counter,
    pub(crate) loads: Counter,
    /// When the last confirmation began.
    confirming_since: AtomicU64,
    pub(crate) confirmation_wanted: Notify,
    pub(crate) lookups: Lookups,
}

impl EdgeState {
    pub(crate) fn new(config: EdgeConfig, threads: usize, status: Status) -> Arc<Self> {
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
            lookups: Lookups::default(),
        })
    }

    pub(crate) fn standing(&self) -> Standing {
        self.status.borrow().standing
    }

    pub(crate) fn copy(&self) -> Option<Arc<LocalCopy>> {
        self.status.borrow().copy.clone()
    }

    /// Fails if the copy is that of a superseded cluster, so that a watch would never see another change.
    pub(crate) fn check_switch(&self) -> Result<(), Error> {
        if self.status.borrow().is_superseded { Err(Denial::Superseded.into()) } else { Ok(()) }
    }

    /// The header of a response at the cursor.
    pub(crate) fn header(&self, status: &Status) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: status.copy.as_ref().map_or(0, |copy| copy.cluster),
            member_id: self.id,
            revision: status.standing.cursor.unwrap_or(Revision(0)).0,
            raft_term: status.raft_term,
        }
    }

    /// Requests a confirmation that begins after `moment`. Concurrent readers share one.
    pub(crate) fn want_confirmation(&self, moment: Instant) {
        if self.confirming_since.load(Ordering::Relaxed) <= moment.0 {
            self.confirmation_wanted.notify_one();
        }
    }

    /// Records that a confirmation begins, and returns the time.
    pub(crate) fn begin_confirmation(&self) -> Instant {
        let now = clock::now();
        self.confirming_since.store(now.0, Ordering::Relaxed);
        now
    }

    /// Completes when the edge stops.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stop = self.stop.subscribe();
        // An error means that the edge is gone.
        async move { drop(stop.wait_for(|is_stopping| *is_stopping).await) }
    }
}

//! Calls the holders of remote partitions. The logic is in [`node::remote`], which the simulator runs too; this file
//! only connects it to the locator, the connections and the clock.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, NodeId};
use node::remote::{Call, CallFailure, Caller, Locator, Reply};

use super::Shared;
use crate::clock;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::peer::remote::Connections;
use crate::shared::call_timing::{self, Stage};
use crate::shared::locator::SharedLocator;
use crate::state::MemberState;

/// Makes remote calls.
pub struct Remote {
    locator: Arc<SharedLocator>,
    connections: Arc<Connections>,
    metrics: Arc<Metrics>,
    retry_timeout: Duration,
}

impl Remote {
    pub(super) fn new(config: &Config, state: &MemberState, shared: &Shared) -> Self {
        Self {
            locator: Arc::clone(&state.locator),
            connections: Arc::clone(&shared.connections),
            metrics: Arc::clone(&state.metrics),
            retry_timeout: config.request_timeout(),
        }
    }

    /// Whether a partition can be remote on this member. This takes no lock.
    pub(crate) fn is_enabled(&self) -> bool {
        self.locator.is_enabled()
    }
}

impl Caller for Remote {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        self.locator.with(with)
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn retry_timeout(&self) -> Duration {
        self.retry_timeout
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let counters = &self.metrics.remote_calls;
        counters.count_attempted(call.service);
        let result = call_timing::waits(Stage::Deciding, self.connections.call(to, call)).await;
        result.inspect_err(|failure| counters.count_failed(*failure))
    }

    fn pause(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }
}

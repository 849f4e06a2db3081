//! Calls the holders of remote partitions. The logic is in [`node::remote`], which the simulator runs too; this file
//! only connects it to the locator, the connections and the clock.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, NodeId};
use node::remote::{Call, CallFailure, Caller, Locator, Reply};

use crate::clock;
use crate::peer::remote::Connections;
use crate::shared::call_timing::{self, Stage};
use crate::state::MemberState;

/// Makes remote calls.
pub struct Remote {
    pub(super) state: Arc<MemberState>,
    pub(super) connections: Arc<Connections>,
}

impl Caller for Remote {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        self.state.locator.with(with)
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn retry_timeout(&self) -> Duration {
        self.state.config.request_timeout()
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let counters = &self.state.metrics.remote_calls;
        counters.count_attempted(call.service);
        let result = call_timing::waits(Stage::Deciding, self.connections.call(to, call)).await;
        result.inspect_err(|failure| counters.count_failed(*failure))
    }

    fn pause(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }
}

//! The host of the copier of a split. The logic is in [`node::split`], which the simulator runs too; this file only
//! connects it to the node, the stores, the quota, the clock and the log.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use mvcc::{Outcome, Reject, View};
use node::Request;
use node::remote::{Call, CallFailure, Caller, HolderError, Reply};
use node::routing::Routing;
use node::split::{Host, Milestone};
use placement::Topology;
use tracing::{debug, info, warn};

use super::Remote;
use crate::shared::mailbox::{Completion, Mailbox};
use crate::shared::quota::Reserve;
use crate::state::MemberState;
use crate::{clock, errors};

/// A copy may fill this percentage of the quota. It is aborted there, before an alarm would stop the writes of clients.
const QUOTA_PERCENT_MAX: u64 = 95;

/// Runs the steps of splits, for this member's copiers and for those of other members.
pub(crate) struct SplitHost {
    pub(super) state: Arc<MemberState>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) remote: Arc<Remote>,
}

impl Host for SplitHost {
    fn me(&self) -> NodeId {
        self.state.me
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn topology(&self) -> Arc<Topology> {
        self.state.topology.get()
    }

    fn routing(&self) -> Arc<Routing> {
        self.state.stores.routing.get()
    }

    fn led_groups(&self) -> Vec<GroupId> {
        self.state.node_status.led()
    }

    fn view(&self, group: GroupId) -> Option<Box<dyn View>> {
        self.state.stores.of(group).ok().map(|store| store.view())
    }

    fn admit(&self, target: GroupId, space_bytes: u64) -> Result<(), Reject> {
        let quota = &self.state.quota;
        let exceeds = |limit: u64| quota.sizes.taken() + space_bytes > limit / 100 * QUOTA_PERCENT_MAX;
        // The other members that hold the target report a lack of space by their alarms.
        let is_alarmed = || quota.is_out_of_space() && quota.is_alarmed_in(&self.state.topology.get(), &[target]);
        if space_bytes > 0 && (quota.quota_bytes.is_some_and(exceeds) || is_alarmed()) {
            return Err(Reject::NoSpace);
        }
        quota.admit(space_bytes, Reserve::NotNeeded)
    }

    /// It bypasses admission control: a copier bounds its own steps, and waiting clients must not keep a source sealed.
    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, HolderError> {
        match self.mailbox.submit(Request::Propose { group, payload }).completion().await {
            Some(Completion::Applied(outcome, _)) => Ok(outcome),
            Some(Completion::Node(response)) => Err(errors::refused(&response).into()),
            None => Err(errors::stopped_while_deciding().into()),
        }
    }

    fn send(&self, to: NodeId, call: &Call) -> impl Future<Output = Result<Reply, CallFailure>> {
        self.remote.send(to, call)
    }

    /// It does not queue behind the large reads of clients, which could take longer than a source may be sealed.
    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        tokio::task::spawn_blocking(read).await.ok()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    fn report(&self, source: GroupId, attempt: u64, milestone: Milestone) {
        let partition = source.0;
        match milestone {
            Milestone::Receiving => info!(partition, attempt, "split: copying the partition"),
            Milestone::Switched { events, copy, pause } => {
                let (copy_ms, pause_ms) = (copy.as_millis(), pause.as_millis());
                info!(partition, attempt, events, copy_ms, pause_ms, "split: switched to the new partitions");
            }
            Milestone::Aborted(reason) => warn!(partition, attempt, reason, "split: aborted the attempt"),
            Milestone::Reopened => info!(partition, attempt, "split: the partition continues after the abort"),
            Milestone::Retrying(error) => debug!(partition, attempt, error, "split: retrying a step"),
            Milestone::Begun | Milestone::Copied | Milestone::Sealed | Milestone::Opened | Milestone::Retired => {
                debug!(partition, attempt, ?milestone, "split: completed a step");
            }
        }
    }
}

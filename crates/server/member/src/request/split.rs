//! The host of the copier of a split. The logic is in [`procedures::split`], which the simulator runs too; this file
//! only connects it to the node, the stores, the quota and the log.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Outcome, Reject, View};
use node::Request;
use placement::Topology;
use procedures::remote::HolderError;
use procedures::split::{Milestone, SplitHost};
use tracing::{debug, info, warn};

use super::ServerHost;
use crate::errors;
use crate::host::throttle::Worker;
use crate::shared::disk_space::SpaceLevel;
use crate::shared::mailbox::Completion;
use crate::state::MemberState;

impl SplitHost for ServerHost<'_> {
    fn me(&self) -> NodeId {
        self.member.state.me
    }

    fn topology(&self) -> Arc<Topology> {
        self.member.state.topology.get()
    }

    fn led_groups(&self) -> Vec<GroupId> {
        self.member.state.node_status.led()
    }

    fn replica(&self, group: GroupId) -> Option<Box<dyn View>> {
        self.member.state.stores.of(group).ok().map(|store| store.view())
    }

    fn admit(&self, target: GroupId, space_bytes: u64) -> Result<(), Reject> {
        let MemberState { quota, disk, topology, .. } = &*self.member.state;
        // The other members that hold the target report a lack of space by their alarms.
        let is_alarmed = || quota.is_out_of_space() && quota.is_alarmed_in(&topology.get(), &[target]);
        let is_full = || !disk.log_has_space() || disk.space_level() != SpaceLevel::Ample;
        if space_bytes > 0 && (is_full() || is_alarmed()) { Err(Reject::NoSpace) } else { Ok(()) }
    }

    /// It bypasses admission control: a copier bounds its own steps, and waiting clients must not keep a source sealed.
    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, HolderError> {
        match self.member.mailbox.submit(Request::Propose { group, payload }).completion().await {
            Some(Completion::Applied(outcome, _)) => Ok(outcome),
            Some(Completion::Node(response)) => Err(errors::refused(&response).into()),
            None => Err(errors::stopped_while_deciding().into()),
        }
    }

    /// It does not queue behind the large reads of clients, which could take longer than a source may be sealed.
    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        tokio::task::spawn_blocking(read).await.ok()
    }

    fn charge(&self, bytes: u64, is_urgent: bool) -> Duration {
        self.member.state.maintenance.throttle.charge(Worker::Copy, bytes, is_urgent)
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

//! Transfers leadership while this member has no disk space for its log, or a state machine that is stuck.
//!
//! Such a member still follows the others' decisions, but applies nothing new. As the leader it could not respond to
//! any write, even one that a majority has persisted. Colocated partitions follow group 0; spread ones are transferred
//! by the node, which is told its condition. That happens earlier, as soon as the member refuses all writes, because
//! other members send their writes to a partition's leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Index};
use futures_util::future::join_all;
use node::{AppliedIndexes, Condition, Event};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::duties::Duty;
use crate::errors::Error;
use crate::request::{NodeClient, Peers, RequestPath};
use crate::shared::disk_space::SpaceLevel;
use crate::shared::mailbox::Mailbox;
use crate::state::MemberState;

/// How long the log must have lacked space. Another member may be no better off, so leadership moves at most this
/// often.
const TRANSFER_DELAY: Duration = Duration::from_secs(2);

/// The task that transfers leadership to a member that is better off.
pub(super) struct LeaderTransfer {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    peers: Arc<Peers>,
    mailbox: Arc<Mailbox>,
}

impl LeaderTransfer {
    pub(super) fn new(path: &RequestPath, mailbox: &Arc<Mailbox>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            node: Arc::clone(&path.node),
            peers: Arc::clone(&path.peers),
            mailbox: Arc::clone(mailbox),
        }
    }

    /// Monitors the member until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let me = self.state.me;
        let (mut was_full, mut reported) = (false, Condition::Healthy);
        loop {
            tokio::select! {
                () = tokio::time::sleep(TRANSFER_DELAY) => {}
                _ = stop.changed() => return,
            }
            let is_full = !self.state.disk.log_has_space();
            let refuses_writes = is_full || self.state.disk.space_level() == SpaceLevel::Short;
            let stalled = self.state.node_status.stalled();
            let condition = match (refuses_writes, stalled.is_empty()) {
                (true, _) => Condition::DiskFull,
                (false, false) => Condition::Stalled,
                (false, true) => Condition::Healthy,
            };
            match (std::mem::replace(&mut reported, condition), condition) {
                (before, now) if before == now => {}
                (before, now) => {
                    report(before, now, &stalled);
                    self.mailbox.notify(Event::ConditionChanged(now));
                }
            }
            let mut transferred = self.hand_over_stalled(&stalled).await;
            let is_leader =
                self.state.node_status.look(|status| status.leader == Some(me) && status.membership.nodes.len() > 1);
            if is_full && was_full && is_leader {
                warn!("no disk space for the log: transferring leadership to another member");
                transferred = transferred.and(self.node.move_leader(None).await);
            }
            self.state.duties.record(Duty::TransferLeadership, &transferred);
            was_full = is_full;
        }
    }

    /// Transfers each stuck group to a voter that has applied more. Group 0 goes first, or colocated ones would return.
    async fn hand_over_stalled(&self, stalled: &AppliedIndexes) -> Result<(), Error> {
        let led = self.state.node_status.led();
        let stalled = || stalled.iter().filter(|(group, _)| led.contains(group));
        let health =
            self.peers.health(stalled().flat_map(|(group, _)| self.state.other_voters(*group)).collect()).await;
        let mut successors = BTreeMap::new();
        for (group, applied) in stalled() {
            let progress = |voter| Some((voter, Index(*health.get(&voter)?.applied.get(&group.0)?)));
            let voters = self.state.other_voters(*group).into_iter().filter_map(progress);
            if let Some(successor) = node::better_leader(*applied, voters) {
                successors.insert(*group, successor);
                successors.entry(GroupId::META).or_insert(successor);
            }
        }
        successors.retain(|group, _| led.contains(group));
        let transfers = successors.into_iter().map(|(group, to)| self.node.move_leader_of(group, Some(to)));
        join_all(transfers).await.into_iter().collect()
    }
}

fn report(before: Condition, now: Condition, stalled: &AppliedIndexes) {
    if now == Condition::Stalled {
        let groups: Vec<u64> = stalled.keys().map(|group| group.0).collect();
        warn!(
            ?groups,
            "this member cannot apply its log, and gives up leadership; check the disk of its data directory"
        );
    } else if before == Condition::Stalled && stalled.is_empty() {
        info!("this member applies its log again");
    }
}

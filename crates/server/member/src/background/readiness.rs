//! Detects when a starting member is ready, that is, when clients' requests will succeed at once.
//!
//! Invariant: a member is reported ready once, and only after it has reached the baseline version, the leader has
//! confirmed its reads, and it has become a voter, unless it is to stay a learner. What happens to the member later is
//! reported by `/readyz`, which checks each time.
//!
//! Under a numeric replication factor, a partition that has lost its majority does not keep a member from starting.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::GroupId;
use node::{Request, Response};
use placement::{Intent, NodeRecord};
use tokio::sync::watch;

use super::revision_gaps;
use crate::shared::mailbox::{Completion, Mailbox};
use crate::shared::node_status::{learns, votes};
use crate::shared::readiness::{Readiness, depends_on_partitions};
use crate::state::MemberState;

/// Reads that must succeed one after the other. The first waits until the member has caught up, which may take seconds;
/// the second for what was written meanwhile, which is what the first client would have to wait for.
const CONSECUTIVE_READS: u32 = 2;
/// Time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long each read waits for the local partitions, if the member is ready without them.
const PARTITIONS_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that follows the member's startup.
pub(super) struct Startup {
    state: Arc<MemberState>,
    mailbox: Arc<Mailbox>,
}

impl Startup {
    pub(super) fn new(state: &Arc<MemberState>, mailbox: &Arc<Mailbox>) -> Self {
        Self { state: Arc::clone(state), mailbox: Arc::clone(mailbox) }
    }

    /// Follows the start of the member until it is ready or `stop` changes.
    pub(super) async fn follow(self, mut stop: watch::Receiver<bool>) {
        let reached = self.wait_until_ready();
        tokio::pin!(reached);
        loop {
            let now = tokio::select! {
                now = &mut reached => now,
                () = tokio::time::sleep(POLL_INTERVAL) => match self.state.node_status.look(|status| status.leader) {
                    None => Readiness::NoLeader,
                    Some(_) => Readiness::CatchingUp,
                },
                _ = stop.changed() => return,
            };
            self.state.was_ready.store(now.is_reached(), Ordering::Release);
            self.state.readiness.send_if_modified(|known| std::mem::replace(known, now) != now);
            if now.is_reached() {
                return;
            }
        }
    }

    /// Returns when the member is ready.
    async fn wait_until_ready(&self) -> Readiness {
        self.state.member_list.wait_for_baseline().await;
        self.state.wait_for_restore().await;
        let mut reads = 0;
        loop {
            reads = if self.has_caught_up().await { reads + 1 } else { 0 };
            if reads >= CONSECUTIVE_READS
                && let Some(ready) = self.final_readiness()
            {
                return ready;
            }
            if reads != 1 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Waits until the member has applied everything committed before the call. It bypasses the node client, which
    /// rejects a learner's reads: a learner must have the data before it may vote.
    async fn has_caught_up(&self) -> bool {
        let completion = self.mailbox.submit(Request::Read { group: GroupId::META }).completion().await;
        matches!(completion, Some(Completion::Node(Response::ReadReady))) && self.have_other_groups_caught_up().await
    }

    async fn have_other_groups_caught_up(&self) -> bool {
        let groups = self.state.stores.held_beside_meta();
        if groups.is_empty() {
            return true;
        }
        let passed = revision_gaps::pass(&self.state.stores, &self.mailbox, groups);
        if depends_on_partitions(&self.state.topology.get()) {
            return passed.await;
        }
        // Requests for a partition that is still behind wait for it, or report that it is unavailable.
        let _ = tokio::time::timeout(PARTITIONS_TIMEOUT, passed).await;
        true
    }

    /// The member's readiness, if its role is final; `None` if it has yet to become a voter.
    fn final_readiness(&self) -> Option<Readiness> {
        let me = self.state.me;
        let (votes, learns) = self.state.node_status.look(|status| (votes(status, me), learns(status, me)));
        let topology = self.state.topology.get();
        let is_promoted = || match topology.is_managed {
            true => !matches!(topology.nodes.get(&me), Some(NodeRecord { intent: Intent::Learn, .. })),
            false => self.state.member_list.member(me).is_some_and(|member| member.promotes),
        };
        match (votes, learns) {
            (true, false) => Some(Readiness::Ready),
            (false, true) if !is_promoted() => Some(Readiness::ReadyToLearn),
            _ => None,
        }
    }
}

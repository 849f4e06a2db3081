//! The server's implementation of [`Member`]. The logic of reads, procedures, splits and remote calls is in [`node`],
//! which the simulator runs too; this file only connects it to the node, the stores, the connections and the clock.
//!
//! The file of each feature implements its subtrait for the same [`ServerHost`].

use std::sync::Arc;
use std::time::Duration;

use base::{Ack, GroupId, Instant, NodeId, Revision};
use mvcc::View;
use parking_lot::Mutex;
use procedures::consistency::Freshness;
use procedures::host::{Member, PageMemory};
use procedures::remote::{Call, CallFailure, Caller, Locator, Reply, Service};
use procedures::routing::Routing;
use txn::CommitProtocol;

use super::backups::PinnedViews;
use super::read_limits::Reservation;
use super::write_limits::WriteLimits;
use super::{BlockingReads, NodeClient, OnLearner};
use crate::clock;
use crate::errors::Error;
use crate::peer::remote::Connections;
use crate::shared::call_timing::{self, Stage};
use crate::shared::mailbox::Mailbox;
use crate::state::MemberState;

/// This member, as one client thread sees it.
pub(crate) struct LocalMember {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) connections: Arc<Connections>,
    pub(super) blocking: Arc<BlockingReads>,
    pub(super) write_limits: WriteLimits,
    pub(super) pinned_views: Arc<PinnedViews>,
}

/// The host of one request or call, with its options.
pub(crate) struct ServerHost<'a> {
    pub(super) member: &'a Arc<LocalMember>,
    pub(super) on_learner: OnLearner,
    /// `None` for the member's default.
    pub(super) commit_protocol: Option<CommitProtocol>,
    pub(super) ack: Ack,
    /// The memory of the response to a remote read.
    pub(super) reservation: Option<&'a Mutex<Reservation>>,
}

impl LocalMember {
    /// A host with the default options. It costs no allocation.
    pub(crate) const fn host(self: &Arc<Self>, on_learner: OnLearner) -> ServerHost<'_> {
        ServerHost { member: self, on_learner, commit_protocol: None, ack: Ack::Majority, reservation: None }
    }
}

impl Caller for ServerHost<'_> {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        self.member.state.locator.with(with)
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn retry_timeout(&self) -> Duration {
        self.member.state.config.request_timeout()
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        if call.service == Service::Feed && to == self.member.state.me {
            // Boxed, so that it does not enlarge the future of every other call.
            let result = Box::pin(self.member.serve_feed(to, &call.partitions, call.body.clone())).await;
            return Ok(Reply { leaders: Vec::new(), result });
        }
        let counters = &self.member.state.metrics.remote_calls;
        counters.count_attempted(call.service);
        let result = call_timing::waits(Stage::Deciding, self.member.connections.call(to, call)).await;
        result.inspect_err(|failure| counters.count_failed(*failure))
    }

    fn pause(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }
}

impl Member for ServerHost<'_> {
    type Error = Error;

    fn routing(&self) -> Arc<Routing> {
        self.member.state.stores.routing.get()
    }

    fn epoch(&self) -> u32 {
        self.member.state.stores.routing.epoch()
    }

    fn has_leader(&self) -> bool {
        self.member.state.node_status.has_leader()
    }

    fn has_remote_calls(&self) -> bool {
        self.member.state.locator.is_enabled()
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Error> {
        Ok(self.member.state.stores.view(group)?)
    }

    fn freshness<T>(&self, with: impl FnOnce(&mut Freshness) -> T) -> T {
        self.member.state.stores.freshness.with(with)
    }

    fn catch_up(&self) -> impl Future<Output = Result<(), Error>> {
        self.member.node.read_point(self.on_learner)
    }

    fn barrier(
        &self,
        partitions: Vec<GroupId>,
        keys: Option<Vec<txn::Span>>,
    ) -> impl Future<Output = Result<Revision, Error>> {
        self.member.node.barrier(partitions, keys, None, self.on_learner)
    }

    async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        self.member.blocking.run(read).await
    }

    fn reserve_page(&self, bytes: usize) -> Option<PageMemory> {
        Some(Arc::new(self.member.blocking.try_page_permit(bytes)?))
    }

    async fn wait_for_routing(&self, epoch: u32, timeout: Duration) {
        let mut changes = self.member.state.stores.held_changed();
        let changed = async { while self.epoch() == epoch && changes.changed().await.is_ok() {} };
        // The timeout is no error: the split may have been aborted.
        drop(tokio::time::timeout(timeout, changed).await);
    }
}

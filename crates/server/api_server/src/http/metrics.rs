//! The `/metrics` endpoint. Gauges are sampled here, on each scrape.
//!
//! A scrape never waits for another member, so keys, leaders and the compaction floor are those of the local replicas.
//! So are the users and roles that decide who sees the names of queues, limits and archives.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use member::metrics::{Gauges, Names};
use member::request::{Authorizer, NodeClient, RequestPath, replication_status};
use member::state::MemberState;
use mvcc::Need;

use super::metrics_response;

/// Who can connect to a port.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Audience {
    /// Every client. If authentication is enabled, only `root` sees names.
    Clients,
    /// Those to whom the operator has opened `--listen-metrics-urls`. They see names.
    Monitoring,
}

/// Reads the gauges, and renders all metrics.
pub(super) struct Exporter {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    authorizer: Arc<Authorizer>,
    audience: Audience,
}

impl Exporter {
    pub(super) fn new(path: &RequestPath, audience: Audience) -> Self {
        Self {
            state: Arc::clone(&path.state),
            node: Arc::clone(&path.node),
            authorizer: Arc::clone(&path.authorizer),
            audience,
        }
    }

    /// Invalid credentials count as none, so that alerts continue when the token of a scraper expires.
    fn names(&self, request: &Request<()>) -> Names {
        let may_see = match self.audience {
            Audience::Clients => {
                let context = self.authorizer.context_of(request.headers(), request.extensions());
                self.authorizer.check(&context, &[Need::Root]).is_ok()
            }
            Audience::Monitoring => true,
        };
        if may_see { Names::Shown } else { Names::Hidden }
    }

    pub(super) fn serve(&self, request: &Request<()>) -> Response<Full<Bytes>> {
        let me = self.state.me;
        let state = self.state.stores.held_state();
        let status = self.state.node_status.get();
        let leaders = self.state.node_status.leaders();
        let lacking = self.state.node_status.leaderless().len();
        let gauges = Gauges {
            names: self.names(request),
            member: me,
            is_learner: self.state.node_status.is_learner(),
            is_damaged: self.state.damage.problem().is_some(),
            unreachable_members: self.state.node_status.unreachable().len(),
            is_standby: self.state.stores.is_importing(),
            keys: state.as_ref().map_or(0, |state| state.keys),
            has_leader: status.leader.is_some(),
            partitions: (!leaders.is_empty()).then(|| (self.state.stores.routing.partitions().len(), lacking)),
            held_partitions: self.state.stores.held().len(),
            under_replicated: self.state.node_status.under_replicated().len(),
            topology: self.state.topology.get(),
            complete_revision: self.state.stores.freshness.complete_to().0,
            transactions: self.state.node_status.transactions(),
            long_wait_ms: self.state.node_status.long_wait().map_or(0, |wait| wait.wait_ms),
            is_leader: status.leader == Some(me),
            applied_index: status.applied.0,
            committed_index: status.commit.0,
            log_first_index: status.first.0,
            pending_proposals: self.node.pending_proposals() as u64,
            db_size_bytes: self.state.stores.stored_bytes(),
            quota_bytes: self.state.quota.quota_for_etcd(),
            revision: self.state.stores.revision().map_or(0, |revision| revision.0),
            compacted_revision: state.as_ref().map_or(0, |state| state.compacted.0),
            watch: self.state.publisher.counts(),
            client_connections: self.state.clients.count(),
            queued_requests: self.state.clients.queued(),
            limits: self.state.limits.statuses(),
            replication: replication_status(&self.state).unwrap_or_default(),
            members: self.state.member_list.members().iter().map(|member| member.id).collect(),
            alarms: self.state.quota.alarms(),
            certificates: self.state.certificates.kept(),
        };
        metrics_response(&self.state.metrics.render(&gauges))
    }
}

//! The `/metrics` endpoint. Gauges are sampled here, on each scrape.
//!
//! A scrape never waits for another member, so keys, leaders and the compaction floor are those of the local replicas.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use member::metrics::{Gauges, Metrics};
use member::request::{NodeClient, RequestPath};
use member::shared::certificates::Certificates;
use member::shared::clients::Clients;
use member::shared::member_list::MemberList;
use member::shared::node_status::NodeStatus;
use member::shared::quota::StorageQuota;
use member::shared::topology::SharedTopology;
use member::state::MemberState;
use member::store::Stores;
use member::watch::Publisher;
use placement::Reach;

use super::metrics_response;

/// Reads the gauges, and renders all metrics.
pub(super) struct Exporter {
    node: Arc<NodeClient>,
    stores: Arc<Stores>,
    member_list: Arc<MemberList>,
    node_status: Arc<NodeStatus>,
    topology: Arc<SharedTopology>,
    quota: Arc<StorageQuota>,
    publisher: Arc<Publisher>,
    clients: Arc<Clients>,
    certificates: Arc<Certificates>,
    metrics: Arc<Metrics>,
}

impl Exporter {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            node: Arc::clone(&path.node),
            stores: Arc::clone(&state.stores),
            member_list: Arc::clone(&state.member_list),
            node_status: Arc::clone(&state.node_status),
            topology: Arc::clone(&state.topology),
            quota: Arc::clone(&state.quota),
            publisher: Arc::clone(&state.publisher),
            clients: Arc::clone(&state.clients),
            certificates: Arc::clone(&state.certificates),
            metrics: Arc::clone(&state.metrics),
        }
    }

    pub(super) fn serve(&self) -> Response<Full<Bytes>> {
        let me = self.member_list.me().id;
        let state = self.stores.held_state();
        let status = self.node_status.get();
        let leaders = self.node_status.leaders();
        let lacking = self.node_status.leaderless().len();
        let gauges = Gauges {
            member: me,
            is_learner: self.node_status.is_learner(),
            is_standby: self.stores.is_importing(),
            keys: state.as_ref().map_or(0, |state| state.keys),
            has_leader: status.leader.is_some(),
            partitions: (!leaders.is_empty()).then(|| (self.stores.groups(Reach::All).len(), lacking)),
            held_partitions: self.stores.held().len(),
            under_replicated: self.node_status.under_replicated().len(),
            topology: self.topology.get(),
            complete_revision: self.stores.complete_to().0,
            transactions: self.node_status.transactions(),
            is_leader: status.leader == Some(me),
            applied_index: status.applied.0,
            committed_index: status.commit.0,
            log_first_index: status.first.0,
            pending_proposals: self.node.pending_proposals() as u64,
            db_size_bytes: self.stores.stored_bytes(),
            quota_bytes: self.quota.quota_for_etcd(),
            revision: self.stores.revision().map_or(0, |revision| revision.0),
            compacted_revision: state.as_ref().map_or(0, |state| state.compacted.0),
            watch: self.publisher.counts(),
            client_connections: self.clients.count(),
            members: self.member_list.members().iter().map(|member| member.id).collect(),
            alarms: self.quota.alarms(),
            certificates: self.certificates.kept(),
        };
        metrics_response(&self.metrics.render(&gauges))
    }
}

//! The messages of the call [`HEALTH`](crate::request::HEALTH), by which members learn of each other's replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use api::sinew::v1::LongWait;
use base::{GroupId, Index};
use mvcc::Space;
use node::AppliedIndexes;

use crate::shared::settings::Settings;
use crate::state::MemberState;

/// The request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HealthRequest {
    /// The groups of which the caller's replicas are damaged or lost. The receiver verifies its own.
    #[prost(uint64, repeated, tag = "1")]
    pub verify: Vec<u64>,
    /// How long the caller has known of that damage. An older verification does not count.
    #[prost(uint64, tag = "2")]
    pub damaged_for_ms: u64,
}

/// The response.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Health {
    /// The responding member.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// See [`Damage::is_intact`](crate::shared::damage::Damage::is_intact).
    #[prost(bool, tag = "2")]
    pub is_intact: bool,
    /// See [`NodeStatus::unreachable`](crate::shared::node_status::NodeStatus::unreachable).
    #[prost(uint64, repeated, tag = "3")]
    pub unreachable: Vec<u64>,
    /// The applied index of each of its replicas, by group.
    #[prost(btree_map = "uint64, uint64", tag = "4")]
    pub applied: BTreeMap<u64, u64>,
    /// Those of the requested replicas that have no known damage, by group.
    #[prost(btree_map = "uint64, message", tag = "5")]
    pub undamaged: BTreeMap<u64, UndamagedReplica>,
    /// See [`NodeStatus::long_wait`](crate::shared::node_status::NodeStatus::long_wait).
    #[prost(message, optional, tag = "6")]
    pub long_wait: Option<LongWait>,
    /// A clause for each of its [duties](crate::duties) that keeps failing.
    #[prost(string, repeated, tag = "7")]
    pub failing_duties: Vec<String>,
    /// See [`Clauses::failing`](crate::metrics::queues::Clauses::failing).
    #[prost(string, tag = "8")]
    pub failing_queues: String,
    /// See [`Clauses::unserved`](crate::metrics::queues::Clauses::unserved).
    #[prost(string, tag = "9")]
    pub unserved_queues: String,
    /// See [`Settings::report`].
    #[prost(string, repeated, tag = "30")]
    pub settings: Vec<String>,
}

/// A replica without known damage.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct UndamagedReplica {
    /// Whether the caller may rely on it.
    #[prost(bool, tag = "1")]
    pub is_verified: bool,
    /// An estimate of its size on disk.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl Health {
    /// What other members need to know of this one. This starts the verifications that the request needs.
    pub fn of(state: &MemberState, request: &HealthRequest) -> Self {
        let MemberState { me, damage, maintenance, node_status, stores, .. } = state;
        let (applied, sizes) = (stores.applied(), stores.engine().group_sizes());
        let mut undamaged = BTreeMap::new();
        for group in request.verify.iter().copied().map(GroupId).filter(|group| applied.contains_key(group)) {
            // The verification is read first, so that the damage that it has found is visible.
            let verified = maintenance.scrubs.verified(group);
            if damage.affects(group) {
                continue;
            }
            let is_verified = verified.is_some_and(|ago| ago <= Duration::from_millis(request.damaged_for_ms));
            if !is_verified {
                maintenance.scrubs.verify(group);
            }
            let bytes = Space::of(group).ok().and_then(|space| sizes.get(&space)).map_or(0, |size| size.disk_bytes);
            undamaged.insert(group.0, UndamagedReplica { is_verified, bytes });
        }
        let queues = state.metrics.queues.clauses();
        Self {
            member_id: me.0,
            is_intact: damage.is_intact(),
            unreachable: node_status.unreachable().into_iter().map(|id| id.0).collect(),
            applied: applied.into_iter().map(|(group, index)| (group.0, index.0)).collect(),
            undamaged,
            long_wait: node_status.long_wait(),
            failing_duties: state.duties.failing(),
            failing_queues: queues.failing,
            unserved_queues: queues.unserved,
            settings: Settings::of(&state.config).report_at(state.member_list.cluster_version()),
        }
    }

    /// The applied index of each undamaged replica that `counts`.
    pub(crate) fn copies(&self, counts: fn(&UndamagedReplica) -> bool) -> AppliedIndexes {
        let counted = self.applied.iter().filter(|(group, _)| self.undamaged.get(group).is_some_and(counts));
        counted.map(|(group, index)| (GroupId(*group), Index(*index))).collect()
    }
}

//! Builds the response of `sinew.v1.Nodes/List` from the topology and the reports of the members.
//!
//! Invariant: the response has the same shape for every cluster. One that is not managed is shown as it would be
//! recorded, and a single partition as number 0.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base::{GroupId, NodeId};
use member::errors::Error;
use member::state::MemberState;
use pb::node::{Role, State};
use pb::partition_placement::Health;
use placement::admin::{self, Cluster, Move};
use placement::{BadFactor, Factor, Growth, Intent, NodeRecord, PartitionId, ReplicaReport, Topology};

/// Describes the nodes and partitions.
pub(crate) struct NodeList {
    state: Arc<MemberState>,
}

impl NodeList {
    pub(crate) fn new(state: &Arc<MemberState>) -> Self {
        Self { state: Arc::clone(state) }
    }

    pub(crate) fn describe(&self, cluster: &Cluster) -> pb::ListNodesResponse {
        let topology = &cluster.topology;
        let moves = if topology.is_managed { cluster.forecast(topology).moves } else { Vec::new() };
        // The routing may be a switch ahead of the topology, or behind it. The node stops on splits that do not fit.
        let routing = self.state.stores.routing.get();
        let map = routing.map().with_splits(&topology.splits).unwrap_or_else(|_| routing.map().clone());
        let groups: Vec<GroupId> = map.partitions().map(PartitionId::group).collect();
        let is_growing = topology.growth.as_ref().is_some_and(|growth| !growth.is_stopped())
            || cluster.may_split_automatically() && !self.state.stores.is_importing();
        let partitions: Vec<_> = groups.iter().map(|group| self.partition(cluster, *group, &moves)).collect();
        let records = if topology.is_managed { topology.nodes.clone() } else { cluster.manage().nodes };
        let leader = self.state.node_status.look(|status| status.leader);
        let mut nodes: Vec<_> =
            records.iter().map(|(id, record)| self.node(cluster, (*id, record), leader, &partitions)).collect();
        nodes.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
        let lacks_rows = topology.is_managed && topology.rows.is_empty() && groups != [GroupId::META];
        let has_orders = topology.rows.values().any(|row| row.order().is_some());
        let has_departures = nodes.iter().any(|node| matches!(node.state(), State::Draining | State::Leaving));
        pb::ListNodesResponse {
            member_id: self.state.me.0,
            version: topology.version,
            settings: Some(settings(topology)),
            waiting: cluster.waiting().map_or_default(|waiting| waiting.to_string()),
            settled: moves.is_empty() && !lacks_rows && !has_orders && !has_departures && !is_growing,
            growth: topology.growth.as_ref().map(|growth| describe_growth(cluster, growth)),
            leader: leader.unwrap_or_default().0,
            nodes,
            partitions,
        }
    }

    fn node(
        &self,
        cluster: &Cluster,
        (id, record): (NodeId, &NodeRecord),
        leader: Option<NodeId>,
        partitions: &[pb::PartitionPlacement],
    ) -> pb::Node {
        let report = cluster.reports.get(&id);
        // The record lags behind the flags, and an unmanaged cluster has none.
        let (zone, weight) = match report.filter(|report| !report.is_placeholder()) {
            Some(report) => (report.zone.clone(), report.weight),
            None => (record.zone.clone(), record.weight),
        };
        let role = match cluster.members.iter().find(|member| member.node == id) {
            None => Role::None,
            Some(_) if leader == Some(id) => Role::Leader,
            Some(member) if member.is_voter => Role::Voter,
            Some(_) => Role::NonVoter,
        };
        let count = |is: fn(&pb::PartitionPlacement, u64) -> bool| {
            partitions.iter().filter(|partition| is(partition, id.0)).count() as u32
        };
        let (name, peer_urls) = self.state.member_list.member(id).map(|member| (member.name, member.peer_urls)).unzip();
        pb::Node {
            id: id.0,
            name: name.unwrap_or_default(),
            zone,
            weight,
            state: state(cluster, id, record).into(),
            reachable: report.is_some() && !cluster.is_unconnectable(id),
            role: role.into(),
            replicas: count(|partition, id| partition.voters.contains(&id) || partition.learners.contains(&id)),
            leaders: count(|partition, id| partition.leader == id),
            bytes: report.map_or(0, |report| report.used_bytes),
            quota_bytes: report.map_or(0, |report| report.quota_bytes),
            copy_bytes_per_second: report.and_then(|it| it.measures.as_ref()).map_or(0, |it| it.copy_bytes_per_second),
            peer_urls: peer_urls.unwrap_or_default(),
            client_urls: self.state.member_list.client_urls(id),
            unusable: report.into_iter().flat_map(placement::Report::unusable).map(|group| group.0 as u32).collect(),
            ..Default::default()
        }
    }

    fn partition(&self, cluster: &Cluster, group: GroupId, moves: &[Move]) -> pb::PartitionPlacement {
        let replicas: Vec<(NodeId, &ReplicaReport)> = (cluster.reports.iter())
            .filter_map(|(node, report)| Some((*node, report.replicas.iter().find(|found| found.partition == group)?)))
            .collect();
        // A deposed leader may not know it yet, but its log ends in an older round.
        let leading = replicas.iter().filter(|(_, replica)| replica.leadership.is_some());
        let leader = leading.max_by_key(|(_, replica)| replica.last);
        let reported = leader.and_then(|(_, replica)| replica.leadership.as_ref()?.membership.as_ref());
        let members = match (cluster.topology.rows.get(&group), reported) {
            (Some(row), _) => row.members(),
            (None, Some((_, members))) if group != GroupId::META => members,
            (None, _) => &cluster.members,
        };
        let nodes = |is_voter: bool| {
            members.iter().filter(|member| member.is_voter == is_voter).map(|member| member.node.0).collect()
        };
        let health = match cluster.health(group) {
            health if health.is_unavailable => Health::Unavailable,
            health if health.is_under_replicated => Health::UnderReplicated,
            _ => Health::Healthy,
        };
        let lagging = leader.and_then(|(_, replica)| replica.leadership.as_ref()).map_or(&[][..], |it| &it.missing);
        let leader = leader.map(|(node, _)| *node).or_else(|| self.known_leader(cluster, group));
        pb::PartitionPlacement {
            number: number(group),
            voters: nodes(true),
            learners: nodes(false),
            leader: leader.unwrap_or_default().0,
            health: health.into(),
            bytes: replicas.iter().map(|(_, replica)| replica.bytes).max().unwrap_or(0),
            moves: moves.iter().filter(|planned| planned.partition == group).map(replica_move).collect(),
            lagging: lagging.iter().map(|node| node.0).collect(),
        }
    }

    /// The leader according to the local replica, if it is reachable. Its report may be older.
    fn known_leader(&self, cluster: &Cluster, group: GroupId) -> Option<NodeId> {
        let leader = match group {
            GroupId::META => self.state.node_status.look(|status| status.leader),
            _ => self.state.node_status.leaders().into_iter().find(|(found, _)| *found == group)?.1,
        };
        leader.filter(|leader| cluster.reports.contains_key(leader))
    }
}

/// The part of a list that every user may see. Fields are named one by one, so that a new field stays hidden.
pub(crate) fn availability(listed: pb::ListNodesResponse) -> pb::ListNodesResponse {
    let node =
        |pb::Node { id, name, state, reachable, role, replicas, leaders, copy_bytes_per_second, unusable, .. }| {
            pb::Node {
                id,
                name,
                state,
                reachable,
                role,
                replicas,
                leaders,
                copy_bytes_per_second,
                unusable,
                ..Default::default()
            }
        };
    let partition = |pb::PartitionPlacement { number, voters, learners, leader, health, moves, lagging, .. }| {
        pb::PartitionPlacement { number, voters, learners, leader, health, moves, lagging, ..Default::default() }
    };
    let settings = |pb::PlacementSettings { managed, replication_factor, auto, .. }| pb::PlacementSettings {
        auto,
        managed,
        replication_factor,
        ..Default::default()
    };
    pb::ListNodesResponse {
        member_id: listed.member_id,
        settings: listed.settings.map(settings),
        nodes: listed.nodes.into_iter().map(node).collect(),
        partitions: listed.partitions.into_iter().map(partition).collect(),
        waiting: listed.waiting,
        settled: listed.settled,
        leader: listed.leader,
        growth: listed.growth,
        ..Default::default()
    }
}

fn describe_growth(cluster: &Cluster, growth: &Growth) -> pb::PartitionGrowth {
    let progress = cluster.copy_progress();
    pb::PartitionGrowth {
        goal: growth.goal.into(),
        splits_done: growth.finished.into(),
        splits_left: if growth.is_merge() { 0 } else { growth.pending.len() as u32 },
        source: growth.pending.first().map_or(0, |source| source.0.into()),
        running: growth.attempt.is_some(),
        bytes_done: progress.copied_bytes,
        bytes_left: progress.bytes - progress.copied_bytes,
        failures: growth.failures,
        last_error: growth.last_error.clone(),
        stopped: growth.is_stopped(),
        merged_with: growth.sources().get(1).map_or(0, |upper| upper.0.into()),
    }
}

pub(super) fn parse_factor(text: Option<&str>) -> Result<Option<Factor>, Error> {
    text.map(str::parse).transpose().map_err(|bad: BadFactor| Error::invalid(format!("sinew: {bad}")))
}

pub(super) fn settings(topology: &Topology) -> pb::PlacementSettings {
    pb::PlacementSettings {
        managed: topology.is_managed,
        replication_factor: topology.factor.unwrap_or(Factor::All).to_string(),
        replication_factor_chosen: topology.factor.is_some(),
        paused: topology.is_paused,
        grace_period_ms: u64::try_from(topology.grace_period.as_millis()).unwrap_or(u64::MAX),
        leader_zones: topology.leader_zones.iter().cloned().collect(),
        auto: topology.auto.map(|auto| pb::AutoSettings {
            split_bytes: Some(auto.split_bytes),
            split_rate: Some(auto.split_rate),
            spread_bytes: Some(auto.spread_bytes),
            merge_after_ms: auto.merge_after.as_millis().try_into().ok(),
        }),
    }
}

pub(super) fn replica_move(planned: &Move) -> pb::ReplicaMove {
    pb::ReplicaMove {
        partition: number(planned.partition),
        from: planned.from.unwrap_or_default().0,
        to: planned.to.unwrap_or_default().0,
        running: planned.has_started,
        bytes_done: planned.copied_bytes,
        bytes_left: planned.bytes.saturating_sub(planned.copied_bytes),
    }
}

/// The operator's intent takes precedence, so that a command that waits for it also ends if the node is dead.
fn state(cluster: &Cluster, id: NodeId, record: &NodeRecord) -> State {
    match record.intent {
        Intent::Leave | Intent::Remove => State::Leaving,
        Intent::Drain if admin::is_drained(&cluster.topology, &cluster.members, id) => State::Drained,
        Intent::Drain => State::Draining,
        Intent::Serve | Intent::Learn if record.is_dead => State::Dead,
        Intent::Learn => State::Learner,
        Intent::Serve if record.has_started => State::Serving,
        Intent::Serve => State::Joining,
    }
}

fn number(group: GroupId) -> u32 {
    u32::try_from(group.0).unwrap_or(u32::MAX)
}

//! Describes a survey for the overview, the charts and the map.
//!
//! Invariant: a user without the root role sees only what `Nodes/Availability`, `Maintenance/Status`,
//! `Cluster/MemberList`, `Replication/Status` and `/metrics` reveal.

use api::sinew::v1 as pb;
use base::{GroupId, HistoryId, NodeId};
use connect::assessment::{Assessment, Availability, LAG_ENTRIES_MAX, Severity};
use placement::PartitionId;
use serde_json::{Value, json};

use super::json::{base64, id};
use super::load::Load;
use super::survey::Survey;
use crate::grpc::node_list;

pub(super) fn describe(survey: &Survey, is_root: bool) -> Value {
    let restricted = (!is_root).then(|| node_list::availability(survey.placement.clone()));
    let placement = restricted.as_ref().unwrap_or(&survey.placement);
    let (diagnosis, replication) = (survey.diagnosis(is_root), survey.replication.as_ref().ok());
    let assessment = &diagnosis.assessment;
    let view = View { survey, assessment, is_root };
    let availability = match assessment.availability() {
        Availability::Available => "available",
        Availability::AtRisk => "at_risk",
        Availability::ReadOnly => "read_only",
        Availability::Damaged | Availability::Leaderless(_) | Availability::PartlyLost { .. } => "partial",
        Availability::Unavailable(_) => "unavailable",
    };
    let settings = placement.settings.clone().unwrap_or_default();
    let mut overview = json!({
        "unix_ms": survey.unix_ms,
        "stale": survey.is_stale,
        "availability": availability,
        "reason": survey.read_failure,
        "failures_tolerated": assessment.failures_left(),
        "voters": assessment.voters().len(),
        "voters_reachable": assessment.voters_alive(),
        "leader": assessment.leader().and_then(id),
        "term": assessment.term(),
        "revision": assessment.revision().to_string(),
        "history_id": replication.and_then(|it| HistoryId::new(it.history_id)).map(|id| id.to_string()),
        "standby": survey.is_standby,
        "fenced": assessment.is_fenced,
        "findings": diagnosis.sentences().map(finding).collect::<Value>(),
        "managed": settings.managed,
        "replication_factor": settings.replication_factor,
        "load": survey.members.values().filter_map(|member| member.load).reduce(Load::plus).map(Load::describe),
        "growth": placement.growth.as_ref().map(growth),
        "auto": settings.auto.map(auto),
    });
    // The macro would copy these lists.
    overview["nodes"] = placement.nodes.iter().map(|node| view.node(node)).collect();
    overview["partitions"] = placement.partitions.iter().map(|partition| view.partition(partition)).collect();
    overview["moves"] = placement.partitions.iter().flat_map(|partition| &partition.moves).map(replica_move).collect();
    overview["copies"] = replication.iter().flat_map(|it| it.standby.iter().chain(&it.backups)).map(copy).collect();
    overview
}

fn finding((severity, text): (Severity, String)) -> Value {
    let severity = match severity {
        Severity::Critical => "critical",
        Severity::Warning => "warning",
        Severity::Info => "info",
    };
    json!({ "severity": severity, "text": text })
}

fn copy(copy: &pb::CopyProgress) -> Value {
    json!({
        "archive": Some(&copy.archive).filter(|archive| !archive.is_empty()),
        "revision": (copy.revision > 0).then(|| copy.revision.to_string()),
        "lag_ms": copy.lag_ms,
        "lagging": !copy.problem.is_empty(),
        "failing": !copy.failure.is_empty(),
    })
}

/// A survey as one user sees it.
struct View<'a> {
    survey: &'a Survey,
    assessment: &'a Assessment<'a>,
    is_root: bool,
}

impl View<'_> {
    fn node(&self, node: &pb::Node) -> Value {
        let (member, status) = (self.survey.members.get(&node.id), self.survey.status(node.id));
        let (lag, is_lagging) = self.member_lag(node.id);
        let resources = member.and_then(|member| member.resources).unwrap_or_default();
        json!({
            "id": id(node.id),
            "name": node.name,
            "zone": node.zone,
            "state": node.state().as_str_name().to_ascii_lowercase(),
            "role": node.role().as_str_name().to_ascii_lowercase(),
            "reachable": node.reachable,
            "replicas": node.replicas,
            "leaders": node.leaders,
            "client_urls": member.map_or_default(|member| member.client_urls.as_slice()),
            "lag_entries": lag,
            "lagging": is_lagging,
            "bytes": status.map(|status| status.db_size),
            "quota_bytes": status.map(|status| status.db_size_quota).filter(|quota| *quota > 0),
            "requests_per_second": member.and_then(|member| member.load).map(Load::requests_per_second),
            "disk_free_bytes": resources.disk_free_bytes,
            "disk_bytes": resources.disk_bytes,
            "memory_bytes": resources.memory_bytes,
            "cpu_cores": resources.cpu_cores,
        })
    }

    fn partition(&self, partition: &pb::PartitionPlacement) -> Value {
        let replica = |node: &u64| {
            let (lag, is_lagging) = match GroupId(partition.number.into()) {
                GroupId::META => self.member_lag(*node),
                group if self.is_root => self.replica_lag(group, partition.leader, *node).unwrap_or_default(),
                _ => (None, false),
            };
            let is_voter = partition.voters.contains(node);
            json!({ "node": id(*node), "voter": is_voter, "lag_entries": lag, "lagging": is_lagging })
        };
        // Bounds are parts of keys.
        let number = u16::try_from(partition.number).ok().filter(|_| self.is_root);
        let range = number.and_then(|number| self.survey.map.range_of(PartitionId(number)));
        let mut described = json!({
            "number": partition.number,
            "range": range.map(|it| json!({ "key": base64(&it.start), "end": it.end.as_deref().map(base64) })),
            "health": partition.health().as_str_name().to_ascii_lowercase(),
            "leader": id(partition.leader),
            "bytes": self.is_root.then_some(partition.bytes),
            "requests_per_second": self.rate(GroupId(partition.number.into())).filter(|_| self.is_root),
        });
        described["replicas"] = partition.voters.iter().chain(&partition.learners).map(replica).collect();
        described
    }

    /// With automatic splits, the load by which they are decided. Otherwise only leaders count requests.
    fn rate(&self, partition: GroupId) -> Option<f64> {
        if self.survey.placement.settings.as_ref().is_none_or(|settings| settings.auto.is_none()) {
            return self.survey.rates.get(&partition).copied();
        }
        let loads = self.survey.reports.values().filter_map(|report| report.measures.as_ref()?.load.get(&partition));
        Some(loads.fold(0.0, |sum, load| sum + load.amount as f64))
    }

    /// How many entries a member is behind in group 0, and whether that is too many.
    fn member_lag(&self, node: u64) -> (Option<u64>, bool) {
        let lag = self.survey.status(node).map(|status| self.assessment.lag(status));
        (lag, lag.is_some_and(|lag| lag > LAG_ENTRIES_MAX))
    }

    /// The same in a partition. Reports differ in age by a fraction of a second, so the number is approximate, and
    /// only the leader can tell whether it is too many.
    fn replica_lag(&self, group: GroupId, leader: u64, node: u64) -> Option<(Option<u64>, bool)> {
        let report = |node: u64| {
            self.survey.reports.get(&NodeId(node))?.replicas.iter().find(|replica| replica.partition == group)
        };
        let (leader, replica) = (report(leader)?, report(node)?);
        let is_lagging = leader.leadership.as_ref()?.missing.contains(&NodeId(node));
        Some((Some(leader.last.1.0.saturating_sub(replica.last.1.0)), is_lagging))
    }
}

fn replica_move(planned: &pb::ReplicaMove) -> Value {
    json!({
        "partition": planned.partition,
        "from": id(planned.from),
        "to": id(planned.to),
        "running": planned.running,
        "bytes_done": planned.bytes_done,
        "bytes_left": planned.bytes_left,
    })
}

fn auto(auto: pb::AutoSettings) -> Value {
    json!({
        "split_bytes": auto.split_bytes(),
        "split_rate": auto.split_rate(),
        "spread_bytes": auto.spread_bytes(),
        "merge_after_ms": auto.merge_after_ms(),
    })
}

fn growth(growth: &pb::PartitionGrowth) -> Value {
    json!({
        "goal": growth.goal,
        "splits_done": growth.splits_done,
        "splits_left": growth.splits_left,
        "source": growth.source,
        "merged_with": (growth.merged_with != 0).then_some(growth.merged_with),
        "running": growth.running,
        "bytes_done": growth.bytes_done,
        "bytes_left": growth.bytes_left,
        "stopped": growth.stopped,
    })
}

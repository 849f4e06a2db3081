//! Checks that the target could serve writes, before a switch gives up the source.
//!
//! [`Assessment`] draws the conclusions, as for `sinew status`. One member reports on all others, because the client
//! URLs that those advertise may be unreachable from here.

use std::time::Duration;

use api::etcdserverpb::{StatusRequest, StatusResponse};
use api::sinew::v1::node::Role;
use api::sinew::v1::{ListNodesRequest, ListNodesResponse, Node};
use connect::assessment::alarms::Alarm;
use connect::assessment::{Assessment, Availability, Observed, lost_partition_remedy};
use tokio::time::sleep;

use crate::quote::printable;
use crate::store::{Error, Store};

/// A member measures its disk twice per second, and updates its alarm as often. A disk that an import has filled has
/// therefore raised the alarm after this time.
pub(super) const ALARM_DELAY: Duration = Duration::from_millis(1200);
/// How often the target is assessed again, so that an election does not count as an obstacle.
const RECHECKS_MAX: usize = 3;
const RECHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Fails if there is an [`obstacle`].
pub(super) async fn require(target: &Store) -> Result<(), Error> {
    let Some(obstacle) = obstacle(target).await? else { return Ok(()) };
    Err(Error::fatal(format!("{obstacle}. Then repeat the command; the target is still a standby")))
}

/// Describes why the target cannot serve writes, and what to do. If it cannot even serve a read, that is an error.
pub(super) async fn obstacle(target: &Store) -> Result<Option<String>, Error> {
    let observe = || {
        target.with_link(async |link| {
            // The read involves every partition, and afterwards the member knows all alarms.
            target.revision_at(link).await?;
            let (placement, status) = tokio::try_join!(link.call(ListNodesRequest {}), link.call(StatusRequest {}))?;
            Ok(assess(&placement, &status))
        })
    };
    for _ in 0..RECHECKS_MAX {
        if observe().await?.is_none() {
            return Ok(None);
        }
        sleep(RECHECK_INTERVAL).await;
    }
    Ok(observe().await?.map(|reason| format!("the target cannot serve writes: {}", printable(&reason))))
}

/// `status` is that of the member that reported `placement`.
fn assess(placement: &ListNodesResponse, status: &StatusResponse) -> Option<String> {
    let members = placement.nodes.iter().map(|node| Observed {
        id: node.id,
        is_learner: !matches!(node.role(), Role::Voter | Role::Leader),
        status: node.reachable.then_some(status),
    });
    let assessment =
        Assessment { members: members.collect(), placement: Some(placement), read_failure: None, is_fenced: false };
    let alarms = assessment.alarms();
    let advice = || alarms.iter().map(|alarm| advice_for(*alarm, placement)).collect::<Vec<_>>().join("; ");
    let remedy = lost_partition_remedy(placement);
    match assessment.availability() {
        _ if alarms.iter().any(|alarm| matches!(alarm, Alarm::Corrupt(_))) => Some(advice()),
        Availability::ReadOnly => Some(advice()),
        Availability::PartlyLost { lost, all } => Some(format!("no majority in {lost} of {all} partitions: {remedy}")),
        Availability::Unavailable(reason) => Some(format!("{reason}: {remedy}")),
        Availability::Damaged => Some("a group has no intact replica; see `sinew status`".to_owned()),
        Availability::Leaderless(report) => Some(format!("{report}; see `sinew status`")),
        Availability::Available | Availability::AtRisk => {
            // A member raises no alarm in the first seconds after its start, but refuses writes already.
            let is_full = |node: &&Node| node.replicas > 0 && (1..=node.bytes).contains(&node.quota_bytes);
            placement.nodes.iter().find(is_full).map(|node| advice_for(Alarm::NoSpace(node.id), placement))
        }
    }
}

fn advice_for(alarm: Alarm, placement: &ListNodesResponse) -> String {
    let node = placement.nodes.iter().find(|node| node.id == alarm.member());
    let usage = node.filter(|node| node.reachable).map(|node| {
        let [db_size, db_size_quota] = [node.bytes, node.quota_bytes].map(|bytes| bytes.try_into().unwrap_or(i64::MAX));
        StatusResponse { db_size, db_size_quota, ..StatusResponse::default() }
    });
    alarm.advice(&node.map_or_else(|| format!("{:x}", alarm.member()), |node| node.name.clone()), usage.as_ref())
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::partition_placement::Health;
    use api::sinew::v1::{PartitionPlacement, PlacementSettings};

    use super::*;

    /// Assesses three nodes, of which the first two hold one partition each.
    fn check(error: &str, change: fn(&mut ListNodesResponse)) -> String {
        let voter = Node { reachable: true, role: Role::Voter.into(), quota_bytes: 100, ..Node::default() };
        let node = |id| Node { id, name: format!("n{id}"), replicas: (id < 3).into(), ..voter.clone() };
        let partition = |number| PartitionPlacement { number, voters: vec![number.into()], ..Default::default() };
        let mut placement = ListNodesResponse {
            settings: Some(PlacementSettings { managed: true, ..PlacementSettings::default() }),
            nodes: (1..=3).map(node).collect(),
            partitions: (1..=2).map(partition).collect(),
            ..ListNodesResponse::default()
        };
        change(&mut placement);
        assess(&placement, &StatusResponse { errors: vec![error.to_owned()], ..Default::default() }).unwrap_or_default()
    }

    #[test]
    fn only_what_refuses_writes_is_an_obstacle() {
        assert_eq!(check("", |it| it.nodes[2].reachable = false), "");
        assert_eq!(check("memberID:3 alarm:NOSPACE", |it| it.nodes[2].bytes = 100), "");
        assert!(check("", |it| it.nodes[1].bytes = 100).starts_with("n2 has used up its quota"));
        assert!(check("memberID:2 alarm:NOSPACE", |_| {}).starts_with("n2 has a disk"));
        assert!(check("memberID:3 alarm:CORRUPT", |_| {}).contains("CORRUPT"));
        let lost = check("", |it| {
            it.nodes[1].reachable = false;
            it.partitions[1].set_health(Health::Unavailable);
        });
        assert!(lost.starts_with("no majority in 1 of 2 partitions"), "{lost}");
    }
}

//! The `etcdserverpb.Maintenance` service: status, alarms, hashes, snapshots and administrative operations.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb as pb;
use api::etcdserverpb::AlarmType;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use base::{GroupId, NodeId, ReplicaId, Revision};
use member::config::API_VERSION;
use member::errors::{self, Error};
use member::request::{Authorizer, Context, Inspection, NodeClient, OnLearner, RequestPath, WithoutLeader, Writer};
use member::shared::leadership::needs_leader;
use member::shared::node_status::{NodeStatus, votes};
use member::state::MemberState;
use mvcc::{Alarm, AlarmChange, AlarmKind, Command, OutcomeResult, Reject};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

use super::snapshot::{STORAGE_VERSION, Snapshots};

/// How long `MoveLeader` waits for its target to get a vote. etcdctl's own timeout is five seconds.
const VOTE_TIMEOUT: Duration = Duration::from_secs(4);
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(20);

const fn wire(kind: AlarmKind) -> AlarmType {
    match kind {
        AlarmKind::NoSpace => AlarmType::Nospace,
        AlarmKind::Corrupt => AlarmType::Corrupt,
    }
}

fn alarm_member(alarm: Alarm) -> pb::AlarmMember {
    pb::AlarmMember { member_id: alarm.member.0, alarm: wire(alarm.kind) as i32 }
}

/// Whether etcd would accept this as a version: `3.6` or `3.6.0`.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|digit| digit.is_ascii_digit());
    matches!(parts.len(), 2 | 3) && parts.iter().all(is_number)
}

/// Lists the partitions held here that lack a leader or a replica, or lag. A problem that also affects group 0 concerns
/// a whole member or the cluster, and is reported as such. Split targets and retired groups are not partitions.
fn partition_problems(status: &NodeStatus, partitions: &[GroupId], holds_all: bool) -> Vec<String> {
    let is_led = status.look(|status| status.leader.is_some());
    let is_partition = |group: &GroupId| *group != GroupId::META && partitions.contains(group);
    let all = status.leaders().into_iter().filter(|(group, _)| is_partition(group)).count();
    let scope = if holds_all { "" } else { " held here" };
    let problems = [
        ("no leader", status.leaderless()),
        ("a replica is missing", status.under_replicated_alone()),
        ("its replica stays behind the leader", status.lagging()),
    ];
    let problems = problems.map(|(what, groups)| (what, groups.into_iter().filter(is_partition).collect::<Vec<_>>()));
    let messages = problems
        .iter()
        .filter(|(_, groups)| is_led && !groups.is_empty())
        .map(|(what, groups)| format!("{what} in {} of {all} partitions{scope}: {}", groups.len(), numbers(groups)));
    messages.collect()
}

/// Lists the replicas that do not apply their logs, and group 0 if it lags. `lacking` are those without their state.
fn progress_problem(status: &NodeStatus, lacking: BTreeSet<GroupId>) -> Option<String> {
    let stalled = status.stalled();
    let (groups, cause): (Vec<GroupId>, _) = match stalled.is_empty() {
        false => {
            (stalled, "it does not apply its log; its disk may hang, be full or be damaged, or its CPU overloaded")
        }
        true if !lacking.is_empty() => (lacking.into_iter().collect(), "it waits for snapshots"),
        true => (vec![status.lagging().take(&GroupId::META)?], "it stays behind the leader"),
    };
    let noun = if groups.len() == 1 { "group" } else { "groups" };
    Some(format!("it makes no progress in {noun} {}: {cause}", numbers(&groups)))
}

fn numbers(groups: &[GroupId]) -> String {
    const NAMED_MAX: usize = 8;
    let named: Vec<_> = groups.iter().take(NAMED_MAX).map(|group| group.0.to_string()).collect();
    format!("{}{}", named.join(", "), if groups.len() > NAMED_MAX { " and more" } else { "" })
}

/// The text of an alarm in the status of a member, as etcd prints it.
fn alarm_text(alarm: Alarm) -> String {
    format!("memberID:{} alarm:{} ", alarm.member.0, wire(alarm.kind).as_str_name())
}

/// Serves `etcdserverpb.Maintenance`.
#[derive(Clone)]
pub(crate) struct MaintenanceService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    node: Arc<NodeClient>,
    inspection: Arc<Inspection>,
    writer: Arc<Writer>,
    snapshots: Snapshots,
}

impl MaintenanceService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            node: Arc::clone(&path.node),
            inspection: Arc::clone(&path.inspection),
            writer: Arc::clone(&path.writer),
            snapshots: Snapshots::new(path),
        }
    }

    /// Gets a vote in group 0 for a member that clients see as a voter, but that has none. The node checks all others.
    async fn ensure_vote(&self, target: NodeId) -> Result<(), Error> {
        let is_shown_as_voter = self.state.node_status.look(|status| votes(status, target));
        if !is_shown_as_voter || self.voters().contains(&target) {
            return Ok(());
        }
        self.node.nominate(target).await?;
        let deadline = Instant::now() + VOTE_TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(VOTE_POLL_INTERVAL).await;
            if self.voters().contains(&target) {
                return Ok(());
            }
        }
        let voters: Vec<String> = self.voters().iter().map(|id| format!("{:x}", id.0)).collect();
        Err(Error::precondition(format!(
            "sinew: member {:x} does not vote in group 0, so it cannot lead the cluster. It gets no vote while it is \
             unreachable, unhealthy, lagging or drained, or while moves are paused (see `sinew node list`); choose one \
             of {}",
            target.0,
            voters.join(", ")
        )))
    }

    /// The voters of group 0. While they change, only those that vote both before and afterwards.
    fn voters(&self) -> Vec<NodeId> {
        let membership = self.state.node_status.meta_membership();
        let stays = |id: &&ReplicaId| !membership.is_joint() || membership.outgoing.contains(*id);
        membership.voters.iter().filter(stays).filter_map(|id| membership.nodes.get(id).copied()).collect()
    }

    /// Raises or clears an alarm through the log. Returns the alarm, unless it was to be cleared and was not raised.
    async fn change_alarm(
        &self,
        context: &Context,
        request: &pb::AlarmRequest,
        raise: bool,
    ) -> Result<Vec<Alarm>, Error> {
        let kind = match request.alarm() {
            AlarmType::Nospace => AlarmKind::NoSpace,
            AlarmType::None => return Ok(Vec::new()),
            AlarmType::Corrupt => AlarmKind::Corrupt,
        };
        let alarm = Alarm { member: NodeId(request.member_id), kind };
        match self.writer.write(context, &Command::Alarm(AlarmChange { alarm, raise })).await? {
            (_, OutcomeResult::Alarm(changed)) if changed || raise => Ok(vec![alarm]),
            (_, OutcomeResult::Alarm(_)) => Ok(Vec::new()),
            _ => Err(errors::mismatched_response()),
        }
    }
}

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for MaintenanceService {
    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        let MemberState { stores, node_status, quota, certificates, damage, .. } = &*self.state;
        let revision = if damage.lacks_state() {
            stores.revision().map_err(Error::from)
        } else {
            self.inspection.revision().await
        };
        let header = self.state.header(revision?);
        let size = stores.stored_bytes();
        let leaderless = !node_status.has_leader();
        let no_leader = leaderless.then(|| String::from("etcdserver: no leader"));
        let alarms = quota.alarms().into_iter().map(alarm_text);
        let problems = partition_problems(node_status, &stores.routing.partitions(), stores.holds_all());
        let settings = certificates.expired().into_iter().chain(node_status.address_problem());
        let own = damage.problem().into_iter().chain(progress_problem(node_status, damage.lacking()));
        let errors = no_leader.into_iter().chain(problems).chain(alarms).chain(own).chain(settings).collect();
        let is_learner = node_status.is_learner();
        Ok(Response::new(node_status.look(|status| pb::StatusResponse {
            header,
            version: API_VERSION.into(),
            db_size: i64::try_from(size).unwrap_or(i64::MAX),
            db_size_in_use: i64::try_from(size).unwrap_or(i64::MAX),
            db_size_quota: quota.quota_for_etcd(),
            leader: status.leader.unwrap_or_default().0,
            raft_index: status.commit.0,
            raft_term: status.ballot.round,
            raft_applied_index: status.applied.0,
            is_learner,
            storage_version: STORAGE_VERSION.into(),
            errors,
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        if self.state.node_status.look(|status| status.leader) != Some(self.state.me) {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        let target = NodeId(request.into_inner().target_id);
        self.ensure_vote(target).await?;
        if target != self.state.me {
            self.node.move_leader(Some(target)).await?;
        }
        // etcd sends this response without a header.
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let context = self.authorizer.context(&request);
        let request = request.into_inner();
        let alarms = match request.action() {
            pb::alarm_request::AlarmAction::Get => {
                self.node.read_point(OnLearner::Reject).await?;
                let alarms = self.state.quota.alarms();
                let is_requested =
                    |alarm: &Alarm| request.alarm() == AlarmType::None || request.alarm() == wire(alarm.kind);
                alarms.into_iter().filter(is_requested).collect()
            }
            pb::alarm_request::AlarmAction::Activate => self.change_alarm(&context, &request, true).await?,
            pb::alarm_request::AlarmAction::Deactivate => self.change_alarm(&context, &request, false).await?,
        };
        let alarms = alarms.into_iter().map(alarm_member).collect();
        Ok(Response::new(pb::AlarmResponse { header: self.state.current_header()?, alarms }))
    }

    /// The engine reclaims disk space continuously. This call waits until all reclaimable space is freed.
    async fn defragment(&self, _: Request<pb::DefragmentRequest>) -> Result<Response<pb::DefragmentResponse>, Status> {
        let maintenance = &self.state.maintenance;
        maintenance.space_reclaimed(maintenance.reclaim_space(storage::Effort::Thorough)).await;
        // etcd sends this response without a header.
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    /// A hash of the latest state. etcd hashes the bytes of its database file, which is useless for comparing members,
    /// so no client can depend on the value.
    async fn hash(&self, _: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let hash = self.inspection.hash(Revision(0)).await?;
        Ok(Response::new(pb::HashResponse { header: self.state.header(hash.current), hash: hash.hash }))
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
        let hash = self.inspection.hash(Revision(request.into_inner().revision)).await?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.state.header(hash.current),
            hash: hash.hash,
            compact_revision: hash.compacted.0,
            hash_revision: hash.revision.0,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    /// Streams the member's state in the format of `sinew snapshot save`. Several partitions are merged into one store.
    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let without_leader = match needs_leader(request.metadata().as_ref()) {
            true => WithoutLeader::Fail,
            false => WithoutLeader::SaveWholeLog,
        };
        let context = self.authorizer.context(&request);
        let authorizer = Arc::clone(&self.authorizer);
        let pieces = self.snapshots.stream(without_leader).await?.map(move |piece| {
            if authorizer.remains_root(&context) { piece } else { Err(Error::from(Reject::PermissionDenied).into()) }
        });
        Ok(Response::new(Box::pin(pieces)))
    }

    /// Always fails, with etcd's messages: no older version could read the stored data.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let request = request.into_inner();
        Err(match request.action() {
            DowngradeAction::Cancel => Status::failed_precondition("etcdserver: no inflight downgrade job"),
            DowngradeAction::Validate | DowngradeAction::Enable => {
                Status::invalid_argument(match is_version(&request.version) {
                    true => "etcdserver: invalid downgrade target version",
                    false => "etcdserver: wrong downgrade target version format",
                })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::is_version;

    #[test]
    fn versions_are_those_of_etcd() {
        assert!(["3.6", "3.6.0", "10.0.12"].iter().all(|text| is_version(text)));
        assert!(["", "3", "3.", "3.x", "v3.6", "3.6.0.1", "3.-6", "latest"].iter().all(|text| !is_version(text)));
    }
}

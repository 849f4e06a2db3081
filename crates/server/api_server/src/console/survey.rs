//! Gathers the status, the report and the counters of every member.
//!
//! Invariant: a survey runs only on request, and all open consoles of a member share it. It reads no keys and contacts
//! no partition, so idle partitions stay idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::maintenance_server::Maintenance as _;
use api::etcdserverpb::{StatusRequest, StatusResponse};
use api::sinew::v1::{LimitStatus, ListNodesResponse, ReplicationStatusResponse};
use base::{GroupId, NodeId};
use connect::assessment::{Assessment, Diagnosis, Observed};
use connect::client::AttemptError;
use futures_util::future::join_all;
use member::clock;
use member::errors;
use member::metrics::calls::kv::KvCalls;
use member::request::health::{Health, HealthRequest};
use member::request::{LimitEditor, NodeClient, OnLearner, Peers, Reports, RequestPath, TopologyEditor, fetch_report};
use member::shared::node_status::learns;
use member::state::MemberState;
use placement::{PartitionMap, Report};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Request;

use super::load::Load;
use crate::grpc::MaintenanceService;
use crate::grpc::member_calls::CALLS;
use crate::grpc::node_list::NodeList;
use crate::recorder::{RESOURCES, Recorder, Resources};

/// How long a member or a quorum may take to respond.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A survey is reused for this long, and longer for each member, since its cost grows with their number.
const REUSE: Duration = Duration::from_millis(500);
const REUSE_PER_MEMBER: Duration = Duration::from_millis(80);
/// Rates over a longer time would not describe the present.
const LOAD_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The cluster as one member sees it.
pub(super) struct Survey {
    finished: Instant,
    pub(super) unix_ms: u64,
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) reports: Reports,
    /// The requests per second of the partitions for which that is known.
    pub(super) rates: BTreeMap<GroupId, f64>,
    pub(super) placement: ListNodesResponse,
    /// The partitions of `placement`, with their bounds.
    pub(super) map: PartitionMap,
    /// Whether the serving member could not confirm its state with a quorum.
    pub(super) is_stale: bool,
    pub(super) read_failure: Option<String>,
    pub(super) is_standby: bool,
    pub(super) replication: Result<ReplicationStatusResponse, String>,
    limits: Vec<LimitStatus>,
}

/// One member in a survey.
pub(super) struct Member {
    is_learner: bool,
    pub(super) client_urls: Vec<String>,
    /// Its status, or why it is unreachable.
    status: Result<StatusResponse, AttemptError>,
    calls: Option<(Instant, KvCalls)>,
    pub(super) load: Option<Load>,
    pub(super) resources: Option<Resources>,
}

impl Survey {
    pub(super) fn diagnosis(&self, is_root: bool) -> Diagnosis<'_> {
        let names: BTreeMap<_, _> = self.placement.nodes.iter().map(|node| (node.id, node.name.as_str())).collect();
        let observe =
            |(id, it): (&u64, &Member)| Observed { id: *id, is_learner: it.is_learner, status: self.status(*id) };
        let mut members: Vec<_> = self.members.iter().map(observe).collect();
        members.sort_by_key(|member| names.get(&member.id));
        let read_failure = self.read_failure.as_deref();
        let is_fenced = self.replication.as_ref().is_ok_and(|replication| replication.fenced_for != 0);
        Diagnosis {
            assessment: Assessment { members, placement: Some(&self.placement), read_failure, is_fenced },
            names,
            failures: self.members.iter().filter_map(|(id, it)| Some((*id, it.status.as_ref().err()?))).collect(),
            placement_failure: None,
            is_standby: Ok(self.is_standby),
            // Without a quorum, this member may not know that the user has lost the root role.
            limits: if is_root && !self.is_stale { &self.limits } else { &[] },
            configured: if is_root { &self.placement.nodes } else { &[] },
            replication: self.replication.as_ref(),
        }
    }

    pub(super) fn status(&self, id: u64) -> Option<&StatusResponse> {
        self.members.get(&id)?.status.as_ref().ok()
    }

    /// The requests per second that each partition's leader has served between this survey and later reports.
    fn rates_until(&self, reports: &Reports) -> BTreeMap<GroupId, f64> {
        let served = |reports: &Reports| -> BTreeMap<(NodeId, GroupId), u64> {
            let replicas = reports.iter().flat_map(|(node, report)| report.replicas.iter().map(move |it| (*node, it)));
            replicas.filter_map(|(node, it)| Some(((node, it.partition), it.leadership.as_ref()?.requests))).collect()
        };
        let (before, elapsed) = (served(&self.reports), self.finished.elapsed());
        let rates = served(reports).into_iter().filter_map(|((node, partition), after)| {
            Some((partition, after.checked_sub(*before.get(&(node, partition))?)? as f64 / elapsed.as_secs_f64()))
        });
        rates.filter(|_| elapsed < LOAD_INTERVAL_MAX).collect()
    }

    /// The load of a member between this survey and a later reading of its counters.
    fn load_until(&self, id: NodeId, (now, after): &(Instant, KvCalls)) -> Option<Load> {
        let (then, before) = self.members.get(&id.0)?.calls.as_ref()?;
        let elapsed = Some(now.duration_since(*then)).filter(|elapsed| *elapsed < LOAD_INTERVAL_MAX)?;
        Load::between(before, after, elapsed)
    }
}

/// The last survey. Its lock is held while the next one runs.
pub(super) type Cache = Mutex<Option<Arc<Survey>>>;

/// The responses of one member.
struct Responses {
    status: StatusResponse,
    report: Report,
    calls: (Instant, KvCalls),
    /// Absent if only this call failed.
    resources: Option<Resources>,
}

/// Surveys the cluster.
pub(super) struct Surveyor {
    state: Arc<MemberState>,
    recorder: Arc<Recorder>,
    cache: Arc<Cache>,
    node: Arc<NodeClient>,
    peers: Arc<Peers>,
    editor: Arc<TopologyEditor>,
    limits: Arc<LimitEditor>,
    maintenance: MaintenanceService,
    list: NodeList,
}

impl Surveyor {
    pub(super) fn new(path: &RequestPath, recorder: &Arc<Recorder>, cache: &Arc<Cache>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            recorder: Arc::clone(recorder),
            cache: Arc::clone(cache),
            node: Arc::clone(&path.node),
            peers: Arc::clone(&path.peers),
            editor: Arc::clone(&path.topology_editor),
            limits: Arc::clone(&path.limit_editor),
            maintenance: MaintenanceService::new(path),
            list: NodeList::new(&path.state),
        }
    }

    /// The last survey if it is recent, and otherwise a new one.
    pub(super) async fn recent(&self) -> Arc<Survey> {
        let mut last = self.cache.lock().await;
        if let Some(survey) = &*last
            && survey.finished.elapsed() < REUSE + REUSE_PER_MEMBER * survey.members.len() as u32
        {
            return Arc::clone(survey);
        }
        let survey = Arc::new(self.survey(last.as_deref()).await);
        Arc::clone(last.insert(survey))
    }

    async fn survey(&self, last: Option<&Survey>) -> Survey {
        let ids: Vec<NodeId> = self.state.member_list.members().iter().map(|member| member.id).collect();
        let queries = ids.iter().map(|id| async move {
            let responses = timeout(RESPONSE_TIMEOUT, self.query(*id)).await;
            let has_failed = !matches!(responses, Ok(Ok(_)));
            (responses, if has_failed { self.editor.placeholder(*id).await } else { None })
        });
        let (responses, quorum, limits) = tokio::join!(join_all(queries), self.confirm_quorum(), self.limits.list());
        let (mut members, mut reports) = (BTreeMap::new(), Reports::new());
        for (id, (responses, placeholder)) in ids.into_iter().zip(responses) {
            reports.extend(placeholder.map(|placeholder| (id, placeholder)));
            let (status, calls, resources) = match responses {
                Ok(Ok(Responses { status, report, calls, resources })) => {
                    reports.insert(id, report);
                    (Ok(status), Some(calls), resources)
                }
                Ok(Err(reason)) => (Err(reason), None, None),
                Err(_) => (Err(format!("no response within {RESPONSE_TIMEOUT:?}")), None, None),
            };
            let status = status.map_err(AttemptError::Unreachable);
            let load = calls.as_ref().and_then(|calls| last?.load_until(id, calls));
            let is_learner = self.state.node_status.look(|status| learns(status, id));
            let client_urls = self.state.member_list.client_urls(id);
            members.insert(id.0, Member { is_learner, client_urls, status, calls, load, resources });
        }
        let cluster = self.editor.cluster(reports);
        let mut placement = self.list.describe(&cluster);
        for node in &mut placement.nodes {
            members.get(&node.id).and_then(|member| member.resources).unwrap_or_default().add_to(node);
        }
        self.peers.add_health(Health::of(&self.state, &HealthRequest::default()), &mut placement.nodes).await;
        // All users share a survey, whichever keys they may read.
        for wait in placement.nodes.iter_mut().filter_map(|node| node.long_wait.as_mut()) {
            wait.key.clear();
        }
        let routing = self.state.stores.routing.get();
        Survey {
            map: routing.map().with_splits(&cluster.topology.splits).unwrap_or_else(|_| routing.map().clone()),
            finished: Instant::now(),
            unix_ms: clock::unix_ms(),
            members,
            rates: last.map_or_default(|last| last.rates_until(&cluster.reports)),
            reports: cluster.reports,
            is_stale: quorum.is_err(),
            read_failure: quorum.err().or_else(|| self.state.quota.is_corrupt().then(|| errors::corrupt().to_string())),
            placement,
            is_standby: self.state.stores.is_importing(),
            replication: member::request::replication_status(&self.state).map_err(|error| error.to_string()),
            limits: limits.limits,
        }
    }

    async fn confirm_quorum(&self) -> Result<(), String> {
        if !self.state.node_status.has_leader() {
            return Err("this member has no leader".to_owned());
        }
        match timeout(RESPONSE_TIMEOUT, self.node.read_point(OnLearner::Serve)).await {
            Ok(confirmed) => confirmed.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no quorum responded to this member within {RESPONSE_TIMEOUT:?}")),
        }
    }

    async fn query(&self, id: NodeId) -> Result<Responses, String> {
        if id == self.state.me {
            let status = self.maintenance.status(Request::new(StatusRequest {})).await;
            return Ok(Responses {
                status: status.map_err(|status| status.message().to_owned())?.into_inner(),
                report: Report::clone(&self.state.node_status.report()),
                calls: (Instant::now(), self.state.metrics.calls.kv()),
                resources: Some(self.recorder.resources(&self.state)),
            });
        }
        let member = self.peers.open(id).await?;
        let status = member.call("/etcdserverpb.Maintenance/Status", StatusRequest {}).await;
        let status = status.map_err(|error| error.to_string())?;
        let report = fetch_report(&member, id).await?;
        let calls = member.call(CALLS, ()).await.map_err(|error| error.to_string())?;
        let calls = (Instant::now(), calls);
        let resources = member.call(RESOURCES, ()).await.ok();
        Ok(Responses { status, report, calls, resources })
    }
}

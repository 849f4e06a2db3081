//! Reads and replaces the topology on behalf of an operator, on any member. [`placement::admin`] makes the decisions.
//!
//! Invariant: a decision takes effect only if the topology that it was made on is still the current one. A proposal
//! that lost against another change is decided again; one with an unknown outcome is never repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{ReportRequest, ReportResponse};
use base::{ClusterVersion, HistoryId, NodeId};
use mvcc::{Command, JournalAppend, JournalEntry, MemberStep, OutcomeResult, TopologyChange};
use placement::admin::Cluster;
use placement::{Report, Topology};
use tokio::task::JoinSet;
use tracing::{debug, warn};

use super::{Context, NodeClient, OnLearner, OtherMember, Peers, Writer, history_id};
use crate::errors::{self, Error};
use crate::state::MemberState;

/// The call with which a member fetches the report of another.
pub const REPORT: &str = "/sinew.v1.Members/Report";
/// A member that does not report within this time counts as silent.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How often the traffic of a member is sampled, and in how many samples it must have grown. A member that has just
/// stopped may account for one or two.
const TRAFFIC_POLL_INTERVAL: Duration = Duration::from_millis(50);
const TRAFFIC_SAMPLES_MIN: usize = 3;
/// How long a change is retried while other changes come first. This also bounds the age of its reports.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reports of the members that responded.
pub type Reports = BTreeMap<NodeId, Report>;

/// The result of a decision.
pub struct Proposal<T> {
    /// The next topology.
    pub topology: Topology,
    /// The change of the member records that belongs to it.
    pub(crate) step: Option<MemberStep>,
    /// What the caller wants to know about the decision.
    pub detail: T,
}

impl<T> Proposal<T> {
    /// A proposal that changes no member record.
    pub const fn of(topology: Topology, detail: T) -> Self {
        Self { topology, step: None, detail }
    }
}

/// Reads and replaces the topology.
pub struct TopologyEditor {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
    pub(super) peers: Arc<Peers>,
}

impl TopologyEditor {
    /// The newest topology that this member knows.
    pub(crate) fn current(&self) -> Arc<Topology> {
        self.state.topology.get()
    }

    /// Waits until this member knows every completed change.
    pub async fn catch_up(&self) -> Result<(), Error> {
        self.node.read_point(OnLearner::Reject).await
    }

    /// Whether a member is known to have a zone. An unmanaged cluster records none, so this member stands for all.
    pub fn uses_zones(&self) -> bool {
        !self.state.config.zone.is_empty() || self.current().nodes.values().any(|node| !node.zone.is_empty())
    }

    /// Fetches the reports of all members concurrently. It needs no leader.
    pub async fn reports(&self) -> Reports {
        let me = self.state.me;
        let mut calls = JoinSet::new();
        for member in self.state.member_list.members().into_iter().filter(|member| member.id != me) {
            let (peers, id) = (Arc::clone(&self.peers), member.id);
            let placeholder = self.placeholder(id);
            calls.spawn(async move {
                let fetch = async { fetch_report(&peers.open(id).await?, id).await };
                let placeholder = tokio::spawn(placeholder);
                let fetched = tokio::time::timeout(REPORT_TIMEOUT, fetch).await;
                let report = fetched.unwrap_or_else(|elapsed| Err(elapsed.to_string()));
                let log = |reason: &String| debug!(id = %format_args!("{:x}", id.0), %reason, "member sent no report");
                let Ok(report) = report.inspect_err(log) else { return Some((id, placeholder.await.ok()??)) };
                placeholder.abort();
                Some((id, report))
            });
        }
        let (others, intact) = tokio::join!(calls.join_all(), self.intact_members());
        let mut reports: Reports = others.into_iter().flatten().chain([(me, current_report(&self.state))]).collect();
        for (node, report) in &mut reports {
            report.is_condition_unknown = intact.as_ref().is_some_and(|intact| !intact.contains(node));
        }
        reports
    }

    /// The members that confirm that they have no damage, unless the cluster version lets their reports say that.
    pub(crate) async fn intact_members(&self) -> Option<BTreeSet<NodeId>> {
        let MemberState { me, damage, member_list, .. } = &*self.state;
        if member_list.cluster_version() >= ClusterVersion::REPORTED_DAMAGE {
            return None;
        }
        let others = member_list.members().into_iter().map(|member| member.id).filter(|id| id != me);
        let mut health = self.peers.health(others.collect()).await;
        health.retain(|_, health| health.is_intact);
        Some(health.into_keys().chain(damage.is_intact().then_some(*me)).collect())
    }

    /// What stands for the report of a member that cannot be fetched, if that member keeps sending on an existing
    /// connection. Its replicas then work, although its address or a certificate is wrong.
    pub fn placeholder(&self, id: NodeId) -> impl Future<Output = Option<Report>> + Send + use<> {
        let (metrics, is_managed) = (Arc::clone(&self.state.metrics), self.current().is_managed);
        async move {
            let (link, deadline) = (metrics.traffic.with(id), Instant::now() + REPORT_TIMEOUT);
            let mut samples = 0;
            while is_managed && metrics.traffic.is_connected(id) && Instant::now() < deadline {
                if samples == TRAFFIC_SAMPLES_MIN {
                    return Some(Report::default());
                }
                let before = link.received_bytes.get();
                tokio::time::sleep(TRAFFIC_POLL_INTERVAL).await;
                samples += usize::from(link.received_bytes.get() != before);
            }
            None
        }
    }

    /// The cluster as this member knows it now.
    pub fn cluster(&self, reports: Reports) -> Cluster {
        let promoting = self.state.member_list.members().into_iter().filter(|member| member.promotes);
        Cluster {
            topology: Topology::clone(&self.current()),
            members: node::moves::replicas(&self.state.node_status.meta_membership()),
            promoting: promoting.map(|member| member.id).collect(),
            reports,
        }
    }

    /// Records an operator's change that no later observation of the cluster would show. A failure is only logged,
    /// because the change itself has been made.
    pub async fn record(&self, event: JournalEntry) {
        let command = Command::Journal(Box::new(JournalAppend { entries: vec![event], observation: None }));
        if let Err(error) = self.writer.write(&Context::MEMBER, &command).await {
            warn!(%error, "cannot record an event");
        }
    }

    /// Replaces the topology as `decide` says. Returns the proposal, and the cluster on which it was decided. Call
    /// [`Self::catch_up`] first, or a refusal may be out of date.
    pub async fn change<T, E: From<Error>>(
        &self,
        context: &Context,
        reports: Reports,
        decide: impl Fn(&Cluster) -> Result<Proposal<T>, E>,
    ) -> Result<(Cluster, Proposal<T>), E> {
        self.replace(context, reports, None, decide).await
    }

    /// Like [`Self::change`], for a change that may lose acknowledged writes. The same log entry replaces the history
    /// ID, so that nobody sees the loss under the old one.
    pub async fn recover<T>(
        &self,
        context: &Context,
        reports: Reports,
        decide: impl Fn(&Cluster) -> Result<Proposal<T>, Error>,
    ) -> Result<(Cluster, Proposal<T>), Error> {
        history_id::settled(&self.state).await?;
        self.replace(context, reports, Some(history_id::random()), decide).await
    }

    async fn replace<T, E: From<Error>>(
        &self,
        context: &Context,
        mut reports: Reports,
        new_history: Option<HistoryId>,
        decide: impl Fn(&Cluster) -> Result<Proposal<T>, E>,
    ) -> Result<(Cluster, Proposal<T>), E> {
        let deadline = Instant::now() + CONFLICT_TIMEOUT;
        // After a lost race, this member has applied the change that won.
        while Instant::now() < deadline {
            let cluster = self.cluster(reports);
            let proposal = decide(&cluster)?;
            let change = Box::new(TopologyChange {
                version: proposal.topology.version,
                topology: proposal.topology.encode(),
                founders: self.state.member_list.records(),
                step: proposal.step.clone(),
            });
            let command = match new_history {
                Some(history) => Command::Recovery(change, history),
                None => Command::Topology(change),
            };
            match self.writer.write(context, &command).await?.1 {
                OutcomeResult::Topology(true) => return Ok((cluster, proposal)),
                OutcomeResult::Topology(false) => reports = cluster.reports,
                _ => return Err(errors::mismatched_response().into()),
            }
        }
        Err(Error::conflict("sinew: the change was not applied, because other changes kept coming first: retry").into())
    }
}

/// This member's response to [`REPORT`].
pub fn own_report(state: &MemberState) -> ReportResponse {
    let mut report = Vec::new();
    base::put!(&mut report, current_report(state));
    ReportResponse { member_id: state.me.0, report: report.into() }
}

/// The node's last report, with the damage that is known now. An operator may act as soon as `sinew status` shows it.
fn current_report(state: &MemberState) -> Report {
    let mut report = Report::clone(&state.node_status.report());
    if let Some(measures) = &mut report.measures
        && state.member_list.cluster_version() >= ClusterVersion::REPORTED_DAMAGE
    {
        measures.damaged = state.damage.affected(&state.stores);
    }
    report
}

/// Fetches the report of the member `id`.
pub async fn fetch_report(member: &OtherMember, id: NodeId) -> Result<Report, String> {
    match member.call::<_, ReportResponse>(REPORT, ReportRequest {}).await {
        Ok(response) if response.member_id == id.0 => {
            base::Reader::new(response.report).read::<Report>("report").map_err(|error| error.to_string())
        }
        Ok(response) => Err(format!("member {:x} responded at its address", response.member_id)),
        Err(error) => Err(error.to_string()),
    }
}

//! The `sinew.v1.Nodes` service: lists, drains and removes nodes, issues join tokens, changes placement settings, and
//! splits and merges partitions.
//!
//! Invariant: a dry run makes the same decision on the same input as the change itself, and proposes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use base::{GroupId, NodeId};
use futures_util::future::join_all;
use member::access::join_token;
use member::clock::unix_ms;
use member::errors::{self, Error};
use member::request::health::{Health, HealthRequest};
use member::request::{
    Authorizer, Context, NodeClient, OnLearner, Partitioned, Peers, Proposal, Reports, RequestPath, TopologyEditor,
};
use member::shared::member_list::Member;
use member::shared::settings::Settings;
use member::state::MemberState;
use mvcc::{Need, Right, Span};
use placement::admin::{Cluster, Refusal};
use placement::{JoinToken, Role, Topology};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::advice::Advisor;
use super::growth::GrowthRequest;
use super::node_list::{self, NodeList};
use crate::recorder::{RESOURCES, Resources};

/// How long a join token is valid, unless the request says otherwise.
const TOKEN_TTL_MS: u64 = 24 * 3600 * 1000;
/// How long a member may take to send its resources. Its report, which is fetched meanwhile, may take as long.
const RESOURCES_TIMEOUT: Duration = Duration::from_millis(1500);

/// Serves `sinew.v1.Nodes`.
#[derive(Clone)]
pub(crate) struct NodesService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    editor: Arc<TopologyEditor>,
    node: Arc<NodeClient>,
    partitioned: Arc<Partitioned>,
    peers: Arc<Peers>,
    list: Arc<NodeList>,
    advisor: Arc<Advisor>,
}

/// A change that an operator requests.
struct Change {
    context: Context,
    /// What it does, in the imperative, for errors and for the log.
    action: String,
    is_dry_run: bool,
    /// Whether it may lose acknowledged writes.
    is_recovery: bool,
}

impl Change {
    const fn new(context: Context, action: String, is_dry_run: bool) -> Self {
        Self { context, action, is_dry_run, is_recovery: false }
    }
}

impl NodesService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            editor: Arc::clone(&path.topology_editor),
            node: Arc::clone(&path.node),
            partitioned: Arc::clone(&path.partitioned),
            peers: Arc::clone(&path.peers),
            list: Arc::new(NodeList::new(&path.state)),
            advisor: Arc::new(Advisor::new(path)),
        }
    }

    /// The resources of the members that respond. The list of nodes shows which ones do not.
    async fn resources(&self) -> BTreeMap<u64, Resources> {
        let others = self.state.member_list.members().into_iter().map(|it| it.id).filter(|id| *id != self.state.me);
        let call =
            |id: NodeId| async move { Some((id.0, self.peers.open(id).await.ok()?.call(RESOURCES, ()).await.ok()?)) };
        let responses = join_all(others.map(|id| tokio::time::timeout(RESOURCES_TIMEOUT, call(id)))).await;
        responses.into_iter().flatten().flatten().chain([(self.state.me.0, Resources::measure(&self.state))]).collect()
    }

    /// See [`Settings::for_new_node`]. This member's own settings would not do, because it may be the one that differs.
    async fn flags_for_new_node(&self) -> (Vec<String>, bool) {
        let unreachable = self.state.node_status.unreachable();
        let members = self.state.member_list.members().into_iter().map(|member| member.id);
        let others = members.filter(|id| *id != self.state.me && !unreachable.contains(id)).collect();
        let health = self.peers.health(others).await;
        let own = Settings::of(&self.state.config);
        let reports: Vec<_> = health.into_values().map(|health| health.settings).chain([own.report()]).collect();
        own.for_new_node(&reports)
    }

    /// Removes the keys of long waits that the caller may not read. Without a quorum it removes all, because this
    /// member may not know that a permission was revoked.
    async fn hide_unreadable_keys(&self, context: &Context, nodes: &mut [pb::Node]) {
        if nodes.iter().all(|node| node.long_wait.is_none()) {
            return;
        }
        let confirmed = tokio::time::timeout(RESOURCES_TIMEOUT, self.node.read_point(OnLearner::Serve)).await;
        let is_current = matches!(confirmed, Ok(Ok(())));
        for wait in nodes.iter_mut().filter_map(|node| node.long_wait.as_mut()) {
            let need = Need::Keys(Right::Read, Span::Key(wait.key.clone()));
            if !is_current || self.authorizer.check(context, &[need]).is_err() {
                wait.key.clear();
            }
        }
    }

    /// Decides a change and, unless it is a dry run, makes it.
    async fn apply<T>(
        &self,
        change: &Change,
        reports: Reports,
        decide: impl Fn(&Cluster) -> Result<(Topology, T), Refusal>,
    ) -> Result<(Cluster, Proposal<T>), Error> {
        let decide = |cluster: &Cluster| match decide(cluster) {
            Ok((topology, detail)) => Ok(Proposal::of(topology, detail)),
            Err(refusal) => Err(errors::placement_refused(&change.action, &refusal)),
        };
        if change.is_dry_run {
            let cluster = self.editor.cluster(reports);
            return decide(&cluster).map(|proposal| (cluster, proposal));
        }
        let changed = match change.is_recovery {
            true => self.editor.recover(&change.context, reports, decide).await?,
            false => self.editor.change(&change.context, reports, decide).await?,
        };
        info!(action = %change.action, "an operator has changed the topology");
        Ok(changed)
    }

    /// Applies a change that may move replicas, and forecasts the moves. `node` is the one that it is about.
    async fn apply_with_forecast(
        &self,
        change: &Change,
        node: Option<NodeId>,
        decide: impl Fn(&Cluster) -> Result<Topology, Refusal>,
    ) -> Result<pb::NodeChangeResponse, Error> {
        let reports = self.editor.reports().await;
        let (cluster, Proposal { topology, .. }) = self.apply(change, reports, |now| Ok((decide(now)?, ()))).await?;
        let mut moves = cluster.forecast(&topology).moves;
        moves.retain(|planned| topology.role(planned.partition) == Role::Live);
        let warning = node.and_then(|node| cluster.emptied_zone(&topology, node)).map(|zone| {
            format!(
                "no other node serves in zone {zone}, so its replicas go to the remaining zones, and losing one of \
                 those may then cost a partition its majority"
            )
        });
        Ok(pb::NodeChangeResponse {
            warning: warning.unwrap_or_default(),
            version: topology.version,
            settings: Some(node_list::settings(&topology)),
            forecast: moves.iter().map(node_list::replica_move).collect(),
            ..Default::default()
        })
    }

    /// Changes the settings that are present.
    async fn change_settings(
        &self,
        context: Context,
        settings: pb::ConfigureNodesRequest,
        leader_zones: Option<&[String]>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let pb::ConfigureNodesRequest { replication_factor, paused, grace_period_ms, dry_run } = settings;
        if replication_factor.is_none() && paused.is_none() && grace_period_ms.is_none() && leader_zones.is_none() {
            return Err(Error::invalid("sinew: the request changes no setting").into());
        }
        let factor = node_list::parse_factor(replication_factor.as_deref())?;
        let grace_period = grace_period_ms.map(Duration::from_millis);
        self.editor.catch_up().await?;
        let decide = |cluster: &Cluster| {
            let mut next = cluster.set(factor, grace_period)?;
            next.is_paused = paused.unwrap_or(next.is_paused);
            match leader_zones {
                Some(zones) => cluster.with_leader_zones(next, zones),
                None => Ok(next),
            }
        };
        let change = Change::new(context, String::from("change the settings"), dry_run);
        Ok(Response::new(self.apply_with_forecast(&change, None, decide).await?))
    }

    /// Applies a change to the node with this name or ID.
    async fn change_node(
        &self,
        context: Context,
        (verb, selector): (&str, &str),
        is_dry_run: bool,
        decide: impl Fn(&Cluster, NodeId) -> Result<Topology, Refusal>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        self.editor.catch_up().await?;
        let member = select(self.state.member_list.members(), selector)?;
        let change = Change::new(context, format!("{verb} {selector}"), is_dry_run);
        let response = self.apply_with_forecast(&change, Some(member.id), |cluster| decide(cluster, member.id)).await?;
        Ok(Response::new(pb::NodeChangeResponse { node_id: member.id.0, node_name: member.name, ..response }))
    }
}

#[tonic::async_trait]
impl pb::nodes_server::Nodes for NodesService {
    async fn list(&self, _: Request<pb::ListNodesRequest>) -> Result<Response<pb::ListNodesResponse>, Status> {
        let cluster = self.editor.cluster(self.editor.reports().await);
        Ok(Response::new(self.list.describe(&cluster)))
    }

    async fn availability(
        &self,
        request: Request<pb::AvailabilityRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        let (reports, resources) = tokio::join!(self.editor.reports(), self.resources());
        let described = self.list.describe(&self.editor.cluster(reports));
        let mut listed = node_list::availability(described.clone());
        for node in &mut listed.nodes {
            resources.get(&node.id).copied().unwrap_or_default().add_to(node);
        }
        self.peers.add_health(Health::of(&self.state, &HealthRequest::default()), &mut listed.nodes).await;
        let context = self.authorizer.context(&request);
        self.hide_unreadable_keys(&context, &mut listed.nodes).await;
        let is_root = self.authorizer.check(&context, &[Need::Root]).is_ok();
        for (node, described) in listed.nodes.iter_mut().zip(described.nodes) {
            if is_root {
                node.zone = described.zone;
                node.weight = described.weight;
                node.quota_bytes = described.quota_bytes;
            } else {
                node.settings.clear();
            }
        }
        Ok(Response::new(listed))
    }

    async fn token(&self, request: Request<pb::JoinTokenRequest>) -> Result<Response<pb::JoinTokenResponse>, Status> {
        let ttl_ms = Some(request.get_ref().ttl_ms).filter(|ttl_ms| *ttl_ms > 0).unwrap_or(TOKEN_TTL_MS);
        let token = join_token::generate().map_err(|_| Error::internal("the system provides no random numbers"))?;
        self.editor.catch_up().await?;
        let now_ms = unix_ms();
        let stored = JoinToken { hash: join_token::hash(&token), expires_unix_ms: now_ms.saturating_add(ttl_ms) };
        let context = self.authorizer.context(&request);
        let change = Change::new(context, String::from("create a join token"), false);
        self.apply(&change, Reports::new(), |cluster| Ok((cluster.add_token(stored, now_ms)?, ()))).await?;
        let me = self.state.member_list.member(self.state.me);
        let peer_urls = me.map_or_default(|me| me.peer_urls);
        let (flags, settings_differ) = self.flags_for_new_node().await;
        Ok(Response::new(pb::JoinTokenResponse {
            token,
            expires_unix_ms: stored.expires_unix_ms,
            peer_urls,
            flags,
            settings_differ,
            uses_zones: self.editor.uses_zones(),
        }))
    }

    async fn drain(&self, request: Request<pb::DrainNodeRequest>) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::DrainNodeRequest { node, cancel, dry_run } = request.into_inner();
        match cancel {
            false => self.change_node(context, ("drain", &node), dry_run, Cluster::drain).await,
            true => self.change_node(context, ("stop draining", &node), dry_run, Cluster::cancel_drain).await,
        }
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::RemoveNodeRequest { node, dry_run, r#unsafe: is_unsafe } = request.into_inner();
        self.change_node(context, ("remove", &node), dry_run, |cluster, id| cluster.remove(id, is_unsafe)).await
    }

    async fn configure(
        &self,
        request: Request<pb::ConfigureNodesRequest>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let context = self.authorizer.context(&request);
        self.change_settings(context, request.into_inner(), None).await
    }

    async fn configure_leaders(
        &self,
        request: Request<pb::ConfigureLeadersRequest>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::ConfigureLeadersRequest { zones, settings } = request.into_inner();
        self.change_settings(context, settings.unwrap_or_default(), Some(&zones)).await
    }

    async fn recover_partition(
        &self,
        request: Request<pb::RecoverPartitionRequest>,
    ) -> Result<Response<pb::RecoverPartitionResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::RecoverPartitionRequest { partition, dry_run } = request.into_inner();
        if partition == 0 || !self.state.stores.routing.has_several() {
            let advice = "sinew: only a partition of a cluster with several can be recovered; if group 0 has lost its \
                          majority, use `sinew recover`";
            return Err(Error::invalid(advice).into());
        }
        self.editor.catch_up().await?;
        let reports = self.editor.reports().await;
        // Before the change, after which the names of the lost nodes are forgotten.
        let names = member::events::NodeNames::load(&self.state)?;
        // The new floor must be above every revision that a watcher may resume from, or it would miss the loss.
        let revision = if dry_run {
            self.state.stores.revision().map_err(Error::from)?
        } else {
            self.node.skip_revisions().await?
        };
        let change = Change {
            context,
            action: format!("recover partition {partition}"),
            is_dry_run: dry_run,
            is_recovery: true,
        };
        let decide = |cluster: &Cluster| cluster.recover_partition(GroupId(partition.into()), revision);
        let (_, Proposal { topology, detail: loss, .. }) = self.apply(&change, reports, decide).await?;
        if !dry_run {
            warn!(partition, ?loss, "an operator has recovered a partition; acknowledged writes may be lost");
            let name = self.state.member_list.member(loss.node).map_or_default(|member| member.name);
            let from = if loss.survivor.is_some() { "from the replica" } else { "without its keys" };
            let text = format!("partition {partition} was recovered {from} on {name}");
            let reason = "`sinew partition recover`; acknowledged writes may be lost";
            self.editor.record(member::events::warning(unix_ms(), "recovery", &text, reason)).await;
        }
        Ok(Response::new(pb::RecoverPartitionResponse {
            version: topology.version,
            node_id: loss.node.0,
            node_name: self.state.member_list.member(loss.node).map_or_default(|member| member.name),
            has_survivor: loss.survivor.is_some(),
            last_index: loss.last_index.0,
            bytes: loss.bytes,
            lost: loss.lost.iter().map(|node| node.0).collect(),
            discarded: loss.discarded.iter().map(|node| node.0).collect(),
            revision: revision.0,
            lost_names: loss.lost.iter().map(|node| names.get(*node)).collect(),
        }))
    }

    async fn grow(&self, request: Request<pb::GrowRequest>) -> Result<Response<pb::GrowResponse>, Status> {
        let growth = GrowthRequest::parse(request.get_ref())?;
        let (context, is_dry_run) = (self.authorizer.context(&request), request.get_ref().dry_run);
        let change = Change::new(context, growth.action(), is_dry_run);
        self.editor.catch_up().await?;
        let is_cancellation = growth.is_cancellation();
        if self.state.stores.is_importing() && !is_cancellation {
            let advice = "the cluster is a standby: finish its import with `sinew migrate --finish` first";
            return Err(Error::precondition(format!("sinew: cannot {}: {advice}", change.action)).into());
        }
        if !is_cancellation && !is_dry_run {
            // No split begins while a rule is undecided.
            self.partitioned.decide_proposed_rule().await?;
        }
        let decide = |cluster: &Cluster| growth.decide(cluster, self.state.stores.routing.get().map());
        let (_, proposal) = self.apply(&change, self.editor.reports().await, decide).await?;
        Ok(Response::new(proposal.detail))
    }

    async fn advise(&self, _: Request<pb::AdviseRequest>) -> Result<Response<pb::AdviseResponse>, Status> {
        Ok(Response::new(self.advisor.response().await))
    }
}

/// The member with this name or hexadecimal ID.
fn select(members: Vec<Member>, selector: &str) -> Result<Member, Error> {
    let id = u64::from_str_radix(selector, 16).ok().map(NodeId);
    let is_selected = |member: &Member| Some(member.id) == id || (!selector.is_empty() && member.name == selector);
    let mut selected = members.into_iter().filter(is_selected);
    match (selected.next(), selected.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => {
            Err(Error::not_found(format!("sinew: no node has the name or ID {selector:?}: see `sinew node list`")))
        }
        (Some(one), Some(other)) => Err(Error::invalid(format!(
            "sinew: {selector:?} names both node {:x} and node {:x}: use an ID",
            one.id.0, other.id.0
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_selected_by_a_unique_name_or_id() {
        let member = |id, name: &str| Member { id: NodeId(id), name: name.into(), peer_urls: vec![], promotes: false };
        let members =
            vec![member(0xa, "one"), member(0xb, "twin"), member(0xc, "twin"), member(0xd, ""), member(1, "a")];
        let check = |selector| select(members.clone(), selector).map(|member| member.id.0).ok();
        assert_eq!(["one", "b", "0D"].map(check), [Some(0xa), Some(0xb), Some(0xd)]);
        assert_eq!(["twin", "a", "", "two"].map(check), [None; 4]);
    }
}

//! Admits the nodes that start with `--join`. Runs on any member; `peer::enrolment` is the joining node's side.
//!
//! Invariant: one log entry records a node's ID, address and incarnation together. A repeated request from the same
//! data directory therefore gets the same ID, and a wiped directory never gets the ID of its predecessor.

use std::sync::Arc;

use api::sinew::v1::{AdmitRequest, AdmitResponse};
use base::{ClusterVersion, NodeId};
use mvcc::{Command, MemberChange, MemberRecord, MemberStep};
use placement::admin::{self, Cluster};
use placement::{PartitionCount, Topology};
use tracing::{info, warn};

use super::topology::{Proposal, Reports};
use super::{Context, TopologyEditor, Writer, members};
use crate::access::join_token;
use crate::clock::{random, unix_ms};
use crate::errors::Error;
use crate::peer::survey;
use crate::shared::peer_url;
use crate::shared::settings::Settings;
use crate::state::MemberState;

/// The longest name of a joining node.
const NAME_BYTES_MAX: usize = 255;
/// The most peer URLs of a joining node.
const PEER_URLS_MAX: usize = 16;

/// Why a node is not admitted.
enum NotAdmitted {
    /// The operator must act first.
    Refused(String),
    /// Its peer URLs do not lead to it, which may change if they are new.
    Unreachable(String),
    /// The node may repeat its request.
    Failed(Error),
}

impl From<Error> for NotAdmitted {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Admits new nodes.
pub struct Enrolment {
    pub(super) state: Arc<MemberState>,
    pub(super) editor: Arc<TopologyEditor>,
    pub(super) writer: Arc<Writer>,
}

impl Enrolment {
    /// Admits or refuses a node. Every error invites a retry, which is safe even if the node has been admitted.
    pub async fn admit(&self, request: &AdmitRequest, has_certificate: bool) -> Result<AdmitResponse, Error> {
        // A certificate counts only if it was verified against `--peer-trusted-ca-file`, not against the system's CAs.
        let verifies_peers = self.state.config.peer_tls.as_ref().is_some_and(|settings| settings.trusted.is_some());
        match self.try_admit(request, has_certificate && verifies_peers).await {
            Ok(admitted) => Ok(admitted),
            Err(NotAdmitted::Refused(refusal)) => {
                warn!(reason = %refusal, "join request refused");
                Ok(AdmitResponse { refusal, ..AdmitResponse::default() })
            }
            Err(NotAdmitted::Unreachable(reason)) => Err(Error::not_found(reason)),
            Err(NotAdmitted::Failed(error)) => Err(Error::unavailable(error.to_string())),
        }
    }

    async fn try_admit(&self, request: &AdmitRequest, is_verified: bool) -> Result<AdmitResponse, NotAdmitted> {
        let peer_urls = validate(request).map_err(NotAdmitted::Refused)?;
        self.editor.catch_up().await?;
        self.state
            .member_list
            .check_version_of_joiner(ClusterVersion(request.cluster_version))
            .map_err(NotAdmitted::Refused)?;
        let topology = self.editor.current();
        if let Some(id) = admin::node_of(&topology, request.incarnation) {
            return self.readmit(&topology, id, request, peer_urls).await;
        }
        authenticate(&topology, self.shared_token(), &request.token, is_verified).map_err(NotAdmitted::Refused)?;
        let id = self.state.member_list.new_id(&peer_urls, random());
        let record = MemberRecord { id, name: request.name.clone(), peer_urls, promotes: true, removed: false };
        if let Err(unreachable) = self.verify_address(request, &record.peer_urls).await {
            // The address of another member is the more useful explanation.
            self.refuse_duplicate(&record).map_err(NotAdmitted::Refused)?;
            return Err(unreachable);
        }
        let decide = |cluster: &Cluster| self.decide(cluster, request, &record);
        let (before, admitted) = self.editor.change(&Context::MEMBER, Reports::new(), decide).await?;
        info!(name = %record.name, id = %format_args!("{:x}", id.0), urls = ?record.peer_urls, "node admitted");
        let factor = factor_notice(&before.topology, &admitted.topology);
        let notices = [
            factor,
            self.auto_notice(&admitted.topology),
            self.address_notice(&record.peer_urls),
            self.settings_notice(request),
            self.zone_notice(request),
        ];
        let notices: Vec<String> = notices.into_iter().flatten().collect();
        for notice in &notices {
            warn!("{notice}");
        }
        Ok(AdmitResponse { member_id: id.0, refusal: String::new(), notices })
    }

    /// The hash of the token that all nodes share with `--initial-cluster-state auto`. It does not expire.
    fn shared_token(&self) -> Option<[u8; 32]> {
        let config = &self.state.config;
        config.join_token.as_deref().filter(|_| config.initial_cluster_state.is_auto()).map(join_token::hash)
    }

    fn decide(
        &self,
        cluster: &Cluster,
        request: &AdmitRequest,
        record: &MemberRecord,
    ) -> Result<Proposal<()>, NotAdmitted> {
        if admin::node_of(&cluster.topology, request.incarnation).is_some() {
            return Err(Error::conflict("an earlier request of this node was admitted meanwhile").into());
        }
        self.refuse_duplicate(record).map_err(NotAdmitted::Refused)?;
        let topology = cluster.admit(record.id, request.incarnation, &request.zone, request.weight);
        let topology = topology.map_err(|refusal| NotAdmitted::Refused(refusal.to_string()))?;
        Ok(Proposal { topology, step: Some(MemberStep::Add(record.clone())), detail: () })
    }

    /// Responds to a node that was admitted, but stopped before it had created its data directory. Its token may have
    /// expired since, and it may have chosen another port.
    async fn readmit(
        &self,
        topology: &Topology,
        id: NodeId,
        request: &AdmitRequest,
        urls: Vec<String>,
    ) -> Result<AdmitResponse, NotAdmitted> {
        if topology.nodes.get(&id).is_some_and(|node| node.has_started) {
            return Err(NotAdmitted::Refused(format!(
                "this data directory is an incomplete copy of that of member {:x}: start with an empty directory",
                id.0
            )));
        }
        self.verify_address(request, &urls).await?;
        if self.state.member_list.member(id).is_some_and(|member| member.peer_urls != urls) {
            let change =
                MemberChange { founders: self.state.member_list.records(), step: MemberStep::Update(id, urls) };
            self.writer.write(&Context::MEMBER, &Command::Member(change)).await?;
        }
        Ok(AdmitResponse { member_id: id.0, ..AdmitResponse::default() })
    }

    /// Connects to the node as every member will. It could otherwise hold replicas that serve no remote call.
    async fn verify_address(&self, request: &AdmitRequest, urls: &[String]) -> Result<(), NotAdmitted> {
        survey::verify_address(&self.state.certificates, urls, request.incarnation).await.map_err(|reason| {
            NotAdmitted::Unreachable(format!(
                "member {} cannot connect to the joining node at {} ({reason}): check --initial-advertise-peer-urls, \
                 --listen-peer-urls, the peer certificates and the firewall",
                self.state.member_list.me().name,
                urls.join(",")
            ))
        })
    }

    fn refuse_duplicate(&self, new: &MemberRecord) -> Result<(), String> {
        let members = self.state.member_list.members();
        if let Some(old) = members.iter().find(|member| peer_url::overlap(&member.peer_urls, &new.peer_urls)) {
            let (id, urls) = (old.id.0, old.peer_urls.join(","));
            return Err(match old.name.as_str() {
                "" => format!(
                    "{urls} belongs to member {id:x}, which was added with `sinew member add`: start it with the flags \
                     that this command printed, or run `sinew member remove {id:x}` and start this node again"
                ),
                name => format!(
                    "{urls} belongs to member {name} ({id:x}), which has another data directory. If this node is \
                     {name}, start it with that directory. If that data is lost, run `sinew member remove {id:x}` and \
                     start this node again. If this is an additional node, give it another address with \
                     --listen-peer-urls"
                ),
            });
        }
        match members.iter().find(|member| member.name == new.name) {
            None => Ok(()),
            Some(old) => Err(format!(
                "member {:x} at {} is already named {}: choose another --name",
                old.id.0,
                old.peer_urls.join(","),
                old.name
            )),
        }
    }

    /// Recommends automatic splits if the cluster has more nodes than its only partition can use.
    fn auto_notice(&self, topology: &Topology) -> Option<String> {
        let factor = topology.factor?.count()?;
        let usable = factor * self.state.stores.routing.partitions().len();
        let is_ordered = self.state.stores.routing.founded().map.founding_count() == PartitionCount::ONE
            && topology.splits.iter().all(|split| split.division.is_ordered());
        (is_ordered && topology.auto.is_none() && topology.nodes.len() > usable).then(|| {
            format!(
                "the partitions of the cluster can use only {usable} of its {} nodes; to spread data and load over all \
                 of them, run: sinew partition auto",
                topology.nodes.len()
            )
        })
    }

    /// Warns if the new node has other settings than this member.
    fn settings_notice(&self, request: &AdmitRequest) -> Option<String> {
        let differences = Settings::of(&self.state.config).differences(&request.settings);
        (!differences.is_empty()).then(|| {
            format!(
                "node {} has other settings than member {}, which has {}; `sinew status` shows the differences that \
                 matter",
                request.name,
                self.state.config.name,
                differences.join(", ")
            )
        })
    }

    /// Warns if the new node has no zone, because placement then assumes that it fails independently of all others.
    fn zone_notice(&self, request: &AdmitRequest) -> Option<String> {
        (request.zone.is_empty() && self.editor.uses_zones()).then(|| {
            format!(
                "node {} has no --zone, although other nodes have one, so the failure of a zone may cause an outage; \
                 restart it with --zone",
                request.name
            )
        })
    }

    /// Warns if the new node is probably on another machine, and cannot connect to some member.
    fn address_notice(&self, urls: &[String]) -> Option<String> {
        let members = self.state.member_list.members();
        let local = members.iter().find(|member| peer_url::are_local(&member.peer_urls))?;
        (!peer_url::are_local(urls)).then(|| {
            format!(
                "member {} is registered at {}, which other machines cannot connect to; correct this with: sinew \
                 member update {:x} --peer-urls=URL",
                local.name,
                local.peer_urls.join(","),
                local.id.0
            )
        })
    }
}

/// Checks the fields of a request, and returns its normalized peer URLs.
fn validate(request: &AdmitRequest) -> Result<Vec<String>, String> {
    let name = &request.name;
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err(format!("--name must have 1 to {NAME_BYTES_MAX} bytes, and no control character"));
    }
    let urls = members::peer_urls::checked(&request.peer_urls).ok().filter(|urls| urls.len() <= PEER_URLS_MAX);
    urls.ok_or_else(|| {
        format!("--initial-advertise-peer-urls must be 1 to {PEER_URLS_MAX} URLs that other members can connect to")
    })
}

/// A token is checked even if the certificate would suffice: it may show that the node was sent to the wrong cluster.
fn authenticate(topology: &Topology, shared: Option<[u8; 32]>, token: &str, is_verified: bool) -> Result<(), String> {
    match token {
        "" if is_verified => Ok(()),
        "" => Err(String::from(
            "a join token is required: create one with `sinew node token`, and pass it with --join-token",
        )),
        token if shared == Some(join_token::hash(token)) => Ok(()),
        token => admin::check_token(topology, &join_token::hash(token), unix_ms()).map_err(|bad| bad.to_string()),
    }
}

/// Reports that the first node to join has set the replication factor.
fn factor_notice(before: &Topology, after: &Topology) -> Option<String> {
    let factor = after.factor.filter(|_| before.factor.is_none())?;
    Some(format!(
        "the first --join has set the replication factor to {factor}; change it with `sinew node set \
         --replication-factor`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shared_token_admits_only_nodes_that_present_it() {
        let admits = |shared: Option<&str>, token| {
            authenticate(&Topology::default(), shared.map(join_token::hash), token, false).is_ok()
        };
        assert!(admits(Some("ours"), "ours"));
        assert!(!admits(Some("ours"), "theirs"));
        assert!(!admits(Some(""), ""));
        assert!(!admits(None, "ours"));
    }
}

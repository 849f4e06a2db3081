//! Decides which nodes may connect as members, and which may join.
//!
//! Invariant: a member that has lost its data is refused by every member that has seen it before, because it has lost
//! its votes and acknowledged entries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, Fault, NodeId};
use futures_util::future::join_all;
use kernel::Protocol;
use placement::{Partitioning, Topology};
use storage::starts::{self, LatestStarts, Start};
use tls::Socket;
use tracing::{debug, info, warn};

use crate::peer::context::Shared;
use crate::peer::hello::Hello;
use crate::peer::join::{JoinRequest, JoinResponse, Joined, Managed};
use crate::peer::{lookups, socket};
use crate::shared::member_list::Member;
use crate::shared::node_status::votes;
use crate::shared::peer_url;

/// The timeout for querying a member about an unknown node, whose handshake waits in the meantime.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Only this many URLs of a join request are looked up, since each lookup takes a thread.
const LOOKUPS_MAX: usize = 16;

/// Why a peer with a stale data directory is refused.
pub(super) const STALE_DATA: &str =
    "the peer runs on an old copy of its data and lacks writes that it has acknowledged";

/// Why a peer is refused.
pub(crate) enum Refusal {
    /// Its handshake does not match this node or its cluster, its data is stale, or it could not be recorded.
    Unknown(String),
    /// It was removed from the cluster, or has lost the data that it had as this member.
    MustStop(String),
}

impl Refusal {
    pub(crate) fn reason(self) -> String {
        match self {
            Self::Unknown(reason) | Self::MustStop(reason) => reason,
        }
    }
}

/// Checks whether the sender of a handshake may connect as the member that it claims to be.
pub(crate) async fn vet(shared: &Shared, hello: &Hello) -> Result<(), Refusal> {
    if hello.cluster == shared.member_list.cluster() && is_unknown(shared, hello.node) {
        query_members_about(shared, hello.node).await;
    }
    if let Some(reason) = check_hello(shared, hello) {
        return Err(Refusal::Unknown(reason));
    }
    if shared.member_list.was_removed(hello.node) {
        return Err(Refusal::MustStop(removed(shared, hello.node, &hello.name)));
    }
    check_incarnation(shared, hello).await
}

/// The message for a node whose member was removed.
pub(crate) fn removed(shared: &Shared, id: NodeId, name: &str) -> String {
    format!("member {:x} ({name}) was removed from the cluster; to rejoin, {}", id.0, steps_to_join(shared, id))
}

/// The message for a node that claims a member's identity with another data directory.
pub(crate) fn lost_data(shared: &Shared, id: NodeId, name: &str) -> String {
    format!(
        "member {id:x} ({name}) has lost its data: it has started before with a different data directory, which holds \
         its votes and acknowledged writes. If that still exists, perhaps on an unmounted disk, start the member with \
         it. Otherwise, if a majority of the other members is running, replace the member: run `sinew member remove \
         {id:x}`, then {}",
        steps_to_join(shared, id),
        id = id.0
    )
}

/// All that a node must do to become a new member, once its old member `id` is gone.
fn steps_to_join(shared: &Shared, id: NodeId) -> String {
    let urls = |member: Option<Member>| member.map_or_else(|| String::from("URL"), |it| it.peer_urls.join(","));
    // A member that reports its own removal must name another one.
    let others = shared.member_list.members().into_iter().filter(|member| member.id != id);
    let contact = others.min_by_key(|member| member.id != shared.me.id);
    match shared.topology.get().is_managed {
        true => format!(
            "run `sinew node token`, and start the node with an empty data directory and `--join {} --join-token \
             TOKEN` instead of --initial-cluster and --initial-cluster-state",
            urls(contact)
        ),
        false => format!(
            "run `sinew member add NAME --peer-urls={}`, and start the node with an empty data directory and the \
             settings that this prints, which include --initial-cluster-state existing",
            urls(shared.member_list.member(id))
        ),
    }
}

pub(super) fn is_unknown(shared: &Shared, id: NodeId) -> bool {
    !shared.member_list.contains(id) && !shared.member_list.was_removed(id)
}

/// Asks the cluster whether `node` is a member. An unknown node may have been added while this one was down. It
/// may even lead by now, and then no log entry would ever name it. Members refuse to answer a node that has lost its
/// data, so such a node cannot use this to reach members that never met it before.
async fn query_members_about(shared: &Shared, node: NodeId) {
    if shared.is_querying_members.replace(true) {
        return;
    }
    for url in shared.member_list.urls_to_query() {
        match tokio::time::timeout(QUERY_TIMEOUT, members_according_to(shared, &url)).await {
            Ok(Ok(members)) if members.iter().any(|member| member.id == node) => {
                info!(id = %format_args!("{:x}", node.0), by = %url, "learned of a new member from a peer");
                shared.member_list.meet(members);
                break;
            }
            Ok(Ok(_)) => {}
            Ok(Err(reason)) => debug!(%url, %reason, "query about an unknown node failed"),
            Err(_) => debug!(%url, "query about an unknown node timed out"),
        }
    }
    shared.is_querying_members.set(false);
}

/// The members, as the member at this URL knows them.
async fn members_according_to(shared: &Shared, url: &str) -> Result<Vec<Member>, String> {
    // That member knows this node by the URLs in the log.
    let me = shared.member_list.member(shared.me.id).map_or_else(|| shared.me.peer_urls.clone(), |me| me.peer_urls);
    let request =
        JoinRequest { incarnation: shared.own.incarnation, peer_urls: me, cluster_version: ClusterVersion::LATEST };
    let (_, body) = socket::exchange(&shared.certificates, url, |out| request.encode(out)).await?;
    match JoinResponse::decode(body).map_err(|error| error.to_string())? {
        JoinResponse::Welcome(joined)
            if (joined.cluster, joined.node) == (shared.member_list.cluster(), shared.me.id) =>
        {
            Ok(joined.members)
        }
        JoinResponse::Welcome(joined) => Err(format!("the peer identifies this node as member {:x}", joined.node.0)),
        JoinResponse::Refused(reason) => Err(reason),
    }
}

/// Returns the reason for refusing a handshake, if any.
fn check_hello(shared: &Shared, hello: &Hello) -> Option<String> {
    let cluster = shared.member_list.cluster();
    if hello.cluster != cluster {
        return Some(format!(
            "cluster ID mismatch: this node belongs to cluster {:x}, the peer to {:x}; one of them runs on the data \
             directory of another cluster, or was first started with another --initial-cluster or token, or with \
             another --replication-factor, or only one of them with --partitions auto",
            cluster.0, hello.cluster.0
        ));
    }
    if hello.to != shared.me.id {
        return Some(format!("this is member {:x}, not {:x}; check --initial-cluster", shared.me.id.0, hello.to.0));
    }
    if hello.protocol != shared.own.protocol {
        let name = |id| Protocol::from_id(id).map_or_else(|| format!("number {id}"), |protocol| protocol.to_string());
        return Some(format!(
            "consensus protocol mismatch: this node runs {}, the peer {}; start all members with the same --consensus",
            name(shared.own.protocol),
            name(hello.protocol)
        ));
    }
    if hello.partitioning != shared.own.partitioning {
        let text = |agreement: &Option<String>| {
            let agreement = agreement.as_deref().unwrap_or("1");
            agreement.parse::<Partitioning>().map_or_else(|_| agreement.to_owned(), |has| has.describe())
        };
        if text(&hello.partitioning) == text(&shared.own.partitioning) {
            return Some(format!(
                "different partitions: those of {} and {} begin at different revisions, so they were not restored \
                 from the same snapshot with the same --bump-revision: restore the wrong one again",
                shared.me.name, hello.name
            ));
        }
        return Some(format!(
            "different partitions: {} has {}, {} has {}; all members of a new cluster need the same --partitions and \
             --partition-rule: restart the misconfigured member with an empty data directory",
            shared.me.name,
            text(&shared.own.partitioning),
            hello.name,
            text(&hello.partitioning),
        ));
    }
    if hello.node == shared.me.id || is_unknown(shared, hello.node) {
        return Some(format!("{:x} is not another member of this cluster", hello.node.0));
    }
    None
}

/// Responds to a join request with the node's member ID or a refusal.
pub(crate) async fn respond_to_join(
    shared: &Shared,
    mut stream: Socket,
    address: SocketAddr,
    body: bytes::Bytes,
) -> String {
    let response = match JoinRequest::decode(body) {
        Ok(request) => {
            let member = find_by_url(shared, &request.peer_urls).await;
            admit(shared, &request, member)
        }
        Err(error) => return error.to_string(),
    };
    let ended = match &response {
        JoinResponse::Welcome(joined) => format!("it may join as member {:x}", joined.node.0),
        JoinResponse::Refused(reason) => {
            warn!(%address, %reason, "join request refused");
            reason.clone()
        }
    };
    socket::send_frame(&mut stream, |out| response.encode(out)).await.map_or_else(|error| error, |()| ended)
}

/// Finds the member with one of these URLs. A host name matches the IP addresses that it resolves to.
async fn find_by_url(shared: &Shared, urls: &[String]) -> Option<Member> {
    let members = shared.member_list.members();
    if let Some(member) = members.iter().find(|member| peer_url::overlap(&member.peer_urls, urls)) {
        return Some(member.clone());
    }
    let wanted = lookups::resolve(&urls[..urls.len().min(LOOKUPS_MAX)], QUERY_TIMEOUT);
    let known = join_all(members.iter().map(|member| lookups::resolve(&member.peer_urls, QUERY_TIMEOUT)));
    let (wanted, known) = tokio::join!(wanted, known);
    let index = known.iter().position(|known| peer_url::overlap(known, &wanted) || peer_url::overlap(known, urls))?;
    members.get(index).cloned()
}

fn admit(shared: &Shared, request: &JoinRequest, member: Option<Member>) -> JoinResponse {
    if let Err(reason) = shared.member_list.check_version_of_joiner(request.cluster_version) {
        return JoinResponse::Refused(reason);
    }
    let urls = request.peer_urls.join(",");
    let Some(member) = member else {
        let reason = format!(
            "no member of this cluster has the peer URL {urls}: first add it with \
             `sinew member add NAME --peer-urls={urls}`"
        );
        let known: Vec<_> = shared.member_list.members().into_iter().flat_map(|member| member.peer_urls).collect();
        return JoinResponse::Refused(lookups::explain(reason, &known));
    };
    // Every member that votes has had the data: a learner gets its vote only after that.
    let topology = shared.topology.get();
    let record = topology.nodes.get(&member.id);
    let is_lost = match shared.noted.borrow().get(&member.id).copied().or(record.and_then(|node| node.incarnation)) {
        Some(known) => known != request.incarnation,
        None => {
            record.is_some_and(|node| node.has_started) || shared.node_status.look(|status| votes(status, member.id))
        }
    };
    if member.id == shared.me.id || is_lost {
        return JoinResponse::Refused(lost_data(shared, member.id, &member.name));
    }
    let managed = topology.is_managed.then(|| {
        let membership = shared.node_status.meta_membership();
        let voters = membership.all_voters().filter_map(|replica| membership.nodes.get(&replica).copied()).collect();
        Managed { topology: Topology::clone(&topology), voters }
    });
    JoinResponse::Welcome(Box::new(Joined {
        cluster: shared.member_list.cluster(),
        node: member.id,
        protocol: shared.own.protocol,
        members: shared.member_list.members(),
        partitioning: shared.own.partitioning.clone(),
        managed,
    }))
}

/// Checks that the peer still has the data it had when it was first met. A new peer is recorded on disk first.
pub(crate) async fn check_incarnation(shared: &Shared, hello: &Hello) -> Result<(), Refusal> {
    if note_incarnation(shared, hello.node, hello.incarnation).await.map_err(Refusal::Unknown)? == hello.incarnation {
        return Ok(());
    }
    Err(Refusal::MustStop(lost_data(shared, hello.node, &hello.name)))
}

/// Durably records a member's incarnation if it has none, and returns the recorded one.
pub(super) async fn note_incarnation(shared: &Shared, node: NodeId, incarnation: u64) -> Result<u64, String> {
    if let Some(noted) = shared.noted.borrow().get(&node) {
        return Ok(*noted);
    }
    // Off this thread, which never waits for the disk; once per member.
    let known = Arc::clone(&shared.known);
    let note = move || known.lock().note(node, incarnation);
    let noted = tokio::task::spawn_blocking(note).await.map_err(|error| error.to_string())?;
    let noted = noted.map_err(|fault| format!("cannot record the member: {fault}"))?;
    shared.noted.borrow_mut().insert(node, noted);
    Ok(noted)
}

/// Compares the peer's list of starts with the recorded one, and durably records the latest. Returns a start that the
/// peer does not know, if any: then it runs on a stale copy of its data.
pub(crate) async fn compare_starts(
    shared: &Shared,
    node: NodeId,
    latest: LatestStarts,
) -> Result<Option<Start>, String> {
    // Off this thread, which never waits for the disk; once per connection.
    let starts = Arc::clone(&shared.starts);
    let meet = move || starts.lock().meet(node, &latest);
    let met = tokio::task::spawn_blocking(meet).await.map_err(|error| error.to_string())?;
    met.map_err(|fault| format!("cannot record the peer's latest start: {fault}"))
}

/// Refuses a peer that runs on a stale copy of its data.
pub(super) async fn check_starts(shared: &Shared, node: NodeId, latest: LatestStarts) -> Result<(), Refusal> {
    let unknown = compare_starts(shared, node, latest).await.map_err(Refusal::Unknown)?;
    unknown.map_or(Ok(()), |_| Err(Refusal::Unknown(STALE_DATA.to_owned())))
}

/// Member `reported_by` reports an earlier start of this member. If this node does not know that start, its data is a
/// stale copy: it stops, and refuses to start from that copy again.
pub(crate) async fn stop_if_stale(shared: &Shared, reported_by: &str, start_id: u64) {
    let starts = Arc::clone(&shared.starts);
    let note = move || {
        let mut starts = starts.lock();
        let is_outdated = starts.lacks(start_id)?;
        Ok(is_outdated.then(|| starts.place()))
    };
    let fault = match tokio::task::spawn_blocking(note).await {
        Ok(Ok(Some(place))) => starts::outdated(&place, shared.me.id),
        // The start is known: the peer got an older list after a newer one, on another connection.
        Ok(Ok(None)) => return,
        Ok(Err(fault)) => fault,
        Err(error) => Fault::Refused(error.to_string()),
    };
    warn!(by = %reported_by, "a peer refused this node: its data is an old copy");
    shared.failure.fail("peer", fault);
}

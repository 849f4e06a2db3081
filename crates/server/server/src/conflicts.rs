//! Compares this node's identity and listeners with what running nodes report, before it takes part in any cluster.
//!
//! Invariant: a member that has its data starts even if no other node responds.

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use member::config::{Config, PortKind};
use member::peer::survey::{self, Request, Response};
use member::peer::{lookups, preflight};
use member::shared::certificates::Certificates;
use member::shared::member_list::{Member, MemberList};
use member::startup::{StartError, block_on};
use storage::{DataDir, Identity, KnownPeers};

/// Refuses a data directory of another cluster than that of `--join`, where the node would acknowledge writes that the
/// intended cluster never has. If one address leads to the directory's cluster, the others are only out of date.
pub(crate) fn refuse_other_cluster(
    config: &Config,
    certificates: &Certificates,
    identity: &Identity,
) -> Result<(), StartError> {
    // With `auto`, the addresses come from `--initial-cluster`, which a member with data ignores.
    if config.join.is_empty() || config.initial_cluster_state.is_auto() {
        return Ok(());
    }
    let request = &request_of(identity);
    let other = block_on(async {
        let query = |urls| async move {
            lookups::wait(urls).await;
            (urls, survey::query(certificates, urls, request).await)
        };
        let mut responses: FuturesUnordered<_> = config.join.chunks(1).map(query).collect();
        let mut other = None;
        while let Some((urls, response)) = responses.next().await {
            match response {
                Ok(Response::Member { cluster, .. }) if cluster == identity.cluster => return None,
                Ok(Response::Member { cluster, .. }) => other = Some((urls.join(","), cluster)),
                Ok(Response::Empty { .. }) | Err(_) => {}
            }
        }
        other
    })?;
    let Some((url, cluster)) = other else { return Ok(()) };
    Err(StartError::Config(format!(
        "data directory {} belongs to cluster {:x}, but --join names {url}, a member of cluster {:x}: to join that \
         cluster, start with an empty data directory; to continue with this data, correct or omit --join",
        config.data_dir.display(),
        identity.cluster.0,
        cluster.0
    )))
}

/// Refuses to restart a joined node whose default client port needs no certificate, while a member at `--join` requires
/// one. The members may have begun to require it after the node joined.
pub(crate) fn refuse_open_client_port(config: &Config, certificates: &Certificates) -> Result<(), StartError> {
    if config.initial_cluster_state.is_auto() || !config.default_listeners.contains(&PortKind::Client) {
        return Ok(());
    }
    let responses = block_on(join_all(config.join.iter().map(|url| preflight::fetch_description(certificates, url))))?;
    for (url, response) in config.join.iter().zip(responses) {
        let Ok(description) = response else { continue };
        description.check_client_certificates(config).map_err(|reason| {
            StartError::Config(format!("the member at {url} requires certificates from clients, and {reason}"))
        })?;
    }
    Ok(())
}

/// Refuses to start an added member whose default listeners are less protected than those of the others. At least one
/// of `members` must respond.
pub(crate) fn refuse_weaker_listeners(
    config: &Config,
    certificates: &Certificates,
    members: &[&Member],
) -> Result<(), StartError> {
    if config.default_listeners.is_empty() {
        return Ok(());
    }
    let refuse = |text| StartError::Config(format!("cannot join the cluster {text}"));
    let mut failure = String::from("because it has no other member");
    for url in members.iter().flat_map(|member| &member.peer_urls) {
        match block_on(preflight::fetch_description(certificates, url))? {
            Ok(description) => {
                let checked = description.check_listeners(config, url);
                return checked.map_err(|reason| refuse(format!("at {url}: {reason}")));
            }
            Err(reason) => failure = format!("at {url}: {reason}; start this node again once a member responds"),
        }
    }
    Err(refuse(failure))
}

/// Refuses a copy of the data directory while its original responds at the member's registered address. The others
/// would take the copy for a restart, and the original for an old copy. This node must not listen for peers yet.
pub(crate) fn refuse_clone(
    config: &Config,
    certificates: &Certificates,
    member_list: &MemberList,
    data: &DataDir,
) -> Result<(), StartError> {
    let identity = data.identity();
    let Some(Member { id, peer_urls, .. }) = member_list.member(identity.node) else { return Ok(()) };
    // The copy of a member that has never had a peer is a cluster of its own.
    if KnownPeers::open(data.disk())?.noted().is_empty()
        || block_on(survey::verify_address(certificates, &peer_urls, identity.incarnation))?.is_err()
    {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "data directory {} is a copy of that of member {:x} ({}), which is running at {}: to add a node, start it with \
         an empty data directory; to move the member, stop it before you copy its directory",
        config.data_dir.display(),
        id.0,
        identity.name,
        peer_urls.join(",")
    )))
}

/// Refuses to found a cluster as a member that the other founders have met or removed. They would reject the node
/// anyway, but only after it has created a data directory, which would obstruct its replacement.
pub(crate) fn refuse_former_founder(certificates: &Certificates, member_list: &MemberList) -> Result<(), StartError> {
    let (me, members) = (member_list.me().id, member_list.members());
    let others = members.iter().filter(|member| member.id != me);
    let objections = block_on(join_all(others.map(|other| preflight::objection(certificates, member_list, other))))?;
    objections.into_iter().flatten().next().map_or(Ok(()), |objection| Err(StartError::Config(objection)))
}

fn request_of(identity: &Identity) -> Request {
    Request { incarnation: identity.incarnation, node: identity.node, name: identity.name.clone() }
}

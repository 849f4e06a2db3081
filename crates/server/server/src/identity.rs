//! Determines which member this node is: from its data directory; without one, from the flags if the cluster is new, or
//! from the other members if it already runs.
//!
//! Invariant: a data directory that records its cluster needs no cluster flags, and outdated flags are harmless: the
//! member lists in operators' configuration files become stale with every membership change. Whether the other members
//! agree is checked when they connect: the handshake names the cluster, the member and the data directory.

use std::path::Path;
use std::sync::Arc;

use kernel::{Protocol, Recovered};
use member::clock::random;
use member::config::{ClusterState, Config, INITIAL_CLUSTER_TOKEN, TlsMode};
use member::peer::preflight::Description;
use member::peer::{enrolment, join};
use member::shared::certificates::Certificates;
use member::shared::member_list::{Founding, Member, MemberList, founders};
use member::shared::peer_url;
use member::startup::{StartError, has_grown, parse_partitioning};
use placement::{Factor, Partitioning, Topology};
use storage::disk::SyncMode;
use storage::{DataDir, FirstMembers, Identity, KnownPeers, OsDisk};
use tracing::{info, warn};

use crate::conflicts;

/// Which member this node is, and of which cluster.
pub(crate) struct MemberIdentity {
    pub(crate) member_list: Arc<MemberList>,
    /// The random number of the data directory, which may not exist yet.
    pub(crate) incarnation: u64,
    /// The consensus protocol of the cluster it joins.
    pub(crate) protocol: Option<Protocol>,
    /// How the cluster's keys are partitioned.
    pub(crate) partitioning: Partitioning,
    /// The topology from the join response, if this node is joining a managed cluster.
    pub(crate) topology: Option<Topology>,
    /// The initial members, if the data directory does not name them yet.
    pub(crate) unwritten: Option<FirstMembers>,
}

/// Whether there is a data directory that records its cluster and its member. Then `--initial-cluster` and similar
/// flags are not needed any more.
#[must_use]
pub fn knows_its_cluster(data_dir: &Path) -> bool {
    // A directory that cannot be read must be reported as such, and not as missing flags.
    !matches!(DataDir::identity_of(data_dir), Ok(None))
}

/// The first peer URL with which this member was created, if there is a data directory that records it.
///
/// # Errors
/// The data directory cannot be read.
pub fn first_peer_url(data_dir: &Path) -> Result<Option<String>, StartError> {
    let Some(identity) = DataDir::identity_of(data_dir)? else { return Ok(None) };
    let first = FirstMembers::read(&OsDisk::new(data_dir, SyncMode::Durable))?.unwrap_or_default();
    let me = first.members.into_iter().find(|member| member.id == identity.node);
    Ok(me.and_then(|me| me.peer_urls.into_iter().next()))
}

/// Determines which member this node is.
pub(crate) fn identify(config: &Arc<Config>, certificates: &Arc<Certificates>) -> Result<MemberIdentity, StartError> {
    if let Some(identity) = DataDir::identity_of(&config.data_dir)? {
        conflicts::refuse_other_cluster(config, certificates, &identity)?;
        conflicts::refuse_open_client_port(config, certificates)?;
        return identify_from_data_dir(config, &identity);
    }
    // This comes first, because the peers of a directory of etcd would only time out.
    DataDir::check_usable(&config.data_dir)?;
    if !config.join.is_empty() {
        let incarnation = DataDir::reserve_incarnation(&config.data_dir, random())?;
        let joined = enrolment::enrol(config, certificates, incarnation, check_flags)?;
        return identify_from_cluster(config, incarnation, joined);
    }
    let incarnation = match config.initial_cluster_state {
        // The other founding members derive the cluster ID from the incarnation that this node has reported.
        ClusterState::Auto { .. } => DataDir::reserve_incarnation(&config.data_dir, random())?,
        ClusterState::New | ClusterState::Existing => random(),
    };
    if config.initial_cluster_state == ClusterState::Existing {
        let joined = join::request_admission(config, certificates, incarnation).map_err(StartError::Config)?;
        let others: Vec<_> = joined.members.iter().filter(|member| member.id != joined.node).collect();
        conflicts::refuse_weaker_listeners(config, certificates, &others)?;
        return identify_from_cluster(config, incarnation, joined);
    }
    let member_list = MemberList::founding(config).map_err(StartError::Config)?;
    conflicts::refuse_former_founder(certificates, &member_list)?;
    let token = Some(config.initial_cluster_token.clone());
    Ok(MemberIdentity {
        unwritten: Some(FirstMembers { token, members: member_list.records() }),
        member_list: Arc::new(member_list),
        incarnation,
        protocol: None,
        partitioning: config.partitioning.clone().unwrap_or_default(),
        topology: None,
    })
}

/// Identifies a new node by the response of its cluster.
fn identify_from_cluster(
    config: &Config,
    incarnation: u64,
    joined: join::Joined,
) -> Result<MemberIdentity, StartError> {
    info!(id = %format_args!("{:x}", joined.node.0), "joining the cluster");
    let member_list = MemberList::known(config, joined.cluster, joined.node, joined.members, false);
    let partitioning = parse_partitioning(joined.partitioning.as_deref()).map_err(StartError::Config)?;
    let topology = joined.managed.map(|managed| managed.topology);
    // A refusal must come before the data directory is created.
    let description = Description {
        protocol: joined.protocol.into(),
        partitioning: joined.partitioning,
        has_grown: topology.as_ref().is_some_and(has_grown),
        ..Description::default()
    };
    check_flags(config, &description).map_err(StartError::Config)?;
    Ok(MemberIdentity {
        unwritten: Some(FirstMembers { token: None, members: member_list.records() }),
        member_list: Arc::new(member_list),
        incarnation,
        protocol: Protocol::from_id(joined.protocol),
        partitioning,
        topology,
    })
}

/// Rejects the flags of a new node that contradict its cluster.
fn check_flags(config: &Config, cluster: &Description) -> Result<(), String> {
    let protocol = u8::try_from(cluster.protocol).ok().and_then(Protocol::from_id);
    if let Some((wanted, theirs)) = config.consensus.zip(protocol).filter(|(wanted, theirs)| wanted != theirs) {
        return Err(format!("--consensus {wanted} was given, but the cluster to join runs {theirs}: omit the flag"));
    }
    cluster.check_disk(&config.data_dir)?;
    if cluster.has_grown {
        return Ok(());
    }
    refuse_other_partitions(config, &parse_partitioning(cluster.partitioning.as_deref())?)
}

/// Checks the partition flags. Once a cluster grows, they can describe any of its stages, even one that this member
/// has missed, and must not keep it from starting.
pub(crate) fn compare_partitions(
    config: &Config,
    founded: &Partitioning,
    topology: &Topology,
) -> Result<(), StartError> {
    if !has_grown(topology) {
        return refuse_other_partitions(config, founded).map_err(StartError::Config);
    }
    if config.partitioning.is_some() {
        info!("--partitions and --partition-rule are ignored: the cluster has grown; see `sinew partition list`");
    }
    Ok(())
}

/// Rejects partition flags that contradict the cluster's partitioning.
fn refuse_other_partitions(config: &Config, actual: &Partitioning) -> Result<(), String> {
    // `--partitions` alone does not specify rules, which a restored cluster may have from its snapshot.
    let names_count_only = |configured: &Partitioning| {
        configured.map.founding_count() == actual.map.founding_count() && configured.map.rules().count() == 0
    };
    match config
        .partitioning
        .as_ref()
        .filter(|configured| configured.map != actual.map && !names_count_only(configured))
    {
        None => Ok(()),
        Some(configured) => Err(format!(
            "--partitions and --partition-rule specify {}, but the cluster was created with {}: omit both flags; rules \
             that were added later are kept. If the cluster was just restored from a snapshot, restore it again with \
             these flags instead",
            configured.describe(),
            actual.describe()
        )),
    }
}

/// Identifies the node by its data directory. An older directory has no list of the initial members; the flags may
/// supply it.
fn identify_from_data_dir(config: &Config, identity: &Identity) -> Result<MemberIdentity, StartError> {
    let disk = Arc::new(OsDisk::new(&config.data_dir, SyncMode::Durable));
    let written = FirstMembers::read(&*disk)?;
    let unwritten = if written.is_some() { None } else { founded_by(config, identity) };
    let first = written.or_else(|| unwritten.clone());
    let (members, is_founder) = match first {
        Some(FirstMembers { token, members }) => {
            refuse_other_token(config, token.as_deref())?;
            (members.into_iter().map(Member::from).collect(), token.is_some())
        }
        None => {
            let peers = KnownPeers::open(disk)?;
            let is_known = |member: &Member| member.id == identity.node || peers.noted().contains_key(&member.id);
            let listed = founders(&config.initial_cluster, &config.initial_cluster_token, Founding::default());
            (listed.map_or_default(|(_, members)| members.into_iter().filter(is_known).collect()), false)
        }
    };
    let member_list = Arc::new(MemberList::known(config, identity.cluster, identity.node, members, is_founder));
    let partitioning = parse_partitioning(identity.partitioning.as_deref()).map_err(StartError::Config)?;
    Ok(MemberIdentity {
        member_list,
        incarnation: identity.incarnation,
        protocol: None,
        partitioning,
        topology: None,
        unwritten,
    })
}

/// The initial members according to the flags, if the cluster of this directory was founded with exactly these.
fn founded_by(config: &Config, identity: &Identity) -> Option<FirstMembers> {
    [&*config.initial_cluster_token, INITIAL_CLUSTER_TOKEN].into_iter().find_map(|token| {
        let (cluster, members) = founders(&config.initial_cluster, token, Founding::default()).ok()?;
        let matches = cluster == identity.cluster && members.iter().any(|member| member.id == identity.node);
        let members = members.into_iter().map(Member::into).collect();
        matches.then(|| FirstMembers { token: Some(token.to_owned()), members })
    })
}

/// Refuses a cluster token that was given and is not that of the directory's cluster.
fn refuse_other_token(config: &Config, founded_with: Option<&str>) -> Result<(), StartError> {
    let given = &*config.initial_cluster_token;
    let is_configured = given != INITIAL_CLUSTER_TOKEN && config.initial_cluster_state == ClusterState::New;
    match founded_with.filter(|token| is_configured && *token != given) {
        None => Ok(()),
        Some(token) => Err(StartError::Config(format!(
            "data directory {} belongs to a cluster that was created with --initial-cluster-token {token}, but this \
             node was started with {given}: if this is the right directory, omit the flag; otherwise, specify the \
             right one with --data-dir",
            config.data_dir.display()
        ))),
    }
}

/// Requests the addresses of the other members if neither data directory nor log has them, because the node stopped
/// right after it had joined. A directory with a list of the initial members always has them.
pub(crate) fn find_others(
    config: &Config,
    certificates: &Certificates,
    member: &MemberIdentity,
    recovered: &Recovered,
) -> Result<(), StartError> {
    let (member_list, membership) = (&member.member_list, &recovered.mark.membership);
    let unknown: Vec<_> = membership.nodes.values().filter(|node| !member_list.contains(**node)).collect();
    if !unknown.is_empty() {
        warn!(members = ?unknown, "no peer URLs are stored for these members: list them in --initial-cluster");
    }
    let has_addresses = member_list.is_founder() || member_list.members().len() > 1;
    if has_addresses || recovered.last.0 > 0 || !membership.nodes.is_empty() {
        return Ok(());
    }
    let joined = join::request_admission(config, certificates, member.incarnation).map_err(StartError::Config)?;
    member_list.meet(joined.members);
    Ok(())
}

/// Logs that `--replication-factor` has no effect, if the cluster has another one. The flag only founds a cluster.
pub(crate) fn compare_factor(config: &Config, topology: &Topology) {
    let actual = topology.factor.unwrap_or(Factor::All);
    if let Some(given) = config.replication_factor.filter(|given| *given != actual) {
        warn!(
            "--replication-factor {given} is ignored: the cluster's factor is {actual}; to change it, run: sinew node \
             set --replication-factor {given}"
        );
    }
}

/// Compares the flags with the data directory, and refuses those of another member: the directory may be a copy. Two
/// nodes that act as one member would violate the consensus protocol's guarantees, and no other member can distinguish
/// a copy from its original.
pub(crate) fn compare(config: &Config, member_list: &MemberList, identity: &Identity) -> Result<(), StartError> {
    let (me, configured) = (identity.node, &config.initial_advertise_peer_urls);
    let members = member_list.members();
    let matches_flags = |member: &&Member| {
        let matches_name = member.name.is_empty() || member.name == config.name;
        member.id != me && matches_name && peer_url::overlap(&member.peer_urls, configured)
    };
    if let Some(other) = members.iter().find(matches_flags).filter(|_| identity.name != config.name) {
        return Err(StartError::Config(format!(
            "data directory {} belongs to member {:x} ({}), but the flags are those of member {:x} ({}): every member \
             needs its own directory; specify it with --data-dir, and never copy one to another member",
            config.data_dir.display(),
            me.0,
            identity.name,
            other.id.0,
            config.name
        )));
    }
    let listed = peer_url::places(config.initial_cluster.iter().flat_map(|member| &member.peer_urls));
    if config.join.is_empty() && listed != peer_url::places(members.iter().flat_map(|member| &member.peer_urls)) {
        info!("--initial-cluster is ignored: it differs from the member list in the data directory");
    }
    let known = members.iter().find(|member| member.id == me).map(|member| &member.peer_urls);
    if let Some(known) = known
        .filter(|known| members.len() > 1 && !configured.is_empty() && !peer_url::same_peer_urls(known, configured))
    {
        let is_secure = |urls: &[String]| peer_url::places(urls).iter().any(peer_url::PeerUrl::is_secure);
        let listens_with_tls = config.listen_peer.iter().all(|listen| listen.tls_mode == TlsMode::Tls);
        // The member was changed to TLS and the flag was not: announcing the flag's URL would make it unreachable.
        let is_flag_outdated = listens_with_tls && is_secure(known) && !is_secure(configured);
        let (known, configured) = (known.join(","), configured.join(","));
        if is_flag_outdated {
            warn!(
                "this member is registered at {known}, but its flags still specify {configured}; use {known} in \
                 --initial-advertise-peer-urls and in --initial-cluster"
            );
        } else {
            warn!(
                "this member is registered at {known}, not at {configured} as its flags specify; if it has moved, run: \
                 sinew member update {:x} --peer-urls={configured}",
                me.0
            );
        }
    }
    Ok(())
}

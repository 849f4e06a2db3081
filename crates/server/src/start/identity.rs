//! Finds out which member this node is: from its data directory; without one, from the flags if the cluster is new, or
//! from the other members if it already runs.
//!
//! Invariant: a data directory that knows its cluster needs no flags about the cluster, and outdated ones do no harm:
//! the lists that operators keep in their files grow old with every change of the members. Whether the other members
//! agree shows when they connect: greetings name cluster, member and data directory.

use std::path::Path;
use std::sync::Arc;

use kernel::{Protocol, Recovered};
use placement::{BadPartitioning, Partitioning};
use storage::disk::SyncMode;
use storage::{DataDir, FirstMembers, Identity, KnownPeers, OsDisk};
use tracing::{info, warn};

use crate::clock::random;
use crate::config::{ClusterState, Config, INITIAL_CLUSTER_TOKEN, TlsMode};
use crate::peer::join;
use crate::shared::certificates::Certificates;
use crate::shared::member_list::{Member, MemberList, founders};
use crate::shared::peer_url;
use crate::start::StartError;

/// Which member this node is, and of which cluster.
pub(crate) struct MemberIdentity {
    pub(crate) member_list: Arc<MemberList>,
    /// The random number of the data directory, which may have yet to be made.
    pub(crate) incarnation: u64,
    /// The consensus protocol of the cluster it joins.
    pub(crate) protocol: Option<Protocol>,
    /// How the keys of the cluster are spread.
    pub(crate) partitioning: Partitioning,
    /// The first members, if the data directory does not name them yet.
    pub(crate) unwritten: Option<FirstMembers>,
}

/// Whether there is a data directory that knows its cluster and its member. Then `--initial-cluster` and similar flags
/// are not needed any more.
#[must_use]
pub fn knows_its_cluster(data_dir: &Path) -> bool {
    // A directory that cannot be read must be reported as such, and not as missing flags.
    !matches!(DataDir::identity_of(data_dir), Ok(None))
}

/// Finds out which member this node is.
pub(crate) fn identify(config: &Config, certificates: &Certificates) -> Result<MemberIdentity, StartError> {
    if let Some(identity) = DataDir::identity_of(&config.data_dir)? {
        return remember(config, &identity);
    }
    let incarnation = random();
    let (member_list, token, protocol, partitioning) = match config.initial_cluster_state {
        ClusterState::New => {
            let member_list = MemberList::founding(config).map_err(StartError::Config)?;
            let partitioning = config.partitioning.clone().unwrap_or_default();
            (member_list, Some(config.initial_cluster_token.clone()), None, partitioning)
        }
        ClusterState::Existing => {
            let joined = join::ask(config, certificates, incarnation).map_err(StartError::Config)?;
            info!(id = %format_args!("{:x}", joined.node.0), "joining the cluster");
            let member_list = MemberList::known(config, joined.cluster, joined.node, joined.members, false);
            let partitioning = understood(joined.partitioning.as_deref()).map_err(StartError::Config)?;
            refuse_other_partitions(config, &partitioning)?;
            (member_list, None, Protocol::from_id(joined.protocol), partitioning)
        }
    };
    let unwritten = Some(FirstMembers { token, members: member_list.records() });
    Ok(MemberIdentity { member_list: Arc::new(member_list), incarnation, protocol, partitioning, unwritten })
}

/// Parses the partitioning from another member or from the data directory; `None` is the default.
pub(super) fn understood(agreement: Option<&str>) -> Result<Partitioning, String> {
    agreement
        .map_or(Ok(Partitioning::default()), |text| text.parse().map_err(|error: BadPartitioning| error.to_string()))
}

/// Refuses flags about partitions that were given, and say something else than the cluster has.
fn refuse_other_partitions(config: &Config, has: &Partitioning) -> Result<(), StartError> {
    // `--partitions` alone says nothing about rules, which a restored cluster may have from its snapshot.
    let names_count_only = |told: &Partitioning| told.map.count() == has.map.count() && told.map.rules().count() == 0;
    match config.partitioning.as_ref().filter(|told| told.map != has.map && !names_count_only(told)) {
        None => Ok(()),
        Some(told) => Err(StartError::Config(format!(
            "--partitions and --partition-rule say {}, but the cluster was made with {}: leave both out; rules that were \
             added later stay. If it was just restored from a snapshot, restore it again with these flags instead",
            told.describe(),
            has.describe()
        ))),
    }
}

/// Identifies the node by its data directory. An older directory has no list of the first members; the flags may supply
/// it.
fn remember(config: &Config, identity: &Identity) -> Result<MemberIdentity, StartError> {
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
            let met = KnownPeers::open(disk)?;
            let is_met = |member: &Member| member.id == identity.node || met.noted().contains_key(&member.id);
            let listed = founders(&config.initial_cluster, &config.initial_cluster_token);
            (listed.map(|(_, members)| members.into_iter().filter(is_met).collect()).unwrap_or_default(), false)
        }
    };
    let member_list = Arc::new(MemberList::known(config, identity.cluster, identity.node, members, is_founder));
    let partitioning = understood(identity.partitioning.as_deref()).map_err(StartError::Config)?;
    refuse_other_partitions(config, &partitioning)?;
    Ok(MemberIdentity { member_list, incarnation: identity.incarnation, protocol: None, partitioning, unwritten })
}

/// The first members according to the flags, if the cluster of this directory was founded with exactly these.
fn founded_by(config: &Config, identity: &Identity) -> Option<FirstMembers> {
    [&*config.initial_cluster_token, INITIAL_CLUSTER_TOKEN].into_iter().find_map(|token| {
        let (cluster, members) = founders(&config.initial_cluster, token).ok()?;
        let is_it = cluster == identity.cluster && members.iter().any(|member| member.id == identity.node);
        let members = members.into_iter().map(Member::into).collect();
        is_it.then(|| FirstMembers { token: Some(token.to_owned()), members })
    })
}

/// Refuses a cluster token that was given and is not that of the directory's cluster.
fn refuse_other_token(config: &Config, founded_with: Option<&str>) -> Result<(), StartError> {
    let given = &*config.initial_cluster_token;
    let is_told = given != INITIAL_CLUSTER_TOKEN && config.initial_cluster_state == ClusterState::New;
    match founded_with.filter(|token| is_told && *token != given) {
        None => Ok(()),
        Some(token) => Err(StartError::Config(format!(
            "data directory {} belongs to a cluster that was founded with --initial-cluster-token {token}, but this node \
             is started with {given}: if this is the right directory, leave the flag out; if not, name the right one \
             with --data-dir",
            config.data_dir.display()
        ))),
    }
}

/// Asks for the addresses of the other members if neither data directory nor log has them, because the node stopped
/// right after it had joined. A directory with a list of the first members always has them.
pub(crate) fn find_others(
    config: &Config,
    certificates: &Certificates,
    member: &MemberIdentity,
    recovered: &Recovered,
) -> Result<(), StartError> {
    let (member_list, membership) = (&member.member_list, &recovered.mark.membership);
    let unknown: Vec<_> = membership.nodes.values().filter(|node| !member_list.contains(**node)).collect();
    if !unknown.is_empty() {
        warn!(members = ?unknown, "the data does not say where these members listen: name them in --initial-cluster");
    }
    let is_told = member_list.is_founder() || member_list.members().len() > 1;
    if is_told || recovered.last.0 > 0 || !membership.nodes.is_empty() {
        return Ok(());
    }
    let joined = join::ask(config, certificates, member.incarnation).map_err(StartError::Config)?;
    member_list.meet(joined.members);
    Ok(())
}

/// Compares the flags with what the data directory knows, and refuses those of another member: the directory may be a
/// copy. Two nodes that act as one member would break every promise, and no other member can tell a copy from its
/// original.
pub(crate) fn compare(config: &Config, member_list: &MemberList, identity: &Identity) -> Result<(), StartError> {
    let (me, told) = (identity.node, &config.initial_advertise_peer_urls);
    let members = member_list.members();
    let is_meant = |member: &&Member| {
        let is_called = member.name.is_empty() || member.name == config.name;
        member.id != me && is_called && peer_url::overlap(&member.peer_urls, told)
    };
    if let Some(other) = members.iter().find(is_meant).filter(|_| identity.name != config.name) {
        return Err(StartError::Config(format!(
            "data directory {} belongs to member {:x} ({}), but the flags are those of member {:x} ({}): every member \
             needs a directory of its own, name it with --data-dir; never copy one to another member",
            config.data_dir.display(),
            me.0,
            identity.name,
            other.id.0,
            config.name
        )));
    }
    let listed = peer_url::places(config.initial_cluster.iter().flat_map(|member| &member.peer_urls));
    if listed != peer_url::places(members.iter().flat_map(|member| &member.peer_urls)) {
        info!("--initial-cluster is not used: the data directory knows the members, and it says otherwise");
    }
    let known = members.iter().find(|member| member.id == me).map(|member| &member.peer_urls);
    if let Some(known) =
        known.filter(|known| members.len() > 1 && !told.is_empty() && !peer_url::same_peer_urls(known, told))
    {
        let is_secure = |urls: &[String]| urls.iter().any(|url| url.starts_with("https://"));
        let listens_with_tls = config.listen_peer.iter().all(|listen| listen.tls_mode == TlsMode::Tls);
        // The member was changed to TLS and the flag was not: telling the others the flag's URL would cut it off.
        let is_flag_outdated = listens_with_tls && is_secure(known) && !is_secure(told);
        let (known, told) = (known.join(","), told.join(","));
        if is_flag_outdated {
            warn!(
                "the other members know this one at {known}, but its flags still say {told}; write {known} in \
                 --initial-advertise-peer-urls and in --initial-cluster"
            );
        } else {
            warn!(
                "the other members know this one at {known}, not at {told} as its flags say; if it has moved, tell \
                 them: sinew member update {:x} --peer-urls={told}",
                me.0
            );
        }
    }
    Ok(())
}

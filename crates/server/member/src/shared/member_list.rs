//! The members of the cluster and their addresses.
//!
//! As in etcd, the IDs of the founding members are derived from the initial cluster: every node computes the same IDs
//! from the same flags, so bootstrapping needs no coordinator. The cluster assigns the ID of a member that is added
//! later. Membership recorded in the log takes precedence over the flags.
//!
//! The list also has the cluster version, and with it the condition for serving: `MemberList::is_at_baseline`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use base::{ClusterId, ClusterVersion, NodeId};
use mvcc::MemberRecord;
use parking_lot::Mutex;
use placement::Factor;
use tokio::sync::Notify;

use crate::config::{Config, InitialMember};

/// One member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member ID.
    pub id: NodeId,
    /// Empty until a new member has connected and sent its name.
    pub name: String,
    /// The URLs at which other members reach it.
    pub peer_urls: Vec<String>,
    /// This learner becomes a voter as soon as it has caught up.
    pub promotes: bool,
}

impl From<MemberRecord> for Member {
    fn from(MemberRecord { id, name, peer_urls, promotes, .. }: MemberRecord) -> Self {
        Self { id, name, peer_urls, promotes }
    }
}

impl From<Member> for MemberRecord {
    fn from(Member { id, name, peer_urls, promotes }: Member) -> Self {
        Self { id, name, peer_urls, promotes, removed: false }
    }
}

/// What a member sends about itself in the handshake.
#[derive(Debug, Clone, Default)]
struct Advertised {
    name: String,
    client_urls: Vec<String>,
}

#[derive(Debug, Default)]
struct Members {
    members: BTreeMap<NodeId, Arc<Member>>,
    removed: BTreeSet<NodeId>,
    /// The members that peers reported and that the applied log does not mention yet.
    reported: BTreeSet<NodeId>,
    advertised: BTreeMap<NodeId, Advertised>,
    /// The highest cluster version that each member supports, according to its last announcement.
    supported: BTreeMap<NodeId, ClusterVersion>,
}

/// The members of the cluster, and what was learned of their client URLs.
#[derive(Debug)]
pub struct MemberList {
    cluster: ClusterId,
    me: Arc<Member>,
    /// This node took part in founding the cluster.
    is_founder: bool,
    /// The peer URLs of `--join`, at which this node can learn of members that it does not know.
    join_urls: Vec<String>,
    known: Mutex<Members>,
    /// Incremented whenever members change.
    version: AtomicU64,
    /// The current cluster version.
    cluster_version: AtomicU32,
    raised: Notify,
}

impl MemberList {
    /// The member list of a new cluster, as the flags describe it.
    pub fn founding(config: &Config) -> Result<Self, String> {
        let (cluster, members) =
            founders(&config.initial_cluster, &config.initial_cluster_token, Founding::of(config))?;
        let me = members.iter().find(|member| member.name == config.name);
        let me = me.ok_or_else(|| format!("--initial-cluster has no member named {:?}", config.name))?.id;
        Ok(Self::known(config, cluster, me, members, true))
    }

    /// The member list of a node that knows no members.
    #[cfg(test)]
    pub(crate) fn empty(cluster: ClusterId, id: NodeId) -> Self {
        let me = Arc::new(Member { id, name: String::new(), peer_urls: Vec::new(), promotes: false });
        Self {
            cluster,
            me,
            is_founder: false,
            join_urls: Vec::new(),
            known: Mutex::default(),
            version: AtomicU64::new(0),
            cluster_version: AtomicU32::new(ClusterVersion::default().0),
            raised: Notify::new(),
        }
    }

    /// The member list of a node that knows its own id. `members` are those it was told of; the node itself may be
    /// missing there.
    pub fn known(config: &Config, cluster: ClusterId, id: NodeId, members: Vec<Member>, is_founder: bool) -> Self {
        let mut members: BTreeMap<_, _> = members.into_iter().map(|member| (member.id, Arc::new(member))).collect();
        let (name, peer_urls) = (config.name.clone(), config.initial_advertise_peer_urls.clone());
        let from_config = || Arc::new(Member { id, name: name.clone(), peer_urls, promotes: false });
        let listed = members.entry(id).or_insert_with(from_config);
        let me = Arc::new(Member { name, ..Member::clone(listed) });
        Self::new(cluster, me, members, is_founder, config)
    }

    fn new(
        cluster: ClusterId,
        me: Arc<Member>,
        members: BTreeMap<NodeId, Arc<Member>>,
        is_founder: bool,
        config: &Config,
    ) -> Self {
        let mine = Advertised { name: me.name.clone(), client_urls: config.advertise_client_urls.clone() };
        let reported = if is_founder { BTreeSet::new() } else { members.keys().copied().collect() };
        let known = Members {
            members,
            removed: BTreeSet::new(),
            reported,
            advertised: BTreeMap::from([(me.id, mine)]),
            ..Members::default()
        };
        Self {
            cluster,
            me,
            is_founder,
            join_urls: config.join.clone(),
            known: Mutex::new(known),
            version: AtomicU64::new(0),
            cluster_version: AtomicU32::new(ClusterVersion::default().0),
            raised: Notify::new(),
        }
    }

    /// Takes over the members that the log has recorded. It has none until the members change for the first time.
    ///
    /// Reported members stay until the log mentions them: a node that replays an old log must not disconnect from the
    /// newer member that is sending it.
    pub fn load(&self, records: Vec<MemberRecord>) {
        if records.is_empty() {
            return;
        }
        let mut known = self.known.lock();
        let Members { members, removed, reported, advertised, supported } = &mut *known;
        reported.retain(|id| records.iter().all(|record| record.id != *id));
        members.retain(|id, _| reported.contains(id));
        removed.clear();
        for record in records {
            if record.removed {
                removed.insert(record.id);
            } else {
                members.insert(record.id, Arc::new(record.into()));
            }
        }
        advertised.retain(|id, _| *id == self.me.id || !removed.contains(id));
        supported.retain(|id, _| !removed.contains(id));
        drop(known);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Adds members that peers reported, before they appear in the log.
    pub fn meet(&self, members: Vec<Member>) {
        let mut known = self.known.lock();
        let others =
            members.into_iter().filter(|member| member.id != self.me.id && !known.removed.contains(&member.id));
        let others: Vec<_> = others.map(|member| (member.id, Arc::new(member))).collect();
        for (id, member) in others {
            if known.members.insert(id, member).is_none() {
                known.reported.insert(id);
            }
        }
        drop(known);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Records that the log has raised the cluster version.
    pub(crate) fn reached(&self, cluster_version: ClusterVersion) {
        self.cluster_version.fetch_max(cluster_version.0, Ordering::AcqRel);
        self.raised.notify_waiters();
    }

    /// The current cluster version.
    pub fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion(self.cluster_version.load(Ordering::Acquire))
    }

    /// Whether this member's replica of group 0 has reached [`ClusterVersion::BASELINE`]. Until then, the member starts
    /// no duty, and delays every request that needs the cluster. Other code can therefore rely on that version.
    pub(crate) fn is_at_baseline(&self) -> bool {
        meets_baseline(self.cluster_version())
    }

    /// Waits until [`Self::is_at_baseline`].
    pub(crate) async fn wait_for_baseline(&self) {
        loop {
            let raised = self.raised.notified();
            if self.is_at_baseline() {
                return;
            }
            raised.await;
        }
    }

    /// Records that a member has announced its support for a cluster version.
    pub(crate) fn record_support(&self, id: NodeId, supported: ClusterVersion) {
        self.known.lock().supported.insert(id, supported);
    }

    /// The highest cluster version that another member supports, if it has announced one since this member started.
    pub(crate) fn supported_by(&self, id: NodeId) -> Option<ClusterVersion> {
        self.known.lock().supported.get(&id).copied()
    }

    /// Refuses a node that supports only the cluster versions up to `supported`, if the cluster has a later one or
    /// if its release is too old to be a peer.
    pub(crate) fn check_version_of_joiner(&self, supported: ClusterVersion) -> Result<(), String> {
        match self.cluster_version() {
            cluster_version if supported < cluster_version => Err(format!(
                "the cluster version is {cluster_version}, but the joining node supports cluster versions only up to \
                 {supported}: start it with the release that the members run"
            )),
            _ if !meets_baseline(supported) => Err(format!(
                "the joining node runs Sinew {}, which cannot be a peer of {}: start it with the release that the \
                 members run",
                supported.release(),
                ClusterVersion::LATEST.release()
            )),
            _ => Ok(()),
        }
    }

    /// The peer URLs at which to ask about an unknown node: those of `--join`, then one of each other member.
    pub(crate) fn urls_to_query(&self) -> Vec<String> {
        let others = self.members().into_iter().filter(|member| member.id != self.me.id);
        let of_members = others.filter_map(|member| member.peer_urls.into_iter().next());
        self.join_urls.iter().cloned().chain(of_members.filter(|url| !self.join_urls.contains(url))).collect()
    }

    /// Changes whenever the members change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The ID of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// This member.
    pub fn me(&self) -> Arc<Member> {
        Arc::clone(&self.me)
    }

    /// Whether this member is one of those that founded the cluster.
    pub fn is_founder(&self) -> bool {
        self.is_founder
    }

    /// All members, with their names as far as those are known.
    pub fn members(&self) -> Vec<Member> {
        let known = self.known.lock();
        known.members.values().map(|member| known.named(member)).collect()
    }

    /// The number of members.
    pub(crate) fn count(&self) -> usize {
        self.known.lock().members.len()
    }

    /// The member with this ID, if there is one.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        let known = self.known.lock();
        known.members.get(&id).map(|member| known.named(member))
    }

    /// All members, as the first change of members records them in the log.
    pub fn records(&self) -> Vec<MemberRecord> {
        self.members().into_iter().map(MemberRecord::from).collect()
    }

    /// Whether a member has this ID.
    pub fn contains(&self, id: NodeId) -> bool {
        self.known.lock().members.contains_key(&id)
    }

    /// Whether the node `id` was a member and has been removed.
    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        self.known.lock().removed.contains(&id)
    }

    /// Records the name and client URLs from a member's handshake.
    pub fn record_handshake(&self, id: NodeId, name: String, client_urls: Vec<String>) {
        self.known.lock().advertised.insert(id, Advertised { name, client_urls });
    }

    /// The member's client URLs; empty until its first handshake.
    pub fn client_urls(&self, id: NodeId) -> Vec<String> {
        self.known.lock().advertised.get(&id).map_or_default(|advertised| advertised.client_urls.clone())
    }

    /// An id for a new member. `salt` is random, so that in practice no id is given twice.
    pub(crate) fn new_id(&self, peer_urls: &[String], salt: u64) -> NodeId {
        let urls = peer_urls.join(",");
        NodeId(stable_hash(&[urls.as_bytes(), &self.cluster.0.to_be_bytes(), &salt.to_be_bytes()]).max(1))
    }
}

impl Members {
    fn named(&self, member: &Member) -> Member {
        let mut member = member.clone();
        if let Some(advertised) = self.advertised.get(&member.id).filter(|_| member.name.is_empty()) {
            member.name.clone_from(&advertised.name);
        }
        member
    }
}

/// Whether a cluster may serve at this version, and whether a node that supports it may be a peer.
pub(crate) fn meets_baseline(version: ClusterVersion) -> bool {
    version >= ClusterVersion::BASELINE
}

/// The settings that are part of a new cluster's ID, so that founders that disagree on them refuse each other.
#[derive(Clone, Copy, Default)]
pub struct Founding {
    factor: Option<Factor>,
    is_automatic: bool,
}

impl Founding {
    /// Those of the flags.
    pub const fn of(config: &Config) -> Self {
        Self { factor: config.replication_factor, is_automatic: config.auto.is_some() }
    }
}

/// The id of the cluster founded by these members, and the members with their ids, sorted by id.
pub fn founders(list: &[InitialMember], token: &str, founding: Founding) -> Result<(ClusterId, Vec<Member>), String> {
    let mut members = BTreeMap::new();
    for initial in list {
        let id = member_id(initial, token);
        let member = Member { id, name: initial.name.clone(), peer_urls: initial.peer_urls.clone(), promotes: false };
        if let Some(twin) = members.insert(id, member) {
            return Err(format!("--initial-cluster: {} and {} have the same peer URLs", twin.name, initial.name));
        }
    }
    let ids: Vec<u8> = members.keys().flat_map(|id| id.0.to_be_bytes()).collect();
    let factor = founding.factor.map(|factor| factor.to_string());
    let settings = factor.as_deref().into_iter().chain(founding.is_automatic.then_some("auto"));
    let parts: Vec<&[u8]> = [&ids, token.as_bytes()].into_iter().chain(settings.map(str::as_bytes)).collect();
    Ok((ClusterId(stable_hash(&parts)), members.into_values().collect()))
}

fn member_id(member: &InitialMember, token: &str) -> NodeId {
    let mut urls = member.peer_urls.clone();
    urls.sort();
    let urls = urls.join(",");
    // Zero means "no member".
    NodeId(stable_hash(&[urls.as_bytes(), token.as_bytes()]).max(1))
}

/// FNV-1a over length-prefixed parts, finished with SplitMix64's mixer. Data directories store ids that it computed: it
/// must never change.
fn stable_hash(parts: &[&[u8]]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        for byte in (part.len() as u64).to_le_bytes().iter().chain(*part) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn ids_never_change() {
        let member = InitialMember { name: "a".into(), peer_urls: vec!["http://127.0.0.1:2380".into()] };
        assert_eq!(member_id(&member, "etcd-cluster"), NodeId(0x5e12_0a6a_cbe6_505a));
        assert_ne!(member_id(&member, "other"), member_id(&member, "etcd-cluster"));
        assert_ne!(stable_hash(&[b"ab", b"c"]), stable_hash(&[b"a", b"bc"]));
    }

    #[test]
    fn each_replication_factor_gives_another_cluster_id() {
        let list = [InitialMember { name: "a".into(), peer_urls: vec!["http://127.0.0.1:2380".into()] }];
        let id = |founding| founders(&list, "etcd-cluster", founding).expect("distinct members").0.0;
        let cluster = |factor| id(Founding { factor, is_automatic: false });
        assert_ne!(id(Founding { factor: None, is_automatic: true }), cluster(None));
        let ids = 0x5e12_0a6a_cbe6_505a_u64.to_be_bytes();
        assert_eq!(cluster(None), stable_hash(&[&ids, b"etcd-cluster"]));
        assert_eq!(cluster(Some(Factor::Three)), stable_hash(&[&ids, b"etcd-cluster", b"3"]));
        assert_eq!(cluster(Some(Factor::All)), stable_hash(&[&ids, b"etcd-cluster", b"all"]));
    }

    #[test]
    fn a_release_before_the_previous_one_cannot_join_even_at_the_first_cluster_version() {
        let list = MemberList::empty(ClusterId(1), NodeId(1));
        assert_eq!(list.check_version_of_joiner(ClusterVersion::PREVIOUS), Ok(()));
        let refusal = list.check_version_of_joiner(ClusterVersion(5)).expect_err("an old release");
        assert!(refusal.contains("runs Sinew 0.5"), "{refusal}");
    }

    #[test]
    fn a_waiter_continues_only_at_the_baseline() {
        let list = MemberList::empty(ClusterId(1), NodeId(1));
        let mut waiter = Box::pin(list.wait_for_baseline());
        assert_eq!(waiter.as_mut().now_or_never(), None);
        list.reached(ClusterVersion(5));
        assert_eq!(waiter.as_mut().now_or_never(), None);
        list.reached(ClusterVersion(6));
        assert_eq!(waiter.now_or_never(), Some(()));
        assert_eq!(list.wait_for_baseline().now_or_never(), Some(()));
    }

    #[test]
    fn a_reported_member_stays_until_the_log_removes_it() {
        let record = |id, removed| MemberRecord { id: NodeId(id), removed, ..MemberRecord::default() };
        let list = MemberList::empty(ClusterId(1), NodeId(1));
        let ids = || list.members().iter().map(|member| member.id.0).collect::<Vec<_>>();
        list.meet(vec![record(3, false).into()]);
        list.load(vec![record(1, false), record(2, false)]);
        assert_eq!(ids(), [1, 2, 3]);
        list.load(vec![record(1, false), record(2, true), record(3, true)]);
        assert_eq!(ids(), [1]);
    }

    #[test]
    fn a_year_of_removed_members_leaves_only_their_ids() {
        let list = MemberList::empty(ClusterId(1), NodeId(1));
        let mut records = Vec::new();
        for id in (1..=365 * 24).map(NodeId) {
            list.record_handshake(id, "name".to_owned(), vec!["url".to_owned()]);
            list.record_support(id, ClusterVersion::LATEST);
            records.push(MemberRecord { id, removed: id.0 > 3, ..MemberRecord::default() });
        }
        list.load(records);
        assert!(list.was_removed(NodeId(4)));
        let known = list.known.lock();
        assert_eq!([known.members.len(), known.advertised.len(), known.supported.len()], [3; 3]);
    }
}

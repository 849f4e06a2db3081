//! Opens the data directory: the engine's state, and the log that continues from it.

use std::sync::Arc;

use base::{Fault, GroupId, NodeId, ReplicaId};
use kernel::{Mark, Membership, Protocol, Recovered};
use member::clock::random;
use member::config::Config;
use member::host::replica_files::store_marks;
use member::host_threads::Opened;
use member::shared::certificates::Certificates;
use member::shared::damage::SetAside;
use member::startup::{StartError, initial_membership, membership_of};
use member::store::{self, Stores};
use mvcc::{Engine, Space};
use node::GroupStart;
use placement::{PartitionMap, Row, Topology};
use storage::disk::SyncMode;
use storage::wal::WalOptions;
use storage::{DamagedEngines, DataDir, EngineOptions, Identity, LsmEngine, ReserveFile, Wal, wal_dir};
use tracing::warn;

use crate::identity::{self, MemberIdentity};
use crate::repair::{self, Salvage};

/// Opens the data directory, or creates it at the first start. Sets `opened_engine` as soon as that is open.
pub(crate) fn open(
    config: &Config,
    certificates: &Certificates,
    member: &MemberIdentity,
    opened_engine: &mut Option<Arc<LsmEngine>>,
) -> Result<Opened, StartError> {
    let member_list = &member.member_list;
    let me = member_list.me();
    let protocol = match member.protocol.or(config.consensus) {
        Some(protocol) => protocol,
        None => DataDir::protocol_of(&config.data_dir, GroupId::META)?.unwrap_or(Protocol::Raft),
    };
    let (held, first_topology) = first_replicas(config, member)?;
    let expected = Identity {
        cluster: member_list.cluster(),
        node: me.id,
        name: me.name.clone(),
        incarnation: member.incarnation,
        partitioning: member.partitioning.agreement(),
        replicas: held.iter().map(|group| (*group, protocol, ReplicaId(me.id.0))).collect(),
        topology: first_topology.as_ref().map(Topology::encode),
    };
    let mode = if config.unsafe_no_fsync { SyncMode::UnsafeNoFsync } else { SyncMode::Durable };
    wal_dir::check(&config.data_dir)?;
    ReserveFile::of(&config.data_dir).release_for_start()?;
    let mut data = DataDir::open_or_create(&config.data_dir, &expected, mode)?;
    let identity = data.identity();
    if let Some(path) = &config.wal_dir {
        wal_dir::keep_in(&data, path)?;
    }
    let engine = Arc::clone(opened_engine.insert(Arc::new(open_engine(config, &data)?)));
    let damaged = DamagedEngines::of(&config.data_dir);
    let salvage = Salvage::open(&damaged)?;
    // The state may come from a snapshot with a higher cluster version.
    let version = mvcc::cluster_version(&*engine.view())?;
    data.raise_format(version)?;
    engine.raise_format(version);
    let salvaged = salvage.as_ref().filter(|_| !engine.groups().contains(&Space::FIRST)).and_then(Salvage::members);
    member_list.load(salvaged.map_or_else(|| mvcc::members(&*engine.view()), Ok)?);
    if !data.is_fresh() {
        identity::compare(config, member_list, &identity)?;
    }
    let topologies = [store::stored_topology(&identity)?, store::topology_in(&*engine.view())?];
    let topology = Arc::new(topologies.into_iter().flatten().max_by_key(|it| it.version).unwrap_or_default());
    identity::compare_partitions(config, &member.partitioning, &topology)?;
    identity::compare_factor(config, &topology);
    if data.is_fresh() && member_list.is_founder() {
        store_founding_marks(&engine, &topology, me.id)?;
    }
    let options = WalOptions { may_create: data.is_fresh(), ..Default::default() };
    let (mut wal, log) = Wal::open(data.disk(), identity.wal(), options)?;
    if let Some(torn) = log.torn() {
        warn!(file = %torn.file, offset = torn.offset, "truncated an incomplete write at the end of the log");
    }
    let (mut groups, mut complete, mut filling) = (Vec::new(), Vec::new(), Vec::new());
    for &(group, _, replica) in &identity.replicas {
        let is_original = replica.0 == me.id.0;
        let stored = engine.persisted_mark(Space::of(group)?)?;
        let lacks_state = stored.is_none() && salvage.is_some();
        let mark = match stored {
            Some(mark) => mark,
            None if let Some(salvage) = &salvage => salvage.mark(group, replica, wal.reader().base(group))?,
            None if is_original && member_list.is_founder() => {
                Mark { membership: initial_membership(member_list).into(), ..Default::default() }
            }
            // The first entry of the log names the initial members.
            None => Mark::default(),
        };
        let is_complete =
            !lacks_state && (is_original || is_complete(&engine, group, replica, &mark, &member.partitioning.map)?);
        if is_complete || group == GroupId::META { &mut complete } else { &mut filling }.push(group);
        let recovered = Recovered { lacks_state, ..log.group(&mut wal, group, mark)? };
        let config = kernel::Config {
            group,
            node: me.id,
            replica,
            protocol,
            heartbeat_interval: config.heartbeat_interval,
            election_timeout: config.election_timeout,
            seed: random(),
            leader_priority: config.leader_priority,
        };
        groups.push(GroupStart { config, recovered });
    }
    let stores = Arc::new(Stores::holding(engine, member.partitioning.clone(), Arc::clone(&topology), &complete)?);
    filling.into_iter().try_for_each(|partition| stores.add_filling(partition))?;
    identity::find_others(config, certificates, member, &groups[0].recovered)?;
    if let Some(first) = &member.unwritten {
        first.write(&*data.disk())?;
    }
    data.finish_creation()?;
    let lacking = groups.iter().filter(|start| start.recovered.lacks_state);
    let lacking = lacking.map(|start| (start.config.group, start.recovered.mark.position.index)).collect();
    let set_aside =
        salvage.map(|salvage| SetAside { reason: damaged.reason(), groups: salvage.groups(lacking, &topology) });
    Ok(Opened { stores, topology, wal, logged: log.groups().to_vec(), groups, set_aside, data })
}

/// Opens the engine. If it is too damaged for that and there are other members, it is replaced by an empty one.
fn open_engine(config: &Config, data: &DataDir) -> Result<LsmEngine, Fault> {
    let open =
        || LsmEngine::open(data.engine(), EngineOptions { cache_bytes: config.cache_bytes, ..Default::default() });
    match open() {
        Err(fault) if fault.is_corruption() && repair::set_aside(data.path(), &fault)? => open(),
        opened => opened,
    }
}

/// The groups and the topology of a new data directory. For an existing one, which lists its own, just group 0.
fn first_replicas(config: &Config, member: &MemberIdentity) -> Result<(Vec<GroupId>, Option<Topology>), Fault> {
    let (member_list, map) = (&member.member_list, &member.partitioning.map);
    if member.topology.is_some() || DataDir::identity_of(&config.data_dir)?.is_some() {
        return Ok((vec![GroupId::META], member.topology.clone()));
    }
    let founders = member_list.members().into_iter().map(|member| member.id);
    let founding = member_list
        .is_founder()
        .then(|| Topology::first(founders, map, config.replication_factor, config.auto))
        .flatten();
    let table = founding.as_ref().and_then(Topology::table);
    Ok((store::groups_of(member_list.me().id, map, table.as_ref()), founding))
}

/// Stores the first members of each partition that this node founds. They cannot be computed at a later start, since
/// the stored topology changes.
fn store_founding_marks(engine: &LsmEngine, founding: &Topology, me: NodeId) -> Result<(), Fault> {
    let held = founding.rows.iter().filter(|(_, row)| row.replica_on(me).is_some());
    let mark = |row: &Row| Mark { membership: membership_of(row.voters()).into(), ..Mark::default() };
    store_marks(engine, held.map(|(partition, row)| (*partition, mark(row))))
}

/// Whether a replica that is not one of the cluster's first can be read at once. A state that includes its promotion
/// may be stale, like that of any follower, but it is not partial. The founders of a split's target vote from the
/// beginning, so their state must also include the end of the copy.
fn is_complete(
    engine: &LsmEngine,
    group: GroupId,
    replica: ReplicaId,
    mark: &Mark,
    founded: &PartitionMap,
) -> Result<bool, Fault> {
    let is_founding = founded.partitions().any(|partition| partition.group() == group);
    let is_copied = is_founding || !mvcc::state(&*Space::of(group)?.view(engine.view()))?.is_unopened();
    Ok(mark.membership.is_voter(replica) && is_copied)
}

/// What clients see before the node's first turn.
pub(crate) fn initial_status(opened: &Opened) -> kernel::Status {
    let recovered = &opened.groups[0].recovered;
    kernel::Status {
        role: kernel::Role::Follower,
        ballot: recovered.promised,
        leader: None,
        last: recovered.last,
        commit: recovered.mark.position.index,
        applied: recovered.mark.position.index,
        first: recovered.base.index.next(),
        membership: Membership::clone(&recovered.mark.membership),
        peers: Vec::new(),
        removed: None,
        suspicious: 0,
    }
}

//! Opens the data directory: the engine's state, and the log that continues from it.

use std::sync::Arc;

use base::{GroupId, NodeId, ReplicaId};
use kernel::{Member, Membership, Protocol};
use node::GroupStart;
use placement::{PartitionId, Table};
use storage::disk::SyncMode;
use storage::wal::WalOptions;
use storage::{DataDir, EngineOptions, Identity, LsmEngine, ReserveFile, Wal, wal_dir};
use tracing::warn;

use super::error::StartError;
use super::identity::{self, MemberIdentity};
use crate::clock::random;
use crate::config::Config;
use crate::shared::certificates::Certificates;
use crate::shared::member_list::MemberList;
use crate::store::{self, Stores};

/// The opened contents of the data directory.
pub(super) struct Opened {
    pub(super) stores: Arc<Stores>,
    /// Which members hold each partition, unless all do.
    pub(super) placement: Option<Table>,
    pub(super) wal: Wal,
    /// The recovered groups, the meta group first.
    pub(super) groups: Vec<GroupStart>,
    /// Keeps the directory locked while the node runs.
    pub(super) data: DataDir,
}

/// Opens the data directory, or creates it at the first start.
pub(super) fn open(
    config: &Config,
    certificates: &Certificates,
    member: &MemberIdentity,
) -> Result<Opened, StartError> {
    let member_list = &member.member_list;
    let me = member_list.me();
    let replica = ReplicaId(me.id.0);
    let protocol = match (config.consensus, member.protocol) {
        (Some(wanted), Some(theirs)) if wanted != theirs => {
            let advice =
                format!("--consensus {wanted} was given, but the cluster to join runs {theirs}: omit the flag");
            return Err(StartError::Config(advice));
        }
        (Some(protocol), _) | (None, Some(protocol)) => protocol,
        (None, None) => DataDir::protocol_of(&config.data_dir, GroupId::META)?.unwrap_or(Protocol::Raft),
    };
    let placement = fixed_placement(config, member)?;
    let held = store::groups_of(me.id, &member.partitioning.map, placement.as_ref());
    let expected = Identity {
        cluster: member_list.cluster(),
        node: me.id,
        name: me.name.clone(),
        incarnation: member.incarnation,
        partitioning: member.partitioning.agreement(),
        replicas: held.iter().map(|group| (*group, protocol, replica)).collect(),
    };
    let mode = if config.unsafe_no_fsync { SyncMode::UnsafeNoFsync } else { SyncMode::Durable };
    wal_dir::check(&config.data_dir)?;
    ReserveFile::of(&config.data_dir).make_room_for_start()?;
    let mut data = DataDir::open_or_create(&config.data_dir, &expected, mode)?;
    if !data.identity().replicas.iter().map(|(group, ..)| group).eq(&held) {
        return Err(StartError::Config(format!(
            "data directory {} holds other partitions than this member is configured for: use the value of \
             --partition-replicas that the cluster was created with, or omit the flag if it had none or was \
             restored from a snapshot",
            config.data_dir.display()
        )));
    }
    if let Some(path) = &config.wal_dir {
        wal_dir::keep_in(&data, path)?;
    }
    let options = EngineOptions { cache_bytes: config.cache_bytes, ..Default::default() };
    let engine = LsmEngine::open(data.engine(), options)?;
    // The state may come from a snapshot with a higher cluster version.
    data.raise_format(mvcc::level(&*mvcc::Engine::view(&engine))?)?;
    member_list.load(mvcc::members(&*mvcc::Engine::view(&engine))?);
    if !data.is_fresh() {
        identity::compare(config, member_list, data.identity())?;
    }
    let options = WalOptions { may_create: data.is_fresh(), ..Default::default() };
    let (mut wal, log) = Wal::open(data.disk(), data.identity().wal(), options)?;
    if let Some(torn) = log.torn() {
        warn!(file = %torn.file, offset = torn.offset, "truncated an incomplete write at the end of the log");
    }
    let stores = Arc::new(Stores::holding(Arc::new(engine), member.partitioning.clone(), &held)?);
    let mut groups = Vec::new();
    for group in stores.each().into_keys() {
        let mark = match stores.engine().persisted_mark(mvcc::Space::of(group)?)? {
            Some(mark) => mark,
            None if member_list.is_founder() => {
                let membership = match &placement {
                    Some(table) if group != GroupId::META => membership_of(table.holders(group).iter().copied()),
                    _ => initial_membership(member_list),
                };
                kernel::Mark { membership: membership.into(), ..Default::default() }
            }
            // The first entry of the log names the initial members.
            None => kernel::Mark::default(),
        };
        let recovered = log.group(&mut wal, group, mark)?;
        let config = kernel::Config {
            group,
            node: me.id,
            replica,
            protocol,
            heartbeat_interval: config.heartbeat_interval,
            election_timeout: config.election_timeout,
            seed: random(),
            leader_priority: config.leader_priority,
            weigh: kernel::Weigh(mvcc::weigh),
        };
        groups.push(GroupStart { config, recovered });
    }
    identity::find_others(config, certificates, member, &groups[0].recovered)?;
    if let Some(first) = &member.unwritten {
        first.write(&*data.disk())?;
    }
    data.finish_creation()?;
    Ok(Opened { stores, placement, wal, groups, data })
}

/// The table of `--partition-replicas`. It follows from the founding members, which the data directory records.
fn fixed_placement(config: &Config, member: &MemberIdentity) -> Result<Option<Table>, StartError> {
    let (member_list, map) = (&member.member_list, &member.partitioning.map);
    let Some(replicas) = config.partition_replicas.filter(|_| map.has_several()) else { return Ok(None) };
    if !member_list.is_founder() {
        let advice = "--partition-replicas applies only to the founding members of a new cluster: omit the flag";
        return Err(StartError::Config(advice.to_owned()));
    }
    let members = member_list.members().into_iter().map(|member| member.id);
    Ok(Some(Table::fixed(members, map.count().partitions().map(PartitionId::group), replicas.get())))
}

pub(crate) fn initial_membership(member_list: &MemberList) -> Membership {
    membership_of(member_list.members().into_iter().map(|member| member.id))
}

fn membership_of(voters: impl Iterator<Item = NodeId>) -> Membership {
    Membership::initial(&voters.map(|node| Member { replica: ReplicaId(node.0), node }).collect::<Vec<_>>())
}

/// What clients see before the node's first turn.
pub(super) fn initial_status(opened: &Opened) -> kernel::Status {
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

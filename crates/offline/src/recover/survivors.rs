//! Reads the data directories of stopped members, and combines their replicas into the state of one cluster.
//!
//! Invariant: the directories are not changed. Each group comes from one replica, the most advanced, whose log is
//! replayed to its end on a copy of its engine. A replica that was still being filled counts as absent, and so
//! does one that a split has not completed or has retired.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use base::{ClusterVersion, Fault, GroupId, ReplicaId};
use kernel::{Protocol, Remains};
use member::startup::parse_partitioning;
use member::store::{stored_topology, topology_in};
use mvcc::{Engine as _, GroupEngine, Machine, MemberRecord, Space, View};
use node::backup::{Backup, Layout};
use node::revision_oracle::WINDOW;
use placement::{PartitionId, PartitionMap, Partitioning, Topology};
use storage::disk::{SyncMode, UnchangedDisk};
use storage::wal::WalOptions;
use storage::{DataDir, EngineOptions, FirstMembers, Identity, LsmEngine, OsDisk, Wal, engine, wal_dir};

use super::selection::{Selection, Survey};

/// The data of one surviving member.
pub(super) struct Survivor {
    pub(super) identity: Identity,
    /// The initial members, if the directory names them.
    pub(super) first: Option<FirstMembers>,
    pub(super) protocol: Protocol,
    /// A copy of the engine; the original is not modified.
    engine: Arc<LsmEngine>,
    /// The replicas that can be used, each with what its log adds to the engine.
    replicas: BTreeMap<GroupId, (ReplicaId, Remains)>,
}

impl Survivor {
    /// Opens the data without changing it, with a copy of the engine in `staging`.
    pub(super) fn open(data_dir: &Path, staging: &Path) -> Result<Self, Fault> {
        let identity = identity(data_dir)?;
        let Some(&(_, protocol, _)) = identity.replicas.iter().find(|(group, ..)| *group == GroupId::META) else {
            return Err(Fault::Refused(format!("member {} has no copy of the data", describe(&identity))));
        };
        let damaged = storage::DamagedEngines::of(data_dir);
        if !damaged.list()?.is_empty() {
            return Err(Fault::Refused(format!(
                "member {} was repairing damaged data, and lacks a part of it: use the directory of another member, \
                 or a backup; its damaged data is kept in {}",
                describe(&identity),
                damaged.path().display()
            )));
        }
        wal_dir::check(data_dir)?;
        let disk = Arc::new(OsDisk::new(data_dir, SyncMode::Durable));
        let first = FirstMembers::read(&*disk)?;
        storage::disk::create_directories(staging)?;
        let copy = staging.join("engine");
        engine::copy_engine(&DataDir::engine_of(data_dir), &copy)?;
        let engine = Arc::new(LsmEngine::open(copy, EngineOptions::default())?);
        let (mut wal, log) = Wal::open(Arc::new(UnchangedDisk::new(disk)), identity.wal(), WalOptions::default())?;
        let mut replicas = BTreeMap::new();
        for &(group, protocol, replica) in &identity.replicas {
            let mark = engine.persisted_mark(Space::of(group)?)?.unwrap_or_default();
            let remains = node::refound::remains(group, identity.node, protocol, log.group(&mut wal, group, mark)?)?;
            // A replica that the planner added has everything from before its addition once it has that entry.
            if replica.0 == identity.node.0 || remains.mark.membership.contains(replica) {
                replicas.insert(group, (replica, remains));
            }
        }
        Ok(Self { identity, first, protocol, engine, replicas })
    }

    /// Whether group 0 has no other member.
    pub(super) fn is_only_member(&self) -> bool {
        self.replicas.get(&GroupId::META).is_some_and(|(_, remains)| remains.mark.membership.nodes.len() == 1)
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault> {
        Ok(Space::of(group)?.view(self.engine.view()))
    }

    /// Applies everything in a replica's log that the copy of the engine lacks. Returns whether the replica has any
    /// state.
    fn replay(&self, group: GroupId) -> Result<bool, Fault> {
        let (_, remains) = &self.replicas[&group];
        let store = GroupEngine::new(Arc::clone(&self.engine), Space::of(group)?);
        let mut machine = Machine::open(&store)?;
        let mut mark = Vec::new();
        kernel::wire::encode_mark(&remains.mark, &mut mark);
        let mark = bytes::Bytes::from(mark);
        let mut commands = remains.commands.iter().peekable();
        while commands.peek().is_some() {
            let mut apply = machine.begin(store.view())?;
            while let Some(command) = commands.next_if(|_| !apply.is_full()) {
                apply.command(command, false)?;
            }
            let (batch, _) = apply.finish(mark.clone());
            store.write(batch)?;
            while self.engine.wants_maintenance() && self.engine.maintain()? {}
        }
        Ok(machine.mark().is_some())
    }
}

/// The most advanced replica of each group that has one, with its log applied.
pub(super) struct Replayed<'a> {
    partitioning: Partitioning,
    /// The newest one that any member knows.
    topology: Topology,
    cluster: &'a Survivor,
    /// The groups other than group 0 that provide keys.
    partitions: BTreeMap<GroupId, &'a Survivor>,
    /// The other sources and targets of splits. They may know how a transaction has ended.
    others: BTreeMap<GroupId, &'a Survivor>,
    selection: Selection,
}

impl<'a> Replayed<'a> {
    /// Chooses among the replicas of members of one cluster. Of equal ones, it takes that of the earlier member.
    pub(super) fn of(survivors: &'a [Survivor]) -> Result<Self, Fault> {
        let most_advanced = |group: GroupId| {
            // A longer log may end with entries that a later leader has replaced.
            let progress = |(_, Remains { mark, .. }): &(_, Remains)| (mark.max_origin, mark.position.index);
            let holders = survivors.iter().rev().filter(|survivor| survivor.replicas.contains_key(&group));
            holders.max_by_key(|survivor| progress(&survivor.replicas[&group]))
        };
        let cluster = most_advanced(GroupId::META).ok_or_else(no_data)?;
        let partitioning = parse_partitioning(cluster.identity.partitioning.as_deref()).map_err(Fault::Refused)?;
        let mut has_data = cluster.replay(GroupId::META)?;
        // A member may have stored a topology that no surviving log of group 0 has.
        let stored = survivors.iter().map(|survivor| stored_topology(&survivor.identity));
        let known: Vec<_> = stored.chain([topology_in(&*cluster.view(GroupId::META)?)]).collect::<Result<_, _>>()?;
        let topology = known.into_iter().flatten().max_by_key(|topology| topology.version).unwrap_or_default();
        let map = partitioning.map.with_splits(&topology.splits).map_err(|error| Fault::Refused(error.to_string()))?;
        let (finished, attempt) = (&topology.replacements[..], topology.attempted());
        let involved = finished.iter().chain(&attempt).flat_map(|it| it.sources.iter().chain(&it.targets).copied());
        let (mut holders, mut states) = (BTreeMap::new(), BTreeMap::new());
        for group in map.partitions().chain(involved).map(PartitionId::group).collect::<BTreeSet<_>>() {
            let Some(holder) = most_advanced(group) else { continue };
            if group != GroupId::META {
                has_data |= holder.replay(group)?;
                holders.insert(group, holder);
            }
            states.insert(group, mvcc::state(&*holder.view(group)?)?);
        }
        let founded: &Vec<_> = &partitioning.map.partitions().collect();
        let selection =
            Survey { founded, finished, attempt: attempt.as_ref(), states: &states }.select(map.partitions());
        let (partitions, others) = holders.into_iter().partition(|(group, _)| selection.taken.contains(group));
        if has_data {
            Ok(Self { partitioning, topology, cluster, partitions, others, selection })
        } else {
            Err(no_data())
        }
    }

    /// The partitions and rules that the cluster was created with.
    pub(super) const fn founded(&self) -> &PartitionMap {
        &self.partitioning.map
    }

    /// The number of partitions, including the missing ones.
    pub(super) const fn count(&self) -> usize {
        self.selection.taken.len() + self.selection.missing.len()
    }

    /// The partitions of which no member has a complete replica.
    pub(super) fn missing(&self) -> Vec<GroupId> {
        self.selection.missing.clone()
    }

    /// The partitions whose best replica the cluster had already replaced or split, so that it may be far behind.
    pub(super) fn outdated(&self) -> Result<Vec<GroupId>, Fault> {
        let topology = topology_in(&*self.cluster_view())?.unwrap_or_default();
        let is_replaced = |(partition, holder): &(&GroupId, &&Survivor)| {
            let (replica, remains) = &holder.replicas[partition];
            self.selection.replaced.contains(partition)
                || topology.rows.get(partition).is_some_and(|row| {
                    row.index() > remains.mark.position.index && row.listed().all(|listed| listed.id != *replica)
                })
        };
        Ok(self.partitions.iter().filter(is_replaced).map(|(partition, _)| *partition).collect())
    }

    /// Whether the planner chose the members.
    pub(super) fn is_managed(&self) -> Result<bool, Fault> {
        let known = [topology_in(&*self.cluster_view())?, stored_topology(&self.cluster.identity)?];
        Ok(known.iter().flatten().any(|topology| topology.is_managed))
    }

    /// The groups that are taken from a member.
    pub(super) fn groups_from(&self, survivor: &Survivor) -> Vec<GroupId> {
        let all = [(&GroupId::META, &self.cluster)].into_iter().chain(&self.partitions);
        all.filter(|(_, holder)| holder.identity.node == survivor.identity.node).map(|(group, _)| *group).collect()
    }

    /// The members that group 0 records.
    pub(super) fn members(&self) -> Result<Vec<MemberRecord>, Fault> {
        mvcc::members(&*self.cluster_view())
    }

    /// The rows of all groups, as a single store.
    pub(super) fn backup(&self) -> Result<Backup, Fault> {
        let mut backup = self.backup_by_group_0()?;
        if topology_in(&*self.cluster_view())?.is_none() && self.topology.since() >= ClusterVersion::KEY_RANGES {
            // The cluster stopped before group 0 stored its first bounds and settings.
            backup.origin.layout = Layout::of(&self.partitioning.map, &self.topology, &*self.cluster_view())?;
        }
        Ok(backup)
    }

    fn backup_by_group_0(&self) -> Result<Backup, Fault> {
        if self.selection.taken == [GroupId::META] {
            return Backup::new(self.cluster.engine.stream_view(Space::FIRST), None, &self.partitioning, WINDOW);
        }
        let engines = |groups: &BTreeMap<GroupId, &Survivor>| {
            groups.iter().map(|(group, holder)| (*group, holder.engine.view().into())).collect()
        };
        let (cluster, live) = (self.cluster.engine.view().into(), engines(&self.partitions));
        let partitions = mvcc::cross_partition::salvage_from(&cluster, &live, &engines(&self.others))?;
        Backup::new(self.cluster_view(), Some(partitions), &self.partitioning, WINDOW)
    }

    fn cluster_view(&self) -> Box<dyn View> {
        Space::FIRST.view(self.cluster.engine.view())
    }
}

/// The identity of a directory that must be a member's.
pub(super) fn identity(data_dir: &Path) -> Result<Identity, Fault> {
    DataDir::identity_of(data_dir)?.ok_or_else(|| {
        Fault::Refused(format!(
            "{} is not a member's data directory, or the member never started: specify the directory that was given as \
             --data-dir",
            data_dir.display()
        ))
    })
}

/// The ID and the name of a member, for messages.
pub(super) fn describe(identity: &Identity) -> String {
    format!("{:x} ({})", identity.node.0, identity.name)
}

fn no_data() -> Fault {
    Fault::Refused(String::from(
        "this member has no data: no write has reached it. Check the data directories of the other members; if they \
         have no data either, start again with an empty data directory",
    ))
}

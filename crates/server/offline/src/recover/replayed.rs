//! Combines the newest replicas of all groups into the state of one cluster.
//!
//! Invariant: a replica that was still being filled counts as absent, and so does one that a split has not completed or
//! has retired.

use std::collections::{BTreeMap, BTreeSet};

use base::{ClusterVersion, Fault, GroupId};
use member::startup::parse_partitioning;
use member::store::{stored_topology, topology_in};
use mvcc::{Engine as _, MemberRecord, Space, View};
use node::revision_oracle::WINDOW;
use placement::{PartitionId, PartitionMap, Partitioning, Topology};
use procedures::backup::{Backup, Layout};

use super::replica::Replica;
use super::selection::{Selection, Survey};
use super::survivors::Survivor;

/// The most advanced replica of each group that has one, with its log applied.
pub(super) struct Replayed<'a> {
    partitioning: Partitioning,
    /// The newest one that any member knows.
    topology: Topology,
    cluster: Replica<'a>,
    /// The groups other than group 0 that provide keys.
    partitions: BTreeMap<GroupId, Replica<'a>>,
    /// The other sources and targets of splits. They may know how a transaction has ended.
    others: BTreeMap<GroupId, Replica<'a>>,
    selection: Selection,
}

impl<'a> Replayed<'a> {
    /// Chooses among the replicas of members of one cluster. Of equal ones, it takes that of the earlier member.
    pub(super) fn of(survivors: &'a [Survivor]) -> Result<Self, Fault> {
        let cluster = Replica::of(survivors, GroupId::META)?.ok_or_else(|| no_data(survivors))?;
        let partitioning = cluster.survivor.identity.partitioning.as_deref();
        let partitioning = parse_partitioning(partitioning).map_err(Fault::Refused)?;
        let mut has_data = cluster.has_state;
        // A member may have stored a topology that no surviving log of group 0 has.
        let stored = survivors.iter().map(|survivor| stored_topology(&survivor.identity));
        let known: Vec<_> =
            stored.chain([topology_in(&*Space::FIRST.view(cluster.engine.view()))]).collect::<Result<_, _>>()?;
        let topology = known.into_iter().flatten().max_by_key(|topology| topology.version).unwrap_or_default();
        let map = partitioning.map.with_splits(&topology.splits).map_err(|error| Fault::Refused(error.to_string()))?;
        let (finished, attempt) = (&topology.replacements[..], topology.attempted());
        let involved = finished.iter().chain(&attempt).flat_map(|it| it.sources.iter().chain(&it.targets).copied());
        let (mut holders, mut states) = (BTreeMap::new(), BTreeMap::new());
        for group in map.partitions().chain(involved).map(PartitionId::group).collect::<BTreeSet<_>>() {
            let engine = if group == GroupId::META {
                &cluster.engine
            } else {
                let Some(holder) = Replica::of(survivors, group)? else { continue };
                has_data |= holder.has_state;
                &holders.entry(group).or_insert(holder).engine
            };
            states.insert(group, mvcc::state(&*Space::of(group)?.view(engine.view()))?);
        }
        let founded: &Vec<_> = &partitioning.map.partitions().collect();
        let selection =
            Survey { founded, finished, attempt: attempt.as_ref(), states: &states }.select(map.partitions());
        let (partitions, others) = holders.into_iter().partition(|(group, _)| selection.taken.contains(group));
        if has_data {
            Ok(Self { partitioning, topology, cluster, partitions, others, selection })
        } else {
            Err(no_data(survivors))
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
        let is_replaced = |(partition, holder): &(&GroupId, &Replica<'_>)| {
            self.selection.replaced.contains(partition)
                || topology.rows.get(partition).is_some_and(|row| {
                    row.index() > holder.mark.position.index && row.listed().all(|listed| listed.id != holder.id)
                })
        };
        Ok(self.partitions.iter().filter(is_replaced).map(|(partition, _)| *partition).collect())
    }

    /// Whether the planner chose the members.
    pub(super) fn is_managed(&self) -> Result<bool, Fault> {
        let known = [topology_in(&*self.cluster_view())?, stored_topology(&self.cluster.survivor.identity)?];
        Ok(known.iter().flatten().any(|topology| topology.is_managed))
    }

    /// The groups that are taken from a member.
    pub(super) fn groups_from(&self, survivor: &Survivor) -> Vec<GroupId> {
        let taken = self.taken().filter(|(_, holder)| holder.survivor.identity.node == survivor.identity.node);
        taken.map(|(group, _)| *group).collect()
    }

    /// What damage has taken from every directory, with its group.
    pub(super) fn losses(&self) -> Vec<(GroupId, String)> {
        self.taken().flat_map(|(group, holder)| holder.losses.iter().map(|loss| (*group, loss.clone()))).collect()
    }

    fn taken(&self) -> impl Iterator<Item = (&GroupId, &Replica<'a>)> {
        [(&GroupId::META, &self.cluster)].into_iter().chain(&self.partitions)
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
        if self.taken().any(|(_, holder)| holder.is_salvaged) {
            backup.rows = mvcc::without_history(backup.rows)?;
        }
        Ok(backup)
    }

    fn backup_by_group_0(&self) -> Result<Backup, Fault> {
        if self.selection.taken == [GroupId::META] {
            return Backup::new(self.cluster.engine.stream_view(Space::FIRST), None, &self.partitioning, WINDOW);
        }
        let engines = |groups: &BTreeMap<GroupId, Replica<'_>>| {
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

fn no_data(survivors: &[Survivor]) -> Fault {
    let damage: Vec<&str> = survivors.iter().flat_map(|survivor| &survivor.damage).map(String::as_str).collect();
    if !damage.is_empty() {
        return Fault::Refused(format!(
            "no engine can be salvaged: {}. Add the data directory of another member, or restore a backup with `sinew \
             snapshot restore`",
            damage.join("; ")
        ));
    }
    Fault::Refused(String::from(
        "this member has no data: no write has reached it. Check the data directories of the other members; if they \
         have no data either, start again with an empty data directory",
    ))
}

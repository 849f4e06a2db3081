//! Creates the data directory for a member of a new cluster, seeded with the rows of an old cluster.
//!
//! Invariant: the state corresponds to the first log position, and the logs are compacted up to it. So a member that
//! joins later receives that state as a snapshot, and never the log alone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Ballot, ClusterId, ClusterVersion, Fault, GroupId, Index, Lsn, NodeId, ReplicaId, Revision};
use bytes::Bytes;
use kernel::{Mark, Member, Membership, Position, Protocol, Record};
use member::store::groups;
use mvcc::metadata::replication::restore::Restore;
use mvcc::{Engine, GroupEngine, OfflineImport, Space};
use placement::{PartitionId, Topology};
use procedures::backup::Layout;
use storage::disk::SyncMode;
use storage::wal::WalOptions;
use storage::{DataDir, FirstMembers, Identity, Wal, wal_dir};

use crate::offline_engine::OfflineEngine;

/// Bytes of rows that are written to the engine at a time.
const BATCH_BYTES: usize = 1 << 20;

/// Receives one row of the old cluster, in key order.
pub(crate) type TakeRow<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), Fault>;

/// An initial member of a new cluster.
pub(crate) struct InitialMember {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) name: String,
    /// The random number that distinguishes this data directory from any other of the same member.
    pub(crate) incarnation: u64,
    pub(crate) protocol: Protocol,
    pub(crate) layout: Layout,
    /// The members of group 0, and of every partition that has no row in the topology.
    pub(crate) membership: Membership,
    /// The first topology, if the cluster is managed from the start.
    pub(crate) topology: Option<Topology>,
    pub(crate) first: FirstMembers,
    /// The log's directory, if it is outside the data directory.
    pub(crate) wal_dir: Option<PathBuf>,
}

impl InitialMember {
    /// Creates the directory `staging` for a cluster that begins at revision `start`. `fill` writes the stores, and its
    /// result is returned.
    pub(crate) fn write_data_dir<T>(
        self,
        staging: &Path,
        start: Revision,
        fill: impl FnOnce(&NewStores) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        // Any ballot below that of the first leader; the same on all members.
        let position = Position { index: Index(1), stamp: Ballot::new(1, NodeId(0)) };
        let marks = self.marks(position);
        let groups: Vec<GroupId> = marks.keys().copied().collect();
        let identity = Identity {
            cluster: self.cluster,
            node: self.node,
            name: self.name,
            incarnation: self.incarnation,
            partitioning: self.layout.partitioning(start).agreement(),
            replicas: groups.iter().map(|group| (*group, self.protocol, ReplicaId(self.node.0))).collect(),
            topology: self.topology.as_ref().map(Topology::encode),
        };
        let mut data = DataDir::open_or_create(staging, &identity, SyncMode::Durable)?;
        let stores = NewStores::open(data.engine(), marks, self.layout, start)?;
        let found = fill(&stores)?;
        stores.engine.flush_all()?;
        let view = stores.engine.view();
        // The row of a restore belongs to version 7, whichever version the restored data has.
        let is_restored = Restore::load(&*view)?.is_some();
        data.raise_format(if is_restored { ClusterVersion::LATEST } else { mvcc::cluster_version(&*view)? })?;

        // This comes late, because the cleanup after a failure removes only `staging`, not a log outside it.
        if let Some(path) = &self.wal_dir {
            wal_dir::keep_in(&data, path)?;
        }
        begin_logs(&data, &identity, &groups, position)?;
        self.first.write(&*data.disk())?;
        data.finish_creation()?;
        Ok(found)
    }

    /// The first mark of each group that the member holds.
    fn marks(&self, position: Position) -> BTreeMap<GroupId, Mark> {
        let mark = |group: GroupId| {
            let membership = match self.topology.as_ref().and_then(|topology| topology.rows.get(&group)) {
                Some(row) if row.replica_on(self.node).is_none() => return None,
                Some(row) => {
                    let voters = row.members().iter().map(|voter| Member { replica: voter.id, node: voter.node });
                    Membership::initial(&voters.collect::<Vec<_>>())
                }
                None => self.membership.clone(),
            };
            Some((group, Mark { position, max_origin: position.stamp, membership: membership.into() }))
        };
        groups(self.layout.map()).into_iter().filter_map(mark).collect()
    }
}

/// How the revisions of a new cluster relate to those of the rows that it is seeded with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Continuation {
    /// It begins above the revision `from` of the rows, and everything before is compacted.
    Compacted { from: Revision },
    /// It has the same revision, compaction floor and history.
    Unchanged,
}

/// The empty stores of the groups that a new member holds.
pub(crate) struct NewStores {
    engine: Arc<OfflineEngine>,
    groups: BTreeMap<GroupId, (GroupEngine<OfflineEngine>, Mark)>,
    layout: Layout,
    start: Revision,
}

impl NewStores {
    fn open(root: PathBuf, marks: BTreeMap<GroupId, Mark>, layout: Layout, start: Revision) -> Result<Self, Fault> {
        let engine = Arc::new(OfflineEngine::open(root)?);
        let group = |(group, mark)| Ok((group, (GroupEngine::new(Arc::clone(&engine), Space::of(group)?), mark)));
        let groups = marks.into_iter().map(group).collect::<Result<_, Fault>>()?;
        Ok(Self { engine, groups, layout, start })
    }

    /// Fills the stores with the rows of one store, which `rows` produces; returns the result of `rows`.
    pub(crate) fn copy<T>(
        &self,
        continuation: Continuation,
        rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        if self.layout.map().has_several() { self.split(continuation, rows) } else { self.ingest(continuation, rows) }
    }

    /// Turns the stores into those of a standby. The source of the import is compacted at `floor`.
    pub(crate) fn begin_import(&self, floor: Revision) -> Result<OfflineImport<'_, impl Fn(&[u8]) -> GroupId>, Fault> {
        let map = self.layout.map();
        let held = |group| (group, self.groups.get(&group).map(|(engine, _)| engine as &dyn Engine));
        let partitions = map.partitions().filter(|_| map.has_several()).map(PartitionId::group).map(held);
        let (cluster, _) = &self.groups[&GroupId::META];
        let place = |key: &[u8]| map.partition_of(key).group();
        OfflineImport::begin(cluster, partitions.collect(), place, floor, |group| self.mark_row(group))
    }

    /// Records in every store what it was restored from.
    pub(crate) fn record(&self, restore: Restore) -> Result<(), Fault> {
        self.groups.values().try_for_each(|(store, _)| store.write(restore.batch()))
    }

    /// The size of the stores, as the quota counts it.
    pub(crate) fn bytes(&self) -> Result<u64, Fault> {
        self.engine.flush_all()?;
        while !self.engine.survey() {}
        Ok(self.engine.group_sizes().values().map(|size| size.bytes()).sum())
    }

    /// Copies the rows into a store with a single partition.
    fn ingest<T>(
        &self,
        continuation: Continuation,
        rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut builder = self.engine.builder(Space::FIRST)?;
        let found = rows(&mut |key, value| {
            let value = match continuation {
                Continuation::Compacted { from } => mvcc::restored(&key, value, self.start.0.saturating_sub(from.0))?,
                Continuation::Unchanged => (!mvcc::is_dropped_on_restore(&key)).then_some(value),
            };
            builder.ingest(value.map(|value| (key, value)))
        })?;
        let (_, mark) = &self.groups[&GroupId::META];
        self.engine.install(builder.finish(mark)?)?;
        Ok(found)
    }

    /// Distributes the rows over several partitions, and keeps those of the groups that the member holds.
    fn split<T>(
        &self,
        continuation: Continuation,
        rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut splitter = self.layout.splitter(self.start)?;
        splitter.keep_only(&self.groups.keys().copied().collect::<Vec<_>>());
        if matches!(continuation, Continuation::Unchanged) {
            splitter.keep_history();
        }
        let found = rows(&mut |key, value| {
            splitter.take(key, value)?;
            splitter.batch(BATCH_BYTES).map_or(Ok(()), |batch| self.engine.write(batch))
        })?;
        self.engine.write(splitter.finish_with(self.start, |group| self.mark_row(group)))?;
        Ok(found)
    }

    /// The encoded mark of a group; empty if the member does not hold it.
    fn mark_row(&self, group: GroupId) -> Bytes {
        let mut row = Vec::new();
        self.groups.get(&group).into_iter().for_each(|(_, mark)| kernel::wire::encode_mark(mark, &mut row));
        row.into()
    }
}

/// Records that the logs begin after `position`.
fn begin_logs(data: &DataDir, identity: &Identity, groups: &[GroupId], position: Position) -> Result<(), Fault> {
    let options = WalOptions { may_create: true, ..WalOptions::default() };
    let (mut wal, _) = Wal::open(data.disk(), identity.wal(), options)?;
    let lsn: Lsn = wal.next_lsn();
    let hard = Record::HardState { promised: position.stamp, accepted: Ballot::ZERO, commit: position.index };
    let begin = vec![Record::Compact { base: position, keep_suffix: false }, hard];
    let records: Vec<_> = groups.iter().map(|group| (*group, begin.clone())).collect();
    wal.append(lsn, &records)?;
    wal.sync().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_compressed_stores_is_what_the_quota_counts() {
        let directory = tempfile::tempdir().unwrap();
        let marks = [(GroupId::META, Mark::default())].into();
        let stores = NewStores::open(directory.path().to_owned(), marks, Layout::default(), Revision(1)).unwrap();
        let rows =
            |take: TakeRow<'_>| (0..100).try_for_each(|n| take(format!("c{n:03}").into(), vec![1; 20_000].into()));
        stores.copy(Continuation::Unchanged, rows).unwrap();
        let bytes = stores.bytes().unwrap();
        assert!((1_900_000..2_200_000).contains(&bytes), "{bytes}");
        assert!(stores.engine.stats().disk_bytes.0 < 200_000);
    }
}

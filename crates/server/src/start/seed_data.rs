//! Creates the data directory for a member of a new cluster, seeded with the rows of an old cluster.
//!
//! Invariant: the state corresponds to the first log position, and the logs are compacted up to it. So a member that
//! joins later receives that state as a snapshot, and never the log alone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base::{Ballot, ClusterId, Fault, GroupId, Index, Lsn, NodeId, ReplicaId, Revision};
use bytes::Bytes;
use kernel::{Mark, Member, Membership, Position, Protocol, Record};
use mvcc::Engine as _;
use node::backup::{Layout, Origin};
use placement::Topology;
use storage::disk::SyncMode;
use storage::wal::WalOptions;
use storage::{DataDir, EngineBuilder, EngineOptions, FirstMembers, Identity, LsmEngine, Wal, wal_dir};

use crate::clock::random;
use crate::store::groups;

/// Bytes of rows that are written to the engine at a time.
const BATCH_BYTES: usize = 1 << 20;

/// Receives one row of the old cluster, in key order.
pub(super) type TakeRow<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), Fault>;

/// An initial member of a new cluster.
pub(super) struct InitialMember {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) layout: Layout,
    /// The members of group 0, and of every partition that has no row in the topology.
    pub(super) membership: Membership,
    /// The first topology, if the cluster is founded with a replication factor.
    pub(super) topology: Option<Topology>,
    pub(super) first: FirstMembers,
    /// The log's directory, if it is outside the data directory.
    pub(super) wal_dir: Option<PathBuf>,
}

impl InitialMember {
    /// Creates the directory `staging` from the rows that `rows` produces; returns the result of `rows`. The new
    /// cluster begins at [`Origin::start`].
    pub(super) fn write_data_dir<T>(
        self,
        staging: &Path,
        origin: &Origin,
        bump: i64,
        rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let start = origin.start(bump);
        // Any ballot below that of the first leader; the same on all members.
        let position = Position { index: Index(1), stamp: Ballot::new(1, NodeId(0)) };
        let marks = self.marks(position);
        let groups: Vec<GroupId> = marks.keys().copied().collect();
        let identity = Identity {
            cluster: self.cluster,
            node: self.node,
            name: self.name,
            incarnation: random(),
            partitioning: self.layout.partitioning(start).agreement(),
            replicas: groups.iter().map(|group| (*group, self.protocol, ReplicaId(self.node.0))).collect(),
            topology: self.topology.as_ref().map(Topology::encode),
        };
        let mut data = DataDir::open_or_create(staging, &identity, SyncMode::Durable)?;
        let engine = LsmEngine::open(data.engine(), EngineOptions::default())?;
        let found = match self.layout.map().has_several() {
            false => fill_one(&engine, &marks[&GroupId::META], start.0.saturating_sub(origin.revision.0), rows)?,
            true => fill_several(&engine, &marks, &self.layout, start, rows)?,
        };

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

/// Copies the rows into a store with a single partition.
fn fill_one<T>(
    engine: &LsmEngine,
    mark: &Mark,
    bump: i64,
    rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
) -> Result<T, Fault> {
    let mut builder: EngineBuilder = engine.builder(mvcc::Space::FIRST)?;
    let found = rows(&mut |key, value| match mvcc::restored(&key, value, bump)? {
        Some(value) => builder.ingest([(key, value)]),
        None => Ok(()),
    })?;
    engine.install(builder.finish(mark)?)?;
    Ok(found)
}

/// Distributes the rows over several partitions, and keeps those of the groups that have a mark.
fn fill_several<T>(
    engine: &LsmEngine,
    marks: &BTreeMap<GroupId, Mark>,
    layout: &Layout,
    start: Revision,
    rows: impl FnOnce(TakeRow<'_>) -> Result<T, Fault>,
) -> Result<T, Fault> {
    let mut splitter = layout.splitter(start)?;
    splitter.keep_only(&marks.keys().copied().collect::<Vec<_>>());
    let found = rows(&mut |key, value| {
        splitter.take(key, value)?;
        if let Some(batch) = splitter.batch(BATCH_BYTES) {
            engine.write(batch)?;
            while engine.wants_maintenance() && engine.maintain()? {}
        }
        Ok(())
    })?;
    engine.write(splitter.finish_with(start, |group| {
        let mut row = Vec::new();
        marks.get(&group).into_iter().for_each(|mark| kernel::wire::encode_mark(mark, &mut row));
        row.into()
    }))?;
    engine.flush_all()?;
    Ok(found)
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

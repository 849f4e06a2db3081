//! Creates, deletes and recovers replicas on disk: in the file `IDENTITY`, in the log and in the engine.
//!
//! Invariant: `IDENTITY` decides which replicas exist. A replica is listed after its group has been wiped or recovered,
//! and before it makes its first promise. It is unlisted before any of its data is removed. So every step can be
//! repeated, and after a crash it suffices to wipe the groups that are not listed.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Fault, GroupId, Index, ReplicaId};
use kernel::{Mark, Member, Recovered, Replay};
use mvcc::{Engine as _, Space};
use node::GroupStart;
use node::moves::{ReplicaChange, founding_mark};
use parking_lot::Mutex;
use placement::{Recovery, Topology};
use storage::disk::is_full;
use storage::wal::Loaded;
use storage::{Built, DataDir, LsmEngine};
use tracing::{info, warn};

use crate::clock::random;
use crate::host::log::Log;
use crate::host::refound::refound;
use crate::store::stored_topology;

/// How much of the log a repair reads at a time.
const REPLAYED_BYTES: usize = 4 << 20;

/// The durable side of a member's replicas.
pub(crate) struct ReplicaFiles {
    data: Arc<DataDir>,
    engine: Arc<LsmEngine>,
    log: Arc<Log>,
    /// The configuration of group 0, from which that of each new replica is derived.
    template: kernel::Config,
    /// The version of the topology in `IDENTITY`. Locked while the file is replaced.
    stored_version: Mutex<Option<u64>>,
}

impl ReplicaFiles {
    pub(crate) fn new(
        data: Arc<DataDir>,
        engine: Arc<LsmEngine>,
        log: Arc<Log>,
        template: kernel::Config,
    ) -> Result<Self, Fault> {
        let stored_version = Mutex::new(stored_topology(&data.identity())?.map(|topology| topology.version));
        Ok(Self { data, engine, log, template, stored_version })
    }

    /// Finishes the deletions that a crash has interrupted. On a full disk the member must still start, so the rest
    /// is left for the next start or the next replica of the group.
    pub(crate) fn wipe_unlisted(&self, logged: &[GroupId]) -> Result<(), Fault> {
        let stored = self.engine.groups().into_iter().map(Space::group);
        let found: BTreeSet<GroupId> = stored.chain(logged.iter().copied()).collect();
        let listed: BTreeSet<GroupId> = self.data.identity().replicas.iter().map(|(group, ..)| *group).collect();
        for &group in found.difference(&listed) {
            info!(partition = group.0, "removing the remains of a deleted replica");
            match self.wipe(group) {
                Err(fault) if is_full(&fault) => warn!(partition = group.0, %fault, "cannot remove a deleted replica"),
                wiped => wiped?,
            }
        }
        Ok(())
    }

    /// Stores the first managed topology, so that the member never again starts as if the cluster were unmanaged.
    pub(super) fn note_topology(&self, topology: &Topology) -> Result<(), Fault> {
        if !topology.is_managed || self.stored_version.lock().is_some() {
            return Ok(());
        }
        match self.store_list(topology, |_| {}) {
            // The log has the topology too, and the next change repeats this.
            Err(fault) if is_full(&fault) => {
                warn!(%fault, "cannot store the topology in the data directory");
                Ok(())
            }
            stored => stored,
        }
    }

    /// Makes a change durable, and returns the new replica if there is one. Nothing else may use the group meanwhile.
    ///
    /// # Errors
    /// After a disk-full fault the call can be repeated.
    pub(super) fn change(
        &self,
        group: GroupId,
        change: ReplicaChange,
        topology: &Topology,
    ) -> Result<Option<GroupStart>, Fault> {
        let (replica, recovered) = match change {
            ReplicaChange::Delete => {
                self.list(group, None, topology)?;
                return self.wipe(group).map(|()| None);
            }
            ReplicaChange::Create(replica) => {
                self.wipe(group)?;
                (replica, Recovered::default())
            }
            ReplicaChange::Found(replica) => {
                self.wipe(group)?;
                let mark = founding_mark(topology, group);
                store_marks(&self.engine, [(group, mark.clone())])?;
                (replica, Recovered { mark, ..Recovered::default() })
            }
            ReplicaChange::Recover { replica, index, recovery } => {
                // From here on a restart must not follow an older topology, which would run the survivor again.
                self.list(group, recovery.survivor, topology)?;
                (replica, self.recover(group, replica, index, recovery)?)
            }
        };
        self.list(group, Some(replica), topology)?;
        let config = kernel::Config { group, replica, seed: random(), ..self.template.clone() };
        Ok(Some(GroupStart { config, recovered }))
    }

    /// Applies the entries that a damaged replica has applied since its snapshot was taken to that snapshot.
    pub(super) fn replay_onto(&self, built: &Built, replay: Replay, mark: &Mark) -> Result<(), Fault> {
        let log = self.log.reader();
        let load = |from, until| match log.load(built.space().group(), from, until, REPLAYED_BYTES)? {
            Loaded::Entries(entries) => Ok(entries),
            Loaded::Compacted(_) => Ok(Vec::new()),
        };
        node::replay_onto(built, replay, mark, load)?;
        built.flush()
    }

    /// Founds a partition again. The state goes first, since it needs the survivor's log.
    fn recover(&self, group: GroupId, id: ReplicaId, index: Index, recovery: Recovery) -> Result<Recovered, Fault> {
        if recovery.survivor.is_none() {
            self.wipe(group)?;
        }
        let member = Member { replica: id, node: self.template.node };
        let mark: Mark = refound(&self.engine, &self.log.reader(), group, member, index, recovery)?;
        self.log.reset(group, Some(mark.position))?;
        Ok(Recovered::after(mark))
    }

    /// Removes the rows and the log of a group that is not listed.
    fn wipe(&self, group: GroupId) -> Result<(), Fault> {
        let space = Space::of(group)?;
        // Every batch of a group has a mark.
        match self.engine.applied_mark(space) {
            Ok(None) => {}
            Err(fault) if !self.engine.is_damage(&fault) => return Err(fault),
            Ok(Some(_)) | Err(_) => self.engine.forget(space)?,
        }
        if self.log.reader().last(group).is_some() {
            self.log.reset(group, None)?;
        }
        Ok(())
    }

    /// Lists this replica of a group, or none.
    fn list(&self, group: GroupId, replica: Option<ReplicaId>, topology: &Topology) -> Result<(), Fault> {
        self.store_list(topology, |replicas| {
            replicas.retain(|(listed, ..)| *listed != group);
            replicas.extend(replica.map(|replica| (group, self.template.protocol, replica)));
            replicas.sort_by_key(|(listed, ..)| *listed);
        })
    }

    /// Stores an edited list of replicas in one step with `topology`, unless the stored topology is newer.
    fn store_list(
        &self,
        topology: &Topology,
        edit: impl FnOnce(&mut Vec<(GroupId, kernel::Protocol, ReplicaId)>),
    ) -> Result<(), Fault> {
        if topology.rows.values().any(|row| row.recovery().is_some()) {
            // A recovery consults the rows of group 0, so they must not fall behind this topology in a crash.
            self.engine.flush_all()?;
        }
        let mut stored_version = self.stored_version.lock();
        let mut identity = self.data.identity();
        edit(&mut identity.replicas);
        let encoded = identity.topology.filter(|_| *stored_version >= Some(topology.version));
        self.data.set_replicas(identity.replicas, encoded.unwrap_or_else(|| topology.encode()))?;
        *stored_version = (*stored_version).max(Some(topology.version));
        Ok(())
    }
}

/// Durably stores the first marks of new groups.
pub fn store_marks(engine: &LsmEngine, marks: impl IntoIterator<Item = (GroupId, Mark)>) -> Result<(), Fault> {
    let mut batch = mvcc::Batch::default();
    for (group, mark) in marks {
        let mut encoded = Vec::new();
        kernel::wire::encode_mark(&mark, &mut encoded);
        batch.rows.push((Space::of(group)?.placed(storage::engine::MARK_KEY), Some(encoded.into())));
    }
    if batch.rows.is_empty() {
        return Ok(());
    }
    engine.write(batch)?;
    engine.flush_all()
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;
    use std::time::Duration;

    use base::{Ballot, ClusterId, Lsn, NodeId, Revision};
    use kernel::{Protocol, Record};
    use mvcc::Engine;
    use storage::disk::SyncMode;
    use storage::wal::WalOptions;
    use storage::{EngineOptions, Identity, Wal};

    use super::*;
    use crate::host::log::Batch;

    const PARTITION: GroupId = GroupId(1);
    const OLD: ReplicaId = ReplicaId(7);
    const NEW: ReplicaId = ReplicaId(8);

    /// An open data directory. Dropping it loses what is not durable, as a crash does.
    pub(in crate::host) struct Directory {
        pub(in crate::host) data: Arc<DataDir>,
        pub(in crate::host) engine: Arc<LsmEngine>,
        pub(in crate::host) files: ReplicaFiles,
        pub(in crate::host) log: storage::WalReader,
        next_lsn: Lsn,
    }

    impl Directory {
        pub(in crate::host) fn open(path: &Path) -> Self {
            let (cluster, node, name, protocol) = (ClusterId(1), NodeId(1), String::from("one"), Protocol::Raft);
            let replicas = vec![(GroupId::META, protocol, ReplicaId(1))];
            let identity =
                Identity { cluster, node, name, incarnation: 1, partitioning: None, replicas, topology: None };
            let mut data = DataDir::open_or_create(path, &identity, SyncMode::UnsafeNoFsync).unwrap();
            let engine = Arc::new(LsmEngine::open(data.engine(), EngineOptions::default()).unwrap());
            let options = WalOptions { may_create: true, segment_bytes: 64 << 10 };
            let (wal, logged) = Wal::open(data.disk(), identity.wal(), options).unwrap();
            data.finish_creation().unwrap();
            let template = kernel::Config {
                group: GroupId::META,
                node,
                replica: ReplicaId(1),
                protocol,
                heartbeat_interval: Duration::from_millis(100),
                election_timeout: Duration::from_secs(1),
                seed: 1,
                leader_priority: 0,
            };
            let reader = wal.reader();
            let (data, next_lsn, log) = (Arc::new(data), wal.next_lsn(), Log::new(wal, Arc::default()));
            let files = ReplicaFiles::new(Arc::clone(&data), Arc::clone(&engine), log, template).unwrap();
            files.wipe_unlisted(logged.groups()).unwrap();
            Self { data, engine, files, log: reader, next_lsn }
        }

        /// A directory in which the replica [`OLD`] has a durable promise and durable rows.
        fn with_replica(path: &Path) -> Self {
            let directory = Self::open(path);
            directory.files.change(PARTITION, ReplicaChange::Create(OLD), &topology(2)).unwrap();
            let ballot = Ballot::new(3, NodeId(2));
            let promise = Record::HardState { promised: ballot, accepted: ballot, commit: Index(0) };
            let batch = Batch { lsn: directory.next_lsn, records: vec![(PARTITION, vec![promise])] };
            directory.files.log.write(&[batch]).unwrap();
            let mut mark = Vec::new();
            kernel::wire::encode_mark(&Mark::default(), &mut mark);
            let rows = vec![(Space::of(PARTITION).unwrap().placed(storage::engine::MARK_KEY), Some(mark.into()))];
            directory.engine.write(mvcc::Batch { rows }).unwrap();
            directory.engine.flush_all().unwrap();
            directory
        }

        /// The listed replica, the version of the stored topology, and whether the partition has rows and a log.
        fn state(&self) -> (Option<ReplicaId>, Option<u64>, bool, bool) {
            let identity = self.data.identity();
            (
                identity.replicas.get(1).map(|(.., replica)| *replica),
                stored_topology(&identity).unwrap().map(|topology| topology.version),
                self.engine.applied_mark(Space::of(PARTITION).unwrap()).unwrap().is_some(),
                self.files.log.reader().last(PARTITION).is_some(),
            )
        }
    }

    fn topology(version: u64) -> Topology {
        let mut topology =
            Topology::founding([NodeId(1)], placement::PartitionCount::new(1).unwrap(), placement::Factor::All);
        topology.version = version;
        topology
    }

    #[test]
    fn a_deletion_happens_completely_or_not_at_all_wherever_a_crash_interrupts_it() {
        type Step = fn(&ReplicaFiles) -> Result<(), Fault>;
        let steps: [Step; 3] = [
            |files| files.list(PARTITION, None, &topology(3)),
            |files| files.engine.forget(Space::of(PARTITION)?),
            |files| files.log.reset(PARTITION, None),
        ];
        for done in 0..=steps.len() {
            let root = tempfile::tempdir().unwrap();
            let directory = Directory::with_replica(root.path());
            steps[..done].iter().for_each(|step| step(&directory.files).unwrap());
            drop(directory);
            let expected = if done == 0 { (Some(OLD), Some(2), true, true) } else { (None, Some(3), false, false) };
            assert_eq!(Directory::open(root.path()).state(), expected, "after {done} steps");
        }
    }

    #[test]
    fn a_new_replica_inherits_nothing_and_the_stored_topology_never_goes_back() {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory::with_replica(root.path());
        // As if the disk had been too full for the rest of the deletion.
        directory.files.list(PARTITION, None, &topology(5)).unwrap();
        directory.files.change(PARTITION, ReplicaChange::Create(NEW), &topology(4)).unwrap();
        drop(directory);
        assert_eq!(Directory::open(root.path()).state(), (Some(NEW), Some(5), false, false));
    }

    #[test]
    fn only_the_first_managed_topology_is_stored_without_a_change_of_replicas() {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory::open(root.path());
        let note = |topology| directory.files.note_topology(&topology).map(|()| directory.state().1).unwrap();
        assert_eq!([Topology::default().next(), topology(2), topology(3)].map(note), [None, Some(2), Some(2)]);
    }

    #[test]
    fn a_recovery_is_repeated_after_a_crash_before_the_new_replica_is_listed() {
        for survivor in [Some(OLD), None] {
            let root = tempfile::tempdir().unwrap();
            let (index, recovery) = (Index(1 << 40), Recovery { survivor, revision: Revision(9) });
            let directory = Directory::with_replica(root.path());
            directory.files.list(PARTITION, survivor, &topology(3)).unwrap();
            let first = directory.files.recover(PARTITION, NEW, index, recovery).unwrap();
            drop(directory);

            let directory = Directory::open(root.path());
            assert_eq!(directory.state().0, survivor);
            let change = ReplicaChange::Recover { replica: NEW, index, recovery };
            let start = directory.files.change(PARTITION, change, &topology(3)).unwrap().expect("a new replica");
            assert!(start.recovered.mark == first.mark && first.mark.membership.is_voter(NEW));
            drop(directory);

            let directory = Directory::open(root.path());
            assert_eq!(directory.state(), (Some(NEW), Some(3), true, true));
            assert_eq!(directory.files.log.reader().last(PARTITION), Some(index));
        }
    }
}

//! The install thread: makes received snapshots the state of their groups, and creates and deletes replicas. It works
//! on one group at a time, while other groups apply.
//!
//! ```text
//! node thread ──► io thread ──► apply thread ──► install thread ──SnapshotInstalled, ReplicaChanged──► node thread
//! ```
//! Invariant: nothing else uses a group during its job. Earlier work precedes the job in the queues of these threads,
//! and the node issues later work only after it is notified. The node also bounds the number of queued jobs.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use base::Fault;
use node::Event;
use node::moves::ReplicaChange;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::duties::{Duties, Duty};
use crate::host::applier::{Applier, Change, Received};
use crate::host::maintenance::Maintenance;
use crate::shared::damage::Damage;

/// The retry interval for changes of replicas that wait for disk space or for a repair.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A job for the install thread.
pub(crate) enum InstallJob {
    Snapshot(Received),
    Replica(Change),
}

pub(crate) struct InstallThread {
    pub(crate) applier: Arc<Applier>,
    pub(crate) damage: Arc<Damage>,
    pub(crate) duties: Arc<Duties>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) node: UnboundedSender<Vec<Event>>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl InstallThread {
    /// Runs until the jobs' sender is gone or the node stops. A job that has begun is completed. Others are dropped:
    /// after the next start the leader sends the snapshot again, and the node repeats the change.
    pub(crate) fn run(&self, jobs: &Receiver<InstallJob>) -> Result<(), Fault> {
        // These must not block later jobs, which may free the space that they need.
        let mut waiting = Vec::new();
        loop {
            let job = match waiting.is_empty() {
                true => jobs.recv().map_err(RecvTimeoutError::from),
                false => jobs.recv_timeout(RETRY_INTERVAL),
            };
            match job {
                _ if *self.stop.borrow() => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(InstallJob::Snapshot(snapshot)) => {
                    let group = snapshot.group;
                    self.applier.install(snapshot, || self.damage.on_install_without_space(group))?;
                }
                Ok(InstallJob::Replica(change)) => {
                    if let Some(fault) = self.try_change(&change)? {
                        let partition = change.group.0;
                        warn!(partition, %fault, "cannot add or delete a replica until there is disk space or a repair");
                        waiting.push(change);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    let mut result = Ok(());
                    for change in std::mem::take(&mut waiting) {
                        if let Some(fault) = self.try_change(&change)? {
                            result = Err(fault);
                            waiting.push(change);
                        }
                    }
                    self.duties.record(Duty::ChangeReplicas, &result);
                }
            }
        }
    }

    /// Carries out a change and notifies the node. Returns the fault if the change must be repeated.
    fn try_change(&self, change: &Change) -> Result<Option<Fault>, Fault> {
        // The exclusion also keeps checkpoints of the group from overtaking the events.
        let changed = self.maintenance.sweep_lock.exclude(change.group, || {
            // The node thread is gone only while the process stops.
            self.applier.change_replica(change).map(|events| drop(self.node.send(events)))
        });
        let partition = change.group.0;
        match (changed, change.kind) {
            // The topology repeats a recovery at every start, so its failure must not stop the member.
            (Err(fault @ Fault::Corrupt { .. }), ReplicaChange::Recover { .. }) => return Ok(Some(fault)),
            (Err(fault), _) => return if self.applier.is_temporary(&fault) { Ok(Some(fault)) } else { Err(fault) },
            (Ok(()), ReplicaChange::Create(_)) => info!(partition, "created a replica"),
            (Ok(()), ReplicaChange::Found(_)) => info!(partition, "created a replica of a new partition"),
            (Ok(()), ReplicaChange::Delete) => info!(partition, "deleted a replica"),
            (Ok(()), ReplicaChange::Recover { .. }) => info!(partition, "started the recovered replica"),
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::thread::JoinHandle;
    use std::time::Instant;

    use base::{ClusterId, GroupId, Index, NodeId, ReplicaId};
    use kernel::Mark;
    use mvcc::Space;
    use node::SnapshotId;
    use placement::{PartitionCount, PartitionMap, Partitioning};
    use storage::LsmEngine;
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

    use super::*;
    use crate::host::applied_events::AppliedEvents;
    use crate::host::applier::{ApplyJob, Decided, Dependencies};
    use crate::host::apply_dispatcher::ApplyDispatcher;
    use crate::host::apply_thread::ApplyThread;
    use crate::host::replica_files::tests::Directory;
    use crate::host::topology_follower::TopologyFollower;
    use crate::shared::locator::SharedLocator;
    use crate::shared::mailbox::Outbox;
    use crate::shared::member_list::MemberList;
    use crate::shared::quota::StorageQuota;
    use crate::store::Stores;

    const INSTALLING: GroupId = GroupId(1);
    const OTHER: GroupId = GroupId(2);
    /// Only a test that fails waits this long.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// The apply and install threads of a member with two partitions. The test acts as the node and io threads.
    struct Host {
        engine: Arc<LsmEngine>,
        maintenance: Arc<Maintenance>,
        applier: Arc<Applier>,
        jobs: UnboundedSender<ApplyJob>,
        applied: Arc<AppliedEvents>,
        woken: UnboundedReceiver<Vec<Event>>,
        stop: watch::Sender<bool>,
        threads: [JoinHandle<Result<(), Fault>>; 2],
    }

    fn mark(index: u64) -> Mark {
        let mut mark = Mark::default();
        mark.position.index = Index(index);
        mark
    }

    fn decided(group: GroupId, index: u64) -> Decided {
        Decided { group, commands: Vec::new(), mark: mark(index), since: Instant::now() }
    }

    fn stored_index(engine: &LsmEngine, group: GroupId) -> Option<u64> {
        engine.applied_mark(Space::of(group).unwrap()).unwrap().map(|mark| mark.position.index.0)
    }

    impl Host {
        fn start(directory: &tempfile::TempDir) -> Self {
            let Directory { data, engine, files, log, .. } = Directory::open(directory.path());
            let member_list = Arc::new(MemberList::empty(ClusterId(1), NodeId(1)));
            let map = PartitionMap::new(PartitionCount::new(2).unwrap(), Vec::new()).unwrap();
            let stores = Stores::new(Arc::clone(&engine), Partitioning { map, ..Partitioning::default() });
            let stores = Arc::new(stores.unwrap());
            let follower = TopologyFollower {
                me: NodeId(1),
                topology: Arc::default(),
                stores: Arc::clone(&stores),
                locator: Arc::new(SharedLocator::new(&member_list, &stores)),
                publisher: Arc::default(),
            };
            let (maintenance, (wake, woken)) = (Maintenance::new(), unbounded_channel());
            let applied = Arc::new(AppliedEvents::new(wake.clone()));
            let dependencies = Dependencies {
                stores,
                data,
                metrics: Arc::default(),
                maintenance: Arc::clone(&maintenance),
                key_waits: Arc::default(),
                publisher: Arc::default(),
                quota: Arc::new(StorageQuota::new(Arc::default(), None, Arc::default())),
                limits: Arc::default(),
                auth: Arc::default(),
                member_list,
                follower,
                files,
                received: Arc::default(),
                applied: Arc::clone(&applied),
            };
            let applier = Arc::new(Applier::open(dependencies).unwrap());
            let ((jobs, mut apply_jobs), (installs, install_jobs)) = (unbounded_channel(), std::sync::mpsc::channel());
            let (stop, stopped) = watch::channel(false);
            let outbox = Outbox::new(&[]);
            let apply = ApplyThread {
                applier: Arc::clone(&applier),
                outbox,
                installs,
                stop: stopped.clone(),
                blocked: Default::default(),
            };
            let installer = InstallThread {
                damage: Arc::new(Damage::new(Arc::clone(&engine), log, None, Default::default())),
                duties: Arc::default(),
                applier: Arc::clone(&applier),
                maintenance: Arc::clone(&maintenance),
                node: wake,
                stop: stopped,
            };
            let threads = [
                std::thread::spawn(move || apply.run(&mut apply_jobs)),
                std::thread::spawn(move || installer.run(&install_jobs)),
            ];
            Self { engine, maintenance, applier, jobs, applied, woken, stop, threads }
        }

        fn submit(&self, job: ApplyJob) {
            assert!(self.jobs.send(job).is_ok(), "the apply thread has ended");
        }

        fn snapshot(&self, group: GroupId, index: u64) -> ApplyJob {
            let built = self.engine.builder(Space::of(group).unwrap()).unwrap().finish(&mark(index)).unwrap();
            let (id, mark) = (SnapshotId(index), mark(index));
            ApplyJob::Install(Received { group, id, built, mark, replay: None, is_installed: Arc::default() })
        }

        /// The next `count` indexes that are reported as applied or installed.
        async fn reported(&mut self, count: usize) -> Vec<u64> {
            let mut indexes = Vec::new();
            loop {
                let mut events = Vec::new();
                self.applied.end_turn(true, &mut events);
                for event in events {
                    if let Event::Applied { index: Index(index), .. }
                    | Event::SnapshotInstalled { id: SnapshotId(index) } = event
                    {
                        indexes.push(index);
                    }
                }
                if indexes.len() >= count {
                    return indexes;
                }
                tokio::time::timeout(TIMEOUT, self.woken.recv()).await.expect("a report");
            }
        }

        fn join(self) {
            drop(self.jobs);
            self.threads.into_iter().for_each(|thread| thread.join().unwrap().unwrap());
        }
    }

    #[tokio::test]
    async fn another_group_applies_while_an_installation_is_blocked() {
        let directory = tempfile::tempdir().unwrap();
        let mut host = Host::start(&directory);
        let maintenance = Arc::clone(&host.maintenance);
        let sweep = maintenance.sweep_lock.begin_step(INSTALLING);
        host.submit(ApplyJob::Apply(vec![decided(INSTALLING, 10)]));
        host.submit(host.snapshot(INSTALLING, 15));
        host.submit(ApplyJob::Apply(vec![decided(OTHER, 20)]));
        assert_eq!(host.reported(2).await, [10, 20]);
        assert_eq!(stored_index(&host.engine, INSTALLING), Some(10));

        while !host.applier.is_installing() {
            std::thread::yield_now();
        }
        let (to_thread, mut dispatched) = unbounded_channel();
        let mut dispatcher = ApplyDispatcher::new(Arc::clone(&host.applier), to_thread);
        dispatcher.take(decided(OTHER, 21), true);
        assert!(dispatcher.has_small());
        dispatcher.run_small(&mut Outbox::new(&[])).unwrap();
        host.submit(dispatched.try_recv().expect("the node thread must not wait for an installation"));
        assert_eq!(host.reported(1).await, [21]);

        drop(sweep);
        assert_eq!(host.reported(1).await, [15]);
        assert_eq!(host.engine.persisted_mark(Space::of(INSTALLING).unwrap()).unwrap(), Some(mark(15)));
        dispatcher.take(decided(INSTALLING, 16), true);
        dispatcher.run_small(&mut Outbox::new(&[])).unwrap();
        assert_eq!([INSTALLING, OTHER].map(|group| stored_index(&host.engine, group)), [Some(16), Some(21)]);
        host.join();
    }

    #[tokio::test]
    async fn a_replica_is_replaced_after_its_earlier_work_while_another_group_applies() {
        let directory = tempfile::tempdir().unwrap();
        let mut host = Host::start(&directory);
        let change = |kind| ApplyJob::ChangeReplica(Change { group: INSTALLING, kind, topology: Arc::default() });
        let maintenance = Arc::clone(&host.maintenance);
        let sweep = maintenance.sweep_lock.begin_step(INSTALLING);
        host.submit(ApplyJob::Apply(vec![decided(INSTALLING, 10)]));
        host.submit(host.snapshot(INSTALLING, 15));
        host.submit(change(ReplicaChange::Delete));
        host.submit(change(ReplicaChange::Create(ReplicaId(7))));
        host.submit(ApplyJob::Apply(vec![decided(OTHER, 20)]));
        assert_eq!(host.reported(2).await, [10, 20]);

        drop(sweep);
        let mut started = Vec::new();
        while started.len() < 2 {
            for event in tokio::time::timeout(TIMEOUT, host.woken.recv()).await.expect("a report").unwrap() {
                if let Event::ReplicaChanged { start, .. } = event {
                    started.push(start.map(|start| start.config.replica));
                }
            }
        }
        assert_eq!((started, host.reported(1).await), (vec![None, Some(ReplicaId(7))], vec![15]));
        assert_eq!([INSTALLING, OTHER].map(|group| stored_index(&host.engine, group)), [None, Some(20)]);
        host.submit(ApplyJob::Apply(vec![decided(INSTALLING, 1)]));
        assert_eq!(host.reported(1).await, [1]);
        host.join();
    }

    #[test]
    fn a_stopping_member_begins_no_installation() {
        let directory = tempfile::tempdir().unwrap();
        let host = Host::start(&directory);
        let engine = Arc::clone(&host.engine);
        host.stop.send_replace(true);
        host.submit(ApplyJob::Apply(vec![decided(INSTALLING, 10)]));
        host.submit(host.snapshot(INSTALLING, 15));
        host.join();
        assert_eq!(stored_index(&engine, INSTALLING), Some(10));
    }
}

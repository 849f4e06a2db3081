//! The install thread: makes received snapshots the state of their groups, one at a time, while other groups apply.
//!
//! ```text
//! io thread ──Received──► apply thread ──Install──► install thread ──SnapshotInstalled──► node thread
//! ```
//! Invariant: no command of a group runs during its installation. Earlier ones precede it in the apply thread's queue,
//! and the node issues later ones only after it is notified. The node also bounds the number of queued jobs.

use std::sync::mpsc::Receiver;

use base::Fault;
use tokio::sync::watch;

use crate::host::applier::{Applier, Install};

/// Runs until the jobs' sender is gone or the node stops. An installation that has begun is completed. One that has not
/// is dropped with its files, and the leader sends it again after the next start.
pub(crate) fn run(applier: &Applier, jobs: &Receiver<Install>, stop: &watch::Receiver<bool>) -> Result<(), Fault> {
    jobs.iter().take_while(|_| !*stop.borrow()).try_for_each(|install| applier.install(install))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread::JoinHandle;
    use std::time::{Duration, Instant};

    use base::{ClusterId, GroupId, Index, NodeId};
    use kernel::Mark;
    use mvcc::Space;
    use node::{Event, SnapshotId};
    use placement::{PartitionCount, PartitionMap, Partitioning};
    use storage::disk::SyncMode;
    use storage::{DataDir, EngineOptions, Identity, LsmEngine};
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;
    use crate::host::applied_events::AppliedEvents;
    use crate::host::applier::{ApplyDispatcher, ApplyJob, Decided, Dependencies, Received};
    use crate::host::apply_thread::ApplyThread;
    use crate::host::maintenance::Maintenance;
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
            let (cluster, node, name) = (ClusterId(1), NodeId(1), String::from("one"));
            let identity = Identity { cluster, node, name, incarnation: 1, partitioning: None, replicas: Vec::new() };
            let data = DataDir::open_or_create(directory.path(), &identity, SyncMode::UnsafeNoFsync).unwrap();
            let engine = Arc::new(LsmEngine::open(data.engine(), EngineOptions::default()).unwrap());
            let map = PartitionMap::new(PartitionCount::new(2).unwrap(), Vec::new()).unwrap();
            let stores = Stores::new(Arc::clone(&engine), Partitioning { map, ..Partitioning::default() }).unwrap();
            let (maintenance, (wake, woken)) = (Maintenance::new(), unbounded_channel());
            let applied = Arc::new(AppliedEvents::new(wake));
            let dependencies = Dependencies {
                stores: Arc::new(stores),
                data: Arc::new(data),
                metrics: Arc::default(),
                maintenance: Arc::clone(&maintenance),
                key_waits: Arc::default(),
                publisher: Arc::default(),
                quota: Arc::new(StorageQuota::new(Arc::default(), None, Arc::default())),
                auth: Arc::default(),
                member_list: Arc::new(MemberList::empty(cluster, node)),
                applied: Arc::clone(&applied),
            };
            let applier = Arc::new(Applier::open(dependencies).unwrap());
            let ((jobs, mut apply_jobs), (installs, install_jobs)) = (unbounded_channel(), std::sync::mpsc::channel());
            let (stop, stopped) = watch::channel(false);
            let outbox = Outbox::new(&[]);
            let apply = ApplyThread { applier: Arc::clone(&applier), outbox, installs, stop: stopped.clone() };
            let installer = Arc::clone(&applier);
            let threads = [
                std::thread::spawn(move || apply.run(&mut apply_jobs)),
                std::thread::spawn(move || run(&installer, &install_jobs, &stopped)),
            ];
            Self { engine, maintenance, applier, jobs, applied, woken, stop, threads }
        }

        fn submit(&self, job: ApplyJob) {
            assert!(self.jobs.send(job).is_ok(), "the apply thread has ended");
        }

        fn snapshot(&self, group: GroupId, index: u64) -> ApplyJob {
            let built = self.engine.builder(Space::of(group).unwrap()).unwrap().finish(&mark(index)).unwrap();
            ApplyJob::Install(Received { group, id: SnapshotId(index), built })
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
        host.submit(ApplyJob::Apply(decided(INSTALLING, 10)));
        host.submit(host.snapshot(INSTALLING, 15));
        host.submit(ApplyJob::Apply(decided(OTHER, 20)));
        assert_eq!(host.reported(2).await, [10, 20]);
        assert_eq!(stored_index(&host.engine, INSTALLING), Some(10));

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

    #[test]
    fn a_stopping_member_begins_no_installation() {
        let directory = tempfile::tempdir().unwrap();
        let host = Host::start(&directory);
        let engine = Arc::clone(&host.engine);
        host.stop.send_replace(true);
        host.submit(ApplyJob::Apply(decided(INSTALLING, 10)));
        host.submit(host.snapshot(INSTALLING, 15));
        host.join();
        assert_eq!(stored_index(&engine, INSTALLING), Some(10));
    }
}

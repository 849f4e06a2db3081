//! Starts the threads that run the node: node, log, disk, apply, install, io, compaction, scrub and maintenance.

use std::rc::Rc;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread::JoinHandle;

use base::{ClusterVersion, Fault, GroupId, limits};
use mvcc::{Machine, Space, View};
use node::revision_oracle::WINDOW;
use node::{Event, GroupStart, LeaderPolicy, Node, NodeConfig, PartitionConfig};
use placement::Topology;
use storage::{DataDir, DirWatch, KnownPeers, Starts, Wal};
use tokio::sync::mpsc;

use crate::clock::{self, random};
use crate::config::PortKind;
use crate::host::applied_events::AppliedEvents;
use crate::host::applier::{self, Applier};
use crate::host::apply_dispatcher::ApplyDispatcher;
use crate::host::apply_thread::ApplyThread;
use crate::host::compaction;
use crate::host::disk_thread::DiskThread;
use crate::host::install_thread::InstallThread;
use crate::host::io_thread::IoThread;
use crate::host::log::{Log, LogWriter};
use crate::host::log_care::LogCare;
use crate::host::log_thread;
use crate::host::maintenance;
use crate::host::node_thread::{HeldChanges, NodeThread};
use crate::host::replica_files::ReplicaFiles;
use crate::host::scrub::ScrubThread;
use crate::host::topology_follower::TopologyFollower;
use crate::host::usage::UsageMeter;
use crate::metrics::disks::DiskPaths;
use crate::peer::call::Incoming;
use crate::peer::context::{Dependencies, OwnData, PeerRecords};
use crate::peer::inbox::Inbox;
use crate::peer::introduction;
use crate::peer::link_meter::LinkMeter;
use crate::peer::protection::Protection;
use crate::peer::remote::handover::NodeSide;
use crate::peer::transport::Transport;
use crate::shared::damage::SetAside;
use crate::shared::failure::Failure;
use crate::shared::mailbox::{CompletionBatch, Outbox};
use crate::startup::sockets::{Bound, to_async};
use crate::startup::{StartError, runtime};
use crate::state::MemberState;
use crate::store::{Stores, topology_in};

/// The opened contents of the data directory.
pub struct Opened {
    /// The stores of the groups.
    pub stores: Arc<Stores>,
    /// The newest topology in the directory.
    pub topology: Arc<Topology>,
    /// The write-ahead log.
    pub wal: Wal,
    /// The groups that the log has records of.
    pub logged: Vec<GroupId>,
    /// The recovered groups, the meta group first.
    pub groups: Vec<GroupStart>,
    /// The data that a start has set aside, if that still exists.
    pub set_aside: Option<SetAside>,
    /// Keeps the directory locked while the node runs.
    pub data: DataDir,
}

/// Reads all that a start reads of a group's store.
pub fn check_loadable(space: Space, view: &dyn View) -> Result<(), Fault> {
    Machine::of_view(view, space)?;
    applier::loaded_events(space.group(), view)?;
    if space.is_first() {
        mvcc::members(view)?;
        topology_in(view)?;
    }
    Ok(())
}

/// The events that the node needs before any other.
fn initial_events(stores: &Stores) -> Result<Vec<Event>, Fault> {
    let loaded = stores.each().into_iter().map(|(group, store)| applier::loaded_events(group, &*store.view()));
    Ok(loaded.collect::<Result<Vec<_>, _>>()?.into_flattened())
}

/// What the host's threads share.
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct HostThreads<'a> {
    pub failure: &'a Arc<Failure>,

    pub state: &'a MemberState,
}

impl HostThreads<'_> {
    /// Starts the node on the opened data, with all its threads, and returns their handles.
    #[expect(clippy::too_many_arguments, reason = "called once; a struct would only repeat the names")]
    pub fn start(
        &self,
        opened: Opened,
        node_sender: mpsc::UnboundedSender<Vec<Event>>,
        events: mpsc::UnboundedReceiver<Vec<Event>>,
        mailboxes: &[mpsc::UnboundedSender<CompletionBatch>],
        peer_listeners: Vec<Bound>,
        incoming_calls: mpsc::Sender<Incoming>,
        remote_calls: NodeSide,
    ) -> Result<Vec<JoinHandle<()>>, StartError> {
        let Opened { stores, topology, wal, logged, groups, data, .. } = opened;
        let MemberState { me, config, member_list, metrics, maintenance, .. } = self.state;
        let own = OwnData {
            protocol: groups[0].config.protocol.id(),
            incarnation: data.identity().incarnation,
            partitioning: stores.routing.founded().agreement(),
            client_protection: Protection::of(config, PortKind::Client),
            peer_protection: Protection::of(config, PortKind::Peer),
        };
        let data_format = data.format();
        let known = KnownPeers::open(data.disk())?;
        let starts = Starts::begin(data.disk(), *me, introduction::start_id())?;
        let (peer_records, data) = (PeerRecords { known, starts }, Arc::new(data));
        let known = initial_events(&stores)?;
        member_list.reached(match self.state.damage.lacks(GroupId::META) {
            true => data_format,
            false => mvcc::cluster_version(&*stores.cluster())?,
        });
        let oracle_start = stores.routing.founded().oracle_start();
        let (log_jobs, log_receiver) = std_mpsc::channel();
        let (apply_jobs, mut apply_receiver) = mpsc::unbounded_channel();
        let (io_jobs, io_receiver) = std_mpsc::channel();
        let first_lsn = wal.next_lsn();
        let reader = wal.reader();

        let log = Log::new(wal, Arc::clone(metrics));
        let writer = LogWriter::new(Arc::clone(&log), log_jobs);
        let engine = Arc::clone(stores.engine());
        let files = ReplicaFiles::new(Arc::clone(&data), engine, Arc::clone(&log), groups[0].config.clone())?;
        files.wipe_unlisted(&logged)?;
        let follower = TopologyFollower {
            me: *me,
            topology: Arc::clone(&self.state.topology),
            stores: Arc::clone(&stores),
            locator: Arc::clone(&self.state.locator),
            publisher: Arc::clone(&self.state.publisher),
        };
        follower.follow(&topology)?;
        self.failure.knows(DirWatch::of(&data)?);
        let watch =
            DiskThread::new(&data, Arc::clone(&log), Arc::clone(stores.engine()), Arc::clone(&self.state.disk))?;
        let received = Arc::default();
        let usage = UsageMeter::new(
            Arc::clone(&stores),
            Arc::clone(&self.state.damage),
            Arc::clone(&self.state.quota),
            Arc::clone(&self.state.hot_prefixes),
            Arc::clone(&received),
            node_sender.clone(),
        );
        let applied = Arc::new(AppliedEvents::new(node_sender.clone()));
        let applier = Arc::new(Applier::open(applier::Dependencies {
            stores: Arc::clone(&stores),
            data: Arc::clone(&data),
            metrics: Arc::clone(metrics),
            maintenance: Arc::clone(maintenance),
            key_waits: Arc::clone(&self.state.key_waits),
            publisher: Arc::clone(&self.state.publisher),
            quota: Arc::clone(&self.state.quota),
            limits: Arc::clone(&self.state.limits),
            auth: Arc::clone(&self.state.access.state),
            member_list: Arc::clone(member_list),
            applied: Arc::clone(&applied),
            follower,
            files,
            received: Arc::clone(&received),
        })?);

        // The engine has been read, so a start that meets damage has failed before it has any thread.
        let care = LogCare {
            log: Arc::clone(&log),
            engine: Arc::clone(stores.engine()),
            maintenance: Arc::clone(maintenance),
            node: node_sender.clone(),
            is_damaged: false,
        };
        let pauses = Arc::clone(maintenance);
        let mut threads = vec![self.spawn("disk", move || watch.run(usage, care, &pauses))?];
        let (sender, space) = (node_sender.clone(), Arc::clone(&self.state.disk));
        threads.push(self.spawn("wal", move || log_thread::run(&log, &log_receiver, &sender, &space))?);

        let dispatcher = ApplyDispatcher::new(Arc::clone(&applier), apply_jobs.clone());
        let (installs, install_receiver) = std_mpsc::channel();
        let installer = InstallThread {
            damage: Arc::clone(&self.state.damage),
            duties: Arc::clone(&self.state.duties),
            applier: Arc::clone(&applier),
            maintenance: Arc::clone(maintenance),
            node: node_sender.clone(),
            stop: self.failure.watch(),
        };
        threads.push(self.spawn("install", move || installer.run(&install_receiver))?);
        let apply = ApplyThread {
            applier,
            outbox: Outbox::new(mailboxes),
            installs,
            stop: self.failure.watch(),
            blocked: Default::default(),
        };
        threads.push(self.spawn("apply", move || apply.run(&mut apply_receiver))?);

        let scrub = ScrubThread {
            maintenance: Arc::clone(maintenance),
            stores: Arc::clone(&stores),
            log: reader.clone(),
            interval: config.scrub_interval,
            timers: Arc::clone(&self.state.timers),
            duties: Arc::clone(&self.state.duties),
        };
        threads.push(self.spawn("scrub", move || {
            scrub.run();
            Ok(())
        })?);

        let (engine, damage) = (Arc::clone(stores.engine()), Arc::clone(&self.state.damage));
        let sender = node_sender.clone();
        threads.push(self.spawn("io", move || {
            // The lock on the data directory is held as long as any thread uses it.
            let _data = data;
            IoThread::new(engine, reader, sender, apply_jobs, received, damage).run(&io_receiver)
        })?);

        let (maintenance, compacted) = (Arc::clone(&self.state.maintenance), Arc::clone(stores.engine()));
        threads.push(self.spawn("compaction", move || compaction::run(&maintenance, &compacted))?);

        let maintenance = Arc::clone(&self.state.maintenance);
        let disks = (Arc::clone(metrics), DiskPaths::of(&config.data_dir));
        threads.push(self.spawn("maintenance", move || maintenance::run(&maintenance, &stores, &node_sender, &disks))?);

        let (leaders, throttle) = (LeaderPolicy::Colocated, Arc::clone(&self.state.maintenance.throttle));
        let node_config = NodeConfig {
            id: *me,
            seed: random(),
            request_timeout: config.request_timeout(),
            apply_backlog_max: limits::APPLY_BACKLOG_ENTRIES_MAX,
            log_retained_bytes: limits::LOG_RETAINED_BYTES,
            version_max: ClusterVersion::LATEST,
            data_format,
            partitions: oracle_start.map(|start| PartitionConfig { start, window: WINDOW, leaders }),
            topology,
            zone: config.zone.clone(),
            weight: config.weight,
        };
        let mut node = Node::new(node_config, groups, first_lsn, clock::now())?;
        known.into_iter().for_each(|event| node.handle(clock::now(), event));
        self.state.node_status.publish_report(node.report());
        let failure = Arc::clone(self.failure);
        let (member_list, metrics, stop) = (Arc::clone(member_list), Arc::clone(metrics), self.failure.watch());
        let node_status = Arc::clone(&self.state.node_status);
        let (locator, damage) = (Arc::clone(&self.state.locator), Arc::clone(&self.state.damage));
        let quota = Arc::clone(&self.state.quota);
        let certificates = Arc::clone(&self.state.certificates);
        let shared_topology = Arc::clone(&self.state.topology);
        let link_meter = LinkMeter::new(Arc::clone(&metrics), config.heartbeat_interval);
        let outbox = Outbox::new(mailboxes);
        // DNS lookups and disk writes about peers block; one that hangs must not keep the others waiting.
        let mut runtime = runtime("node", 8);
        threads.push(self.spawn("node", move || {
            let runtime = runtime
                .build_local(tokio::runtime::LocalOptions::default())
                .map_err(|error| Fault::io("start the node's runtime", "epoll", error.to_string()))?;
            let ended = runtime.block_on(async move {
                let listeners = to_async(peer_listeners)?;
                let inbox = Rc::<Inbox>::default();
                let dependencies = Dependencies {
                    data_format,
                    member_list,
                    failure,
                    node_status: Arc::clone(&node_status),
                    topology: shared_topology,
                    metrics: Arc::clone(&metrics),
                    certificates,
                    incoming_calls,
                    remote_calls,
                };
                let transport = Transport::start(dependencies, peer_records, own, listeners, Rc::clone(&inbox));
                NodeThread {
                    node,
                    events,
                    inbox,
                    transport,
                    log: writer,
                    unwritten: Vec::new(),
                    apply: dispatcher,
                    applied,
                    io: io_jobs,
                    outbox,
                    node_status,
                    damage,
                    quota,
                    locator,
                    metrics,
                    link_meter,
                    stop,
                    removed: None,
                    leader_changes: None,
                    replicas_due: base::Instant::default(),
                    progress_due: base::Instant::default(),
                    report_due: base::Instant::default(),
                    changes: HeldChanges::default(),
                    throttle,
                    throttle_due: base::Instant::default(),
                }
                .run()
                .await
            });
            // A pending DNS lookup must not delay the report of how the thread ended.
            runtime.shutdown_background();
            ended
        })?);
        Ok(threads)
    }

    /// Runs `work` on a named thread; a fault, or a panic, stops the node.
    fn spawn(
        &self,
        name: &'static str,
        work: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> Result<JoinHandle<()>, StartError> {
        self.failure.spawn(name, work).map_err(|error| StartError::Thread(name, error))
    }
}

//! A world whose clients and administrator are the code of a test, for measuring latencies in virtual time.
//!
//! Invariant: only the links between nodes take noticeable time, and each has a fixed delay. Nothing happens unless the
//! test requests it: the clients of the plan never start. A failed request, or any failed check, panics.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::threshold::Thresholds;
use base::time::micros;
use base::{GroupId, NodeId, limits};
use node::TxnCounts;
use node::revision_oracle::WINDOW;
use placement::admin::{Cluster, Refusal};
use placement::{PartitionMap, Topology};
use watch_hub::{Create, Response, StreamId};

use super::cluster::cluster;
use super::end_state::EndState;
use super::watches::WatchStep;
use super::{MONITOR_INTERVAL_US, SimEvent, World};
use crate::config::{Config, Profile};
use crate::counters::{Counter, Counters};
use crate::fault::{FaultKind, Weather};
use crate::history::{ClientReply, ClientRequest};
use crate::plan::{Plan, Shape, plan};
use crate::watches::WatchRequest;

/// The longest wait for a response, or for the cluster to settle.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A cluster has settled once its topology has been in effect for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// A client of a [`Testbed`]. It may await only the futures of that testbed.
pub type TestbedClient<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Something that has reached a client.
#[derive(Debug)]
pub struct Received<T> {
    /// The time of its arrival, like [`Testbed::now`].
    pub at: Duration,
    /// What has arrived.
    pub response: T,
}

/// A running, managed cluster.
pub struct Testbed<'a> {
    world: RefCell<World<'a>>,
    /// By ticket.
    replies: RefCell<BTreeMap<u64, Received<ClientReply>>>,
    streams: RefCell<BTreeMap<StreamId, VecDeque<Received<Response>>>>,
}

impl Testbed<'_> {
    /// Starts a cluster on a fast network, and passes it to `test` once it has settled. The election timeout is ten
    /// heartbeat intervals.
    pub fn with(config: Config, heartbeat: Duration, test: &dyn Fn(&Testbed<'_>)) {
        let config = Config { is_timed: true, ..config.with_profile(Profile::Calm).with_growth() };
        let drawn = plan(&config);
        let shape = Shape {
            heartbeat,
            election_timeout: 10 * heartbeat,
            fair: Weather { delay_us: 100, jitter_us: 0, drop: 0, duplicate: 0, reorder: 0 },
            sync_us: (20, 100),
            apply_us: (10, 50),
            checkpoint_us: (20_000_000, 40_000_000),
            segment_bytes: 128 * 1024,
            log_retained_bytes: limits::LOG_RETAINED_BYTES,
            apply_backlog_max: limits::APPLY_BACKLOG_ENTRIES_MAX,
            replies_lost: 0,
            is_upgrade: false,
            window: WINDOW,
            thresholds: Thresholds::production(),
            ..drawn.shape
        };
        let plan = Plan { shape, faults: Vec::new(), operations: drawn.operations };
        let mut world = World::new(&config, &plan);
        for machine in 0..config.nodes as usize {
            world.start(machine);
        }
        let testbed = Testbed { world: world.into(), replies: RefCell::default(), streams: RefCell::default() };
        testbed.settle();
        test(&testbed);
    }

    /// The world time.
    pub fn now(&self) -> Duration {
        Duration::from_micros(self.world.borrow().now())
    }

    /// The newest topology.
    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.world.borrow().topology)
    }

    /// What has happened so far.
    pub fn counters(&self) -> Counters {
        self.world.borrow().counters.clone()
    }

    /// The metrics of a node's cross-partition transactions.
    pub fn transaction_counts(&self, node: NodeId) -> TxnCounts {
        let world = self.world.borrow();
        let process = world.machines[world.index_of(node)].process.as_ref();
        process.and_then(|process| process.node.transaction_counts()).unwrap_or_default()
    }

    /// The entries that all existing replicas together have applied, or are applying.
    pub fn applied_entries(&self) -> u64 {
        let world = self.world.borrow();
        let processes = world.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.flat_map(|process| process.groups.iter()).map(|(_, group)| group.handed.0).sum()
    }

    /// The size of the peer messages from and to a node, which excludes calls of holders.
    pub fn peer_bytes(&self, node: NodeId) -> u64 {
        let network = &self.world.borrow().network;
        network.links_of(node).into_iter().map(|link| network.link(link).sent_bytes).sum()
    }

    /// From now on, a failed request gets its reply instead of causing a panic.
    pub fn allow_failures(&self) {
        self.world.borrow_mut().allows_failures = true;
    }

    /// Sets the round trip between each pair of nodes.
    pub fn set_round_trips(&self, round_trip: &dyn Fn(NodeId, NodeId) -> Duration) {
        let network = &mut self.world.borrow_mut().network;
        for (from, to) in network.all() {
            network.set_delay((from, to), micros(round_trip(from, to)) / 2);
        }
    }

    /// The leader of a group, which must have one.
    pub fn leader(&self, group: GroupId) -> NodeId {
        let world = self.world.borrow();
        let machine = cluster!(world).leader(group).expect("the group has a leader");
        world.machines[machine].id
    }

    /// Loses everything that one node sends to another, without closing their connection. Requests may then fail.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        let mut world = self.world.borrow_mut();
        world.network.begin_cut((from, to));
        world.faults.had_effect(FaultKind::Cut);
    }

    /// Restores all links, and waits until the cluster has settled.
    pub fn heal(&self) {
        self.world.borrow_mut().heal_links();
        self.settle();
    }

    /// Runs an administrator's command, and waits until all resulting splits, moves and transfers are complete.
    pub fn administer(&self, command: &dyn Fn(&Cluster, &PartitionMap) -> Result<Topology, Refusal>) {
        let mut world = self.world.borrow_mut();
        let (machine, cluster) = world.gather().expect("a settled cluster accepts commands");
        let next = command(&cluster, world.routes.routing().map()).expect("the test's command is valid");
        world.propose_topology(machine, &next, None, "the test's command");
        drop(world);
        self.settle();
    }

    /// Advances the time until all these clients have finished.
    pub fn run(&self, mut clients: Vec<TestbedClient<'_>>) {
        loop {
            clients.retain_mut(|client| client.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            if clients.is_empty() {
                return;
            }
            self.advance();
        }
    }

    /// Waits in virtual time.
    pub async fn sleep(&self, duration: Duration) {
        // The clock has whole microseconds, so it would not have reached a later time when the event occurs.
        let until = self.now() + Duration::from_micros(micros(duration));
        self.world.borrow_mut().schedule.at(micros(until), SimEvent::Client(0));
        self.wait_for(|| (self.now() >= until).then_some(())).await;
    }

    /// Sends a request at once. The reply can be awaited later.
    pub fn send(&self, node: NodeId, request: ClientRequest) -> impl Future<Output = Received<ClientReply>> {
        let mut world = self.world.borrow_mut();
        let ticket = world.ticket();
        world.arrive(ticket, node, 0, request);
        self.wait_for(move || self.replies.borrow_mut().remove(&ticket))
    }

    /// Opens a stream with one watch.
    pub fn watch(&self, node: NodeId, create: Create) -> StreamId {
        let stream = StreamId(self.world.borrow_mut().ticket());
        self.streams.borrow_mut().insert(stream, VecDeque::new());
        self.send_on(node, stream, WatchRequest::Open);
        self.send_on(node, stream, WatchRequest::Create(create));
        stream
    }

    /// The next response on a stream.
    pub async fn receive(&self, stream: StreamId) -> Received<Response> {
        self.wait_for(|| self.streams.borrow_mut().get_mut(&stream)?.pop_front()).await
    }

    /// Closes a stream.
    pub fn close(&self, node: NodeId, stream: StreamId) {
        self.streams.borrow_mut().remove(&stream);
        self.send_on(node, stream, WatchRequest::Close);
    }

    fn send_on(&self, node: NodeId, stream: StreamId, request: WatchRequest) {
        let mut world = self.world.borrow_mut();
        let machine = world.index_of(node);
        world.watch_request(machine, 0, stream, request);
    }

    async fn wait_for<T>(&self, take: impl Fn() -> Option<T>) -> T {
        let deadline = self.now() + TIMEOUT;
        poll_fn(|_| {
            assert!(self.now() < deadline, "a client has waited for {TIMEOUT:?}");
            take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Processes the events up to the next one for a client, or until the timeout.
    fn advance(&self) {
        let mut world = self.world.borrow_mut();
        let deadline = world.now() + micros(TIMEOUT);
        while world.now() < deadline {
            if let Some(failure) = &world.failure {
                panic!("{failure}");
            }
            let event = world.schedule.pop().expect("a running node always has a timer");
            world.counters.count(Counter::Events);
            let at = Duration::from_micros(world.now());
            match event {
                SimEvent::Client(_) => return,
                SimEvent::Reply { ticket, reply, .. } => {
                    self.replies.borrow_mut().insert(ticket, Received { at, response: *reply });
                    return;
                }
                SimEvent::Watch(WatchStep::Deliver { stream, response, .. }) => {
                    if let Some(responses) = self.streams.borrow_mut().get_mut(&stream) {
                        responses.push_back(Received { at, response: *response });
                    }
                    return;
                }
                event => world.dispatch(event),
            }
        }
    }

    /// The timers of the hosts run only here: they serve changes of the topology, and scan all rows.
    fn settle(&self) {
        let deadline = self.now() + TIMEOUT;
        let mut changed_at = self.now();
        while self.now() < changed_at + SETTLED_AFTER {
            self.run(vec![Box::pin(self.sleep(Duration::from_micros(MONITOR_INTERVAL_US)))]);
            self.world.borrow_mut().run_host_timers();
            let world = self.world.borrow();
            let end_state = EndState { cluster: cluster!(world), replicas: &world.replicas, operator: &world.operator };
            let growth = world.topology.growth.as_ref().map(|growth| format!("{growth:?} is not done"));
            if let Some(unfinished) = growth.or_else(|| end_state.difference()) {
                changed_at = self.now();
                assert!(changed_at < deadline, "the cluster does not settle: {unfinished}");
            }
        }
    }
}

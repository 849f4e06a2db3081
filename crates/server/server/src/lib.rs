//! The Sinew server: starts a member from its configuration, and stops it.
//!
//! This crate determines the member's identity (`bootstrap`, `identity`, `conflicts`), opens its data (`open_data`),
//! and connects the threads of the crates `member` and `api_server`. ARCHITECTURE.md describes those threads.
//!
//! `repair` sets aside what a start cannot load. `shutdown` transfers leadership, and stops the threads.
//!
//! Invariant: every error that prevents a start is returned before a client is accepted.

mod bootstrap;
mod conflicts;
mod identity;
mod open_data;
mod repair;
mod shutdown;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use api_server::client_port::connection_limit;
use api_server::client_port::listener::with_ports;
use api_server::client_thread::{self, ClientThread, RemoteCalls};
use base::{Fault, limits};
use member::access::Access;
use member::clock::random;
use member::config::{Address, Config};
use member::host::maintenance::Maintenance;
use member::host_threads::HostThreads;
use member::metrics::Metrics;
use member::peer::call::INCOMING_CALLS_MAX;
use member::peer::remote::{Connections, Listener, handover};
use member::peer::socket::DEAD_PEER_TIMEOUT;
use member::request::{RequestPath, Shared};
use member::shared::certificates::Certificates;
use member::shared::damage::Damage;
use member::shared::disk_space::DiskSpace;
use member::shared::failure::Failure;
use member::shared::feed::SharedFeed;
use member::shared::key_waits::KeyWaits;
use member::shared::listening::BindOptions;
use member::shared::locator::SharedLocator;
use member::shared::mailbox::{CompletionBatch, Mailbox};
use member::shared::node_status::NodeStatus;
use member::shared::quota::{StorageQuota, quota_bytes};
use member::shared::readiness::Readiness;
use member::startup::sockets::{self, clone_all, listen, local_addresses};
use member::startup::{StartError, client_threads};
use member::state::MemberState;
use member::timers::Timers;
use member::watch::{ClusterPartitions, CountLimit, LocalHub, Publisher};
use node::Event;
use storage::LsmEngine;
use tokio::sync::{mpsc, watch};
use tracing::info;

use identity::identify;

pub use identity::{first_peer_url, knows_its_cluster};

/// A running server.
#[derive(Debug)]
pub struct Server {
    client_addresses: Vec<Address>,
    readiness: watch::Receiver<Readiness>,
    failure: Arc<Failure>,
    maintenance: Arc<Maintenance>,
    clients_stop: watch::Sender<bool>,
    client_threads: Vec<JoinHandle<()>>,
    host_threads: Vec<JoinHandle<()>>,
    control: Control,
    stopping: Arc<AtomicBool>,
}

/// The handles through which the server sends its own requests to the node.
struct Control {
    mailbox: Arc<Mailbox>,
    node: mpsc::UnboundedSender<Vec<Event>>,
    state: Arc<MemberState>,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Control")
    }
}

impl Server {
    /// Opens the data directory, binds the addresses and starts the threads. Returns when the node runs; it may not
    /// have a leader yet.
    ///
    /// # Errors
    /// Returns any error that prevents the node from running, before a client is accepted.
    pub fn start(config: Config) -> Result<Self, StartError> {
        offline::before_start(&config)?;
        let certificates = Certificates::load(config.client_tls.as_ref(), config.peer_tls.as_ref());
        let certificates = Arc::new(certificates.map_err(StartError::Config)?);
        let config = Arc::new(bootstrap::resolve(config, &certificates)?);
        loop {
            let mut engine = None;
            let error = match Self::try_start(&config, &certificates, &mut engine) {
                Ok(server) => return Ok(server),
                Err(error) => error,
            };
            let (StartError::Storage(fault), Some(engine)) = (&error, engine) else { return Err(error) };
            // Each repetition removes damaged files or groups.
            if !engine.is_damage(fault) || !repair::for_start(&config.data_dir, engine)? {
                return Err(error);
            }
        }
    }

    /// Sets `engine` as soon as that is open, since any later step may meet its damage.
    fn try_start(
        config: &Arc<Config>,
        certificates: &Arc<Certificates>,
        engine: &mut Option<Arc<LsmEngine>>,
    ) -> Result<Self, StartError> {
        let (client_tls, peer_tls) = (certificates.client.as_ref(), certificates.peer.as_ref());
        let options = BindOptions::of(config);
        let listen = |addresses, tls, who| listen(addresses, tls, &options, who);
        // Bound first, so that a node with a busy port is not admitted to a cluster.
        let client_listeners = listen(&config.listen_client, client_tls, "clients")?;
        // Other starting nodes may try this port meanwhile. They must be refused at once, not wait for a response.
        drop(listen(&config.listen_peer, peer_tls, "peers")?);
        let listen_http = |addresses, who| sockets::listen_if_possible(addresses, client_tls, &options, who);
        let mut http_listeners = listen_http(&config.listen_http, "health and metrics")?;
        let gateway_listeners = listen_http(&config.listen_client_http, "HTTP clients")?;
        let member = identify(config, certificates)?;
        let member_list = Arc::clone(&member.member_list);
        let client_addresses = local_addresses(&client_listeners);
        let client_urls = with_ports(&config.advertise_client_urls, &config.listen_client, &client_addresses);
        member_list.record_handshake(member_list.me().id, config.name.clone(), client_urls);
        let http_addresses = [local_addresses(&http_listeners), local_addresses(&gateway_listeners)].concat();
        let opened = open_data::open(config, certificates, &member, engine)?;
        offline::record_start(config)?;
        conflicts::refuse_clone(config, certificates, &member_list, &opened.data)?;
        let peer_listeners = listen(&config.listen_peer, peer_tls, "peers")?;
        if config.initial_cluster_state.is_auto() {
            bootstrap::delete_drained(&config.data_dir);
        }
        let status = open_data::initial_status(&opened);
        let consensus = opened.groups[0].config.protocol;

        let failure = Arc::new(Failure::new());

        let maintenance = Maintenance::new();
        let (node_sender, events) = mpsc::unbounded_channel();
        let (mailboxes, deliveries): (Vec<_>, Vec<_>) = (0..client_threads(config.client_threads))
            .map(|number| {
                let (sender, batches) = mpsc::unbounded_channel::<CompletionBatch>();
                ((Mailbox::new(number), sender), batches)
            })
            .unzip();
        let senders: Vec<_> = mailboxes.iter().map(|(_, sender)| sender.clone()).collect();
        let (watches, streams) = (CountLimit::new(limits::WATCHES_MAX), CountLimit::new(limits::WATCH_STREAMS_MAX));
        let feed = SharedFeed::new(&opened.stores);
        let new_hub = |mailbox: &Arc<Mailbox>| {
            let partitions =
                Arc::new(ClusterPartitions::new(Arc::clone(&opened.stores), Arc::clone(mailbox), Arc::clone(&feed)));
            let (watches, streams) = (Arc::clone(&watches), Arc::clone(&streams));
            LocalHub::new(partitions, config.watch_progress_interval, random(), watches, streams)
        };
        let hubs: Vec<_> = mailboxes.iter().map(|(mailbox, _)| new_hub(mailbox)).collect();
        let disk = Arc::<DiskSpace>::default();
        let lacking = opened.groups.iter().filter(|start| start.recovered.lacks_state).map(|start| start.config.group);
        let (engine, log) = (Arc::clone(opened.stores.engine()), opened.wal.reader());
        let damage = Damage::new(engine, log, opened.set_aside.clone(), lacking.collect());
        let metrics = Arc::<Metrics>::default();
        let state = Arc::new(MemberState {
            me: member_list.me().id,
            config: Arc::clone(config),
            stores: Arc::clone(&opened.stores),
            log: opened.wal.reader(),
            member_list: Arc::clone(&member_list),
            node_status: Arc::new(NodeStatus::new(member_list.me().id, status)),
            topology: Arc::default(),
            locator: Arc::new(SharedLocator::new(&member_list, &opened.stores)),
            duties: Arc::clone(&metrics.duties),
            metrics,
            timers: Arc::new(Timers::open(opened.data.path(), opened.data.identity().incarnation)),
            quota: Arc::new(StorageQuota::new(
                Arc::clone(&maintenance.sizes),
                quota_bytes(config.quota_backend_bytes),
                Arc::clone(&disk),
            )),
            limits: Arc::default(),
            disk,
            damage: Arc::new(damage),
            failure: Arc::clone(&failure),
            access: Access::new(&config.access),
            key_waits: Arc::new(KeyWaits::new(&feed)),
            publisher: Publisher::new(hubs.clone(), Some(Arc::clone(&feed))),
            feed,
            maintenance: Arc::clone(&maintenance),
            clients: Arc::default(),
            hot_prefixes: Arc::default(),
            readiness: watch::Sender::default(),
            was_ready: AtomicBool::new(false),
            certificates: Arc::clone(certificates),
            incarnation: opened.data.identity().incarnation,
            started_unix_ms: member::clock::unix_ms(),
            started: std::time::Instant::now(),
        });
        if state.stores.routing.epoch() > 0 || state.damage.lacks_state() && state.stores.routing.has_several() {
            state.locator.enable();
            state.publisher.enable_feed();
        }
        let (incoming_calls, calls) = mpsc::channel(INCOMING_CALLS_MAX);
        let mut calls = Some(calls);
        let inbound = Listener::new(DEAD_PEER_TIMEOUT, Arc::clone(&member_list), incoming_calls.clone());
        let (node_side, dials, mut accepted) = handover::channels(mailboxes.len());
        let host = HostThreads { failure: &failure, state: &state };
        let host_threads =
            host.start(opened, node_sender.clone(), events, &senders, peer_listeners, incoming_calls, node_side)?;
        let (clients_stop, stop) = watch::channel(false);
        let connections = connection_limit::Permits::new(config.descriptors_max);
        // A holder may need several requests to its node, such as a lease copy before a proposal.
        let outbound = Arc::new(Connections::new(dials, DEAD_PEER_TIMEOUT, 4 * config.request_timeout()));
        let shared = Shared::new(&state, &outbound);
        let console = Arc::default();
        let record_instance = bootstrap::record_instance_when_ready(Arc::clone(config), state.readiness.subscribe());
        let mut startup_task = Some(Box::pin(record_instance) as _);
        let mut client_threads = Vec::new();
        for (number, (((mailbox, _), batches), hub)) in mailboxes.iter().zip(deliveries).zip(hubs).enumerate() {
            let listeners = clone_all(&client_listeners)?;
            // The first thread gets all health and metrics listeners.
            let http_listeners = std::mem::take(&mut http_listeners);
            client_threads.push(client_thread::start(
                number,
                ClientThread {
                    path: RequestPath::new(&state, &shared, mailbox),
                    console: Arc::clone(&console),
                    mailbox: Arc::clone(mailbox),
                    hub,
                    node: node_sender.clone(),
                    batches,
                    listeners,
                    gateway_listeners: clone_all(&gateway_listeners)?,
                    http_listeners,
                    incoming_calls: calls.take(),
                    startup_task: startup_task.take(),
                    remote_calls: RemoteCalls {
                        outbound: Arc::clone(&outbound),
                        inbound: inbound.clone(),
                        accepted: accepted.remove(0),
                    },
                    connections: connections.clone(),
                    stop: stop.clone(),
                },
            )?);
        }
        info!(
            name = %config.name, id = %format_args!("{:x}", member_list.me().id.0),
            cluster = %format_args!("{:x}", member_list.cluster().0),
            %consensus, clients = ?client_addresses, health_and_metrics = ?http_addresses, "serving"
        );
        let control = Control { mailbox: Arc::clone(&mailboxes[0].0), node: node_sender, state: Arc::clone(&state) };
        Ok(Self {
            client_addresses,
            readiness: state.readiness.subscribe(),
            failure,
            maintenance,
            clients_stop,
            client_threads,
            host_threads,
            control,
            stopping: Arc::new(AtomicBool::new(false)),
        })
    }

    /// The addresses clients are served on.
    #[must_use]
    pub fn client_addresses(&self) -> &[Address] {
        &self.client_addresses
    }

    /// The startup progress. This does not change any more once the member is ready.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.clone()
    }

    /// Returns a function that blocks until the node stops: by a fault, which it returns, or by [`Server::shutdown`].
    /// A removal from the cluster is returned as a fault too, but the node then runs until it is shut down.
    pub fn ended(&self) -> impl FnOnce() -> Result<(), Fault> + Send + use<> {
        let failure = Arc::clone(&self.failure);
        move || failure.wait()
    }
}

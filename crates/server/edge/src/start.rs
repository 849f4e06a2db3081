//! Starts an edge from its configuration, and stops it.

use std::sync::Arc;
use std::thread::JoinHandle;

use api_server::client_port::admission::{Admission, Role};
use api_server::client_port::connection_limit::Permits;
use api_server::client_port::{listener, probes};
use base::{Fault, limits};
use member::background::certificates::keep_current;
use member::config::Address;
use member::shared::certificates::Certificates;
use member::shared::failure::Failure;
use member::shared::listening::BindOptions;
use member::shared::readiness::Readiness;
use member::startup::sockets::{Bound, clone_all, listen, local_addresses, to_async};
use member::startup::{StartError, client_threads, runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::config::EdgeConfig;
use crate::copy::{LocalCopy, Store};
use crate::directory::Directory;
use crate::follower::Follower;
use crate::maintenance;
use crate::service::EdgeService;
use crate::standing::Standing;
use crate::state::{EdgeState, Status};

/// The blocking threads of one runtime, for large reads and for name resolution.
const BLOCKING_THREADS_MAX: usize = 8;

/// A running edge. Dropping it lets open requests finish, and stops all threads.
pub struct Edge {
    edge: Arc<EdgeState>,
    client_addresses: Vec<Address>,
    failure: Arc<Failure>,
    /// The client threads come first.
    threads: Vec<JoinHandle<()>>,
}

/// The sockets of one client thread.
struct Listeners {
    clients: Vec<Bound>,
    /// For the gateway, health and metrics.
    gateway: Vec<Bound>,
    /// For health and metrics only.
    probes: Vec<Bound>,
}

impl Edge {
    /// Opens the data directory, binds the addresses and starts the threads. It does not wait for an upstream.
    ///
    /// # Errors
    /// Returns any error that prevents the edge from running, before a client is accepted.
    pub fn start(mut config: EdgeConfig) -> Result<Self, StartError> {
        let threads = client_threads(config.client_threads);
        let (directory, status) = open(&config, threads).map_err(|fault| with_advice(fault, &config))?;
        let certificates = Arc::new(Certificates::load(config.client_tls.as_ref(), None).map_err(StartError::Config)?);
        let lists = [&config.listen_client[..], &config.listen_client_http, &config.listen_http];
        let options = BindOptions::new(config.socket_mode, &lists);
        let listen = |addresses, who| listen(addresses, certificates.client.as_ref(), &options, who);
        let clients = listen(&config.listen_client, "clients")?;
        let gateway = listen(&config.listen_client_http, "HTTP clients")?;
        let mut probes = listen(&config.listen_http, "health and metrics")?;
        let client_addresses = local_addresses(&clients);
        config.advertise_client_urls =
            listener::with_ports(&config.advertise_client_urls, &config.listen_client, &client_addresses);
        let connections = Permits::new(config.descriptors_max);

        let edge = EdgeState::new(config, threads, status);
        let failure = Arc::new(Failure::new());
        let mut running = Self { edge: Arc::clone(&edge), client_addresses, failure, threads: Vec::new() };
        for thread in 0..threads {
            let (clients, gateway) = (clone_all(&clients)?, clone_all(&gateway)?);
            let listeners = Listeners { clients, gateway, probes: std::mem::take(&mut probes) };
            let serving = serve(Arc::clone(&edge), thread, listeners, connections.clone(), edge.stop.subscribe());
            let duties = Arc::clone(&edge.metrics.duties);
            let renewing =
                (thread == 0).then(|| keep_current(Arc::clone(&certificates), duties, edge.stop.subscribe()));
            running.spawn_async("client", move || {
                renewing.map(tokio::spawn);
                serving
            })?;
        }
        let (mut follower, mut ended) = (Follower::new(Arc::clone(&edge), directory), running.failure.watch());
        running.spawn_async("follower", move || async move {
            tokio::select! {
                Err(fault) = follower.run() => Err(fault),
                _ = ended.changed() => Ok(()),
            }
        })?;
        let maintained = Arc::clone(&edge);
        running.spawn("maintenance", move || maintenance::run(&maintained))?;
        let (prefix, upstreams) = (edge.config.prefix.escape_ascii(), &edge.config.following.endpoints);
        info!(%prefix, ?upstreams, clients = ?running.client_addresses, "serving as an edge");
        Ok(running)
    }

    /// The addresses clients are served on.
    #[must_use]
    pub fn client_addresses(&self) -> &[Address] {
        &self.client_addresses
    }

    /// The startup progress. An edge is ready once it has a copy.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.edge.readiness.subscribe()
    }

    /// Returns a function that blocks until the edge stops: by a fault, which it returns, or by being dropped.
    pub fn ended(&self) -> impl FnOnce() -> Result<(), Fault> + Send + use<> {
        let (failure, config) = (Arc::clone(&self.failure), self.edge.config.clone());
        move || failure.wait().map_err(|fault| with_advice(fault, &config))
    }

    /// Runs the future of `work` on a thread with a runtime of its own.
    fn spawn_async<F: Future<Output = Result<(), Fault>>>(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Result<(), StartError> {
        let runtime = runtime(name, BLOCKING_THREADS_MAX).build().map_err(|error| StartError::Thread(name, error))?;
        self.spawn(name, move || runtime.block_on(async { work().await }))
    }

    fn spawn(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> Result<(), StartError> {
        self.threads.push(self.failure.spawn(name, work).map_err(|error| StartError::Thread(name, error))?);
        Ok(())
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        self.edge.stop.send_replace(true);
        for (at, thread) in self.threads.drain(..).enumerate() {
            // The follower runs until the clients' open reads have their confirmations.
            if at == self.edge.threads {
                self.failure.stopped();
            }
            if thread.join().is_err() {
                warn!("a thread panicked");
            }
        }
        info!("stopped");
    }
}

/// Opens the data directory, and the copy in it.
fn open(config: &EdgeConfig, threads: usize) -> Result<(Directory, Status), Fault> {
    let directory = Directory::open(&config.data_dir, &config.prefix)?;
    let mut standing = Standing {
        has_auth: directory.has_auth(),
        allows_unauthenticated_reads: config.allows_unauthenticated_reads,
        certificates_name_users: config.certificates_name_users,
        ..Standing::default()
    };
    let mut copy = None;
    if let Some(name) = directory.current() {
        let store = Store::open(directory.path_of(name), config.cache_bytes)?;
        (standing.cursor, standing.saved_unix_ms) = (Some(store.state().revision), store.confirmed_unix_ms());
        copy = Some(LocalCopy::new(store, name.cluster, threads, config.watch_progress_interval));
    }
    let history = directory.history();
    let permissions = directory.permissions()?.restore();
    Ok((directory, Status { standing, copy, permissions, history, ..Status::default() }))
}

/// Adds what to do about damaged files, which differs from a member.
fn with_advice(fault: Fault, config: &EdgeConfig) -> Fault {
    let directory = config.data_dir.display();
    let advise = |text| format!("{text}. An edge holds only a copy: delete {directory} and restart it");
    match fault {
        Fault::Corrupt { place, detail, remedy: None } => Fault::corrupt(place, advise(detail)),
        Fault::Corrupt { place, detail, remedy: Some(remedy) } => {
            Fault::corrupt_with_remedy(place, detail, advise(remedy))
        }
        Fault::Io { .. } | Fault::Refused(_) => fault,
    }
}

/// Accepts and serves the clients of one thread until `stop` changes.
async fn serve(
    edge: Arc<EdgeState>,
    thread: usize,
    listeners: Listeners,
    connections: Permits,
    stop: watch::Receiver<bool>,
) -> Result<(), Fault> {
    let (service, config, mut serving) = (Arc::new(EdgeService::new(&edge, thread)), &edge.config, JoinSet::new());
    for (acceptor, port) in to_async(listeners.probes)? {
        tokio::spawn(probes::serve(Arc::clone(&service.endpoints), acceptor, port, stop.clone()));
    }
    for (listeners, role) in [(listeners.clients, Role::Clients), (listeners.gateway, Role::HttpOnly)] {
        for (acceptor, port) in to_async(listeners)? {
            let admission = Arc::new(Admission::new(&config.http, &config.advertise_client_urls, port, role));
            let (service, streams_max) = (Arc::clone(&service), limits::STREAMS_PER_CONNECTION_MAX);
            serving.spawn(listener::serve(
                service,
                acceptor,
                admission,
                connections.clone(),
                streams_max,
                stop.clone(),
            ));
        }
    }
    serving.join_all().await;
    Ok(())
}

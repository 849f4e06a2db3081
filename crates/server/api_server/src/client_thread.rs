//! Starts a client thread: a single-threaded runtime that accepts connections and serves them.

use std::sync::Arc;
use std::thread::JoinHandle;

use futures_util::future::BoxFuture;
use member::background;
use member::host::filling;
use member::peer::call::Incoming;
use member::peer::remote::handover::Accepted;
use member::peer::remote::{Connections, Listener};
use member::request::RequestPath;
use member::shared::mailbox::{CompletionBatch, Mailbox};
use member::startup::sockets::{Bound, to_async};
use member::startup::{StartError, runtime};
use member::watch::LocalHub;
use node::Event;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use crate::client_port::admission::{Admission, Role};
use crate::client_port::connection_limit::Permits;
use crate::client_port::dispatch::Services;
use crate::client_port::listener;
use crate::client_port::probes;
use crate::client_port::service::Service;
use crate::console::{self, Console};
use crate::grpc::member_calls::MemberCalls;
use crate::http::{Audience, Endpoints};
use job_service::reaper;

/// What one client thread needs.
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct ClientThread {
    pub path: RequestPath,
    pub console: Arc<console::Shared>,
    pub mailbox: Arc<Mailbox>,
    pub hub: Arc<LocalHub>,
    pub node: mpsc::UnboundedSender<Vec<Event>>,
    pub batches: mpsc::UnboundedReceiver<CompletionBatch>,
    pub listeners: Vec<Bound>,
    /// Listeners that serve the gateway, health and metrics, but not gRPC.
    pub gateway_listeners: Vec<Bound>,
    /// Listeners that serve only health and metrics.
    pub http_listeners: Vec<Bound>,
    /// Calls from other members; only one thread serves them.
    pub incoming_calls: Option<mpsc::Receiver<Incoming>>,
    /// What remains of the member's startup once it runs; only one thread has it.
    pub startup_task: Option<BoxFuture<'static, ()>>,
    pub remote_calls: RemoteCalls,
    pub connections: Permits,
    pub stop: watch::Receiver<bool>,
}

/// One client thread's part in remote calls.
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct RemoteCalls {
    pub outbound: Arc<Connections>,
    pub inbound: Listener,
    pub accepted: mpsc::UnboundedReceiver<Accepted>,
}

/// Starts client thread `number`. The first one also does the background work of the member.
pub fn start(number: usize, thread: ClientThread) -> Result<JoinHandle<()>, StartError> {
    // The blocking threads serve large reads; more than may run at a time would only wait.
    let runtime = runtime("client", 8).build().map_err(|error| StartError::Thread("client", error))?;
    let registration = thread.remote_calls.outbound.register_thread();
    std::thread::Builder::new()
        .name(format!("sinew-client-{number}"))
        .spawn(move || {
            runtime.block_on(async move {
                let ClientThread { path, mailbox, hub, stop, .. } = thread;
                let config = &path.state.config;
                tokio::spawn(Arc::clone(&mailbox).deliver(thread.batches));
                tokio::spawn(Arc::clone(&mailbox).hand_over(thread.node));
                if number == 0 {
                    background::spawn_all(&path, &mailbox, &stop);
                    tokio::spawn(Arc::clone(&path.feeds).run(stop.clone()));
                    tokio::spawn(Arc::clone(&path.feeds).poll_waiters(stop.clone()));
                    let (stores, maintenance) = (Arc::clone(&path.state.stores), Arc::clone(&path.state.maintenance));
                    let damage = Arc::clone(&path.state.damage);
                    tokio::spawn(filling::run(stores, maintenance, damage, Arc::clone(&mailbox), stop.clone()));
                    background::spawn_duty(&path.state, reaper::task(&path, stop.clone()));
                    tokio::spawn(Arc::clone(&thread.console.recorder).run(Arc::clone(&path.state)));
                }
                if let Some(task) = thread.startup_task {
                    tokio::spawn(task);
                }
                if let Some(incoming_calls) = thread.incoming_calls {
                    tokio::spawn(MemberCalls::new(&path, &thread.console.recorder).serve(incoming_calls));
                }
                tokio::spawn(Arc::clone(&hub).run(stop.clone()));
                match to_async(thread.http_listeners) {
                    Ok(listeners) => listeners.into_iter().for_each(|(listener, port)| {
                        let endpoints = Arc::new(Endpoints::new(&path, Audience::Monitoring));
                        tokio::spawn(probes::serve(endpoints, listener, port, stop.clone()));
                    }),
                    Err(fault) => return warn!(%fault, "cannot serve health and metrics"),
                }
                let console = Console::new(&path, &thread.console);
                let services: Arc<dyn Service> = Arc::new(Services::new(&path, &hub, console));
                let mut serving = tokio::task::JoinSet::new();
                for (listeners, role) in [(thread.listeners, Role::Clients), (thread.gateway_listeners, Role::HttpOnly)]
                {
                    let listeners = match to_async(listeners) {
                        Ok(listeners) => listeners,
                        Err(fault) => return warn!(%fault, "a client thread cannot accept connections"),
                    };
                    for (listener, port) in listeners {
                        serving.spawn(listener::serve(
                            Arc::clone(&services),
                            listener,
                            Arc::new(Admission::new(&config.http, &config.advertise_client_urls, port, role)),
                            thread.connections.clone(),
                            config.max_concurrent_streams,
                            stop.clone(),
                        ));
                    }
                }
                let RemoteCalls { outbound, inbound, accepted } = thread.remote_calls;
                serving.spawn(inbound.serve(accepted, Arc::clone(&path.holder), stop.clone()));
                serving.join_all().await;
                outbound.drain(registration).await;
            });
        })
        .map_err(|error| StartError::Thread("client", error))
}

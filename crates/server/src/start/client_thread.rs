//! Starts a client thread: a single-threaded runtime that accepts connections and serves them.

use std::sync::Arc;
use std::thread::JoinHandle;

use node::Event;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::error::StartError;
use super::sockets::{Bound, to_async};
use crate::background;
use crate::client_port::admission::{Admission, Role};
use crate::client_port::connection_limit::Permits;
use crate::client_port::dispatch::Services;
use crate::client_port::listener;
use crate::client_port::probes;
use crate::config::Config;
use crate::console::{self, Console};
use crate::grpc::member_calls::MemberCalls;
use crate::host::filling;
use crate::http::Endpoints;
use crate::jobs::reaper;
use crate::peer::call::Asked;
use crate::peer::remote::handover::Accepted;
use crate::peer::remote::{Connections, Listener};
use crate::request::RequestPath;
use crate::shared::mailbox::{AnswerBatch, Mailbox};
use crate::state::MemberState;
use crate::watch::LocalHub;

/// What one client thread needs.
pub(super) struct ClientThread {
    pub(super) config: Arc<Config>,
    pub(super) state: Arc<MemberState>,
    pub(super) path: RequestPath,
    pub(super) console: Arc<console::Shared>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) hub: Arc<LocalHub>,
    pub(super) node: mpsc::UnboundedSender<Vec<Event>>,
    pub(super) batches: mpsc::UnboundedReceiver<AnswerBatch>,
    pub(super) listeners: Vec<Bound>,
    /// Listeners that serve the gateway, health and metrics, but not gRPC.
    pub(super) gateway_listeners: Vec<Bound>,
    /// Listeners that serve only health and metrics.
    pub(super) http_listeners: Vec<Bound>,
    /// Calls from other members; only one thread serves them.
    pub(super) questions: Option<mpsc::Receiver<Asked>>,
    pub(super) remote_calls: RemoteCalls,
    pub(super) connections: Permits,
    pub(super) stop: watch::Receiver<bool>,
}

/// One client thread's part in remote calls.
pub(super) struct RemoteCalls {
    pub(super) outbound: Arc<Connections>,
    pub(super) inbound: Listener,
    pub(super) accepted: mpsc::UnboundedReceiver<Accepted>,
}

/// Starts client thread `number`. The first one also does the background work of the member.
pub(super) fn start(number: usize, thread: ClientThread) -> Result<JoinHandle<()>, StartError> {
    // The blocking threads serve large reads; more than may run at a time would only wait.
    let runtime = super::runtime("client", 8).build().map_err(|error| StartError::Thread("client", error))?;
    let registration = thread.remote_calls.outbound.register_thread();
    std::thread::Builder::new()
        .name(format!("sinew-client-{number}"))
        .spawn(move || {
            runtime.block_on(async move {
                let ClientThread { config, state, path, mailbox, hub, stop, .. } = thread;
                tokio::spawn(Arc::clone(&mailbox).deliver(thread.batches));
                tokio::spawn(Arc::clone(&mailbox).hand_over(thread.node));
                if number == 0 {
                    background::spawn_all(&config, &state, &path, &mailbox, &stop);
                    let readiness = state.readiness.subscribe();
                    tokio::spawn(super::bootstrap::record_instance_when_ready(Arc::clone(&config), readiness));
                    tokio::spawn(Arc::clone(&path.feeds).run(stop.clone()));
                    let (stores, maintenance) = (Arc::clone(&state.stores), Arc::clone(&state.maintenance));
                    tokio::spawn(filling::run(stores, maintenance, Arc::clone(&mailbox), stop.clone()));
                    tokio::spawn(reaper::task(&state, &path, stop.clone()));
                }
                if let Some(questions) = thread.questions {
                    tokio::spawn(MemberCalls::new(&state, &path).serve(questions));
                }
                tokio::spawn(Arc::clone(&hub).run(stop.clone()));
                match to_async(thread.http_listeners) {
                    Ok(listeners) => listeners.into_iter().for_each(|(listener, port)| {
                        tokio::spawn(probes::serve(
                            Arc::new(Endpoints::new(&state, &path)),
                            listener,
                            port,
                            stop.clone(),
                        ));
                    }),
                    Err(fault) => return warn!(%fault, "cannot serve health and metrics"),
                }
                let console = Console::new(&config, &state, &path, &thread.console);
                let services = Arc::new(Services::new(&config, &state, &path, &hub, console));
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

//! Starts a client thread: a single-threaded runtime that accepts connections and serves them.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use node::Event;
use tokio::sync::{Semaphore, mpsc, watch};
use tracing::warn;

use super::error::StartError;
use super::sockets::{Bound, to_async};
use crate::background::{
    auto_compaction, certificates, learners, member_comparison, quota_advice, quota_alarm, read_barrier, readiness,
    step_back,
};
use crate::client_port::listener::{self, Services};
use crate::client_port::probes;
use crate::config::AutoCompaction;
use crate::grpc::member_calls;
use crate::jobs::reaper;
use crate::peer::call::Asked;
use crate::request::Gateway;
use crate::shared::mailbox::AnswerBatch;

/// What one client thread needs.
pub(super) struct ClientThread {
    pub(super) gateway: Gateway,
    pub(super) node: mpsc::UnboundedSender<Vec<Event>>,
    pub(super) batches: mpsc::UnboundedReceiver<AnswerBatch>,
    pub(super) listeners: Vec<Bound>,
    /// For health and metrics alone.
    pub(super) http_listeners: Vec<Bound>,
    /// What other members ask; one thread answers them.
    pub(super) questions: Option<mpsc::Receiver<Asked>>,
    pub(super) connections: Arc<Semaphore>,
    pub(super) streams_max: u32,
    pub(super) auto_compaction: Option<AutoCompaction>,
    pub(super) corrupt_check: Option<Duration>,
    pub(super) stop: watch::Receiver<bool>,
}

/// Starts client thread `number`. The first one also does the background work of the member.
pub(super) fn start(number: usize, thread: ClientThread) -> Result<JoinHandle<()>, StartError> {
    // The blocking threads serve large reads; more than may run at a time would only wait.
    let runtime = super::runtime("client", 8).build().map_err(|error| StartError::Thread("client", error))?;
    std::thread::Builder::new()
        .name(format!("sinew-client-{number}"))
        .spawn(move || {
            runtime.block_on(async move {
                let mailbox = &thread.gateway.mailbox;
                tokio::spawn(Arc::clone(mailbox).deliver(thread.batches));
                tokio::spawn(Arc::clone(mailbox).hand_over(thread.node));
                if number == 0 {
                    tokio::spawn(readiness::follow(thread.gateway.clone(), thread.stop.clone()));
                    tokio::spawn(read_barrier::run(thread.gateway.clone(), thread.stop.clone()));
                    tokio::spawn(quota_alarm::run(thread.gateway.clone(), thread.stop.clone()));
                    tokio::spawn(quota_advice::run(
                        thread.gateway.clone(),
                        thread.auto_compaction,
                        thread.stop.clone(),
                    ));
                    tokio::spawn(step_back::run(thread.gateway.clone(), thread.stop.clone()));
                    let kept = Arc::clone(&thread.gateway.context.certificates);
                    tokio::spawn(certificates::keep_current(kept, thread.stop.clone()));
                    tokio::spawn(reaper::run(thread.gateway.clone(), thread.stop.clone()));
                    if let Some(keys) = thread.gateway.context.access.token_keys() {
                        tokio::spawn(keys.keep_current(thread.stop.clone()));
                    }
                    tokio::spawn(learners::promote_learners(thread.gateway.clone(), thread.stop.clone()));
                    if let Some(questions) = thread.questions {
                        tokio::spawn(member_calls::serve(thread.gateway.clone(), questions));
                    }
                    if let Some(policy) = thread.auto_compaction {
                        tokio::spawn(auto_compaction::run(thread.gateway.clone(), policy, thread.stop.clone()));
                    }
                    if let Some(interval) = thread.corrupt_check {
                        tokio::spawn(member_comparison::run(thread.gateway.clone(), interval, thread.stop.clone()));
                    }
                }
                tokio::spawn(Arc::clone(&thread.gateway.hub).run(thread.stop.clone()));
                match to_async(thread.http_listeners) {
                    Ok(listeners) => listeners.into_iter().for_each(|(listener, port)| {
                        tokio::spawn(probes::serve(thread.gateway.clone(), listener, port, thread.stop.clone()));
                    }),
                    Err(fault) => return warn!(%fault, "health and metrics cannot be served"),
                }
                let services = Arc::new(Services::new(thread.gateway));
                services.report_health().await;
                let mut serving = tokio::task::JoinSet::new();
                let listeners = match to_async(thread.listeners) {
                    Ok(listeners) => listeners,
                    Err(fault) => return warn!(%fault, "a client thread cannot serve"),
                };
                for (listener, port) in listeners {
                    serving.spawn(listener::serve(
                        Arc::clone(&services),
                        listener,
                        port,
                        Arc::clone(&thread.connections),
                        thread.streams_max,
                        thread.stop.clone(),
                    ));
                }
                serving.join_all().await;
            });
        })
        .map_err(|error| StartError::Thread("client", error))
}

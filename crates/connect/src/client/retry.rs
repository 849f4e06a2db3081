//! Which requests are retried, at which endpoint, and for how long.
//!
//! Invariant: a write is applied at most once. It is retried at the next endpoint only if an endpoint is unreachable
//! before the write is sent, or rejects it as a learner. A read is also retried on `Unavailable`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::{AttemptError, Client, is_stale_token};
use crate::Failure;
use crate::server_error::ServerError;

/// The delay after all endpoints have failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Whether a request is safe to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Idempotent.
    Read,
    /// May have been applied even if no response arrives.
    Write,
}

impl Client {
    /// All endpoints, beginning with the one that was reached last.
    pub(super) fn endpoints_in_order(&self) -> impl Iterator<Item = (usize, &String)> {
        let first = self.first.load(Ordering::Relaxed) % self.endpoints.len().max(1);
        self.endpoints.iter().enumerate().cycle().skip(first).take(self.endpoints.len())
    }

    /// Makes the next request start with another endpoint, because the current one stopped responding.
    pub fn skip_endpoint(&self) {
        self.first.fetch_add(1, Ordering::Relaxed);
    }

    /// Sends a message, and retries it as far as `kind` and the timeouts allow.
    pub async fn call<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, Failure> {
        self.try_call(kind, message, send).await.map_err(Failure::from)
    }

    pub(super) async fn try_call<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, AttemptError> {
        let attempts = self.try_endpoints(kind, message, send);
        let timed_out = |_| Err(AttemptError::Refused(Status::deadline_exceeded("the command timed out")));
        timeout(self.command_timeout, attempts).await.unwrap_or_else(timed_out)
    }

    /// Tries the endpoints in turn until one responds or the dial timeout expires.
    async fn try_endpoints<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, AttemptError> {
        let deadline = Instant::now() + self.dial_timeout;
        loop {
            let mut unreachable = Vec::new();
            let mut refused = None;
            for (at, endpoint) in self.endpoints_in_order() {
                match self.attempt(endpoint, message.clone(), &send).await {
                    Ok(response) => {
                        self.first.store(at, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(AttemptError::Unreachable(reason)) => unreachable.push(format!("{endpoint}: {reason}")),
                    Err(AttemptError::Refused(status))
                        if kind == Kind::Read && status.code() == Code::Unavailable
                            || self.endpoints.len() > 1
                                && ServerError::of(&status) == Some(ServerError::NotSupportedForLearner) =>
                    {
                        refused = Some(status);
                    }
                    Err(refused) => return Err(refused),
                }
            }
            if Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(match refused {
                    Some(status) => AttemptError::Refused(status),
                    None => AttemptError::Unreachable(format!("cannot connect ({})", unreachable.join("; "))),
                });
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn attempt<M: Clone, R>(
        &self,
        endpoint: &str,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, AttemptError> {
        let channel = self.connect(endpoint).await.map_err(AttemptError::Unreachable)?;
        loop {
            let (token, is_new) = self.cached_token(&channel).await.map_err(|status| self.classify(status))?;
            let mut request = self.with_metadata(token, message.clone()).map_err(AttemptError::Refused)?;
            // The server uses the same deadline as the client.
            request.set_timeout(self.command_timeout);
            match send(channel.clone(), request).await {
                // The request was not applied. Authenticate again and retry.
                Err(status) if !is_new && is_stale_token(&status) => *self.token.lock() = None,
                response => return response.map(Response::into_inner).map_err(|status| self.classify(status)),
            }
        }
    }
}

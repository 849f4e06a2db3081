//! Which requests are retried, at which endpoint, and for how long.
//!
//! Invariant: a write is applied at most once. It is retried at the next endpoint only if an endpoint is unreachable
//! before the write is sent, or rejects it as a learner. A read is also retried on `Unavailable`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use api::methods::UnaryRequest;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use super::encoded::{self, Boxed, RECEIVE_BYTES_DEFAULT};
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

/// An encoded request, and how to send it.
struct Call {
    kind: Kind,
    path: &'static str,
    message: Bytes,
    receive_bytes_max: usize,
    timeout: Option<Duration>,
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
    pub async fn call<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        self.try_call(kind, message, RECEIVE_BYTES_DEFAULT).await.map_err(Failure::from)
    }

    /// Like [`Client::call`], for a response with stored data, whose size the user limits.
    pub(super) async fn call_for_data<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        self.try_call(kind, message, self.receive_bytes_max).await.map_err(Failure::from)
    }

    /// Like [`Client::call`], for a caller that distinguishes errors.
    pub async fn try_call<M: UnaryRequest>(
        &self,
        kind: Kind,
        message: M,
        receive_bytes_max: usize,
    ) -> Result<M::Response, AttemptError> {
        self.call_within(kind, message, receive_bytes_max, Some(self.command_timeout)).await
    }

    /// Like [`Client::call`], for work whose duration grows with the store. Without a timeout, the pings of the
    /// connection detect a member that has failed.
    pub(super) async fn call_long<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        self.call_within(kind, message, RECEIVE_BYTES_DEFAULT, self.long_command_timeout).await.map_err(Failure::from)
    }

    async fn call_within<M: UnaryRequest>(
        &self,
        kind: Kind,
        message: M,
        receive_bytes_max: usize,
        timeout: Option<Duration>,
    ) -> Result<M::Response, AttemptError> {
        let call = Call { kind, path: M::PATH, message: message.encode_to_vec().into(), receive_bytes_max, timeout };
        encoded::decode(self.try_until_timeout(call).await?).map_err(AttemptError::Refused)
    }

    fn try_until_timeout(&self, call: Call) -> Boxed<'_, Result<Bytes, AttemptError>> {
        Box::pin(async move {
            let Some(duration) = call.timeout else { return self.try_endpoints(&call).await };
            let timed_out = |_| Err(AttemptError::Refused(Status::deadline_exceeded("the command timed out")));
            timeout(duration, self.try_endpoints(&call)).await.unwrap_or_else(timed_out)
        })
    }

    /// Tries the endpoints in turn until one responds or the dial timeout expires.
    async fn try_endpoints(&self, call: &Call) -> Result<Bytes, AttemptError> {
        let deadline = Instant::now() + self.dial_timeout;
        loop {
            let mut unreachable = Vec::new();
            let mut has_tls_error = false;
            let mut refused = None;
            for (at, endpoint) in self.endpoints_in_order() {
                match self.attempt(endpoint, call).await {
                    Ok(response) => {
                        self.first.store(at, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(error @ (AttemptError::Unreachable(_) | AttemptError::Tls(_))) => {
                        has_tls_error |= matches!(error, AttemptError::Tls(_));
                        unreachable.push(format!("{endpoint}: {error}"));
                    }
                    Err(AttemptError::Refused(status))
                        if call.kind == Kind::Read && status.code() == Code::Unavailable
                            || self.endpoints.len() > 1
                                && ServerError::of(&status) == Some(ServerError::NotSupportedForLearner) =>
                    {
                        refused = Some(status);
                    }
                    Err(refused) => return Err(refused),
                }
            }
            if Instant::now() + RETRY_BACKOFF >= deadline {
                let reasons = format!("cannot connect ({})", unreachable.join("; "));
                return Err(match refused {
                    Some(status) => AttemptError::Refused(status),
                    None if has_tls_error => AttemptError::Tls(reasons),
                    None => AttemptError::Unreachable(reasons),
                });
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn attempt(&self, endpoint: &str, call: &Call) -> Result<Bytes, AttemptError> {
        let channel = self.try_connect(endpoint).await?;
        loop {
            let (token, is_new) = self.cached_token(&channel).await.map_err(|status| self.classify(status))?;
            let mut request = self.with_metadata(token, call.message.clone()).map_err(AttemptError::Refused)?;
            if let Some(timeout) = call.timeout {
                // The server uses the same deadline as the client.
                request.set_timeout(timeout);
            }
            match encoded::send(channel.clone(), call.path, request, call.receive_bytes_max).await {
                // The request was not applied. Authenticate again and retry.
                Err(status) if !is_new && is_stale_token(&status) => *self.token.lock() = None,
                response => return response.map(Response::into_inner).map_err(|status| self.classify(status)),
            }
        }
    }
}

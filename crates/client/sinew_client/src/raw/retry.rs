//! Which requests are retried, at which endpoint, and for how long.
//!
//! Invariant: a write is applied at most once. It is sent again only if it is certain that no attempt was applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::methods::UnaryRequest;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Code, Response, Status};

use super::failover::Superseded;
use super::history::Dependency;
use super::server_error::{ServerError, is_superseded, is_transient, may_be_applied, pushback};
use super::{AttemptError, Boxed, CallError, Connector, Failover, Feature, Session, encoded, fences, require_leader};

/// The delay after all endpoints have failed.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Whether a request is safe to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Idempotent.
    Read,
    /// May have been applied even if no response arrives.
    Write,
}

/// How to send a request.
#[derive(Debug, Clone)]
pub struct Call {
    /// Whether it is safe to retry.
    pub kind: Kind,
    /// Whether every transient error is retried until the timeout. Otherwise the retries end after the dial timeout,
    /// and cover only unreachable endpoints, learners, superseded clusters, and reads that fail with `Unavailable`.
    pub is_persistent: bool,
    /// The timeout of all attempts together.
    pub timeout: Option<Duration>,
    /// The timeout of each unary request, which the server applies too.
    pub attempt_timeout: Option<Duration>,
    /// Replaces that timeout for the first request, so that a lagging member is left early, but a slow call succeeds.
    pub first_attempt_timeout: Option<Duration>,
    /// The metadata of a unary request, apart from the token.
    pub metadata: MetadataMap,
    /// What the server must support.
    pub features: Vec<Feature>,
    /// Whether a new session reads the history ID first, which needs a leader.
    pub reads_history: bool,
    /// The request is not sent after this epoch has ended.
    pub dependency: Option<Dependency>,
    /// Whether it fails after one attempt at each endpoint.
    pub has_one_round: bool,
    /// The maximum size of a unary response.
    pub receive_bytes_max: usize,
}

/// A session that is opened on first use, and replaced when it fails. Clones share it.
#[derive(Debug, Clone)]
pub struct Connection {
    /// Opens the sessions.
    pub connector: Connector,
    pub(super) sessions: Arc<Failover<Session>>,
}

/// One attempt of a call.
type Step<'a, T> = dyn Fn(Arc<Session>) -> Boxed<'a, Result<T, Status>> + Sync + 'a;

/// The state of a call, which outlives its timeout.
#[derive(Default)]
struct Attempts {
    /// The index of the endpoint with which the attempt in progress is opening a session.
    opening: Option<usize>,
    /// The session of the attempt in progress, and when that began to use it.
    session: Option<(Arc<Session>, Instant)>,
    /// Whether that attempt has sent the request, and lacks a proof that it was not applied.
    is_in_doubt: AtomicBool,
    /// The same for any earlier attempt.
    was_in_doubt: bool,
    /// Why the last complete round over the endpoints has failed.
    cause: Option<AttemptError>,
}

impl Call {
    /// A persistent call that needs a leader.
    pub fn persistent(kind: Kind, timeout: Option<Duration>) -> Self {
        let (mut metadata, features) = (MetadataMap::new(), Vec::new());
        require_leader(&mut metadata);
        Self {
            kind,
            is_persistent: true,
            timeout,
            attempt_timeout: None,
            first_attempt_timeout: None,
            metadata,
            features,
            reads_history: true,
            dependency: None,
            has_one_round: false,
            receive_bytes_max: usize::MAX,
        }
    }

    /// A call that is not persistent, and has no metadata.
    pub fn brief(kind: Kind, timeout: Option<Duration>) -> Self {
        let metadata = MetadataMap::new();
        Self {
            is_persistent: false,
            attempt_timeout: timeout,
            metadata,
            reads_history: false,
            ..Self::persistent(kind, timeout)
        }
    }

    /// Fails unless the request may be sent on this session.
    async fn admit(&self, session: &Session) -> Result<(), Status> {
        if self.reads_history
            && let Some(failover) = session.connector.config.failover
            && !session.history_read.initialized()
        {
            let reading = session.history_read.get_or_try_init(|| session.read_history());
            let read = Box::pin(timeout(self.attempt_timeout.unwrap_or(failover), reading)).await;
            read.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
        }
        if let Some(dependency) = self.dependency {
            session.connector.history.check(dependency)?;
        }
        for &feature in &self.features {
            session.require(feature).await?;
        }
        Ok(())
    }

    /// Sends an encoded request once. The timeout ends when the response begins.
    pub(super) async fn send(
        &self,
        session: &Session,
        path: &'static str,
        message: Bytes,
        limit: Option<Duration>,
    ) -> Result<Bytes, Status> {
        let mut request = session.token.request(self.metadata.clone(), message);
        if let Some(timeout) = limit {
            request.set_timeout(timeout);
        }
        encoded::send(session.channel.clone(), path, request, self.receive_bytes_max).await.map(Response::into_inner)
    }
}

impl Connection {
    /// Starts with the endpoint that the connector has reached last.
    pub fn new(connector: &Connector) -> Self {
        let sessions = Arc::new(Failover::new(connector.config.endpoints.len(), connector.first()));
        Self { connector: connector.clone(), sessions }
    }

    /// Sends a message, and retries it as far as `call` allows.
    pub async fn call<M: UnaryRequest>(&self, call: &Call, message: M) -> Result<M::Response, CallError> {
        let response = self.call_encoded(call, M::PATH, message.encode_to_vec().into()).await?;
        encoded::decode(response)
            .map_err(|status| CallError { cause: AttemptError::Refused(status), may_be_applied: true })
    }

    fn call_encoded<'a>(
        &'a self,
        call: &'a Call,
        path: &'static str,
        message: Bytes,
    ) -> Boxed<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let message = &message;
            let first_timeout = Mutex::new(call.first_attempt_timeout);
            let step = |session: Arc<Session>| -> Boxed<'_, _> {
                let limit = first_timeout.lock().take().or(call.attempt_timeout);
                if fences::needs_check(call, path) {
                    return Box::pin(async move { fences::send(call, &session, path, message.clone(), limit).await });
                }
                Box::pin(async move { call.send(&session, path, message.clone(), limit).await })
            };
            self.run(call, &step).await
        })
    }

    /// Connects and authenticates, unless that has been done, and checks the features of `call`.
    pub fn establish<'a>(&'a self, call: &'a Call) -> Boxed<'a, Result<(), CallError>> {
        Box::pin(async move { self.run(call, &|_| Box::pin(async { Ok(()) })).await })
    }

    /// Runs `step` on a session, and retries it as far as `call` allows.
    pub async fn run<T>(&self, call: &Call, step: &Step<'_, T>) -> Result<T, CallError> {
        let mut attempts = Attempts::default();
        let result =
            timeout(call.timeout.unwrap_or(Duration::MAX), self.try_endpoints(call, step, &mut attempts)).await;
        let is_in_doubt = attempts.is_in_doubt.into_inner();
        let result = result.unwrap_or_else(|_| {
            if let Some((session, started)) = &attempts.session
                && session.on_timeout(*started)
            {
                self.discard(session);
            }
            let cause = attempts.cause.filter(|_| call.is_persistent && !is_in_doubt);
            let cause = cause.or_else(|| self.lookup_timeout(attempts.opening?, call.timeout?));
            Err(cause.unwrap_or_else(|| AttemptError::Refused(Status::deadline_exceeded("the request timed out"))))
        });
        result.map_err(|cause| CallError { cause, may_be_applied: is_in_doubt || attempts.was_in_doubt })
    }

    /// The error of a call that has timed out while connecting to the endpoint `at`, if its lookup has a problem.
    fn lookup_timeout(&self, at: usize, limit: Duration) -> Option<AttemptError> {
        let endpoint = &self.connector.config.endpoints[at];
        let reason = self.connector.describe_lookup_timeout(endpoint, limit)?;
        Some(AttemptError::Unreachable(format!("cannot connect ({endpoint}: {reason})")))
    }

    /// Tries the endpoints in turn until one responds.
    async fn try_endpoints<T>(
        &self,
        call: &Call,
        step: &Step<'_, T>,
        attempts: &mut Attempts,
    ) -> Result<T, AttemptError> {
        let (config, started) = (&self.connector.config, Instant::now());
        let mut superseded = Superseded::default();
        loop {
            let (mut unreachable, mut has_tls_error, mut refused) = (Vec::new(), false, None);
            let mut backoff = RETRY_BACKOFF;
            for _ in 0..config.endpoints.len() {
                match self.attempt(call, step, attempts).await {
                    Ok(response) => return Ok(response),
                    Err((endpoint, AttemptError::Refused(status))) if is_superseded(&status) => {
                        // No earlier attempt of a write is in doubt, or it would not have been retried.
                        if !superseded.leaves_any(&endpoint, &config.endpoints) {
                            return Err(AttemptError::Refused(status));
                        }
                        refused = Some(status);
                    }
                    Err((_, AttemptError::Refused(status))) if self.may_retry(call, &status, attempts) => {
                        if let Some(delay) = pushback(refused.insert(status)) {
                            backoff = delay;
                            break;
                        }
                    }
                    Err((_, error @ AttemptError::Refused(_))) => return Err(error),
                    Err((endpoint, error)) => {
                        has_tls_error |= matches!(error, AttemptError::Tls(_));
                        unreachable.push(format!("{endpoint}: {error}"));
                    }
                }
            }
            let reasons = format!("cannot connect ({})", unreachable.join("; "));
            let cause = match refused {
                Some(status) => AttemptError::Refused(status),
                None if has_tls_error => AttemptError::Tls(reasons),
                None => AttemptError::Unreachable(reasons),
            };
            if call.has_one_round || !call.is_persistent && started.elapsed() + RETRY_BACKOFF >= config.dial_timeout {
                return Err(cause);
            }
            tracing::debug!("retrying after: {cause}");
            attempts.cause = Some(cause);
            sleep(backoff).await;
        }
    }

    fn may_retry(&self, call: &Call, status: &Status, attempts: &Attempts) -> bool {
        if call.is_persistent {
            let may_succeed = is_transient(status) || self.connector.can_reauthenticate(status);
            return may_succeed && (call.kind == Kind::Read || !attempts.was_in_doubt);
        }
        call.kind == Kind::Read && status.code() == Code::Unavailable
            || self.connector.config.endpoints.len() > 1
                && ServerError::of(status) == Some(ServerError::NotSupportedForLearner)
    }

    /// The error comes with its endpoint.
    async fn attempt<T>(
        &self,
        call: &Call,
        step: &Step<'_, T>,
        attempts: &mut Attempts,
    ) -> Result<T, (String, AttemptError)> {
        let open = |at| {
            attempts.opening = Some(at);
            self.open(at)
        };
        let opened = self.sessions.get(open).await;
        attempts.opening = None;
        let session = opened?;
        attempts.session = Some((Arc::clone(&session), Instant::now()));
        let is_in_doubt = &attempts.is_in_doubt;
        let send = || async {
            call.admit(&session).await?;
            is_in_doubt.store(true, Ordering::Relaxed);
            let result = step(Arc::clone(&session)).await;
            result.inspect_err(|status| is_in_doubt.store(may_be_applied(status), Ordering::Relaxed))
        };
        let error = match session.token.with_renewal(&session.channel, send).await {
            Ok(response) => {
                session.on_response();
                return Ok(response);
            }
            Err(status) => session.connector.classify(status),
        };
        attempts.session = None;
        attempts.was_in_doubt |= is_in_doubt.swap(false, Ordering::Relaxed) && error.status().is_some();
        let has_failed = error.is_transient() && error.status().and_then(pushback).is_none();
        if has_failed || error.status().is_some_and(is_superseded) {
            self.discard(&session);
        }
        Err((session.endpoint.clone(), error))
    }

    /// Makes the next call use another endpoint, because a call or a stream of this session has failed.
    pub fn discard(&self, session: &Arc<Session>) {
        if self.sessions.discard(session) {
            tracing::debug!("leaving {}, which has failed", session.endpoint);
            session.skip_address();
        }
    }

    fn open(&self, at: usize) -> Boxed<'_, Result<Session, (String, AttemptError)>> {
        Box::pin(async move {
            let connector = self.connector.separate();
            let (endpoint, hints) = (&connector.config.endpoints[at], &connector.hints);
            let mut session = connector.open(endpoint).await.map_err(|error| (endpoint.clone(), error))?;
            session.token = connector.token.clone();
            if !session.has_token()
                && let Err(status) = session.token.replace(&session.channel, None).await
            {
                session.skip_address();
                return Err((endpoint.clone(), connector.classify(status)));
            }
            hints.first.store(at, Ordering::Relaxed);
            Ok(session)
        })
    }
}

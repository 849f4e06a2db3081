//! Watches that outlive their connection.
//!
//! Invariant: a watch is resumed at the revision after the last one that it received. Responses contain whole
//! revisions, so no event is missed or repeated, whichever endpoint serves it.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchResponse};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::failover::Superseded;
use super::follow::complete_revision;
use super::server_error::{is_superseded, watch_rejection};
use super::{AttemptError, Connector, WatchStream, describe};

/// The capacity of the request queue.
const REQUESTS_AHEAD: usize = 1024;
/// The delay after all endpoints have failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The delay after a stream has ended before any watch was created, as on an edge that is cut off. An attempt may also
/// make a member verify the password.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(1);

/// A set of watches that fails over between endpoints.
pub struct Watcher {
    connector: Connector,
    /// The index of the next endpoint to try.
    at: usize,
    /// The request that would resume each watch, indexed by its number. The watch ID is the number plus one.
    watches: Vec<Option<WatchCreateRequest>>,
    /// The numbers of the watches whose creation the current connection has not yet confirmed or rejected.
    unconfirmed: BTreeSet<usize>,
    connection: Option<Connection>,
    was_connected: bool,
    /// It is cleared by every response.
    superseded: Superseded,
}

struct Connection {
    stream: WatchStream,
    endpoint: String,
}

/// A response, and the watch that it belongs to.
pub struct Notification {
    /// The number of the watch; `None` if the response concerns all watches.
    pub number: Option<usize>,
    /// Events, a progress notification or a cancellation.
    pub response: WatchResponse,
}

impl Watcher {
    /// Connects when the first response is awaited.
    pub fn new(connector: &Connector) -> Self {
        Self {
            connector: connector.separate(),
            at: connector.first(),
            watches: Vec::new(),
            unconfirmed: BTreeSet::new(),
            connection: None,
            was_connected: false,
            superseded: Superseded::default(),
        }
    }

    /// Adds a watch. The first one has number 0.
    pub fn watch(&mut self, create: WatchCreateRequest) {
        let create = WatchCreateRequest { watch_id: self.watches.len() as i64 + 1, ..create };
        self.send(RequestUnion::CreateRequest(create.clone()));
        self.unconfirmed.insert(self.watches.len());
        self.watches.push(Some(create));
    }

    /// Requests a progress notification for all watches. It arrives like any other response.
    pub fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&mut self, request: RequestUnion) {
        if self.connection.as_ref().is_some_and(|connection| !connection.stream.send(request)) {
            // The watches are recreated on the next connection.
            self.connection = None;
        }
    }

    /// Waits for the next response, and passes messages about the connection to `report`. Cancel-safe.
    pub async fn next<E: From<AttemptError>>(
        &mut self,
        mut report: impl FnMut(String) -> Result<(), E>,
    ) -> Result<Notification, E> {
        loop {
            if self.watches.iter().all(Option::is_none) {
                // There is nothing to wait for until a watch is added.
                std::future::pending::<()>().await;
            }
            if self.connection.is_none() {
                self.connect(&mut report).await?;
            }
            let Some(connection) = &mut self.connection else { continue };
            let received = connection.stream.responses.message().await;
            let lost = match received {
                // The token belongs to the stream, so a new one needs a new connection.
                Ok(Some(response))
                    if let Some(status) = watch_rejection(&response)
                        && self.connector.can_reauthenticate(&status) =>
                {
                    status
                }
                Ok(Some(response)) => match self.take(response) {
                    Some(notification) => return Ok(notification),
                    None => continue,
                },
                Ok(None) => Status::unavailable("the stream ended"),
                Err(status) => status,
            };
            let endpoint = connection.endpoint.clone();
            self.connection = None;
            self.connector.skip_address(&endpoint);
            if self.is_fatal(&endpoint, &lost) {
                return Err(AttemptError::Refused(lost).into());
            }
            report(format!("lost {endpoint} ({}), reconnecting", describe(&lost)))?;
            if self.unconfirmed.len() == self.watches.iter().flatten().count() {
                sleep(REFUSAL_BACKOFF).await;
            }
        }
    }

    /// Whether this error of an endpoint ends all watches, because no other attempt could succeed.
    fn is_fatal(&mut self, endpoint: &str, status: &Status) -> bool {
        if is_superseded(status) {
            return !self.superseded.leaves_any(endpoint, &self.connector.config.endpoints);
        }
        is_final(status) && !self.connector.can_reauthenticate(status)
    }

    /// Advances the resume revision of a watch. Creation responses are not passed on.
    fn take(&mut self, response: WatchResponse) -> Option<Notification> {
        self.superseded = Superseded::default();
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.watch_id < 0 && !response.canceled {
            for watch in self.watches.iter_mut().flatten() {
                watch.start_revision = watch.start_revision.max(revision + 1);
            }
            return Some(Notification { number: None, response });
        }
        // A rejected creation has no watch ID. Creations are processed in order, so it belongs to the oldest
        // unconfirmed watch.
        let number = usize::try_from(response.watch_id - 1).ok().or_else(|| self.unconfirmed.first().copied());
        self.unconfirmed.remove(&number?);
        let watch = self.watches.get_mut(number?)?;
        if response.canceled {
            *watch = None;
            return Some(Notification { number, response });
        }
        let watch = watch.as_mut()?;
        if response.created {
            if watch.start_revision == 0 {
                watch.start_revision = revision + 1;
            }
            return None;
        }
        watch.start_revision = watch.start_revision.max(complete_revision(&response) + 1);
        Some(Notification { number, response })
    }

    /// Tries the endpoints in turn until one accepts the watches. Only the first connection has a timeout.
    async fn connect<E: From<AttemptError>>(
        &mut self,
        mut report: impl FnMut(String) -> Result<(), E>,
    ) -> Result<(), E> {
        let deadline = Instant::now() + self.connector.config.dial_timeout;
        let mut reported = BTreeSet::new();
        loop {
            let mut errors = Vec::new();
            for _ in 0..self.connector.config.endpoints.len() {
                let endpoint = self.connector.config.endpoints[self.at].clone();
                self.at = (self.at + 1) % self.connector.config.endpoints.len();
                match self.attempt(&endpoint).await {
                    Ok(connection) => {
                        if self.was_connected {
                            report(format!("resumed at {endpoint}"))?;
                        }
                        self.was_connected = true;
                        self.unconfirmed = (0..self.watches.len()).filter(|&at| self.watches[at].is_some()).collect();
                        self.connection = Some(connection);
                        return Ok(());
                    }
                    Err(AttemptError::Refused(status)) if self.is_fatal(&endpoint, &status) => {
                        return Err(AttemptError::Refused(status).into());
                    }
                    Err(error) => errors.push(format!("{endpoint}: {error}")),
                }
            }
            if !self.was_connected && Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(AttemptError::Unreachable(format!("cannot connect ({})", errors.join("; "))).into());
            }
            for error in errors {
                if self.was_connected && reported.insert(error.clone()) {
                    report(format!("cannot connect ({error}); trying again"))?;
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn attempt(&mut self, endpoint: &str) -> Result<Connection, AttemptError> {
        let watches = self.watches.iter().flatten().cloned().collect();
        let stream = self.connector.watch(endpoint, watches, REQUESTS_AHEAD).await;
        let stream = stream.inspect_err(|_| self.connector.skip_address(endpoint))?;
        Ok(Connection { stream, endpoint: endpoint.to_owned() })
    }
}

/// Whether every other endpoint would return the same error.
pub(crate) fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated | Code::DataLoss
    )
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::ResponseHeader;
    use api::mvccpb::{Event, KeyValue};

    use super::*;

    fn watcher(watches: usize) -> Watcher {
        let config = crate::Client::builder(["unused:1"]).config().expect("valid settings");
        let mut watcher = Watcher::new(&Connector::new(config));
        for _ in 0..watches {
            watcher.watch(WatchCreateRequest::default());
        }
        watcher
    }

    fn response_of(watch_id: i64, revision: i64, events: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue { mod_revision: *revision, ..Default::default() }),
            ..Default::default()
        };
        let header = Some(ResponseHeader { revision, ..Default::default() });
        WatchResponse { header, watch_id, events: events.iter().map(event).collect(), ..Default::default() }
    }

    fn starts(watcher: &Watcher) -> Vec<i64> {
        watcher.watches.iter().flatten().map(|watch| watch.start_revision).collect()
    }

    #[test]
    fn each_watch_resumes_after_its_last_event() {
        let mut watcher = watcher(2);
        assert!(watcher.take(WatchResponse { created: true, ..response_of(1, 10, &[]) }).is_none());
        assert!(watcher.take(WatchResponse { created: true, ..response_of(2, 12, &[]) }).is_none());
        assert_eq!(starts(&watcher), [11, 13]);
        // Historical events: the revision in the header is higher than theirs.
        assert_eq!(watcher.take(response_of(1, 40, &[20, 21])).and_then(|notification| notification.number), Some(0));
        assert_eq!(starts(&watcher), [22, 13]);
        assert_eq!(watcher.take(response_of(-1, 30, &[])).map(|notification| notification.number), Some(None));
        assert_eq!(starts(&watcher), [31, 31]);
        assert!(watcher.take(WatchResponse { created: true, ..response_of(1, 50, &[]) }).is_none());
        assert_eq!(starts(&watcher), [31, 31], "a resumed watch keeps its start revision");
        assert!(watcher.take(WatchResponse { canceled: true, ..response_of(2, 0, &[]) }).is_some());
        assert_eq!(watcher.watches.iter().flatten().count(), 1);
    }

    #[test]
    fn a_rejected_creation_does_not_cancel_an_earlier_watch() {
        let mut watcher = watcher(2);
        assert!(watcher.take(WatchResponse { created: true, ..response_of(1, 10, &[]) }).is_none());
        let rejected = WatchResponse { created: true, canceled: true, ..response_of(-1, 10, &[]) };
        assert_eq!(watcher.take(rejected).and_then(|notification| notification.number), Some(1));
        assert_eq!(watcher.take(response_of(1, 11, &[11])).and_then(|notification| notification.number), Some(0));
    }
}

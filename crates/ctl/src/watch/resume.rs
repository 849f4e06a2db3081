//! Watches that outlive their connection.
//!
//! Invariant: a watch is resumed at the revision after the last one that it received. Responses contain whole
//! revisions, so no event is missed or repeated, whichever endpoint serves it.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchResponse};
use connect::client::{AttemptError, WatchStream, describe};
use connect::follow::complete_revision;
use connect::server_error::watch_rejection;
use connect::{Client, Failure, Settings};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

/// The capacity of the request queue.
const REQUESTS_AHEAD: usize = 1024;
/// The delay after all endpoints have failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The delay after a stream has ended before any watch was created, as on an edge that is cut off. An attempt may also
/// make a member verify the password.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(1);

/// A set of watches that fails over between endpoints.
pub(crate) struct Watcher {
    client: Client,
    endpoints: Vec<String>,
    /// The index of the next endpoint to try.
    at: usize,
    dial_timeout: Duration,
    /// The request that would resume each watch, indexed by its number. The watch ID is the number plus one.
    watches: Vec<Option<WatchCreateRequest>>,
    /// The numbers of the watches whose creation the current connection has not yet confirmed or rejected.
    unconfirmed: BTreeSet<usize>,
    connection: Option<Connection>,
    was_connected: bool,
}

struct Connection {
    stream: WatchStream,
    endpoint: String,
}

/// A response, and the watch that it belongs to.
pub(crate) struct Notification {
    /// The number of the watch; `None` if the response concerns all watches.
    pub(crate) number: Option<usize>,
    /// Events, a progress notification or a cancellation.
    pub(crate) response: WatchResponse,
}

impl Watcher {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            client: Client::new(settings),
            endpoints: settings.endpoints.clone(),
            at: 0,
            dial_timeout: settings.dial_timeout,
            watches: Vec::new(),
            unconfirmed: BTreeSet::new(),
            connection: None,
            was_connected: false,
        }
    }

    /// Adds a watch. The first one has number 0.
    pub(crate) fn watch(&mut self, create: WatchCreateRequest) {
        let create = WatchCreateRequest { watch_id: self.watches.len() as i64 + 1, ..create };
        self.send(RequestUnion::CreateRequest(create.clone()));
        self.unconfirmed.insert(self.watches.len());
        self.watches.push(Some(create));
    }

    /// Requests a progress notification for all watches. It arrives like any other response.
    pub(crate) fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&mut self, request: RequestUnion) {
        if self.connection.as_ref().is_some_and(|connection| !connection.stream.send(request)) {
            // The watches are recreated on the next connection.
            self.connection = None;
        }
    }

    /// Waits for the next response. Cancel-safe.
    pub(crate) async fn next(&mut self, err: &mut dyn Write) -> Result<Notification, Failure> {
        loop {
            if self.watches.iter().all(Option::is_none) {
                // There is nothing to wait for until a watch is added.
                std::future::pending::<()>().await;
            }
            if self.connection.is_none() {
                self.connect(err).await?;
            }
            let Some(connection) = &mut self.connection else { continue };
            let lost = match connection.stream.responses.message().await {
                // The token belongs to the stream, so a new one needs a new connection.
                Ok(Some(response))
                    if let Some(status) = watch_rejection(&response)
                        && self.client.can_reauthenticate(&status) =>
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
            let is_token_rejected = self.client.can_reauthenticate(&lost);
            if is_final(&lost) && !is_token_rejected {
                return Err(Failure::Request(describe(&lost)));
            }
            writeln!(err, "lost {endpoint} ({}), reconnecting", describe(&lost))?;
            if self.unconfirmed.len() == self.watches.iter().flatten().count() {
                sleep(REFUSAL_BACKOFF).await;
            }
        }
    }

    /// Advances the resume revision of a watch. Creation responses are not passed on.
    fn take(&mut self, response: WatchResponse) -> Option<Notification> {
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
    async fn connect(&mut self, err: &mut dyn Write) -> Result<(), Failure> {
        let deadline = Instant::now() + self.dial_timeout;
        let mut reported = BTreeSet::new();
        loop {
            let mut errors = Vec::new();
            for _ in 0..self.endpoints.len() {
                let endpoint = self.endpoints[self.at].clone();
                self.at = (self.at + 1) % self.endpoints.len();
                match self.attempt(&endpoint).await {
                    Ok(connection) => {
                        if self.was_connected {
                            writeln!(err, "resumed at {endpoint}")?;
                        }
                        self.was_connected = true;
                        self.unconfirmed = (0..self.watches.len()).filter(|&at| self.watches[at].is_some()).collect();
                        self.connection = Some(connection);
                        return Ok(());
                    }
                    Err(AttemptError::Refused(status))
                        if is_final(&status) && !self.client.can_reauthenticate(&status) =>
                    {
                        return Err(Failure::Request(describe(&status)));
                    }
                    Err(error) => errors.push(format!("{endpoint}: {error}")),
                }
            }
            if !self.was_connected && Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(Failure::Request(format!("cannot connect ({})", errors.join("; "))));
            }
            for error in errors {
                if self.was_connected && reported.insert(error.clone()) {
                    writeln!(err, "cannot connect ({error}); trying again")?;
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn attempt(&self, endpoint: &str) -> Result<Connection, AttemptError> {
        let stream =
            self.client.watch(endpoint, self.watches.iter().flatten().cloned().collect(), REQUESTS_AHEAD).await?;
        Ok(Connection { stream, endpoint: endpoint.to_owned() })
    }
}

/// Whether every other endpoint would return the same error.
fn is_final(status: &Status) -> bool {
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
        let settings = <connect::Globals as clap::FromArgMatches>::from_arg_matches(
            &<connect::Globals as clap::Args>::augment_args(clap::Command::new("x")).get_matches_from(["x"]),
        );
        let mut watcher = Watcher::new(&settings.expect("flags").settings().expect("settings"));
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

//! Sends the requests of `sinew queue`, and words their errors.
//!
//! Invariant: a write that may have been applied is not repeated, and its error says how to continue.

use api::ErrorCode;
use api::sinew::v1 as pb;
use api::sinew::v1::change_tasks_request::Action;
use connect::client::UnaryRequest;
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings};
use sinew_client::raw::{Call, CallError, Connection, Kind, additions, queues, require_leader};
use tonic::Code;

/// A connection that is opened on first use.
pub(super) struct Service {
    client: Client,
    connection: Connection,
}

impl Service {
    pub(super) fn new(settings: &Settings) -> Self {
        let client = Client::new(settings);
        Self { connection: Connection::new(&client), client }
    }

    /// Sends a request that may be repeated.
    pub(super) async fn read<M: UnaryRequest>(&self, request: M) -> Result<M::Response, Failure> {
        self.connection.call(&self.options(Kind::Read), request).await.map_err(failure)
    }

    /// Sends a write. `advice` is for an unknown outcome.
    pub(super) async fn write<M: UnaryRequest>(&self, request: M, advice: &str) -> Result<M::Response, Failure> {
        self.connection.call(&self.options(Kind::Write), request).await.map_err(|error| write_failure(error, advice))
    }

    /// Cancels or retries the tasks in a state, and returns their number.
    pub(super) async fn change_all(&self, queue: &str, action: Action, state: &str) -> Result<u64, Failure> {
        let changed = queues::change_all(&self.connection, &self.options(Kind::Write), queue, action, state).await;
        changed.map_err(|error| write_failure(error, "repeat the command"))
    }

    /// Waits until no task is ready or running, also through outages.
    pub(super) async fn emptied(&self, queue: &str) -> Result<(), Failure> {
        let call = Call { timeout: None, ..self.options(Kind::Read) };
        queues::emptied(&self.connection, &call, queue).await.map_err(failure)
    }

    /// Creates or configures a queue, and returns all its settings.
    pub(super) async fn open(&self, queue: &str, settings: pb::QueueSettings) -> Result<pb::QueueSettings, Failure> {
        let request = pb::OpenQueueRequest { queue: queue.to_owned(), settings: Some(settings) };
        let current = self.read(request).await?.settings.unwrap_or_default();
        queues::check_applied(&settings, &current).map_err(|reason| Failure::Request(reason.to_owned()))?;
        Ok(current)
    }

    pub(super) async fn backlog(&self, queue: &str) -> Result<pb::QueueBacklog, Failure> {
        let missing =
            || Failure::Request(format!("there is no queue {queue:?}; list the queues with `sinew queue list`"));
        self.find(queue).await?.ok_or_else(missing)
    }

    /// The backlog of a queue, if it exists.
    pub(super) async fn find(&self, queue: &str) -> Result<Option<pb::QueueBacklog>, Failure> {
        // An empty name would select all queues.
        jobs::keys::check_name(queue).map_err(Failure::Usage)?;
        let request = pb::BacklogRequest { queue: queue.to_owned() };
        match self.connection.call(&self.options(Kind::Read), request).await {
            Ok(mut response) => Ok(response.queues.pop()),
            Err(error) if error.cause.status().is_some_and(|status| status.code() == Code::NotFound) => Ok(None),
            Err(error) => Err(failure(error)),
        }
    }

    pub(super) async fn task(&self, queue: &str, id: &str) -> Result<pb::QueueTask, Failure> {
        self.read(pb::GetTaskRequest { queue: queue.to_owned(), id: id.to_owned(), wait: false }).await
    }

    /// Waits until a task has finished, also through outages.
    pub(super) async fn finished_task(&self, queue: &str, id: &str) -> Result<pb::QueueTask, Failure> {
        let call = Call { timeout: None, attempt_timeout: None, ..self.options(Kind::Read) };
        let request = pb::GetTaskRequest { queue: queue.to_owned(), id: id.to_owned(), wait: true };
        self.connection.call(&call, request).await.map_err(failure)
    }

    fn options(&self, kind: Kind) -> Call {
        let mut call = Call { is_persistent: true, ..self.client.call_options(kind) };
        require_leader(&mut call.metadata);
        call
    }
}

/// Parses a duration into milliseconds. It rounds up, because 0 stands for a setting that is not given.
pub(in crate::job) fn duration_ms(text: &str) -> Result<u64, String> {
    let micros = connect::flags::duration(text)?.as_micros();
    Ok(u64::try_from(micros.div_ceil(1000)).unwrap_or(u64::MAX))
}

fn write_failure(error: CallError, advice: &str) -> Failure {
    if !error.may_be_applied {
        return failure(error);
    }
    Failure::from(error).map_text(|text| format!("{text}; the outcome is unknown: {advice}"))
}

/// A refusal is a sentence for the user, so its code is not shown.
fn failure(error: CallError) -> Failure {
    let cause = error.cause;
    let Some(status) = cause.status() else { return cause.into() };
    Failure::Request(match (status.code(), ServerError::of(status)) {
        (Code::Unimplemented, _) | (_, Some(ServerError::ValueProvided)) => additions::UNSUPPORTED.to_owned(),
        (Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition | Code::AlreadyExists, _)
        | (_, Some(ServerError::Own(ErrorCode::QueueFull))) => status.message().to_owned(),
        _ => return cause.into(),
    })
}

//! Reads the JSON requests of a call, and turns them into the body of a gRPC request.
//!
//! Invariant: at most one request is buffered, and the next one is read only when the service asks for it. A
//! large request of a stream holds a [permit](request_permit) until then.

use std::sync::{Arc, OnceLock};

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use member::request::{UNIT_BYTES, request_permit};
use member::shared::clients::Connection;
use member::shared::fair_queue::Permit;
use prost_reflect::MessageDescriptor;
use tonic::Status;
use tonic::body::Body;

use super::scanner::Scanner;
use super::workers::Workers;
use super::{Input, decode};
use crate::pieces::STALL_TIMEOUT;

/// How much of an oversized body is read and discarded. A client that is still sending when the connection is closed
/// sees a reset instead of the error.
const DISCARDED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How much of a stream is scanned before other tasks of the thread may run.
const SCANNED_BYTES_MAX: usize = 64 * 1024;

/// Why a stream of requests ended early. Some services ignore that error, but the client must receive it.
pub(super) type Failure = Arc<OnceLock<Status>>;

/// The requests of one call.
pub(crate) struct Requests {
    input: Input,
    descriptor: MessageDescriptor,
    workers: Workers,
    bytes_max: usize,
    /// Bytes of a stream that were received, but not scanned yet.
    unscanned: Bytes,
    /// The number of requests of a stream that were read.
    count: u64,
    /// The connection whose address is charged for the requests of a stream.
    charged: Option<Arc<Connection>>,
    permit: Option<Permit>,
}

impl Requests {
    pub(crate) fn new(input: Input, descriptor: MessageDescriptor, workers: Workers, bytes_max: usize) -> Self {
        let input = input.fuse().boxed();
        Self { input, descriptor, workers, bytes_max, unscanned: Bytes::new(), count: 0, charged: None, permit: None }
    }

    /// Reads the whole input as one request. If it turns out to be large, it gets a permit of the `charged` connection.
    pub(super) async fn into_single(
        mut self,
        mut charged: Option<Arc<Connection>>,
    ) -> Result<(Body, Option<Permit>), Status> {
        let mut json = Vec::new();
        while let Some(data) = self.input.try_next().await? {
            if json.len() + data.len() > self.bytes_max {
                drop((json, self.permit.take()));
                self.discard().await;
                return Err(too_large(self.bytes_max));
            }
            if json.len() + data.len() >= UNIT_BYTES
                && let Some(connection) = charged.take()
            {
                // A message is in memory beside its JSON.
                self.permit = connection.anonymous().scope(request_permit(2 * self.bytes_max)).await?;
            }
            json.extend_from_slice(&data);
        }
        if let Some(permit) = &mut self.permit {
            permit.shrink_to((2 * json.len()).div_ceil(UNIT_BYTES));
        }
        let message = self.convert(json).await?;
        Ok((Body::new(Full::new(message)), self.permit))
    }

    /// Reads the first request of a stream, so that an invalid one is refused with an HTTP status.
    pub(super) async fn into_stream(mut self, connection: Arc<Connection>, failure: Failure) -> Result<Body, Status> {
        self.charged = Some(connection);
        let first = self.next().await?;
        let next = |mut requests: Self| async { Ok(requests.next().await?.map(|message| (message, requests))) };
        let others = stream::try_unfold(self, next).inspect_err(move |status: &Status| {
            failure.get_or_init(|| status.clone());
        });
        Ok(Body::new(StreamBody::new(stream::iter(first.map(Ok)).chain(others).map_ok(Frame::data))))
    }

    /// The next request of a stream, as a gRPC message. Requests may follow each other with or without white space.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.permit = None;
        let (mut json, mut scanner) = (Vec::new(), Scanner::default());
        loop {
            if self.unscanned.is_empty() {
                match self.receive().await? {
                    Some(data) => self.unscanned = data,
                    None if json.is_empty() => return Ok(None),
                    // The parser reports what is missing.
                    None => break,
                }
            }
            let is_complete = self.scan(&mut scanner, &mut json);
            if json.len() > self.bytes_max {
                drop((json, self.permit.take()));
                self.discard_request(scanner).await;
                return Err(too_large(self.bytes_max));
            }
            if is_complete {
                break;
            }
            if json.len() >= UNIT_BYTES
                && self.permit.is_none()
                && let Some(connection) = &self.charged
            {
                // JSON does not announce its length, and requests that wait to enlarge their permits could deadlock.
                self.permit = connection.anonymous().scope(request_permit(self.bytes_max)).await?;
            }
            if !self.unscanned.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        self.count += 1;
        let message = self.convert(json).await?;
        if let Some(permit) = &mut self.permit {
            permit.shrink_to(message.len().div_ceil(UNIT_BYTES));
        }
        Ok(Some(message))
    }

    /// The next bytes of a stream. Fails if the client has stalled, and another connection waits for its memory.
    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(permit) = &self.permit else { return self.input.try_next().await };
        loop {
            if let Ok(data) = tokio::time::timeout(STALL_TIMEOUT, self.input.try_next()).await {
                return data;
            }
            if permit.is_needed_elsewhere() {
                return Err(Status::resource_exhausted(
                    "sinew: a large request has stalled while others wait for its memory; send it without a pause",
                ));
            }
        }
    }

    /// Moves unscanned bytes of the current request to `json`. Returns whether the request is complete; text that does
    /// not begin with a bracket is complete at once, and invalid.
    fn scan(&mut self, scanner: &mut Scanner, json: &mut Vec<u8>) -> bool {
        let window = &self.unscanned[..self.unscanned.len().min(SCANNED_BYTES_MAX)];
        let is_space = |byte: &&u8| json.is_empty() && matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
        let start = window.iter().take_while(is_space).count();
        let last = window[start..].iter().position(|byte| {
            scanner.step(*byte);
            scanner.depth == 0
        });
        let end = last.map_or(window.len(), |last| start + last + 1);
        json.extend_from_slice(&window[start..end]);
        self.unscanned.advance(end);
        last.is_some()
    }

    async fn convert(&mut self, json: Vec<u8>) -> Result<Bytes, Status> {
        let (descriptor, count) = (self.descriptor.clone(), self.count);
        let refuse = move |invalid| {
            let request = if count > 1 { format!("request {count} of the stream") } else { "the request".to_owned() };
            Status::invalid_argument(format!("sinew: invalid JSON in {request} at {invalid}"))
        };
        self.workers.run(json.len(), move || decode::message(&descriptor, &json).map_err(refuse)).await
    }

    /// Discards the rest of one request of a stream, and no more: its client may be waiting for the response.
    async fn discard_request(&mut self, mut scanner: Scanner) {
        let (mut discarded, mut scanned) = (0, Vec::new());
        while scanner.depth > 0 && discarded < DISCARDED_BYTES_MAX {
            if self.unscanned.is_empty() {
                let Some(Ok(data)) = self.input.next().await else { return };
                self.unscanned = data;
            }
            let before = self.unscanned.len();
            self.scan(&mut scanner, &mut scanned);
            scanned.clear();
            discarded += before - self.unscanned.len();
            tokio::task::yield_now().await;
        }
    }

    async fn discard(&mut self) {
        let mut discarded = 0;
        while discarded < DISCARDED_BYTES_MAX
            && let Some(Ok(data)) = self.input.next().await
        {
            discarded += data.len();
        }
    }
}

/// A request exceeds the size limit. The code is the one that gRPC uses for an oversized message.
pub(super) fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: request is too large: its JSON exceeds {bytes_max} bytes; send less, or raise --max-request-bytes"
    ))
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::LeaseKeepAliveRequest;
    use prost::Message as _;

    use super::*;
    use crate::gateway::PREFIX_BYTES;
    use crate::gateway::routes::Routes;

    const BYTES_MAX: usize = 40;

    /// The lease ids in a stream that arrives in pieces of `size` bytes, and the error that ends it.
    async fn check(descriptor: &MessageDescriptor, text: &str, size: usize) -> (Vec<i64>, String) {
        let pieces: Vec<_> = text.as_bytes().chunks(size).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        let mut requests = Requests::new(stream::iter(pieces).boxed(), descriptor.clone(), <_>::default(), BYTES_MAX);
        let mut ids = Vec::new();
        loop {
            match requests.next().await {
                Ok(Some(message)) => ids.push(LeaseKeepAliveRequest::decode(&message[PREFIX_BYTES..]).unwrap().id),
                Ok(None) => return (ids, String::new()),
                Err(status) => return (ids, status.message().to_owned()),
            }
        }
    }

    #[tokio::test]
    async fn a_stream_is_split_into_requests_however_it_arrives() {
        let descriptor = Routes::new().find("/v3/lease/keepalive").expect("a route").request.clone();
        let spaces = format!(r#"{{"ID":1}}{}{{"ID":2}} "#, " ".repeat(2 * BYTES_MAX));
        let large = format!(r#"{{"ID":1}}{{"other":"{}"}}"#, "x".repeat(BYTES_MAX));
        for (text, ids, error) in [
            ("", &[][..], ""),
            ("{\"ID\":1}{\"x\":\"\\\"}\",\"ID\":2}\r\n{\n\"ID\":3}\n", &[1, 2, 3], ""),
            (&spaces, &[1, 2], ""),
            (r#"{"ID":1} {"ID":"#, &[1], "request 2 of the stream at line 1, column 6: EOF"),
            (r#"{"ID":1},{"ID":2}"#, &[1], "request 2 of the stream at line 1, column 1: expected value"),
            (&large, &[1], "exceeds 40 bytes"),
        ] {
            for size in [1, 2, 7, 1000] {
                let found = check(&descriptor, text, size).await;
                assert_eq!((&found.0[..], found.1.is_empty()), (ids, error.is_empty()), "{text} by {size}: {found:?}");
                assert!(found.1.contains(error), "{text} by {size}: {found:?}");
            }
        }
    }
}

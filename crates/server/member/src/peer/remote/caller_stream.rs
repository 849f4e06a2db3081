//! The caller's side of one stream: sends calls as they are queued, and delivers each reply as it arrives.
//!
//! Invariant: a call is reported as not sent only if its record was never queued on the connection. Any other call
//! without a reply ends by the drop of its [`ReplySender`], which means that it is lost.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{Request, Uri};
use procedures::remote::{Call, CallFailure, Reply};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use super::record::{self, CALLS_MAX, Damaged, Recipient};
use super::stream;

/// How long a stream accepts further calls. A cancellation and the shutdown of the holder wait for that long.
const OPEN_PERIOD: Duration = Duration::from_millis(100);

type ReplySender = oneshot::Sender<Result<Reply, CallFailure>>;
/// A call that is not on a connection yet.
pub(super) type Queued = (Call, ReplySender);

/// Adds calls to a stream. Dropping it ends the request.
pub(super) struct Queue {
    calls: mpsc::UnboundedSender<Queued>,
    count: u8,
}

impl Queue {
    /// Returns the call if the stream accepts no more.
    pub(super) fn push(&mut self, call: Queued) -> Result<(), Queued> {
        if self.count == CALLS_MAX {
            return Err(call);
        }
        self.count += 1;
        self.calls.send(call).map_err(|closed| closed.0)
    }
}

/// Why a stream ended early.
#[derive(Debug, Error)]
pub(super) enum Interruption {
    #[error(transparent)]
    Broken(#[from] h2::Error),
    #[error(transparent)]
    Damaged(#[from] Damaged),
    #[error(transparent)]
    Malformed(#[from] base::DecodeError),
    #[error("no call at position {0} waits for a reply")]
    UnexpectedReply(u8),
}

/// The calls of one stream.
pub(super) struct CallerStream {
    connection: SendRequest<Bytes>,
    request: SendStream<Bytes>,
    response: Response,
    id: u32,
    queue: mpsc::UnboundedReceiver<Queued>,
    /// The calls that were sent, by position, until each has its reply.
    waiting: Vec<Option<ReplySender>>,
}

impl CallerStream {
    /// Starts a request on a connection.
    pub(super) fn open(connection: SendRequest<Bytes>) -> Result<(Self, Queue), h2::Error> {
        let head = Request::post(Uri::from_static("http://sinew/")).body(()).expect("the request is well-formed");
        let (head, request) = connection.clone().send_request(head, false)?;
        let (id, response) = (request.stream_id().as_u32(), Response { head, body: None });
        let (calls, queue) = mpsc::unbounded_channel();
        Ok((Self { connection, request, response, id, queue, waiting: Vec::new() }, Queue { calls, count: 0 }))
    }

    /// Runs until the request has ended and no call is awaited. The holder then cancels the calls that remain.
    pub(super) async fn run(mut self) -> Result<(), Interruption> {
        let result = self.exchange().await;
        self.return_unsent().await;
        result
    }

    async fn exchange(&mut self) -> Result<(), Interruption> {
        let mut expiry = pin!(tokio::time::sleep(OPEN_PERIOD));
        let (mut is_sending, mut calls, mut input) = (true, Vec::new(), BytesMut::new());
        loop {
            let is_open = !self.queue.is_closed();
            tokio::select! {
                // The response comes first, so that no call is sent on a stream that is known to have failed.
                biased;
                data = self.response.next_data() => {
                    let Some(data) = data? else { return Ok(()) };
                    input.extend_from_slice(&data);
                    self.deliver(&mut input).await?;
                }
                _ = self.queue.recv_many(&mut calls, CALLS_MAX.into()), if is_sending => {
                    is_sending = !(calls.is_empty() || self.queue.sender_strong_count() == 0 && self.queue.is_empty());
                    self.send(&mut calls, !is_sending)?;
                }
                () = &mut expiry, if is_open => self.queue.close(),
                () = poll_fn(|context| poll_cancelled(&mut self.waiting, context)), if !is_sending => return Ok(()),
            }
        }
    }

    /// Sends the calls that are not cancelled.
    fn send(&mut self, calls: &mut Vec<Queued>, is_last: bool) -> Result<(), h2::Error> {
        // A holder that has announced its shutdown may never accept this stream.
        if let Poll::Ready(Err(_)) = self.connection.poll_ready(&mut Context::from_waker(Waker::noop())) {
            self.queue.close();
            calls.drain(..).for_each(|(_, caller)| drop(caller.send(Err(CallFailure::NotSent))));
        }
        let (first, mut records) = (self.waiting.len(), Vec::new());
        for (call, caller) in calls.drain(..).filter(|(_, caller)| !caller.is_closed()) {
            let position = u8::try_from(self.waiting.len()).expect("a queue takes at most CALLS_MAX calls");
            record::put_call(&mut records, self.id, position, &call);
            self.waiting.push(Some(caller));
        }
        if records.is_empty() && !is_last {
            return Ok(());
        }
        let queued = self.request.send_data(records.into(), is_last);
        queued.inspect_err(|_| self.end_from(first, &Err(CallFailure::NotSent)))
    }

    /// Delivers the replies that are complete. The reply to a cancelled call is discarded.
    async fn deliver(&mut self, input: &mut BytesMut) -> Result<(), Interruption> {
        while let Some((recipient, reply)) = record::take_reply(input, self.id)? {
            let reply = Reply::decode(reply)?;
            match recipient {
                Recipient::One(position) => {
                    let caller = self.waiting.get_mut(usize::from(position)).and_then(Option::take);
                    drop(caller.ok_or(Interruption::UnexpectedReply(position))?.send(Ok(reply)));
                }
                Recipient::From(position) => {
                    self.end_from(position.into(), &Ok(reply));
                    self.return_unsent().await;
                }
            }
        }
        Ok(())
    }

    fn end_from(&mut self, position: usize, result: &Result<Reply, CallFailure>) {
        for caller in self.waiting.iter_mut().skip(position).filter_map(Option::take) {
            drop(caller.send(result.clone()));
        }
    }

    async fn return_unsent(&mut self) {
        self.queue.close();
        while let Some((_, caller)) = self.queue.recv().await {
            drop(caller.send(Err(CallFailure::NotSent)));
        }
    }
}

/// Ready once no call is awaited. The first caller that still waits wakes the task when it cancels.
fn poll_cancelled(waiting: &mut [Option<ReplySender>], context: &mut Context<'_>) -> Poll<()> {
    let is_cancelled = |caller: &mut ReplySender| caller.is_closed() || caller.poll_closed(context).is_ready();
    if waiting.iter_mut().flatten().all(is_cancelled) { Poll::Ready(()) } else { Poll::Pending }
}

/// A response whose header may not have arrived yet.
struct Response {
    head: ResponseFuture,
    body: Option<RecvStream>,
}

impl Response {
    /// Cancelling this loses no data.
    async fn next_data(&mut self) -> Result<Option<Bytes>, h2::Error> {
        let body = match &mut self.body {
            Some(body) => body,
            None => self.body.insert((&mut self.head).await?.into_body()),
        };
        stream::next_data(body).await
    }
}

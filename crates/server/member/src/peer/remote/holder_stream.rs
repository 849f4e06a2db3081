//! The holder's side of one stream: runs its calls concurrently, and sends each reply as soon as it is ready.
//!
//! Invariant: once a call is refused, because it is damaged or the [`Budget`] is exhausted, no later call of the stream
//! is executed. The earlier ones still get their own replies.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use base::NodeId;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use procedures::remote::{Call, HolderError, Reply};
use tracing::warn;

use super::budget::{Budget, Charge};
use super::record::{self, Damaged, Recipient};
use super::stream::{self, FRAME_BYTES_MAX};

/// The approximate memory of a running call, apart from its body.
const CALL_OVERHEAD_BYTES: usize = 2048;

/// Executes remote calls.
pub trait Handler: Send + Sync + 'static {
    /// Executes a call of member `from`. The future is dropped if the caller resets its stream.
    fn handle(&self, from: NodeId, call: Call) -> impl Future<Output = Reply> + Send;
}

/// Serves a stream of member `from`, until all its calls have a reply or it is reset.
pub(super) async fn serve<H: Handler>(
    from: NodeId,
    mut body: RecvStream,
    respond: SendResponse<Bytes>,
    handler: Arc<H>,
    budget: Budget,
) -> Result<(), h2::Error> {
    let id = respond.stream_id().as_u32();
    let mut request = Request { from, id, input: BytesMut::new(), input_charge: None, next: 0, is_refused: false };
    let mut response = Response { head: respond, body: None };
    let (mut running, mut is_receiving) = (FuturesUnordered::new(), true);
    while is_receiving || !running.is_empty() {
        let mut records = Vec::new();
        let replied = poll_fn(|context| {
            while records.len() < FRAME_BYTES_MAX as usize
                && let Poll::Ready(Some((position, reply))) = running.poll_next_unpin(context)
            {
                record::put_reply(&mut records, id, Recipient::One(position), &reply);
            }
            if records.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        });
        tokio::select! {
            biased;
            reset = response.reset() => return reset.map(drop),
            data = stream::next_data(&mut body), if is_receiving => {
                let data = data?;
                is_receiving = data.is_some();
                let start = |call| running.push(execute(&*handler, from, &budget, call));
                if !request.is_refused && let Err(error) = request.receive(data, &budget, start) {
                    (request.is_refused, request.input) = (true, BytesMut::new());
                    record::put_reply(&mut records, id, Recipient::From(request.next), &record::refusal(error));
                }
            }
            () = replied => {}
        }
        let is_last = !is_receiving && running.is_empty();
        if is_last || !records.is_empty() {
            response.send(budget.hold(records), is_last)?;
        }
    }
    Ok(())
}

/// A call that the budget covers.
struct Admitted {
    position: u8,
    encoded: Bytes,
    _charge: Charge,
}

async fn execute(handler: &impl Handler, from: NodeId, budget: &Budget, admitted: Admitted) -> (u8, Reply) {
    let reply = match Call::decode(admitted.encoded) {
        Ok(mut call) => {
            let _page = budget.fit_page(&mut call);
            handler.handle(from, call).await
        }
        Err(error) => record::refusal(HolderError::Invalid(format!("sinew: invalid remote call: {error}"))),
    };
    (admitted.position, reply)
}

/// The part of a request that has arrived.
struct Request {
    from: NodeId,
    id: u32,
    /// An incomplete record.
    input: BytesMut,
    input_charge: Option<Charge>,
    /// The position of the first call that has not started.
    next: u8,
    is_refused: bool,
}

impl Request {
    /// Starts the calls that `data` completes; `None` is the end of the body. An error refuses all remaining calls.
    fn receive(&mut self, data: Option<Bytes>, budget: &Budget, start: impl Fn(Admitted)) -> Result<(), HolderError> {
        let reserve = |bytes| budget.reserve(bytes).ok_or(HolderError::Overloaded);
        let damaged = |error: Damaged| {
            warn!(id = %format_args!("{:x}", self.from.0), %error, "peer sent a damaged call");
            HolderError::Unavailable("sinew: the request was damaged between two members".to_owned())
        };
        self.input_charge = None;
        match data {
            Some(data) => self.input.extend_from_slice(&data),
            None if self.input.is_empty() => {}
            None => return Err(damaged(Damaged)),
        }
        while let Some(encoded) = record::take_call(&mut self.input, self.id, self.next).map_err(damaged)? {
            start(Admitted { position: self.next, _charge: reserve(CALL_OVERHEAD_BYTES + encoded.len())?, encoded });
            self.next += 1;
        }
        if !self.input.is_empty() {
            self.input_charge = Some(reserve(self.input.len())?);
        }
        Ok(())
    }
}

/// A response whose header is sent with the first replies, which saves a packet.
struct Response {
    head: SendResponse<Bytes>,
    body: Option<SendStream<Bytes>>,
}

impl Response {
    fn send(&mut self, records: Bytes, is_last: bool) -> Result<(), h2::Error> {
        let body = match &mut self.body {
            Some(body) => body,
            None => self.body.insert(self.head.send_response(http::Response::new(()), false)?),
        };
        body.send_data(records, is_last)
    }

    /// Waits until the caller resets the stream.
    fn reset(&mut self) -> impl Future<Output = Result<h2::Reason, h2::Error>> {
        poll_fn(|context| match &mut self.body {
            Some(body) => body.poll_reset(context),
            None => self.head.poll_reset(context),
        })
    }
}

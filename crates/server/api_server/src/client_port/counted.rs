//! Counts calls and their messages as they pass, see [`member::metrics::calls`], and their bytes for each client.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body, Frame, SizeHint};
use member::metrics::calls::{Call, Incoming};
use member::shared::requester::Requester;
use tonic::Code;

use crate::client_port::body::ResponseBody;
use crate::client_port::messages::{Found, Messages};

/// The gRPC status code in a response's headers or trailers, if any.
pub(crate) fn code_of(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

/// A request body whose messages are counted.
pub struct Received<B> {
    inner: B,
    messages: Messages,
    count: Option<(Incoming, Requester)>,
}

/// Counts a call for the current requester, and the messages of its request, if the call is counted.
pub fn request<B>(call: Option<&Call>, inner: B) -> Received<B> {
    let requester = Requester::current();
    if let (Some(call), Some(account)) = (call, requester.account()) {
        account.called(call.method(), call.begun());
    }
    Received { inner, messages: Messages::default(), count: call.map(|call| (call.incoming(), requester)) }
}

fn count_bytes(requester: &Requester, received: u64, sent: u64) {
    if let Some(account) = requester.account() {
        account.transferred(received, sent, Instant::now());
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Received<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        let this = &mut *self;
        if let (Some((count, requester)), Poll::Ready(Some(Ok(frame)))) = (&this.count, &polled)
            && let Some(bytes) = frame.data_ref()
        {
            let Found { begun, bytes } = this.messages.find(bytes);
            count.add(begun, bytes);
            count_bytes(requester, bytes, 0);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Counts the response, if its call is counted. A streamed response is counted until it ends.
pub fn response(call: Option<Call>, response: Response<ResponseBody>) -> Response<ResponseBody> {
    let Some(mut call) = call else { return response };
    if let Some(code) = code_of(response.headers()) {
        call.ends_with(code);
        return response;
    }
    if let ResponseBody::Unary(body) = response.body() {
        call.ends_with(Code::Ok);
        call.sent(1, body.message_bytes());
        count_bytes(&Requester::current(), 0, body.message_bytes());
        return response;
    }
    let sent = |inner| Sent { inner, messages: Messages::default(), call, requester: Requester::current() };
    response.map(|inner| ResponseBody::Other(tonic::body::Body::new(sent(inner))))
}

/// A response body whose messages are counted; the call is handled when it ends.
struct Sent {
    inner: ResponseBody,
    messages: Messages,
    call: Call,
    requester: Requester,
}

impl Body for Sent {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if let Some(bytes) = frame.data_ref() {
                let Found { begun, bytes } = self.messages.find(bytes);
                self.call.sent(begun, bytes);
                count_bytes(&self.requester, 0, bytes);
            } else if let Some(code) = frame.trailers_ref().and_then(code_of) {
                self.call.ends_with(code);
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use member::metrics::calls::AllCalls;

    use super::*;
    use crate::client_port::unary::UnaryBody;

    fn text(all: &AllCalls) -> String {
        let mut out = String::new();
        all.write(&mut out);
        out
    }

    fn put() -> Full<Bytes> {
        Full::new(Bytes::from_static(&[0, 0, 0, 0, 7, 1, 2, 3, 4, 5, 6, 7]))
    }

    #[tokio::test]
    async fn a_call_is_counted_once_with_its_status_code() {
        let all = AllCalls::default();
        let (one, two) = (all.for_thread(), all.for_thread());
        let respond = |headers: &[(&'static str, &'static str)]| {
            let mut response =
                Response::new(ResponseBody::Unary(UnaryBody::new(Bytes::from_static(&[0, 0, 0, 0, 1, 9]))));
            for (name, value) in headers {
                response.headers_mut().insert(*name, http::HeaderValue::from_static(value));
            }
            response
        };
        drop(response(one.start("/etcdserverpb.KV/Range", None), respond(&[])));
        drop(response(two.start("/etcdserverpb.KV/Range", None), respond(&[("grpc-status", "11")])));
        drop(two.start("/etcdserverpb.KV/Range", None).expect("known"));
        assert!(one.start("/etcdserverpb.KV/Rage", None).is_none());
        let (mut all_bytes, mut received) = (0, request(one.start("/etcdserverpb.KV/Put", None).as_ref(), put()));
        while let Some(frame) = received.frame().await {
            all_bytes += frame.expect("nothing fails").data_ref().map_or(0, Bytes::len);
        }
        assert_eq!(all_bytes, 12);
        let text = text(&all);
        let labels = "grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for line in [
            format!("grpc_server_started_total{{{labels}}} 3"),
            format!("grpc_server_msg_received_total{{{labels}}} 3"),
            format!("grpc_server_msg_sent_total{{{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OutOfRange\",{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}} 1"),
            format!("grpc_server_handling_seconds_count{{{labels}}} 3"),
            String::from("etcd_network_client_grpc_received_bytes_total 7"),
            String::from("etcd_network_client_grpc_sent_bytes_total 1"),
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}

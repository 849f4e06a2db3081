//! Counts the open calls of one client thread, from the request's headers to the end of the response.
//!
//! Invariant: there are never more than [`CALLS_PER_THREAD_MAX`], however they are spread over connections; one more is
//! refused.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use base::limits::CALLS_PER_THREAD_MAX;
use http::{Method, Request, Response};
use http_body::{Body, Frame, SizeHint};
use member::errors;
use tonic::Status;

use crate::client_port::body::ResponseBody;
use crate::client_port::presence::Required;
use crate::client_port::slow_calls::TimedCall;
use crate::client_port::status_limit;

/// The count of one client thread.
#[derive(Debug, Default)]
pub struct OpenCalls(Arc<AtomicUsize>);

/// Counts a call while it is open.
#[derive(Debug)]
pub struct OpenCall(Arc<AtomicUsize>);

impl OpenCalls {
    /// Admits a call, unless too many are open. Requests for health and metrics are always admitted: there are no more
    /// of them than connections.
    pub fn begin<B>(&self, request: &Request<B>) -> Option<OpenCall> {
        let before = self.0.fetch_add(1, Ordering::Relaxed);
        // Dropping this lowers the count again, also when the call is refused here.
        let call = OpenCall(Arc::clone(&self.0));
        (before < CALLS_PER_THREAD_MAX || request.method() != Method::POST).then_some(call)
    }
}

impl OpenCall {
    /// Keeps the call open until the end of `response`, and limits the length of its status message.
    pub fn hold<B>(self, mut response: Response<B>, timed: Option<TimedCall>) -> Response<OpenBody<B>> {
        status_limit::apply(response.headers_mut());
        response.map(|inner| OpenBody { inner, _call: Some(self), _timed: timed, _required: None })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The response to a call that exceeds the limit.
pub fn refusal() -> Response<OpenBody<ResponseBody>> {
    Status::from(errors::overloaded()).into_http().map(OpenBody::uncounted)
}

/// A response body that keeps its call counted as open.
pub struct OpenBody<B> {
    inner: B,
    _call: Option<OpenCall>,
    _timed: Option<TimedCall>,
    _required: Option<Required>,
}

impl<B> OpenBody<B> {
    /// A body that belongs to no open call.
    pub(crate) const fn uncounted(inner: B) -> Self {
        Self { inner, _call: None, _timed: None, _required: None }
    }

    /// Requires the client to be present until the end of the body.
    pub(crate) fn requiring(self, required: Option<Required>) -> Self {
        Self { _required: required, ..self }
    }
}

impl<B: Body + Unpin> Body for OpenBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.get_mut().inner).poll_frame(context).map_ok(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                status_limit::apply(trailers);
            }
            frame
        })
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
    use http_body_util::Full;
    use tonic::Code;

    use super::*;

    #[test]
    fn one_call_too_many_is_refused_until_another_ends() {
        let calls = OpenCalls::default();
        let (call, probe) = (Request::post("/").body(()).unwrap(), Request::get("/").body(()).unwrap());
        let mut open: Vec<_> = std::iter::from_fn(|| calls.begin(&call)).collect();
        assert_eq!(open.len(), CALLS_PER_THREAD_MAX);
        assert!(calls.begin(&probe).is_some());
        let response = open.pop().expect("many").hold(Response::new(Full::<bytes::Bytes>::default()), None);
        assert!(calls.begin(&call).is_none(), "its response has not been sent yet");
        drop(response);
        assert!(calls.begin(&call).is_some());
        let refusal = refusal();
        let status = Status::from_header_map(refusal.headers()).expect("a status");
        assert_eq!(status.code(), Code::ResourceExhausted);
    }
}

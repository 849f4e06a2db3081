//! The conditions that a client's metadata sets for any call: a deadline (`grpc-timeout`), an error if there is no
//! leader (`hasleader`), and the status codes of an older API (`client-api-version`).
//!
//! Invariant: they are handled here, for all calls. A call that ends early is dropped where it waits, as if its client
//! had gone away, so code that waits must clean up when it is dropped.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body, Frame, SizeHint};
use member::errors;
use member::shared::leadership::needs_leader;
use member::shared::node_status::NodeStatus;
use member::state::MemberState;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use crate::client_port::body::ResponseBody;
use crate::client_port::streaming;

// These are looked up in every request, which is faster with a `HeaderName` than with a string.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// etcd's Go client sends its major and minor version here.
pub static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// The maximum number of digits in a timeout, according to the gRPC protocol.
const DIGITS_MAX: usize = 8;

/// The future that produces a response.
pub(crate) type Serving<'a> = Pin<Box<dyn Future<Output = Response<ResponseBody>> + Send + 'a>>;

/// The conditions of one call.
#[derive(Debug)]
pub struct CallOptions {
    timeout: Option<HeaderValue>,
    needs_leader: bool,
    /// The Go client tries another endpoint only if a learner refuses with the code that its own release defines.
    is_before_3_6: bool,
}

/// What a call that requires a leader waits on.
pub struct LeaderWait {
    node_status: Arc<NodeStatus>,
    election_timeout: Duration,
}

impl LeaderWait {
    pub(crate) fn new(state: &MemberState) -> Self {
        Self { node_status: Arc::clone(&state.node_status), election_timeout: state.config.election_timeout }
    }
}

impl CallOptions {
    /// The conditions of a call; most calls have none.
    pub fn read(headers: &HeaderMap) -> Option<Self> {
        let timeout = headers.get(&TIMEOUT).cloned();
        let needs_leader = needs_leader(headers);
        let is_before_3_6 = headers.get(&API_VERSION).is_some_and(|version| version == "3.4" || version == "3.5");
        (timeout.is_some() || needs_leader || is_before_3_6).then_some(Self { timeout, needs_leader, is_before_3_6 })
    }

    /// Serves a call under its conditions, or responds with the error of the condition that fails. Without
    /// `leader`, the call itself checks for one.
    pub async fn serve(self, leader: Option<&LeaderWait>, is_unary: bool, call: Serving<'_>) -> Response<ResponseBody> {
        self.try_serve(leader, is_unary, call).await.unwrap_or_else(Status::into_http)
    }

    async fn try_serve(
        self,
        leader: Option<&LeaderWait>,
        is_unary: bool,
        call: Serving<'_>,
    ) -> Result<Response<ResponseBody>, Status> {
        let timeout = self.timeout.as_ref().map(parse_timeout).transpose()?;
        // A timeout beyond the range of the clock is treated as no timeout.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let leader =
            leader.filter(|_| self.needs_leader).map(|wait| (&wait.node_status.leadership, wait.election_timeout));
        let responding = async {
            if let Some((leadership, election_timeout)) = leader
                && !leadership.is_known()
                && (is_unary || !leadership.begins(election_timeout).await)
            {
                return Err(Status::from(errors::no_leader()));
            }
            Ok(call.await)
        };
        let translate = |response: Response<ResponseBody>| {
            let is_learner = response.extensions().get::<Status>().is_some_and(errors::is_learner);
            if self.is_before_3_6 && is_learner { Err(errors::learner_before_3_6()) } else { Ok(response) }
        };
        if is_unary {
            return translate(match deadline {
                Some(at) => timeout_at(at, responding).await.map_err(|_| errors::deadline_exceeded())??,
                None => responding.await?,
            });
        }
        let missed = leader.map(|(leadership, election_timeout)| leadership.is_missed(election_timeout));
        let mut end = Box::pin(async move {
            tokio::select! {
                () = if_any(deadline.map(sleep_until)) => errors::deadline_exceeded(),
                () = if_any(missed) => Status::from(errors::no_leader()),
            }
        });
        let response = tokio::select! {
            biased;
            response = responding => translate(response?)?,
            status = &mut end => return Err(status),
        };
        Ok(response
            .map(|inner| ResponseBody::from(tonic::body::Body::new(ConditionalBody { inner: Some(inner), end }))))
    }
}

async fn if_any(event: Option<impl Future<Output = ()>>) {
    match event {
        Some(event) => event.await,
        None => pending().await,
    }
}

/// Parses a timeout: `100m` is a tenth of a second.
fn parse_timeout(timeout: &HeaderValue) -> Result<Duration, Status> {
    let read = || {
        let (digits, unit) = timeout.to_str().ok()?.split_at_checked(timeout.len().checked_sub(1)?)?;
        if digits.len() > DIGITS_MAX || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return None;
        }
        let count = digits.parse().ok()?;
        match unit {
            "H" => Some(Duration::from_secs(count * 3600)),
            "M" => Some(Duration::from_secs(count * 60)),
            "S" => Some(Duration::from_secs(count)),
            "m" => Some(Duration::from_millis(count)),
            "u" => Some(Duration::from_micros(count)),
            "n" => Some(Duration::from_nanos(count)),
            _ => None,
        }
    };
    // Not grpc-go's `Internal`, which would mean that a write may have been applied.
    read().ok_or_else(|| {
        Status::invalid_argument(format!("malformed grpc-timeout: {timeout:?}; use for example 5S, or 100m for 0.1 s"))
    })
}

/// A streamed response that is terminated early if a condition of its call fails.
struct ConditionalBody<E> {
    /// `None` once the response has ended; dropping the body cancels everything that waits in it.
    inner: Option<ResponseBody>,
    end: Pin<Box<E>>,
}

impl<E: Future<Output = Status>> Body for ConditionalBody<E> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, task: &mut Task<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(inner).poll_frame(task) {
            return Poll::Ready(frame);
        }
        let status = ready!(self.end.as_mut().poll(task));
        self.inner = None;
        Poll::Ready(Some(streaming::last(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(ResponseBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(SizeHint::default, ResponseBody::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use member::shared::leadership::NEEDS_LEADER;

    use super::*;

    fn read(timeout: &'static str) -> Result<Duration, Code> {
        parse_timeout(&HeaderValue::from_static(timeout)).map_err(|status| status.code())
    }

    #[test]
    fn a_timeout_has_a_unit_and_few_digits() {
        for (text, duration) in [
            ("2H", Duration::from_secs(7200)),
            ("3M", Duration::from_secs(180)),
            ("4S", Duration::from_secs(4)),
            ("100m", Duration::from_millis(100)),
            ("5u", Duration::from_micros(5)),
            ("99999999n", Duration::from_nanos(99_999_999)),
        ] {
            assert_eq!(read(text), Ok(duration), "{text}");
        }
        // The largest possible timeout does not overflow.
        assert!(read("99999999H").is_ok_and(|longest| longest > Duration::from_secs(1 << 38)));
        for text in ["", "S", "5", "5s", "+5S", "-5S", "1.5S", "5 S", "123456789S"] {
            assert_eq!(read(text), Err(Code::InvalidArgument), "{text:?}");
        }
    }

    #[test]
    fn most_calls_have_no_options() {
        let headers = |name: &HeaderName, value| HeaderMap::from_iter([(name.clone(), value)]);
        assert!(CallOptions::read(&HeaderMap::new()).is_none());
        assert!(CallOptions::read(&headers(&NEEDS_LEADER, HeaderValue::from_static("false"))).is_none());
        assert!(CallOptions::read(&headers(&NEEDS_LEADER, HeaderValue::from_static("true"))).is_some());
        assert!(CallOptions::read(&headers(&TIMEOUT, HeaderValue::from_static("1S"))).is_some());
    }

    #[tokio::test]
    async fn a_terminated_stream_reports_its_status_and_drops_its_source() {
        let (sender, messages) = tokio::sync::mpsc::channel::<Result<api::etcdserverpb::WatchResponse, Status>>(1);
        sender.send(Ok(api::etcdserverpb::WatchResponse::default())).await.expect("room");
        let (_, inner) = streaming::response(tokio_stream::wrappers::ReceiverStream::new(messages)).into_parts();
        let end = Box::pin(async { Status::from(errors::no_leader()) });
        let mut body = ConditionalBody { inner: Some(inner.into()), end };
        let first = body.frame().await.expect("a message").expect("no error");
        assert!(first.is_data() && !sender.is_closed());
        let last = body.frame().await.expect("trailers").expect("no error");
        let status = Status::from_header_map(last.trailers_ref().expect("trailers")).expect("a status");
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
        assert!(body.frame().await.is_none() && sender.is_closed());
    }
}

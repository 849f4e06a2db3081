//! Sends a response that holds a share of the memory budget, and resets it if its client stops reading.
//!
//! Invariant: the connection gets [small pieces](Pieces), so the share and the memory are released together: with each
//! piece that is taken, when the client leaves, or at a reset. The HTTP library cannot be made to drop what it has
//! buffered. A body with a permit holds nothing but the frame that it returns, and the lower bound of its size.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::Response;
use http_body::{Body, Frame, SizeHint};
use member::request::ResponsePermit;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::debug;

use crate::client_port::body::ResponseBody;
use crate::client_port::open_calls::OpenBody;
use crate::pieces::{Pieces, STALL_TIMEOUT};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Inner = OpenBody<ResponseBody>;

/// `None` after a reset.
type Shared = Mutex<Option<Unsent>>;

struct Unsent {
    body: Inner,
    /// The body's last frame, until it has been cut.
    cutting: Option<BoxFuture<'static, Pieces>>,
    rest: Pieces,
    /// What the body holds beyond its last frame.
    later_bytes: usize,
    permit: ResponsePermit,
    /// When the connection last took a piece; `None` while it waits for the body.
    taken_at: Option<Instant>,
}

struct LargeBody {
    unsent: Arc<Shared>,
    _checks: AbortOnDropHandle<()>,
}

/// Makes the body own the [`ResponsePermit`] in the extensions of a response, if there is one.
pub(super) fn maybe_guard(mut response: Response<Inner>) -> Response<Inner> {
    let Some(permit) = response.extensions_mut().remove::<ResponsePermit>() else { return response };
    response.map(|body| {
        let unsent = Unsent {
            body,
            cutting: None,
            rest: Pieces::default(),
            later_bytes: 0,
            permit,
            taken_at: Some(Instant::now()),
        };
        let unsent = Arc::new(Mutex::new(Some(unsent)));
        let checks = AbortOnDropHandle::new(tokio::spawn(reset_when_stalled(Arc::downgrade(&unsent))));
        OpenBody::uncounted(tonic::body::Body::new(LargeBody { unsent, _checks: checks }).into())
    })
}

async fn reset_when_stalled(unsent: Weak<Shared>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(unsent) = unsent.upgrade() else { return };
        let is_blocking = |unsent: &mut Unsent| {
            unsent.taken_at.is_some_and(|at| at.elapsed() > STALL_TIMEOUT) && unsent.permit.is_needed_elsewhere()
        };
        if unsent.lock().take_if(is_blocking).is_some() {
            return debug!("a response was reset, because its client does not read it and others need the memory");
        }
    }
}

impl Body for LargeBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(unsent) = &mut *self.unsent.lock() else {
            return Poll::Ready(Some(Err(Status::internal("the client stopped reading a large response"))));
        };
        loop {
            if let Some(piece) = unsent.rest.next(&unsent.permit, unsent.later_bytes) {
                unsent.taken_at = Some(Instant::now());
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            unsent.taken_at = None;
            if let Some(cutting) = &mut unsent.cutting {
                unsent.rest = ready!(cutting.poll_unpin(context));
                unsent.cutting = None;
                continue;
            }
            match ready!(Pin::new(&mut unsent.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => {
                    unsent.cutting = Some(Pieces::cut(frame.into_data().unwrap_or_default()).boxed());
                    unsent.later_bytes = usize::try_from(unsent.body.size_hint().lower()).unwrap_or(usize::MAX);
                }
                other => return Poll::Ready(other),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let has_ended = |unsent: &Unsent| unsent.rest.is_empty() && unsent.body.is_end_stream();
        self.unsent.lock().as_ref().is_some_and(|unsent| unsent.cutting.is_none() && has_ended(unsent))
    }

    fn size_hint(&self) -> SizeHint {
        let exact = |unsent: &Unsent| Some(unsent.body.size_hint().exact()? + unsent.rest.bytes() as u64);
        let exact = self.unsent.lock().as_ref().filter(|unsent| unsent.cutting.is_none()).and_then(exact);
        exact.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

//! Sends a response that holds a share of the memory budget, and resets it if its client stops reading.
//!
//! Invariant: the connection gets small copies, so the share and the memory are released together: when the last byte
//! is taken, when the client leaves, or at a reset. The HTTP library cannot be made to drop what it has buffered.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body, Frame, SizeHint};
use member::request::ResponsePermit;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::debug;

use crate::client_port::body::ResponseBody;
use crate::client_port::open_calls::OpenBody;

const PIECE_BYTES: usize = 64 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A response is reset if it has not advanced in this many checks, and another connection waits for its memory.
const STALLED_CHECKS_MAX: u32 = 3;

type Inner = OpenBody<ResponseBody>;

/// `None` after a reset.
type Shared = Mutex<Option<Unsent>>;

struct Unsent {
    body: Inner,
    /// The rest of the body's last frame.
    rest: Bytes,
    permit: ResponsePermit,
    /// The checks since the connection last took a piece; `None` while it waits for the body.
    stalled_checks: Option<u32>,
}

struct LargeBody {
    unsent: Arc<Shared>,
    _checks: AbortOnDropHandle<()>,
}

/// Makes the body own the [`ResponsePermit`] in the extensions of a response, if there is one.
pub(super) fn maybe_guard(mut response: Response<Inner>) -> Response<Inner> {
    let Some(permit) = response.extensions_mut().remove::<ResponsePermit>() else { return response };
    response.map(|body| {
        let unsent = Arc::new(Mutex::new(Some(Unsent { body, rest: Bytes::new(), permit, stalled_checks: Some(0) })));
        let checks = AbortOnDropHandle::new(tokio::spawn(reset_when_stalled(Arc::downgrade(&unsent))));
        OpenBody::uncounted(tonic::body::Body::new(LargeBody { unsent, _checks: checks }).into())
    })
}

async fn reset_when_stalled(unsent: Weak<Shared>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(unsent) = unsent.upgrade() else { return };
        let is_blocking = |unsent: &mut Unsent| {
            unsent.stalled_checks = unsent.stalled_checks.map(|checks| checks.saturating_add(1));
            unsent.stalled_checks > Some(STALLED_CHECKS_MAX) && unsent.permit.is_needed_elsewhere()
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
        if unsent.rest.is_empty() {
            unsent.stalled_checks = None;
            match Pin::new(&mut unsent.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) if frame.is_data() => unsent.rest = frame.into_data().unwrap_or_default(),
                other => return other,
            }
        }
        unsent.stalled_checks = Some(0);
        let piece = unsent.rest.split_to(unsent.rest.len().min(PIECE_BYTES));
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.lock().as_ref().is_some_and(|unsent| unsent.rest.is_empty() && unsent.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let exact = |unsent: &Unsent| Some(unsent.body.size_hint().exact()? + unsent.rest.len() as u64);
        self.unsent.lock().as_ref().and_then(exact).map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

//! What both ends of a call connection share: the settings of HTTP/2, flow control, and pings.

use std::time::Duration;

use base::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX, REQUESTS_IN_FLIGHT_MAX};
use bytes::Bytes;
use h2::{Ping, PingPong, RecvStream};
use mvcc::partial::LARGE_PAGE_BYTES_MAX;

/// The maximum number of calls to a holder that are in flight on one connection.
pub(super) const STREAMS_MAX: usize = REQUESTS_IN_FLIGHT_MAX;
/// The flow control window for the calls of a stream. A write of the default size limit fits, and so does a page of a
/// split. A larger body needs a further round trip for each window.
pub(super) const CALL_WINDOW_BYTES: u32 = (REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES) as u32;
/// The same for its replies. A large page fits, with the row that ends it.
pub(super) const REPLY_WINDOW_BYTES: u32 = LARGE_PAGE_BYTES_MAX as u32 + CALL_WINDOW_BYTES;
/// The window of a connection has this many windows of a stream.
pub(super) const WINDOWS_PER_CONNECTION: u32 = 4;
/// A large body takes turns with the others in frames of this size.
pub(super) const FRAME_BYTES_MAX: u32 = 64 * 1024;
/// Calls and replies have no header fields of their own.
pub(super) const HEADER_BYTES_MAX: u32 = 1024;
/// `h2` closes a connection that has too many small frames buffered, at up to 256 bytes each. A burst of small calls
/// must not trigger that.
pub(super) const SMALL_FRAME_BUDGET_BYTES: usize = 2 * 256 * STREAMS_MAX;
/// How long calls in progress may take to finish at shutdown.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Receives the next part of a body, and lets the peer send as much again. Returns `None` at its end.
pub(super) async fn next_data(body: &mut RecvStream) -> Result<Option<Bytes>, h2::Error> {
    let Some(data) = body.data().await.transpose()? else { return Ok(None) };
    body.flow_control().release_capacity(data.len())?;
    Ok(Some(data))
}

/// Returns when the peer has left a ping unanswered for `timeout`. TCP does not notice a frozen process, because its
/// kernel still acknowledges data.
pub(super) async fn until_unresponsive(pings: Option<PingPong>, timeout: Duration) {
    let mut pings = pings.expect("the pings of a connection are taken once");
    loop {
        tokio::time::sleep(PING_INTERVAL.min(timeout)).await;
        match tokio::time::timeout(timeout, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The connection has ended, and its own future reports why.
            Ok(Err(_)) => std::future::pending().await,
            Err(_) => return,
        }
    }
}

//! The HTTP settings of a client connection: every setting of `hyper` and `h2` that a client can run into, and why.
//!
//! Invariant: nothing that a gRPC client ordinarily does on a connection ends its other calls. `h2` reacts to much that
//! is only unusual by closing the whole connection, with every watch on it. So its limits are set where no well-behaved
//! client reaches them, and flow control stops a client that sends too fast before it does.

use std::time::Duration;

use base::limits::REQUEST_HEADER_BYTES_MAX;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use member::config::ClientPing;
use member::memory;
use member::request::WAITING_REQUESTS_MAX;
use member::shared::port::PortProtocol;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::client_port::authority::AnyAuthority;
use crate::client_port::ping_timer::PingTimer;
use crate::client_port::presence::{Monitored, Presence};

/// A connection must send its first bytes, and complete a TLS handshake, in this time.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// An HTTP/1 connection must send the headers of its next request in this time. It is far longer than the intervals of
/// polling clients: one that reuses a connection just as it is closed cannot know whether its write was applied.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of headers in an HTTP/1 request. Proxies and tracing can exceed the default of 100.
const HEADERS_MAX: usize = 1000;
/// Bytes a client may send ahead on one call: a large value arrives without waiting for a window update.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// The same if memory is scarce, because a request holds its window while it waits for its permit.
const STREAM_WINDOW_LIMITED: u32 = 128 * 1024;
/// The part of a connection's window that waiting requests cannot fill.
const CONNECTION_WINDOW_FREE: u32 = 20 * 1024 * 1024;
const SMALL_FRAME_BYTES: u32 = 256;
/// A renewal of a lease whose id a server chose, with the five bytes that gRPC puts before a message.
const RENEWAL_BYTES: u32 = 15;
const _: () =
    assert!(STREAM_WINDOW / RENEWAL_BYTES * SMALL_FRAME_BYTES <= connection_window(STREAM_WINDOW_LIMITED) / 2);
/// Bytes of a response buffered per stream beyond the client's window.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// The largest frame a client may send: the smallest that HTTP/2 allows to set, and what gRPC clients send anyway. With
/// larger ones a small request would wait longer behind a large one.
const FRAME_BYTES_MAX: u32 = 16 * 1024;
/// Calls that a client may cancel before this thread has accepted them. A client that cancels many does so in one
/// packet; only one that does nothing else reaches this. Each call keeps its headers until the thread processes it.
const CANCELLED_AHEAD_MAX: usize = 65_536;
/// Calls that `h2` itself may reset during the whole life of a connection, which may be months. Most are reset because
/// the client was still sending when its response was complete.
const REFUSED_STREAMS_MAX: usize = 100_000;

/// Wraps a client's socket for HTTP. Each HTTP/1 request on it needs the [`Presence`] as an extension.
pub(crate) fn io<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> (impl AsyncRead + AsyncWrite + Unpin, Presence) {
    let presence = Presence::default();
    (Monitored::new(AnyAuthority::new(tls::Coalesced::new(stream)), presence.clone()), presence)
}

/// The protocols of the client port.
pub(crate) const CLIENTS: PortProtocol =
    PortProtocol { who: "clients", protocols: &[b"h2", b"http/1.1"], is_tls, wants_tls };

/// Whether the first bytes begin a TLS handshake; plain HTTP begins with a letter.
pub(crate) fn is_tls(first: &[u8]) -> bool {
    first.first() == Some(&tls::socket::HANDSHAKE)
}

/// Go's response to a plaintext HTTP/1 request on a TLS port.
const NOT_HTTPS: &str = "Client sent an HTTP request to an HTTPS server.\n";

/// The error reply to a plaintext client on a TLS port. An HTTP/2 client receives the reason when the connection is
/// closed (RFC 9113, section 6.8): settings, which must come first, then GOAWAY with INADEQUATE_SECURITY.
pub(crate) fn wants_tls(first: &[u8]) -> Vec<u8> {
    if !first.starts_with(b"PRI") {
        return format!("HTTP/1.0 400 Bad Request\r\n\r\n{NOT_HTTPS}").into_bytes();
    }
    let reason = NOT_HTTPS.trim_end().as_bytes();
    let length = u8::try_from(8 + reason.len()).expect("a short text");
    let goaway = [0, 0, length, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c];
    [&[0, 0, 0, 4, 0, 0, 0, 0, 0], &goaway[..], reason].concat()
}

/// Serves HTTP/2 and HTTP/1 connections, with up to `streams_max` calls at a time on each.
pub(crate) fn builder(streams_max: u32, ping: ClientPing, ping_timer: PingTimer) -> Builder<TokioExecutor> {
    let stream_window = if memory::is_scarce() { STREAM_WINDOW_LIMITED } else { STREAM_WINDOW };
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(ping_timer)
        .max_concurrent_streams(streams_max)
        .max_pending_accept_reset_streams(CANCELLED_AHEAD_MAX)
        .max_local_error_reset_streams(REFUSED_STREAMS_MAX)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window(stream_window))
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(REQUEST_HEADER_BYTES_MAX)
        // gRPC clients do not use the `date` header.
        .auto_date_header(false)
        .keep_alive_interval(ping.interval)
        .keep_alive_timeout(ping.timeout);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(REQUEST_HEADER_BYTES_MAX as usize)
        // A probe made of a shell and `nc` closes its sending side before it reads the response. See
        // `presence` for the requests that end when their client does so.
        .half_close(true);
    builder
}

/// The flow control window for all calls of a connection together. No memory is allocated for it, but `h2` derives from
/// it how many small frames may wait to be read: each counts with the bytes by which it falls short of
/// [`SMALL_FRAME_BYTES`], and when the sum exceeds half of this window, `h2` closes the connection. The window is large
/// enough that a burst of lease renewals fills the window of its own call first, and then waits, as with any other
/// server.
const fn connection_window(stream_window: u32) -> u32 {
    WAITING_REQUESTS_MAX as u32 * stream_window + CONNECTION_WINDOW_FREE
}

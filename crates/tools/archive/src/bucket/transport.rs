//! Sends the HTTP requests of a bucket, and ends those that make no progress.
//!
//! Neither timeout of `reqwest` can do that: one limits the whole request, and the read timeout includes the whole
//! upload. So the transport counts the bytes of both bodies, and [`until_stalled`] watches the counts.
//!
//! Invariant: the duration of a request is not limited, only the time for which its counts stay the same.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::header::CONTENT_LENGTH;
use http_body_util::BodyExt as _;
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tls::dial::Verification;

use super::failure::Failure;

/// The body of a request is passed to the connection, and counted, in chunks of this size.
const CHUNK_BYTES: usize = 4 << 10;
/// This much of what was counted as sent may still be on its way. It is the largest send buffer of Linux by default.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;
/// The timeout is extended by its own length for this many bytes that may be buffered.
const BUFFERED_BYTES_PER_TIMEOUT: u64 = 1 << 20;
/// The extension doubles after each stall of a piece, up to this many times.
const DOUBLINGS_MAX: u32 = 6;
/// Time is counted in ticks, so that a process that was busy or suspended does not blame the server.
const TICKS_PER_TIMEOUT: u32 = 10;

tokio::task_local! {
    /// The counts of the current attempt. The library cannot pass a value along with every kind of request.
    static PROGRESS: Arc<Progress>;
}

/// Gives the HTTP client the last known addresses while lookups are slow or fail, if it can recognize its server.
pub(super) struct Resolver {
    pub(super) connect_timeout: Duration,
    pub(super) verification: Verification,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        // The client's own timeout would not name the lookup.
        let limit = self.connect_timeout - self.connect_timeout / 10;
        // The client replaces the port.
        let authority = format!("{}:0", name.as_str());
        let verification = self.verification;
        Box::pin(async move {
            let addresses = tls::dial::resolve_within(&authority, verification, limit).await?.addresses;
            // The client does not report which address has failed, so they take turns.
            if let Some(first) = addresses.first() {
                tls::dial::demote(&authority, *first);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// An HTTP client that counts its progress.
#[derive(Debug)]
pub(super) struct Transport(pub(super) reqwest::Client);

#[derive(Default)]
struct Progress {
    sent_bytes: AtomicU64,
    /// The head of a response counts as a frame too.
    received_frames: AtomicU64,
}

/// Runs an attempt while it makes progress. `stalls` is the number of earlier attempts that were ended here.
pub(super) async fn until_stalled<T>(
    timeout: Duration,
    stalls: u32,
    attempt: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let (progress, tick) = (Arc::<Progress>::default(), timeout / TICKS_PER_TIMEOUT);
    let mut attempt = pin!(PROGRESS.scope(Arc::clone(&progress), attempt));
    let (mut seen, mut idle_ticks) = ((0, 0), 0);
    while idle_ticks < idle_ticks_max(seen.0, stalls) {
        if let Ok(result) = tokio::time::timeout(tick, &mut attempt).await {
            return result;
        }
        let counts = (progress.sent_bytes.load(Ordering::Relaxed), progress.received_frames.load(Ordering::Relaxed));
        idle_ticks = if counts == seen { idle_ticks + 1 } else { 0 };
        seen = counts;
    }
    Err(Failure::Stalled(tick * idle_ticks))
}

/// The buffers of sockets and proxies accept megabytes at once, and a slow link then drains them invisibly. That cannot
/// be distinguished from a silent server, so an upload gets more time, and more again if that was not enough.
fn idle_ticks_max(sent_bytes: u64, stalls: u32) -> u32 {
    let buffered_bytes = sent_bytes.min(BUFFERED_BYTES_MAX) << stalls.min(DOUBLINGS_MAX);
    TICKS_PER_TIMEOUT + (u64::from(TICKS_PER_TIMEOUT) * buffered_bytes / BUFFERED_BYTES_PER_TIMEOUT) as u32
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let progress = PROGRESS.try_with(Arc::clone).unwrap_or_default();
        let (mut head, body) = request.into_parts();
        let contents = body.collect().await?.to_bytes();
        let body = if contents.is_empty() {
            contents.into()
        } else {
            // S3 does not accept the chunked encoding, which a stream without a length would get.
            head.headers.insert(CONTENT_LENGTH, contents.len().into());
            counted(contents, Arc::clone(&progress))
        };
        let request = http::Request::from_parts(head, body).try_into().map_err(http_error)?;
        let response = http::Response::from(self.0.execute(request).await.map_err(http_error)?);
        progress.received_frames.fetch_add(1, Ordering::Relaxed);
        let count = move |frame| {
            progress.received_frames.fetch_add(1, Ordering::Relaxed);
            frame
        };
        Ok(response.map(|body| HttpResponseBody::new(body.map_frame(count).map_err(http_error))))
    }
}

fn counted(contents: Bytes, progress: Arc<Progress>) -> reqwest::Body {
    reqwest::Body::wrap_stream(stream::iter((0..contents.len()).step_by(CHUNK_BYTES).map(move |start| {
        let chunk = contents.slice(start..contents.len().min(start + CHUNK_BYTES));
        progress.sent_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        Ok::<_, HttpError>(chunk)
    })))
}

fn http_error(error: reqwest::Error) -> HttpError {
    let is_invalid = error.is_builder() || error.is_redirect();
    let kind = if is_invalid { HttpErrorKind::InvalidRequest } else { HttpErrorKind::Interrupted };
    // The URL of a request for credentials contains a token.
    HttpError::new(kind, error.without_url())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_may_be_buffered_extend_the_timeout() {
        let cases = [(0, 0), (0, 99), (500, 3), (1 << 20, 0), (1 << 20, 2), (1 << 30, 0), (1 << 30, 99)];
        assert_eq!(cases.map(|(bytes, stalls)| idle_ticks_max(bytes, stalls)), [10, 10, 10, 20, 50, 50, 2570]);
    }

    #[tokio::test]
    async fn an_upload_outlasts_the_timeout_until_its_body_is_no_longer_consumed() {
        let (timeout, mut chunks) = (Duration::from_millis(20), 0);
        let upload = async {
            let mut body = counted(vec![0; 50 * CHUNK_BYTES].into(), PROGRESS.get());
            while body.frame().await.is_some() {
                chunks += 1;
                tokio::time::sleep(timeout / TICKS_PER_TIMEOUT).await;
            }
            std::future::pending::<Result<(), _>>().await
        };
        assert!(matches!(until_stalled(timeout, 0, upload).await, Err(Failure::Stalled(_))));
        assert_eq!(chunks, 50);
    }
}

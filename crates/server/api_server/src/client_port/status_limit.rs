//! Shortens long status messages, which arise when an error quotes its request.
//!
//! Invariant: no response has a message longer than [`MESSAGE_BYTES_MAX`]. A message is sent in a header, and a client
//! or an edge reacts to oversized headers by closing the connection, with all other calls on it.

use http::{HeaderMap, HeaderName};
use tonic::Status;

static MESSAGE: HeaderName = Status::GRPC_MESSAGE;
/// Percent-encoding may triple this, and gRPC libraries accept 8 KiB of metadata by default.
const MESSAGE_BYTES_MAX: usize = 2048;
const OMISSION: &str = " [...] ";

/// Applies the limit to the headers or trailers of a response. It keeps both ends of a message, since the reason often
/// follows the quotation.
pub(super) fn apply(headers: &mut HeaderMap) {
    if headers.get(&MESSAGE).is_none_or(|encoded| encoded.len() <= MESSAGE_BYTES_MAX) {
        return;
    }
    let status = Status::from_header_map(headers);
    let Some(status) = status.filter(|status| status.message().len() > MESSAGE_BYTES_MAX) else { return };
    let (message, kept) = (status.message(), (MESSAGE_BYTES_MAX - OMISSION.len()) / 2);
    let head = (0..=kept).rev().find_map(|end| message.get(..end)).unwrap_or_default();
    let tail = (message.len() - kept..=message.len()).find_map(|start| message.get(start..)).unwrap_or_default();
    let short = Status::new(status.code(), format!("{head}{OMISSION}{tail}"));
    short.add_header(headers).expect("percent-encoded text is valid in a header");
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::WatchResponse;
    use http::Request;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;
    use crate::client_port::open_calls::OpenCalls;
    use crate::client_port::streaming;

    /// The message that a client receives, which is the same in headers and in trailers.
    async fn check(message: &str) -> String {
        let call = || OpenCalls::default().begin(&Request::new(())).expect("the first call");
        let status = Status::invalid_argument(message);
        let unary = call().hold(status.clone().into_http::<()>(), None);
        let stream = call().hold(streaming::response(tokio_stream::iter([Err::<WatchResponse, _>(status)])), None);
        let stream = stream.into_body().collect().await.expect("a body");
        let [first, second] = [unary.headers(), stream.trailers().expect("trailers")]
            .map(|headers| Status::from_header_map(headers).expect("a status"));
        assert_eq!((first.code(), second.code()), (Code::InvalidArgument, Code::InvalidArgument));
        assert_eq!(first.message(), second.message());
        first.message().to_owned()
    }

    #[tokio::test]
    async fn a_long_status_message_is_truncated_in_the_middle() {
        let longest = "é".repeat(MESSAGE_BYTES_MAX / 2);
        assert_eq!(check(&longest).await, longest);
        let short = check(&format!("the rule '{}' is invalid", "€".repeat(100_000))).await;
        assert!(short.len() <= MESSAGE_BYTES_MAX, "{} bytes", short.len());
        assert!(short.starts_with("the rule '€") && short.contains("€ [...] €") && short.ends_with("€' is invalid"));
    }
}

//! What both ends of a call connection share: the settings of HTTP/2, checksummed bodies, and pings.
//!
//! Invariant: a body is used only if its checksum matches. The checksum covers the stream's ID, so a damaged frame
//! header cannot deliver a reply to another call.

use std::time::Duration;

use base::limits::REQUESTS_IN_FLIGHT_MAX;
use bytes::Bytes;
use h2::{Ping, PingPong, RecvStream, StreamId};

/// The maximum number of calls in flight on one connection.
pub(super) const STREAMS_MAX: usize = REQUESTS_IN_FLIGHT_MAX;
/// The flow control window of a call. A large body takes turns with the others in frames of [`FRAME_BYTES_MAX`].
pub(super) const STREAM_WINDOW_BYTES: u32 = 512 * 1024;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
pub(super) const FRAME_BYTES_MAX: u32 = 64 * 1024;
/// Calls and replies have no header fields of their own.
pub(super) const HEADER_BYTES_MAX: u32 = 1024;
/// `h2` closes a connection that has too many small frames buffered, at up to 256 bytes each. A burst of small calls
/// must not trigger that.
pub(super) const SMALL_FRAME_BUDGET_BYTES: usize = 2 * 256 * STREAMS_MAX;
/// How long calls in progress may take to finish at shutdown.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const CHECKSUM_BYTES: usize = 4;
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Why a body was not received.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BodyError {
    /// The stream was reset, or the connection has ended.
    Broken,
    TooLarge,
    /// The receiver has no memory to spare.
    Refused,
    Checksum,
}

/// Appends the checksum to an encoded call or reply.
pub(super) fn seal(mut body: Vec<u8>, stream: StreamId) -> Vec<u8> {
    let checksum = checksum(&body, stream.as_u32());
    body.extend_from_slice(&checksum);
    body
}

/// Receives a whole body, and verifies and removes its checksum. `reserve` may refuse the bytes of each frame.
pub(super) async fn receive(
    stream: &mut RecvStream,
    bytes_max: usize,
    mut reserve: impl FnMut(usize) -> bool,
) -> Result<Bytes, BodyError> {
    let mut body = Vec::new();
    while let Some(frame) = stream.data().await {
        let frame = frame.map_err(|_| BodyError::Broken)?;
        stream.flow_control().release_capacity(frame.len()).map_err(|_| BodyError::Broken)?;
        if body.len() + frame.len() > bytes_max + CHECKSUM_BYTES {
            return Err(BodyError::TooLarge);
        }
        if !reserve(frame.len()) {
            return Err(BodyError::Refused);
        }
        body.extend_from_slice(&frame);
    }
    verify(body, stream.stream_id().as_u32())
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

fn checksum(body: &[u8], stream: u32) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(&stream.to_le_bytes()), body).to_le_bytes()
}

fn verify(mut body: Vec<u8>, stream: u32) -> Result<Bytes, BodyError> {
    let length = body.len().checked_sub(CHECKSUM_BYTES).ok_or(BodyError::Checksum)?;
    if body[length..] != checksum(&body[..length], stream) {
        return Err(BodyError::Checksum);
    }
    body.truncate(length);
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_every_flipped_bit_is_noticed() {
        let golden = b"hi\x59\x72\x5a\x88";
        assert_eq!(verify(golden.to_vec(), 2), Ok(Bytes::from_static(b"hi")));
        assert_eq!(verify(golden.to_vec(), 3), Err(BodyError::Checksum), "another stream");
        assert_eq!(verify(golden[..3].to_vec(), 2), Err(BodyError::Checksum));
        for bit in 0..golden.len() * 8 {
            let mut damaged = golden.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verify(damaged, 2), Err(BodyError::Checksum), "bit {bit}");
        }
    }
}

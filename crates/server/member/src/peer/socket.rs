//! Peer sockets: connecting, reading frames, and detecting dead peers.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use tls::dial::{ConnectError, Verification};
use tls::{Socket, Stream, UnixUrl};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::Instant;

use crate::peer::frame;
use crate::peer::hello::Welcome;
use crate::shared::certificates::Certificates;
use crate::shared::peer_url::PeerUrl;
use crate::shared::port::PortProtocol;

/// A connection is closed if the other end acknowledges nothing for this long.
pub const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A frame that has begun must be complete within this time. Otherwise, if its length was damaged, this node would wait
/// for the end of the frame and miss what the peer sends meanwhile. Enough for the longest frame at 1 MB/s.
const FRAME_TIMEOUT: Duration = Duration::from_secs(16);
/// How much is read at once.
const READ_BYTES: usize = 64 * 1024;
/// A new buffer is allocated for the next read if less capacity than this remains.
const READ_BYTES_MIN: usize = 4 * 1024;

/// The error for an `https://` peer URL on a node without peer certificates.
pub(crate) const NO_CERTIFICATES: &str = "this node has no certificates for TLS with other members: set \
                                          --peer-trusted-ca-file, --peer-cert-file and --peer-key-file";

/// The protocol of the peer port.
pub(crate) const PEERS: PortProtocol = PortProtocol { who: "members", protocols: &[], is_tls, wants_tls };

/// Whether the first bytes begin a TLS handshake. A frame's length may begin like a TLS record, but no first frame is
/// long enough to match three bytes.
fn is_tls(first: &[u8]) -> bool {
    let record = [tls::socket::HANDSHAKE, 3];
    first.iter().zip(record).all(|(byte, expected)| *byte == expected) && first.get(2).is_none_or(|byte| *byte != 0)
}

/// The refusal of plaintext on a TLS port, in a form that both members and joining nodes can decode.
fn wants_tls(_first: &[u8]) -> Vec<u8> {
    let reason = "this port requires TLS: the peer URL must begin with https:// (`sinew member update`)";
    let mut out = Vec::new();
    frame::put(&mut out, |out| Welcome::Refused(String::from(reason)).encode(out));
    out
}

/// The socket that a peer URL has led to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Tcp(SocketAddr),
    Unix(UnixUrl),
}

/// Why a connection or its handshake has failed.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct DialError {
    pub(crate) reason: String,
    /// The sockets at which nothing listens, although their machines are reachable.
    pub(crate) refused: Vec<Destination>,
}

impl From<String> for DialError {
    fn from(reason: String) -> Self {
        Self { reason, refused: Vec::new() }
    }
}

impl From<ConnectError> for DialError {
    fn from(error: ConnectError) -> Self {
        Self { reason: error.to_string(), refused: error.refused().map(Destination::Tcp).collect() }
    }
}

impl From<DialError> for String {
    fn from(error: DialError) -> Self {
        error.reason
    }
}

/// Connects to the member at this URL, with TLS if the URL says so. The certificate must be valid for `host`, or by
/// default for the host of the URL.
pub(crate) async fn dial(
    certificates: &Certificates,
    url: &str,
    host: Option<&str>,
) -> Result<(Socket, Destination), DialError> {
    let place = PeerUrl::of(url).ok_or_else(|| String::from("invalid peer URL"))?;
    let (stream, destination) = connect(&place).await?;
    set_keepalive(&stream).map_err(|error| error.to_string())?;
    if !place.is_secure() {
        return Ok((Socket::Plain(stream), destination));
    }
    let tls = certificates.peer.as_ref().ok_or_else(|| String::from(NO_CERTIFICATES))?;
    Ok((tls.connect(stream, host.unwrap_or(place.host()), PEERS.protocols).await?, destination))
}

/// Opens the connection below TLS.
async fn connect(url: &PeerUrl) -> Result<(Stream, Destination), DialError> {
    match url {
        PeerUrl::Tcp(url) => {
            // The first frames identify the cluster.
            let (stream, reached) = tls::dial::connect(&url.authority(), Verification::Handshake).await?;
            Ok((stream.into(), Destination::Tcp(reached.address)))
        }
        PeerUrl::Unix(url) => {
            let destination = Destination::Unix(url.clone());
            match UnixStream::connect(url.path()).await {
                Ok(stream) => Ok((stream.into(), destination)),
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    Err(DialError { reason: error.to_string(), refused: vec![destination] })
                }
                Err(error) => Err(error.to_string().into()),
            }
        }
    }
}

/// Connects, sends one frame, and reads one frame in return.
pub(crate) async fn exchange(
    certificates: &Certificates,
    url: &str,
    encode: impl FnOnce(&mut Vec<u8>),
) -> Result<(Socket, bytes::Bytes), DialError> {
    let (mut stream, _) = dial(certificates, url, None).await?;
    send_frame(&mut stream, encode).await?;
    let response = read_one_frame(&mut stream).await?;
    Ok((stream, response))
}

pub(crate) async fn send_frame(stream: &mut Socket, encode: impl FnOnce(&mut Vec<u8>)) -> Result<(), String> {
    let mut out = Vec::new();
    frame::put(&mut out, encode);
    send(stream, &out).await
}

/// Writes and flushes: TLS may otherwise keep the last bytes in its buffer.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), String> {
    let sent = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    sent.await.map_err(|error| error.to_string())
}

/// Configures keepalive so that unacknowledged data or probes close the connection. Otherwise TCP's retransmission
/// backoff could delay reconnecting long after the network has recovered.
pub(crate) fn set_keepalive(stream: &Stream) -> std::io::Result<()> {
    // A Unix socket loses nothing, and is closed when the other process ends.
    let Stream::Tcp(stream) = stream else { return Ok(()) };
    stream.set_nodelay(true)?;
    platform::system().limit_retransmission(stream, DEAD_PEER_TIMEOUT)?;
    let probes =
        socket2::TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT).with_interval(PROBE_INTERVAL).with_retries(3);
    socket2::SockRef::from(stream).set_tcp_keepalive(&probes)
}

pub(crate) async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
) -> Result<bytes::Bytes, String> {
    loop {
        if let Some(body) = frame::take(input).map_err(|error| error.to_string())? {
            return Ok(body);
        }
        read_more(stream, input).await?;
    }
}

/// Reads one frame and nothing behind it, which may belong to another protocol.
pub(crate) async fn read_one_frame(stream: &mut (impl AsyncRead + Unpin)) -> Result<bytes::Bytes, String> {
    let mut input = BytesMut::new();
    loop {
        if let Some(body) = frame::take(&mut input).map_err(|error| error.to_string())? {
            return Ok(body);
        }
        read_more(&mut (&mut *stream).take(frame::missing_bytes(&input) as u64), &mut input).await?;
    }
}

/// Reads more input, and fails if a partial frame is not completed within [`FRAME_TIMEOUT`].
pub(crate) async fn read_rest(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    frame_deadline: &mut Option<Instant>,
) -> Result<usize, String> {
    if input.is_empty() {
        return read_more(stream, input).await;
    }
    let deadline = *frame_deadline.get_or_insert_with(|| Instant::now() + FRAME_TIMEOUT);
    match tokio::time::timeout_at(deadline, read_more(stream, input)).await {
        // The timeout alone is not enough: a peer that never pauses would keep it from being checked.
        Ok(read) if Instant::now() < deadline => read,
        Ok(_) | Err(_) => Err(format!("incomplete frame after {FRAME_TIMEOUT:?}")),
    }
}

pub(crate) async fn read_more(stream: &mut (impl AsyncRead + Unpin), input: &mut BytesMut) -> Result<usize, String> {
    // Large frames stay slices of this buffer: a fresh buffer for every read would keep several times their size alive.
    if input.capacity() - input.len() < READ_BYTES_MIN {
        input.reserve(READ_BYTES);
    }
    match stream.read_buf(input).await {
        Ok(0) => Err(String::from("closed by the peer")),
        Ok(bytes) => Ok(bytes),
        // With TLS, a killed process sends no `close_notify`.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(String::from("closed by the peer")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::peer::join::JoinResponse;

    #[test]
    fn tls_is_distinguished_from_frames() {
        for (first, expected) in [
            (&[0x16, 3, 1, 2][..], true),
            (&[0x16, 3, 3, 0], true),
            (&[0x16, 0, 0, 0], false),
            (&[0x16, 3, 0, 0], false),
            (&[0x40, 3, 1, 0], false),
        ] {
            assert_eq!(is_tls(first), expected, "{first:x?}");
        }
    }

    #[tokio::test]
    async fn reading_one_frame_leaves_the_bytes_behind_it() {
        let mut out = Vec::new();
        frame::put(&mut out, |out| out.extend_from_slice(b"first"));
        out.extend_from_slice(b"rest");
        let mut stream = &out[..];
        assert_eq!(read_one_frame(&mut stream).await, Ok("first".into()));
        assert_eq!(stream, b"rest");
    }

    #[test]
    fn members_and_newcomers_read_that_tls_is_needed() {
        let body = frame::take(&mut BytesMut::from(&wants_tls(&[])[..])).expect("a frame").expect("all of it");
        assert_matches!(Welcome::decode(body.clone()), Ok(Welcome::Refused(reason)) if reason.contains("https://"));
        assert_matches!(JoinResponse::decode(body), Ok(JoinResponse::Refused(_)));
    }
}

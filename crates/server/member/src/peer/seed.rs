//! The transfer of a seed: the snapshot from which the founding members of a cluster restore. `sinew backup serve`
//! sends it, with the frames and the certificates of the peer port. See docs/formats/join.md.
//!
//! Invariant: only a node with the sender's join token or a verified certificate gets an offer. It names the cluster
//! that it is going to create before it gets any data.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use base::codec::{put_bytes, put_varint};
use base::{ClusterId, DecodeError, Reader};
use bytes::{Bytes, BytesMut};
use futures_util::future::select_all;
use tls::Socket;
use tokio::time::timeout;
use tracing::warn;

use crate::access::join_token;
use crate::config::{Config, TlsMode};
use crate::duties::Duties;
use crate::peer::lookups;
use crate::peer::socket::{self, PEERS, read_more, read_one_frame, send, send_frame};
use crate::shared::certificates::Certificates;
use crate::shared::listening::{Acceptor, BindOptions};
use crate::shared::peer_url::PeerUrl;
use crate::startup::StartError;
use crate::startup::sockets::{self, Bound};

/// Both frames of the receiver begin with this: "SINEWB" and the version of the format.
const MAGIC: &[u8; 7] = b"SINEWB\x02";
/// The timeout for a frame. It is short, because a node decides by a recent survey whether it needs a seed.
const FRAME_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 256 * 1024;

/// A seed that can be downloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// A random number. Seeds with the same ID have the same bytes.
    pub id: u64,
    /// Its size.
    pub bytes: u64,
}

/// The receiver's end of a connection. Dropping it declines the offer.
pub struct Download {
    stream: Socket,
    /// What the sender has.
    pub offer: Offer,
}

impl Download {
    /// Requests the seed for the data directories with the hash `founders`. The sender decides what the cluster
    /// contains, so it must have a member's certificate: one that is valid for the first initial member.
    pub async fn request(
        config: &Config,
        certificates: &Certificates,
        url: &str,
        founders: u64,
    ) -> Result<Self, String> {
        let first = config.initial_cluster.iter().flat_map(|member| &member.peer_urls).find_map(|url| PeerUrl::of(url));
        let request = Request { founders, token: config.join_token.clone().unwrap_or_default() };
        let exchange = timeout(FRAME_TIMEOUT, async {
            let (mut stream, _) = socket::dial(certificates, url, first.as_ref().map(PeerUrl::host)).await?;
            send_frame(&mut stream, |out| request.encode(out)).await?;
            read_one_frame(&mut stream).await.map(|body| (stream, body))
        });
        let timed_out = |_| lookups::explain(String::from("it is busy or unreachable; see its log"), &[url.to_owned()]);
        let (stream, body) = exchange.await.map_err(timed_out).flatten().inspect_err(|_| lookups::rotate(url))?;
        Ok(Self { stream, offer: decode_response(body).map_err(|error| error.to_string())?? })
    }

    /// Receives the seed, from which `cluster` is going to be created.
    pub async fn receive(mut self, cluster: ClusterId, file: &mut File) -> Result<(), String> {
        send_frame(&mut self.stream, |out| encode_acceptance(cluster, out)).await?;
        let (mut chunk, mut received) = (BytesMut::new(), 0);
        while received < self.offer.bytes {
            received += within(STALL_TIMEOUT, read_more(&mut self.stream, &mut chunk)).await? as u64;
            file.write_all(&chunk).map_err(|error| format!("cannot write it to the data directory: {error}"))?;
            chunk.clear();
        }
        Ok(())
    }
}

/// The sender's ports.
pub struct Listener {
    ports: Vec<Bound<Acceptor>>,
    certificates: Certificates,
    credential: Credential,
}

/// What a node must present to the sender.
pub enum Credential {
    /// The join token with this hash, and a certificate if the port verifies one.
    Token([u8; 32]),
    /// Only a certificate, which the handshake has verified.
    Certificate,
}

impl Credential {
    /// The credential that the flags of a sender require; `None` if they would admit every node.
    pub fn of(config: &Config) -> Option<Self> {
        let has_authority = config.peer_tls.as_ref().is_some_and(|settings| settings.trusted.is_some());
        let verifies_all = has_authority && config.listen_peer.iter().all(|listen| listen.tls_mode == TlsMode::Tls);
        match config.join_token.as_deref() {
            None | Some("") => verifies_all.then_some(Self::Certificate),
            Some(token) => Some(Self::Token(join_token::hash(token))),
        }
    }

    fn check(&self, token: &str) -> Result<(), &'static str> {
        match self {
            Self::Certificate => Ok(()),
            Self::Token(hash) if *hash == join_token::hash(token) => Ok(()),
            Self::Token(_) => Err("the join tokens differ: give the nodes and `sinew backup serve` the same token"),
        }
    }
}

impl Listener {
    /// Listens at the peer addresses of `config`.
    pub fn bind(config: &Config, credential: Credential) -> Result<Self, StartError> {
        let certificates = Certificates::load(None, config.peer_tls.as_ref()).map_err(StartError::Config)?;
        let listeners =
            sockets::listen(&config.listen_peer, certificates.peer.as_ref(), &BindOptions::of(config), "peers")?;
        Ok(Self { ports: sockets::to_async(listeners)?, certificates, credential })
    }

    /// Waits for a connection, and reads its request. A node without the credential is refused.
    pub async fn accept(&self) -> Result<Upload, String> {
        let (accepted, index, _) = select_all(self.ports.iter().map(|(listener, _)| Box::pin(listener.accept()))).await;
        let (stream, address) = accepted.map_err(|error| error.to_string())?;
        // They may have been renewed many times before a disaster.
        self.certificates.refresh(&Duties::default());
        let port = &self.ports[index].1;
        let stream = port.greet(stream, address, FRAME_TIMEOUT, &PEERS).await;
        let mut stream = stream.ok_or_else(|| format!("the handshake with {address} has failed"))?;
        let reason = match self.admit(within(FRAME_TIMEOUT, read_one_frame(&mut stream)).await?) {
            Ok(founders) => return Ok(Upload { stream, founders }),
            Err(reason) => reason,
        };
        if port.should_warn(address.ip(), reason, Instant::now()) {
            warn!(%address, reason, "refused a node");
        }
        within(FRAME_TIMEOUT, send_frame(&mut stream, |out| encode_response(Err(reason), out))).await?;
        Err(reason.to_owned())
    }

    /// Returns the founders of a request that may be served.
    fn admit(&self, body: Bytes) -> Result<u64, &'static str> {
        let unknown = "the request has an unknown format: run one release on the nodes and for `sinew backup serve`";
        let request = Request::decode(body).map_err(|_| unknown)?;
        self.credential.check(&request.token)?;
        Ok(request.founders)
    }
}

/// The sender's end of a connection.
pub struct Upload {
    stream: Socket,
    /// A hash of the data directories that are to create a cluster.
    pub founders: u64,
}

impl Upload {
    /// Sends an offer, or why there is none. Returns the receiver's cluster if it accepts; it repeats its request if
    /// the connection has failed.
    pub async fn offer(&mut self, offer: Result<Offer, &str>) -> Option<ClusterId> {
        within(FRAME_TIMEOUT, send_frame(&mut self.stream, |out| encode_response(offer, out))).await.ok()?;
        decode_acceptance(within(FRAME_TIMEOUT, read_one_frame(&mut self.stream)).await.ok()?).ok()
    }

    /// Sends the seed.
    pub async fn send(mut self, file: &File) -> Result<(), String> {
        let (mut chunk, mut sent) = (vec![0; CHUNK_BYTES], 0);
        loop {
            let length = file.read_at(&mut chunk, sent).map_err(|error| error.to_string())?;
            if length == 0 {
                return Ok(());
            }
            within(STALL_TIMEOUT, send(&mut self.stream, &chunk[..length])).await?;
            sent += length as u64;
        }
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(limit, step).await.map_err(|_| format!("no progress within {limit:?}"))?
}

/// The receiver's first frame.
struct Request {
    founders: u64,
    token: String,
}

impl Request {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        put_varint(out, self.founders);
        put_bytes(out, self.token.as_bytes());
    }

    fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = after_magic(body)?;
        let request = Self { founders: reader.varint("founders")?, token: reader.text("join token")? };
        reader.finish("end of seed request")?;
        Ok(request)
    }
}

fn encode_acceptance(cluster: ClusterId, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    put_varint(out, cluster.0);
}

fn decode_acceptance(body: Bytes) -> Result<ClusterId, DecodeError> {
    let mut reader = after_magic(body)?;
    let cluster = ClusterId(reader.varint("cluster id")?);
    reader.finish("end of seed acceptance")?;
    Ok(cluster)
}

fn after_magic(body: Bytes) -> Result<Reader, DecodeError> {
    let mut reader = Reader::new(body);
    if reader.take(MAGIC.len(), "seed magic")? != MAGIC[..] {
        return Err(reader.error("seed magic"));
    }
    Ok(reader)
}

/// Tag 2 with a reason is a refusal, as in every handshake.
fn encode_response(response: Result<Offer, &str>, out: &mut Vec<u8>) {
    match response {
        Ok(Offer { id, bytes }) => {
            out.push(1);
            put_varint(out, id);
            put_varint(out, bytes);
        }
        Err(reason) => {
            out.push(2);
            put_bytes(out, reason.as_bytes());
        }
    }
}

fn decode_response(body: Bytes) -> Result<Result<Offer, String>, DecodeError> {
    let mut reader = Reader::new(body);
    let response = match reader.u8("seed response")? {
        1 => Ok(Offer { id: reader.varint("seed id")?, bytes: reader.varint("seed size")? }),
        2 => Err(reader.text("reason")?),
        _ => return Err(reader.error("seed response")),
    };
    reader.finish("end of seed response")?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_request() {
        let (mut out, golden) = (Vec::new(), Bytes::from_static(b"SINEWB\x02\x09\x01t"));
        Request { founders: 9, token: "t".into() }.encode(&mut out);
        assert_eq!(out, golden);
        assert!((0..golden.len()).all(|length| Request::decode(golden.slice(..length)).is_err()));
        assert!(Request::decode(golden).is_ok_and(|request| request.founders == 9 && request.token == "t"));
        assert!(Request::decode(Bytes::from_static(b"SINEWB\x01\x09")).is_err(), "a request without a token");
    }

    #[test]
    fn golden_acceptance() {
        let (mut out, golden) = (Vec::new(), Bytes::from_static(b"SINEWB\x02\x09"));
        encode_acceptance(ClusterId(9), &mut out);
        assert_eq!(out, golden);
        assert!((0..golden.len()).all(|length| decode_acceptance(golden.slice(..length)).is_err()));
        assert_eq!(decode_acceptance(golden).ok(), Some(ClusterId(9)));
    }

    #[test]
    fn golden_responses() {
        for (response, golden) in [(Ok(Offer { id: 9, bytes: 4 }), &b"\x01\x09\x04"[..]), (Err("no"), b"\x02\x02no")] {
            let (mut out, golden) = (Vec::new(), Bytes::from_static(golden));
            encode_response(response, &mut out);
            assert_eq!(out, golden);
            assert!((0..golden.len()).all(|length| decode_response(golden.slice(..length)).is_err()));
            assert_eq!(decode_response(golden).ok(), Some(response.map_err(String::from)));
        }
    }
}

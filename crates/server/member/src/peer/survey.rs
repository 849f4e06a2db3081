//! The survey: a node with `--initial-cluster-state auto` requests the state of the other nodes before it starts.
//! `server::bootstrap` draws the conclusions. The incarnation in a response also shows which data directory is behind
//! an address. See docs/formats/join.md.
//!
//! Invariant: a survey changes nothing, and only a node without data responds that it is empty.

use std::sync::Arc;
use std::time::Duration;

use base::codec::{put_bytes, put_varint};
use base::{ClusterId, DecodeError, NodeId, Reader};
use bytes::Bytes;
use placement::admin::{self, NODES_MAX};
use tls::Socket;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::config::Config;
use crate::peer::context::Shared;
use crate::peer::join::NOT_A_PEER;
use crate::peer::lookups;
use crate::peer::socket::{self, PEERS, read_one_frame, send_frame};
use crate::shared::certificates::Certificates;
use crate::shared::listening::{Acceptor, BindOptions};
use crate::shared::port::Port;
use crate::startup::{StartError, sockets};

/// Every request begins with this: "SINEWS" and the version of the format.
const MAGIC: &[u8; 7] = b"SINEWS\x01";
/// The timeout for one request, including name resolution.
const TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Describes the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The random ID of the sender's data directory.
    pub incarnation: u64,
    /// Its member ID, or 0 if it has no data.
    pub node: NodeId,
    /// The sender's name.
    pub name: String,
}

/// The state of the responding node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Response {
    /// It has no data. `plan` is a hash of the flags with which it would create a cluster; 0 if it is joining one.
    Empty { incarnation: u64, plan: u64 },
    /// It is a member of a cluster.
    Member { incarnation: u64, cluster: ClusterId, sender: Standing },
}

/// What a member knows about the sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Nothing that prevents its admission.
    Admissible = 0,
    /// A member has its name, and was not admitted with its incarnation.
    NameInUse = 1,
    /// Its member ID was removed.
    Removed = 2,
}

impl Request {
    /// Whether the first frame of a connection is a survey request.
    pub(crate) fn is(body: &[u8]) -> bool {
        body.starts_with(MAGIC)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        put_varint(out, self.incarnation);
        put_varint(out, self.node.0);
        put_bytes(out, self.name.as_bytes());
    }

    fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        if reader.take(MAGIC.len(), "survey magic")? != MAGIC[..] {
            return Err(reader.error("survey magic"));
        }
        let (incarnation, node) = (reader.varint("incarnation")?, NodeId(reader.varint("node id")?));
        let name = reader.text("name")?;
        reader.finish("end of survey request")?;
        Ok(Self { incarnation, node, name })
    }
}

impl Response {
    fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Empty { incarnation, plan } => {
                out.push(1);
                put_varint(out, incarnation);
                put_varint(out, plan);
            }
            Self::Member { incarnation, cluster, sender } => {
                out.push(3);
                put_varint(out, incarnation);
                put_varint(out, cluster.0);
                out.push(sender as u8);
            }
        }
    }

    /// Tag 2 with a reason is a refused connection, as in every handshake.
    fn decode(body: Bytes) -> Result<Result<Self, String>, DecodeError> {
        let mut reader = Reader::new(body);
        let response = match reader.u8("survey response")? {
            1 => Ok(Self::Empty { incarnation: reader.varint("incarnation")?, plan: reader.varint("plan")? }),
            2 => Err(reader.text("reason")?),
            3 => Ok(Self::Member {
                incarnation: reader.varint("incarnation")?,
                cluster: ClusterId(reader.varint("cluster id")?),
                sender: match reader.u8("standing")? {
                    0 => Standing::Admissible,
                    1 => Standing::NameInUse,
                    2 => Standing::Removed,
                    _ => return Err(reader.error("standing")),
                },
            }),
            _ => return Err(reader.error("survey response")),
        };
        reader.finish("end of survey response")?;
        Ok(response)
    }
}

/// Requests the state of the node with these URLs.
pub async fn query(certificates: &Certificates, urls: &[String], request: &Request) -> Result<Response, String> {
    let mut failure = String::from("no peer URL");
    for url in urls {
        match timeout(TIMEOUT, exchange(certificates, url, request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(reason)) => failure = reason,
            Err(_) => failure = lookups::describe_timeout(url, TIMEOUT),
        }
        lookups::rotate(url);
    }
    Err(failure)
}

/// Responds as a running member, and returns why the connection ended.
pub(crate) async fn respond_as_member(shared: &Shared, mut stream: Socket, body: Bytes) -> String {
    let request = match Request::decode(body) {
        Ok(request) => request,
        Err(error) => return error.to_string(),
    };
    let is_admitted = admin::node_of(&shared.topology.get(), request.incarnation).is_some();
    let sender = if shared.member_list.was_removed(request.node) {
        Standing::Removed
    } else if !is_admitted && shared.member_list.members().iter().any(|member| member.name == request.name) {
        Standing::NameInUse
    } else {
        Standing::Admissible
    };
    let (incarnation, cluster) = (shared.own.incarnation, shared.member_list.cluster());
    let sent = send_frame(&mut stream, |out| Response::Member { incarnation, cluster, sender }.encode(out)).await;
    sent.err().unwrap_or_else(|| String::from("responded to a survey"))
}

/// Checks that these URLs lead to the node with this incarnation.
pub async fn verify_address(certificates: &Certificates, urls: &[String], incarnation: u64) -> Result<(), String> {
    lookups::wait(urls).await;
    let request = Request { incarnation, node: NodeId(0), name: String::new() };
    let (Response::Empty { incarnation: found, .. } | Response::Member { incarnation: found, .. }) =
        query(certificates, urls, &request).await?;
    if found == incarnation { Ok(()) } else { Err(String::from("another node responds there")) }
}

/// Serves the peer ports of a node that has not started, until the returned tasks are shut down.
pub fn spawn_responders(
    config: &Config,
    certificates: &Certificates,
    response: Response,
) -> Result<JoinSet<!>, StartError> {
    let listeners =
        sockets::listen(&config.listen_peer, certificates.peer.as_ref(), &BindOptions::of(config), "peers")?;
    let listeners = sockets::to_async(listeners)?.into_iter();
    Ok(listeners.map(|(listener, port)| respond_while_waiting(listener, port, response)).collect())
}

/// Connections for anything but a survey are closed.
async fn respond_while_waiting(listener: Acceptor, port: Arc<Port>, response: Response) -> ! {
    let mut connections = JoinSet::new();
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "cannot accept peer connections");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if connections.len() >= NODES_MAX {
            connections.join_next().await;
        }
        let port = Arc::clone(&port);
        connections.spawn(async move {
            let Some(mut stream) = port.greet(stream, address, TIMEOUT, &PEERS).await else { return };
            let respond = async {
                Request::decode(read_one_frame(&mut stream).await?).map_err(|error| error.to_string())?;
                send_frame(&mut stream, |out| response.encode(out)).await
            };
            let result = timeout(TIMEOUT, respond).await;
            debug!(%address, ?result, "peer connection ended");
        });
    }
}

async fn exchange(certificates: &Certificates, url: &str, request: &Request) -> Result<Response, String> {
    let (_, body) = socket::exchange(certificates, url, |out| request.encode(out)).await?;
    Response::decode(body).map_err(|error| format!("{NOT_A_PEER}: {error}"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_request() {
        let request = Request { incarnation: 9, node: NodeId(7), name: "n".into() };
        let golden = Bytes::from_static(b"SINEWS\x01\x09\x07\x01n");
        let mut out = Vec::new();
        request.encode(&mut out);
        assert_eq!(out, golden);
        assert!((0..golden.len()).all(|length| Request::decode(golden.slice(..length)).is_err()));
        assert_eq!(Request::decode(golden).ok(), Some(request));
    }

    #[test]
    fn golden_responses() {
        let member = |sender| Response::Member { incarnation: 9, cluster: ClusterId(5), sender };
        for (response, golden) in [
            (Response::Empty { incarnation: 9, plan: 4 }, &b"\x01\x09\x04"[..]),
            (member(Standing::Admissible), b"\x03\x09\x05\x00"),
            (member(Standing::NameInUse), b"\x03\x09\x05\x01"),
            (member(Standing::Removed), b"\x03\x09\x05\x02"),
        ] {
            let (mut out, golden) = (Vec::new(), Bytes::from_static(golden));
            response.encode(&mut out);
            assert_eq!(out, golden);
            assert!((0..golden.len()).all(|length| Response::decode(golden.slice(..length)).is_err()));
            assert_eq!(Response::decode(golden).ok(), Some(Ok(response)));
        }
        assert_eq!(Response::decode(Bytes::from_static(b"\x02\x02no")).ok(), Some(Err("no".into())));
        assert!(Response::decode(Bytes::from_static(b"\x03\x09\x05\x03")).is_err());
    }
}

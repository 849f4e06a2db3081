//! Calls of gRPC methods at the peer port. Most are methods of the client API, such as a membership change that only
//! the leader makes, or the hash of a member's data. Members trust each other there, whatever credentials the client
//! port requires.
//!
//! Invariant: those methods are served only on a call connection ([`super::remote`]). A node that cannot pass its
//! handshake yet makes a *single call*: a `Request` in the first frame of a connection, which ends with the response.
//! `serve` lists the methods that it may call.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use base::codec::{put_bytes, put_varint};
use base::{ClusterId, DecodeError, Reader};
use bytes::{Bytes, BytesMut};
use futures_util::TryFutureExt as _;
use prost::Message;
use tls::Socket;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status};

use crate::errors::Error;
use crate::peer::call_handshake::{self, CONNECT};
use crate::peer::context::Shared;
use crate::peer::preflight::{self, CHECK_FOUNDER, DESCRIBE};
use crate::peer::referral::{self, REFER};
use crate::peer::{socket, transport};
use crate::shared::certificates::Certificates;

/// The prefix of every request: "SINEWC" and the format version.
const MAGIC: &[u8; 7] = b"SINEWC\x01";
/// The call with which a node requests admission. It needs no cluster ID.
pub const ADMIT: &str = "/sinew.v1.Members/Admit";
/// The maximum number of received requests that wait to be served: a few from each member.
pub const INCOMING_CALLS_MAX: usize = 4 * placement::admin::NODES_MAX;
/// How long a call waits for a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a response.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The request of a single call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) cluster: ClusterId,
    /// The gRPC method, such as `/etcdserverpb.Cluster/MemberAdd`.
    pub(crate) method: String,
    pub(crate) message: Bytes,
}

/// A received request on its way to `grpc::member_calls`, with the channel for its response.
pub struct Incoming {
    /// The path of the gRPC method.
    pub method: String,
    /// The encoded request.
    pub message: Bytes,
    /// Whether a joining node presented a certificate, which the TLS handshake has then verified.
    pub has_certificate: bool,
    /// Receives the encoded response.
    pub response: oneshot::Sender<Result<Bytes, Status>>,
}

impl Request {
    /// Whether the first frame of a connection is the request of a call.
    pub(crate) fn is(body: &[u8]) -> bool {
        body.starts_with(MAGIC)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        put_varint(out, self.cluster.0);
        put_bytes(out, self.method.as_bytes());
        put_bytes(out, &self.message);
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        if reader.take(MAGIC.len(), "magic of a call request")? != MAGIC[..] {
            return Err(reader.error("magic of a call request"));
        }
        let request = Self {
            cluster: ClusterId(reader.varint("cluster id")?),
            method: reader.text("text")?,
            message: reader.bytes("message")?,
        };
        reader.finish("end of call request")?;
        Ok(request)
    }
}

pub(crate) fn encode_response(response: &Result<Bytes, Status>, out: &mut Vec<u8>) {
    match response {
        Ok(message) => {
            out.push(1);
            put_bytes(out, message);
        }
        Err(status) => {
            out.push(3);
            put_varint(out, status.code() as u64);
            put_bytes(out, status.message().as_bytes());
        }
    }
}

/// Decodes a response. Tag 2 with a reason is a refused connection, as in every handshake.
pub(crate) fn decode_response(body: Bytes) -> Result<Result<Bytes, Status>, DecodeError> {
    let mut reader = Reader::new(body);
    let response = match reader.u8("response tag")? {
        1 => Ok(reader.bytes("message")?),
        2 => Err(Status::unavailable(reader.text("text")?)),
        3 => {
            let code = i32::try_from(reader.varint("code")?).map_err(|_| reader.error("code"))?;
            Err(Status::new(Code::from_i32(code), reader.text("text")?))
        }
        _ => return Err(reader.error("response tag")),
    };
    reader.finish("end of call response")?;
    Ok(response)
}

/// Waits for the encoded response to a call that may have arrived. Without one, the outcome is unknown.
pub(super) async fn await_response(
    response: impl Future<Output = Result<Bytes, impl Display>>,
    timeout: Duration,
) -> Result<Bytes, Error> {
    let response = tokio::time::timeout(timeout, response).await;
    response.map_err(|_| unknown(format!("no response within {timeout:?}")))?.map_err(unknown)
}

/// Decodes a response, and the message in it.
pub(crate) fn decode_message<R: Message + Default>(response: Bytes) -> Result<R, Error> {
    R::decode(decode_response(response).map_err(unknown)?.map_err(Error::from_other_member)?).map_err(unknown)
}

fn unknown(reason: impl Display) -> Error {
    Error::unknown(format!("etcdserver: request timed out: {reason}"))
}

/// Makes a single call. The error does not show whether it has arrived, so it must be repeatable.
pub(super) async fn single<R: Message + Default>(
    certificates: &Certificates,
    url: &str,
    request: &Request,
) -> Result<R, String> {
    let exchange = socket::exchange(certificates, url, |out| request.encode(out));
    let response = await_response(exchange.map_ok(|(_, response)| response), CALL_TIMEOUT).await;
    response.and_then(decode_message).map_err(|error| error.to_string())
}

/// Serves a connection whose first frame is a single call.
pub(super) async fn serve(
    shared: &Shared,
    mut stream: Socket,
    address: SocketAddr,
    input: BytesMut,
    first: Bytes,
) -> Result<(), String> {
    let request = Request::decode(first).map_err(|error| error.to_string())?;
    let response = match request.method.as_str() {
        CONNECT => {
            let from = call_handshake::accept(shared, &mut stream, address, request.message).await?;
            return transport::hand_over(shared, from, stream, &input);
        }
        DESCRIBE => Ok(preflight::describe(shared)),
        ADMIT => {
            let has_certificate = stream.shown().is_some();
            dispatch(&shared.incoming_calls, request.method, request.message, has_certificate).await
        }
        _ if request.cluster != shared.member_list.cluster() => {
            Err(Status::failed_precondition("etcdserver: cluster ID mismatch"))
        }
        CHECK_FOUNDER => preflight::check_founder(shared, request.message),
        REFER => referral::receive(shared, request.message).await,
        _ => Err(Status::unimplemented("sinew: this method is not served as a single call")),
    };
    socket::send_frame(&mut stream, |out| encode_response(&response, out)).await
}

/// Passes a call to the client thread that serves it, and waits for the response.
pub(super) async fn dispatch(
    incoming_calls: &mpsc::Sender<Incoming>,
    method: String,
    message: Bytes,
    has_certificate: bool,
) -> Result<Bytes, Status> {
    let (response, response_receiver) = oneshot::channel();
    incoming_calls.try_send(Incoming { method, message, has_certificate, response }).map_err(|_| overloaded())?;
    response_receiver.await.unwrap_or_else(|_| Err(Error::unknown("etcdserver: server stopped").into()))
}

/// The call was not applied, so the error may invite a retry.
pub(super) fn overloaded() -> Status {
    Status::unavailable("etcdserver: too many requests")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_no_prefix_is_accepted() {
        let request = Request { cluster: ClusterId(1), method: "/a/B".into(), message: Bytes::from_static(b"m") };
        let mut out = Vec::new();
        request.encode(&mut out);
        assert_eq!(out, b"SINEWC\x01\x01\x04/a/B\x01m");
        assert!(Request::is(&out));
        assert_eq!(Request::decode(out.clone().into()), Ok(request));
        for cut in 0..out.len() {
            assert!(Request::decode(Bytes::copy_from_slice(&out[..cut])).is_err());
        }
        let responses: [(Result<Bytes, Status>, &[u8]); 2] =
            [(Ok(Bytes::from_static(b"m")), b"\x01\x01m"), (Err(Status::not_found("no")), b"\x03\x05\x02no")];
        for (response, golden) in responses {
            let mut out = Vec::new();
            encode_response(&response, &mut out);
            assert_eq!(out, golden);
            let read = decode_response(out.into()).expect("an answer");
            assert_eq!(read.map_err(|status| status.code()), response.map_err(|status| status.code()));
        }
        assert!(decode_response(Bytes::from_static(b"\x02\x02no")).expect("a refusal").is_err());
    }
}

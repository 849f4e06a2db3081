//! Remote calls ([`Request`]) between members at the peer port. Most are methods of the client API, such as a
//! membership change that only the leader makes, or the hash of a member's data.
//!
//! Members already trust each other on that port, whatever credentials the client port requires. A connection that
//! starts with a call carries only calls: each request is followed by its response.

use std::time::Duration;

use base::codec::{put_bytes, put_varint};
use base::{ClusterId, DecodeError, Reader};
use bytes::{Bytes, BytesMut};
use prost::Message;
use tls::Socket;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status};

use crate::errors::Error;
use crate::peer::context::Shared;
use crate::peer::frame;
use crate::peer::preflight::{self, CHECK_FOUNDER, DESCRIBE};
use crate::peer::referral::{self, REFER};
use crate::peer::socket::{self, read_frame};
use crate::shared::certificates::Certificates;

/// The prefix of every request: "SINEWC" and the format version.
const MAGIC: &[u8; 7] = b"SINEWC\x01";
/// The call with which a node requests admission. It needs no cluster ID.
pub const ADMIT: &str = "/sinew.v1.Members/Admit";
/// The maximum number of received requests that wait to be served: a few from each member.
pub const INCOMING_CALLS_MAX: usize = 4 * placement::admin::NODES_MAX;
/// How long to wait for a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may stay idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The request of a call between members.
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
    /// Whether the sender presented a certificate, which the handshake has then verified.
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

/// A connection for calls to one member.
pub struct Connection {
    socket: Socket,
    input: BytesMut,
    cluster: ClusterId,
}

impl Connection {
    /// Connects at the first URL that works. If this fails, no request was sent.
    pub(crate) async fn open(
        certificates: &Certificates,
        cluster: ClusterId,
        urls: &[String],
        timeout: Duration,
    ) -> Result<Self, String> {
        let mut failed = String::from("the member has no peer URL");
        for url in urls {
            match tokio::time::timeout(timeout, socket::dial(certificates, url)).await {
                Ok(Ok(socket)) => return Ok(Self { socket, input: BytesMut::new(), cluster }),
                Ok(Err(error)) => failed = format!("{url}: {error}"),
                Err(_) => failed = format!("{url}: no connection within {timeout:?}"),
            }
        }
        Err(failed)
    }

    /// Sends a request and waits for the response. Without a response, the outcome is unknown.
    pub(crate) async fn call<M: Message, R: Message + Default>(
        &mut self,
        method: &str,
        message: &M,
    ) -> Result<R, Error> {
        let request =
            Request { cluster: self.cluster, method: method.to_owned(), message: message.encode_to_vec().into() };
        let mut out = Vec::new();
        frame::put(&mut out, |out| request.encode(out));
        let call = async {
            socket::send(&mut self.socket, &out).await?;
            read_frame(&mut self.socket, &mut self.input).await
        };
        let unknown = |why: String| Error::unknown(format!("etcdserver: request timed out: {why}"));
        let body = tokio::time::timeout(CALL_TIMEOUT, call).await;
        let body = body.map_err(|_| unknown(format!("no response within {CALL_TIMEOUT:?}")))?.map_err(unknown)?;
        let response = decode_response(body).map_err(|error| unknown(error.to_string()))?;
        R::decode(response.map_err(Error::from_other_member)?).map_err(|error| unknown(error.to_string()))
    }
}

/// Serves the calls of one connection, beginning with `first`; returns why the connection ended.
pub(crate) async fn serve(shared: &Shared, mut stream: Socket, mut input: BytesMut, first: Bytes) -> String {
    let (mut body, has_certificate) = (first, stream.shown().is_some());
    loop {
        let request = match Request::decode(body) {
            Ok(request) => request,
            Err(error) => return error.to_string(),
        };
        let response = match request.method.as_str() {
            DESCRIBE => Ok(preflight::describe(shared)),
            method if method != ADMIT && request.cluster != shared.member_list.cluster() => {
                Err(Status::failed_precondition("etcdserver: cluster ID mismatch"))
            }
            CHECK_FOUNDER => preflight::check_founder(shared, request.message),
            REFER => referral::receive(shared, request.message).await,
            _ => serve_call(&shared.incoming_calls, request, has_certificate).await,
        };
        let mut out = Vec::new();
        frame::put(&mut out, |out| encode_response(&response, out));
        if let Err(error) = socket::send(&mut stream, &out).await {
            return error;
        }
        match tokio::time::timeout(IDLE_TIMEOUT, read_frame(&mut stream, &mut input)).await {
            Ok(Ok(next)) => body = next,
            Ok(Err(ended)) => return ended,
            Err(_) => return String::from("the connection was idle for too long"),
        }
    }
}

async fn serve_call(
    incoming_calls: &mpsc::Sender<Incoming>,
    request: Request,
    has_certificate: bool,
) -> Result<Bytes, Status> {
    let (response, response_receiver) = oneshot::channel();
    let call = Incoming { method: request.method, message: request.message, has_certificate, response };
    // The request was not applied, so the error may invite a retry.
    incoming_calls.try_send(call).map_err(|_| Status::unavailable("etcdserver: too many requests"))?;
    response_receiver.await.unwrap_or_else(|_| Err(Error::unknown("etcdserver: server stopped").into()))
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

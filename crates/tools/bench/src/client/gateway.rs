//! Sends calls to etcd's JSON gateway over HTTP/1.1, with one keep-alive connection per client, as JSON clients do.
//!
//! Invariant: the rest of the benchmark sees only protobuf messages. The mapping is handwritten for the few fields that
//! the workloads use, because a generic one would cost the load generator as much time as it costs the server.

use std::sync::Arc;

use api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, LeaseGrantRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader,
};
use api::mvccpb::KeyValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{Call, CallError, Endpoint, FRAME_HEADER_BYTES, MESSAGE_CHARS_MAX, RESPONSE_BYTES_MAX};

/// One client's connection, which is opened by its first call and again after an error.
pub(super) struct Session {
    endpoints: Vec<Arc<Endpoint>>,
    /// The endpoint in use. It changes when it refuses a connection.
    current: usize,
    idle: Option<SendRequest<Full<Bytes>>>,
}

impl Session {
    pub(super) fn new(endpoints: &[Arc<Endpoint>], home: usize) -> Self {
        Self { endpoints: endpoints.to_vec(), current: home, idle: None }
    }

    /// Sends a framed request as JSON, and returns the response as protobuf.
    pub(super) async fn call(&mut self, call: Call, framed: &Bytes) -> Result<Bytes, CallError> {
        let lost = |error: &dyn std::error::Error| CallError::Lost(error.to_string());
        // If this call fails or times out, the connection is dropped with it, because a response may still arrive.
        let mut sender = self.connection().await?;
        let request = request(&self.endpoints[self.current], call, framed.slice(FRAME_HEADER_BYTES..));
        let response = sender.send_request(request).await.map_err(|error| lost(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| lost(&*error))?.to_bytes();
        self.idle = Some(sender);
        from_json(call, status, &body)
    }

    async fn connection(&mut self) -> Result<SendRequest<Full<Bytes>>, CallError> {
        if let Some(mut sender) = self.idle.take()
            && sender.ready().await.is_ok()
        {
            return Ok(sender);
        }
        let endpoint = &self.endpoints[self.current];
        open(endpoint).await.map_err(|reason| {
            self.current = (self.current + 1) % self.endpoints.len();
            CallError::Connect(format!("{}: {reason}", endpoint.address()))
        })
    }
}

async fn open(endpoint: &Endpoint) -> Result<SendRequest<Full<Bytes>>, String> {
    let socket = endpoint.dial(b"http/1.1").await?;
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(|error| error.to_string())?;
    // The error that ends the connection also reaches the call that is using it.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn request(endpoint: &Endpoint, call: Call, message: Bytes) -> Request<Full<Bytes>> {
    let (path, body) = to_json(call, message);
    let mut request = Request::post(path).header(HOST, endpoint.authority.as_str());
    request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(token) = endpoint.token.get() {
        request = request.header(AUTHORIZATION, token);
    }
    for (key, value) in &endpoint.metadata {
        request = request.header(format!("grpc-metadata-{key}"), value);
    }
    request.body(Full::from(body)).expect("the address and the metadata were validated as arguments")
}

/// The path and the body of a request.
fn to_json(call: Call, message: Bytes) -> (&'static str, String) {
    fn decoded<M: Message + Default>(message: Bytes) -> M {
        M::decode(message).expect("the workload encoded this type for this call")
    }
    match call {
        Call::Put => {
            let put: PutRequest = decoded(message);
            let (key, value) = (STANDARD.encode(&put.key), STANDARD.encode(&put.value));
            let lease = if put.lease == 0 { String::new() } else { format!(r#","lease":"{}""#, put.lease) };
            ("/v3/kv/put", format!(r#"{{"key":"{key}","value":"{value}"{lease}}}"#))
        }
        Call::Range => {
            let range: RangeRequest = decoded(message);
            let (key, end) = (STANDARD.encode(&range.key), STANDARD.encode(&range.range_end));
            let end = if end.is_empty() { end } else { format!(r#","range_end":"{end}""#) };
            let serializable = if range.serializable { r#","serializable":true"# } else { "" };
            ("/v3/kv/range", format!(r#"{{"key":"{key}"{end}{serializable}}}"#))
        }
        Call::LeaseGrant => {
            let grant: LeaseGrantRequest = decoded(message);
            ("/v3/lease/grant", format!(r#"{{"ID":"{}","TTL":{}}}"#, grant.id, grant.ttl))
        }
        Call::Authenticate => {
            let user: AuthenticateRequest = decoded(message);
            ("/v3/auth/authenticate", json!({ "name": user.name, "password": user.password }).to_string())
        }
        Call::Txn | Call::Watch => unreachable!("a plan with --gateway has no workload that calls {call:?}"),
    }
}

/// The fields that are used, of any response.
#[derive(Deserialize)]
struct ResponseView<'a> {
    #[serde(borrow)]
    header: HeaderView<'a>,
    #[serde(default)]
    kvs: Vec<IgnoredAny>,
    #[serde(default)]
    token: String,
}

#[derive(Deserialize)]
struct HeaderView<'a> {
    revision: Option<&'a str>,
}

#[derive(Deserialize)]
struct ErrorView {
    code: u32,
    message: String,
}

fn from_json(call: Call, status: StatusCode, body: &[u8]) -> Result<Bytes, CallError> {
    if status != StatusCode::OK {
        return Err(match serde_json::from_slice(body) {
            Ok(ErrorView { code, message }) => {
                CallError::Status(code, message.chars().take(MESSAGE_CHARS_MAX).collect())
            }
            Err(_) => CallError::Gateway(format!("HTTP status {status}")),
        });
    }
    let view: ResponseView = serde_json::from_slice(body).map_err(|error| CallError::Gateway(error.to_string()))?;
    let revision = view.header.revision.map_or(Ok(0), str::parse);
    let revision = revision.map_err(|_| CallError::Gateway("the revision is not a number".to_owned()))?;
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    let encoded = match call {
        Call::Range => {
            let kvs = vec![KeyValue::default(); view.kvs.len()];
            RangeResponse { header, kvs, ..RangeResponse::default() }.encode_to_vec()
        }
        Call::Authenticate => AuthenticateResponse { header, token: view.token }.encode_to_vec(),
        // Only the header is read, and it is the first field of every response.
        Call::Put | Call::LeaseGrant | Call::Txn | Call::Watch => PutResponse { header, prev_kv: None }.encode_to_vec(),
    };
    Ok(encoded.into())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::framed;

    fn body(call: Call, message: &impl Message) -> String {
        to_json(call, message.encode_to_vec().into()).1
    }

    #[test]
    fn requests_have_only_the_fields_that_are_set() {
        let put = PutRequest { key: "a".into(), value: "b".into(), ..PutRequest::default() };
        assert_eq!(body(Call::Put, &put), r#"{"key":"YQ==","value":"Yg=="}"#);
        assert_eq!(body(Call::Put, &PutRequest { lease: 7, ..put }), r#"{"key":"YQ==","value":"Yg==","lease":"7"}"#);
        let get = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        assert_eq!(body(Call::Range, &get), r#"{"key":"YQ=="}"#);
        let range = RangeRequest { range_end: "b".into(), serializable: true, ..get };
        assert_eq!(body(Call::Range, &range), r#"{"key":"YQ==","range_end":"Yg==","serializable":true}"#);
    }

    #[test]
    fn only_a_response_of_the_gateway_counts_as_a_success() {
        let check = |status, body: &str| from_json(Call::Range, status, body.as_bytes());
        let found = check(StatusCode::OK, r#"{"header":{"revision":"9"},"kvs":[{"key":"YQ=="},{}]}"#).unwrap();
        let found = RangeResponse::decode(found).unwrap();
        assert_eq!((found.header.unwrap().revision, found.kvs.len()), (9, 2));
        let refused = check(StatusCode::FORBIDDEN, r#"{"error":"denied","code":7,"message":"denied"}"#);
        assert_eq!(refused, Err(CallError::Status(7, "denied".to_owned())));
        for (status, body) in [
            (StatusCode::NOT_FOUND, "404 page not found"),
            (StatusCode::OK, "{}"),
            (StatusCode::OK, r#"{"header":{"revision":"x"}}"#),
        ] {
            assert_matches!(check(status, body), Err(CallError::Gateway(_)), "{body}");
        }
    }

    #[tokio::test]
    async fn a_connection_is_kept_alive_and_replaced_when_it_breaks() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint: Endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        // Each connection gets two responses, and is closed after the third request.
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                for number in 0..3 {
                    while stream.read_u8().await.is_ok_and(|byte| byte != b'}') {}
                    if number < 2 {
                        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{\"header\":{}}";
                        stream.write_all(response).await.unwrap();
                    }
                }
            }
        });
        let mut session = Session::new(&[Arc::new(endpoint)], 0);
        let mut lost = Vec::new();
        for _ in 0..4 {
            let result = session.call(Call::Put, &framed(&PutRequest::default())).await;
            lost.push(result.err().map(|error| error.is_connection()));
        }
        assert_eq!(lost, [None, None, Some(true), None]);
    }
}

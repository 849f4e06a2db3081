//! A minimal gRPC client built directly on `h2`, so that the overhead of the load generator does not distort the
//! results.
//!
//! Invariant: a response is returned only if it arrived completely and its trailers have status 0. A [`Channel`] is one
//! TCP connection shared by several [`Caller`]s. The first caller to find it broken replaces it, using the next
//! endpoint that accepts a connection. With `--gateway`, each caller has a connection of its own: see [`gateway`].

mod gateway;
pub(crate) mod token;

use std::fmt;
use std::future::poll_fn;
use std::str::FromStr;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use connect::security::Security;
use connect::transport::{Address, dial};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Method, Request, StatusCode, Uri};
use prost::Message;
use tls::{Socket, Tls, UnixUrl};
use tokio::sync::Mutex;

use self::token::Token;

/// Bytes in front of every gRPC message: one for compression, four for the length.
pub(crate) const FRAME_HEADER_BYTES: usize = 5;
/// Largest response accepted, in bytes; above it the call fails.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Flow-control window of one stream, in bytes: most responses arrive without a round trip for more.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Flow-control window of one connection, in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// Largest HTTP/2 frame accepted, in bytes.
const HTTP_FRAME_BYTES_MAX: u32 = 1024 * 1024;
/// Requests up to this many bytes are handed to h2 in one piece; its queue is then bounded by clients times this.
const UNPACED_BYTES_MAX: usize = 16 * 1024;
/// Longest server message kept in an error, in characters.
const MESSAGE_CHARS_MAX: usize = 200;

const TOKEN: HeaderName = HeaderName::from_static("token");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The supported gRPC methods.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Call {
    /// `KV/Put`.
    Put,
    /// `KV/Range`.
    Range,
    /// `KV/Txn`.
    Txn,
    /// `Lease/LeaseGrant`.
    LeaseGrant,
    /// `Watch/Watch`, see [`Caller::open`].
    Watch,
    /// `Auth/Authenticate`.
    Authenticate,
}

const PATHS: [&str; 6] = [
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Auth/Authenticate",
];

/// Why a call failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CallError {
    /// No connection could be made.
    Connect(String),
    /// The connection broke; whether the server acted is unknown.
    Lost(String),
    /// The server refused: gRPC code and message.
    Status(u32, String),
    /// The response is not valid gRPC.
    Protocol(String),
    /// The response is not one that the JSON gateway sends.
    Gateway(String),
    /// The connection has reached the server's limit of concurrent streams, which is given.
    Full(usize),
    /// The call timed out; whether the server applied it is unknown.
    TimedOut,
}

impl CallError {
    /// True if the next call needs a new connection.
    pub(crate) fn is_connection(&self) -> bool {
        matches!(self, Self::Connect(_) | Self::Lost(_))
    }

    fn from_h2(error: &h2::Error) -> Self {
        // A reset concerns one stream only; everything else ends the connection.
        if error.is_reset() {
            let reason = error.reason().map_or_else(|| "unknown".to_owned(), |reason| format!("{reason:?}"));
            return Self::Protocol(format!("stream reset: {reason}"));
        }
        Self::Lost(error.to_string())
    }
}

/// These texts are the keys of `errors` in the JSON report, so they must not change.
impl fmt::Display for CallError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect(reason) => write!(out, "cannot connect: {reason}"),
            Self::Lost(reason) => write!(out, "connection lost: {reason}"),
            Self::Status(code, message) => write!(out, "{}: {message}", code_name(*code)),
            Self::Protocol(reason) => write!(out, "not a gRPC answer: {reason}"),
            Self::Gateway(reason) => write!(out, "not a response of the JSON gateway: {reason}"),
            Self::Full(max) => write!(
                out,
                "the server takes {max} calls at a time on one connection: give more --connections, and as many \
                 --clients"
            ),
            Self::TimedOut => write!(out, "no answer in time"),
        }
    }
}

/// Where a server listens, and the address of each method there.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// As the user wrote it.
    text: String,
    address: Address,
    authority: Authority,
    uris: [Uri; PATHS.len()],
    tls: Option<Arc<Tls>>,
    /// Sent with every request.
    pub(crate) token: Token,
    /// Also sent with every request.
    pub(crate) metadata: Vec<(HeaderName, HeaderValue)>,
    /// Whether calls go to the JSON gateway instead of gRPC.
    pub(crate) is_gateway: bool,
}

impl Endpoint {
    /// Where to connect.
    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    /// Opens a connection. With TLS, it offers `protocol` in the handshake.
    async fn dial(&self, protocol: &[u8]) -> Result<Socket, String> {
        dial(&self.address, self.tls.as_deref(), protocol).await.map_err(|error| error.to_string())
    }

    /// Enables TLS if the scheme or the flags require it.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured for this endpoint.
    pub(crate) fn with(self, security: &Security) -> Result<Self, String> {
        let target = security.target(&self.text).map_err(|reason| format!("'{}': {reason}", self.text))?;
        let uris = if target.tls.is_some() { uris(Scheme::HTTPS, &self.authority)? } else { self.uris };
        Ok(Self { uris, tls: target.tls, ..self })
    }
}

/// The address of each method.
fn uris(scheme: Scheme, authority: &Authority) -> Result<[Uri; PATHS.len()], String> {
    let uri = |path: &'static str| {
        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(scheme.clone());
        parts.authority = Some(authority.clone());
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        Uri::from_parts(parts).map_err(|error| format!("'{authority}' is not host:port: {error}"))
    };
    Ok([uri(PATHS[0])?, uri(PATHS[1])?, uri(PATHS[2])?, uri(PATHS[3])?, uri(PATHS[4])?, uri(PATHS[5])?])
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = match UnixUrl::parse(text).map_err(|problem| format!("'{text}' {problem}"))? {
            Some(url) => Address::Unix(url),
            None => {
                let address = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
                Address::Tcp(address.unwrap_or(text).trim_end_matches('/').to_owned())
            }
        };
        let authority = Authority::from_str(address.authority());
        let authority = authority.map_err(|error| format!("'{text}' is not host:port: {error}"))?;
        if let Address::Tcp(address) = &address
            && (authority.port_u16().is_none_or(|port| port == 0)
                || authority.host().is_empty()
                || address.contains('@'))
        {
            return Err(format!("'{text}' is not host:port, for example 127.0.0.1:2379"));
        }
        Ok(Self {
            text: text.to_owned(),
            uris: uris(Scheme::HTTP, &authority)?,
            address,
            authority,
            tls: None,
            token: Token::default(),
            metadata: Vec::new(),
            is_gateway: false,
        })
    }
}

/// A handle to a live connection. `generation` distinguishes it from its predecessors.
#[derive(Clone)]
struct Connection {
    generation: u64,
    sender: SendRequest<Bytes>,
    endpoint: Arc<Endpoint>,
}

/// One TCP connection to the service, which is re-established when it breaks.
pub(crate) struct Channel {
    endpoints: Vec<Arc<Endpoint>>,
    home: usize,
    state: Mutex<ChannelState>,
}

struct ChannelState {
    connection: Option<Connection>,
    generation: u64,
    /// The endpoint to try next: the one the channel started with, until that refuses.
    next: usize,
}

impl Channel {
    /// Connects to the endpoint at `home`, unless it is a gateway, to which each caller connects by itself.
    ///
    /// # Errors
    /// [`CallError::Connect`] if nothing speaks HTTP/2 there.
    pub(crate) async fn connect(endpoints: &[Arc<Endpoint>], home: usize) -> Result<Arc<Self>, CallError> {
        assert!(home < endpoints.len(), "endpoint {home} of {}", endpoints.len());
        let state = ChannelState { connection: None, generation: 0, next: home };
        let channel = Arc::new(Self { endpoints: endpoints.to_vec(), home, state: Mutex::new(state) });
        if !endpoints[home].is_gateway {
            channel.connection_after(0).await?;
        }
        Ok(channel)
    }

    /// Returns a connection newer than `generation`, opening one if no other caller has.
    async fn connection_after(&self, generation: u64) -> Result<Connection, CallError> {
        // Held while connecting, so that all callers of a broken connection wait for one replacement.
        let mut state = self.state.lock().await;
        if let Some(connection) = state.connection.as_ref().filter(|connection| connection.generation > generation) {
            return Ok(connection.clone());
        }
        state.connection = None;
        let endpoint = Arc::clone(&self.endpoints[state.next % self.endpoints.len()]);
        match open(&endpoint).await {
            Ok(sender) => {
                state.generation = state.generation.max(generation) + 1;
                let connection = Connection { generation: state.generation, sender, endpoint };
                state.connection = Some(connection.clone());
                Ok(connection)
            }
            Err(reason) => {
                state.next += 1;
                Err(CallError::Connect(format!("{}: {reason}", endpoint.address())))
            }
        }
    }
}

/// One client's view of a [`Channel`]: makes one call at a time.
pub(crate) struct Caller {
    channel: Arc<Channel>,
    connection: Option<Connection>,
    generation: u64,
    gateway: Option<gateway::Session>,
}

impl Caller {
    /// A caller on `channel`.
    pub(crate) fn new(channel: &Arc<Channel>) -> Self {
        let (endpoints, home) = (&channel.endpoints, channel.home);
        let gateway = endpoints[home].is_gateway.then(|| gateway::Session::new(endpoints, home));
        Self { channel: Arc::clone(channel), connection: None, generation: 0, gateway }
    }

    /// Sends one framed message and returns the message of the response.
    ///
    /// # Errors
    /// See [`CallError`]; after a connection error the next call uses a new connection.
    pub(crate) async fn call(&mut self, call: Call, framed: Bytes) -> Result<Bytes, CallError> {
        if let Some(gateway) = &mut self.gateway {
            return gateway.call(call, &framed).await;
        }
        let result = self.try_call(call, framed).await;
        if matches!(&result, Err(error) if error.is_connection()) {
            self.connection = None;
        }
        result
    }

    /// Sends one framed message on a stream that stays open, and returns the response stream. `others` is the number of
    /// streams that stay open on this connection; at the server's limit, this call would wait for them forever.
    ///
    /// # Errors
    /// See [`CallError`]; [`CallError::Full`] if no stream would be left for other calls.
    pub(crate) async fn open(&mut self, call: Call, framed: Bytes, others: usize) -> Result<Messages, CallError> {
        let streams_max = self.connection().await?.sender.current_max_send_streams();
        if others + 1 >= streams_max {
            return Err(CallError::Full(streams_max));
        }
        let (response, mut stream) = self.begin(call).await?;
        stream.send_data(framed, false).map_err(|error| CallError::from_h2(&error))?;
        let body = response_body(response).await?;
        Ok(Messages { body, _open: stream, received: BytesMut::new() })
    }

    async fn try_call(&mut self, call: Call, framed: Bytes) -> Result<Bytes, CallError> {
        let (response, stream) = self.begin(call).await?;
        send(stream, framed).await.map_err(|error| CallError::from_h2(&error))?;
        read_message(response_body(response).await?).await
    }

    async fn connection(&mut self) -> Result<&mut Connection, CallError> {
        if self.connection.is_none() {
            let connection = self.channel.connection_after(self.generation).await?;
            self.generation = connection.generation;
            self.connection = Some(connection);
        }
        Ok(self.connection.as_mut().expect("made above"))
    }

    async fn begin(&mut self, call: Call) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let connection = self.connection().await?;
        // Waits while the server's limit on concurrent streams is reached.
        poll_fn(|context| connection.sender.poll_ready(context)).await.map_err(|error| CallError::from_h2(&error))?;
        let mut request = request(connection.endpoint.uris[call as usize].clone());
        if let Some(token) = connection.endpoint.token.get() {
            request.headers_mut().insert(TOKEN, token);
        }
        request.headers_mut().extend(connection.endpoint.metadata.iter().cloned());
        connection.sender.send_request(request, false).map_err(|error| CallError::from_h2(&error))
    }
}

/// The messages of a stream. Dropped, it ends the stream.
pub(crate) struct Messages {
    body: RecvStream,
    /// Closing the sending half would end the stream on the server.
    _open: SendStream<Bytes>,
    received: BytesMut,
}

impl Messages {
    /// The next message.
    ///
    /// # Errors
    /// [`CallError`] when the stream is over, for whatever reason.
    pub(crate) async fn next(&mut self) -> Result<Bytes, CallError> {
        loop {
            if let Some(message) = first_message(&mut self.received)? {
                return Ok(message);
            }
            let Some(chunk) = self.body.data().await else {
                let trailers = self.body.trailers().await.map_err(|error| CallError::from_h2(&error))?;
                check_status(&trailers.unwrap_or_default())?;
                return Err(CallError::Protocol("the server ended the stream".to_owned()));
            };
            let chunk = chunk.map_err(|error| CallError::from_h2(&error))?;
            self.body.flow_control().release_capacity(chunk.len()).map_err(|error| CallError::from_h2(&error))?;
            self.received.extend_from_slice(&chunk);
        }
    }
}

/// Takes the first message off, without its frame header, if all of it is there.
fn first_message(received: &mut BytesMut) -> Result<Option<Bytes>, CallError> {
    let Some((header, rest)) = received.split_first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
    let [compressed, length @ ..] = *header;
    let length = u32::from_be_bytes(length) as usize;
    if compressed != 0 || length > RESPONSE_BYTES_MAX {
        return Err(CallError::Protocol(format!("a message of {length} bytes, compression {compressed}")));
    }
    if rest.len() < length {
        return Ok(None);
    }
    received.advance(FRAME_HEADER_BYTES);
    Ok(Some(received.split_to(length).freeze()))
}

async fn open(endpoint: &Endpoint) -> Result<SendRequest<Bytes>, String> {
    let socket = endpoint.dial(b"h2").await?;
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP_FRAME_BYTES_MAX)
        .enable_push(false)
        .handshake(tls::Coalesced::new(socket))
        .await
        .map_err(|error| error.to_string())?;
    // The error that ends the connection reaches every open stream, and so every caller; here it would be the second
    // report of the same thing.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn request(uri: Uri) -> Request<()> {
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    request
}

/// Sends the body, pacing a large one by flow control. If the server stops reading, the response gives the reason.
async fn send(mut stream: SendStream<Bytes>, mut framed: Bytes) -> Result<(), h2::Error> {
    if framed.len() <= UNPACED_BYTES_MAX {
        return stream.send_data(framed, true);
    }
    while framed.has_remaining() {
        stream.reserve_capacity(framed.len());
        match poll_fn(|context| stream.poll_capacity(context)).await {
            Some(Ok(0)) => {}
            Some(Ok(granted)) => {
                let piece = framed.split_to(granted.min(framed.len()));
                stream.send_data(piece, framed.is_empty())?;
            }
            Some(Err(error)) if error.is_io() || error.is_go_away() => return Err(error),
            Some(Err(_)) | None => return Ok(()),
        }
    }
    Ok(())
}

/// The body of a response, unless its headers report an error.
async fn response_body(response: ResponseFuture) -> Result<RecvStream, CallError> {
    let response = response.await.map_err(|error| CallError::from_h2(&error))?;
    let (head, body) = response.into_parts();
    if head.status != StatusCode::OK {
        return Err(CallError::Protocol(format!("HTTP status {}", head.status)));
    }
    // An early refusal comes as headers alone ("Trailers-Only" in the gRPC over HTTP/2 specification).
    if head.headers.contains_key(GRPC_STATUS) {
        check_status(&head.headers)?;
    }
    Ok(body)
}

async fn read_message(mut body: RecvStream) -> Result<Bytes, CallError> {
    let mut assembler = Assembler::default();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.map_err(|error| CallError::from_h2(&error))?;
        body.flow_control().release_capacity(chunk.len()).map_err(|error| CallError::from_h2(&error))?;
        assembler.push(chunk)?;
    }
    let trailers = body.trailers().await.map_err(|error| CallError::from_h2(&error))?;
    check_status(&trailers.ok_or_else(|| CallError::Protocol("no trailers".to_owned()))?)?;
    assembler.finish()
}

/// Reassembles the frames of one response; copies only if there are several.
#[derive(Default)]
struct Assembler {
    first: Bytes,
    all: BytesMut,
}

impl Assembler {
    fn push(&mut self, chunk: Bytes) -> Result<(), CallError> {
        if self.first.len() + self.all.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(CallError::Protocol(format!("an answer of more than {RESPONSE_BYTES_MAX} bytes")));
        }
        if self.first.is_empty() && self.all.is_empty() {
            self.first = chunk;
            return Ok(());
        }
        self.all.extend_from_slice(&std::mem::take(&mut self.first));
        self.all.extend_from_slice(&chunk);
        Ok(())
    }

    /// The message without its frame header.
    fn finish(self) -> Result<Bytes, CallError> {
        let mut framed = if self.all.is_empty() { self.first } else { self.all.freeze() };
        if framed.len() < FRAME_HEADER_BYTES {
            return Err(CallError::Protocol(format!("{} bytes where a message was due", framed.len())));
        }
        let (compressed, length) = (framed.get_u8(), framed.get_u32());
        if compressed != 0 {
            return Err(CallError::Protocol("a compressed message nobody asked for".to_owned()));
        }
        if usize::try_from(length).ok() != Some(framed.len()) {
            return Err(CallError::Protocol(format!("a message of {length} bytes in a body of {}", framed.len())));
        }
        Ok(framed)
    }
}

/// Ok if the gRPC status is 0.
fn check_status(trailers: &HeaderMap) -> Result<(), CallError> {
    let code = trailers.get(GRPC_STATUS).ok_or_else(|| CallError::Protocol("no grpc-status".to_owned()))?;
    if code == "0" {
        return Ok(());
    }
    let code = code.to_str().ok().and_then(|text| text.parse().ok());
    let code = code.ok_or_else(|| CallError::Protocol("grpc-status is not a number".to_owned()))?;
    let message = trailers.get(GRPC_MESSAGE).map_or_default(|text| percent_decoded(text.as_bytes()));
    Err(CallError::Status(code, message.chars().take(MESSAGE_CHARS_MAX).collect()))
}

/// Decodes the `%XX` escapes of a grpc-message, leaving invalid escapes unchanged.
fn percent_decoded(text: &[u8]) -> String {
    percent_encoding::percent_decode(text).decode_utf8_lossy().into_owned()
}

/// The name of a gRPC status code.
fn code_name(code: u32) -> String {
    match i32::try_from(code) {
        Ok(0) => "OK".to_owned(),
        Ok(known @ 1..=16) => format!("{:?}", tonic::Code::from_i32(known)),
        _ => format!("Code{code}"),
    }
}

/// Encodes a message with its gRPC frame header.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + length);
    bytes.push(0);
    bytes.extend_from_slice(&u32::try_from(length).expect("requests are bounded by the arguments").to_be_bytes());
    message.encode(&mut bytes).expect("a vector grows as needed");
    Bytes::from(bytes)
}

#[cfg(test)]
mod tests;

//! Serves a call over a WebSocket: the client's messages are the request body, and each JSON response is one text
//! message. `tungstenite` implements the protocol.
//!
//! Invariant: the call ends when the WebSocket is closed, and the WebSocket is closed when the call ends.

use std::io::ErrorKind;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt as _, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use member::request::ResponsePermit;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Join, WriteHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message, Utf8Bytes};
use tonic::Status;
use tonic::body::Body;
use tracing::debug;

use super::splitter::{self, Source};
use super::{Call, Dispatch, requests, status, text};
use crate::pieces::{Pieces, STALL_TIMEOUT};

/// The version of the protocol in RFC 6455.
const VERSION: &str = "13";
/// Browsers cannot set headers on a WebSocket, so they offer this subprotocol, and the token as a second one.
const BEARER: &str = "Bearer";
/// The read buffer of each WebSocket. Most are idle watches.
const READ_BUFFER_BYTES: usize = 4096;
/// How long the closing handshake may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<BufReader<Join<Source, WriteHalf<TokioIo<Upgraded>>>>>;

/// Whether a request asks for a WebSocket.
pub(super) fn is_requested<B>(request: &Request<B>) -> bool {
    let has = |name, word: &str| words(request.headers(), name).any(|found| found.eq_ignore_ascii_case(word));
    request.method() == Method::GET
        && request.version() == Version::HTTP_11
        && has(UPGRADE, "websocket")
        && has(CONNECTION, "upgrade")
}

/// Returns the response to the handshake, and serves the call once the connection is upgraded.
pub(super) fn accept(mut request: Request<Incoming>, call: Call, dispatch: impl Dispatch) -> Response<Body> {
    let is_supported = words(request.headers(), SEC_WEBSOCKET_VERSION).any(|version| version == VERSION);
    let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY).filter(|_| is_supported) else {
        let reason = "a WebSocket handshake needs Sec-WebSocket-Key and Sec-WebSocket-Version: 13\n";
        let mut response = text(StatusCode::BAD_REQUEST, reason);
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
        return response;
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()).parse().expect("base64 is a valid value"));

    let upgrade = hyper::upgrade::on(&mut request);
    let (mut head, _) = request.into_parts();
    let protocols: Vec<_> = words(&head.headers, SEC_WEBSOCKET_PROTOCOL).take(2).map(str::to_owned).collect();
    if protocols.first().is_some_and(|protocol| protocol == BEARER) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
        if let Some(token) = protocols.get(1) {
            head.headers.insert(AUTHORIZATION, token.parse().expect("a part of a header's value is a valid value"));
        }
    }
    tokio::spawn(async move {
        match upgrade.await {
            Ok(upgraded) => serve(upgraded, head, call, dispatch).await,
            Err(error) => debug!(%error, "client connection ended before its upgrade to a WebSocket"),
        }
    });
    response
}

/// The comma-separated elements of a header.
fn words(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

async fn serve(upgraded: Upgraded, head: Parts, call: Call, dispatch: impl Dispatch) {
    let bytes_max = call.request_bytes_max;
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max));
    let (source, sink) = tokio::io::split(TokioIo::new(upgraded));
    let source: Source = Box::new(source);
    let source = if call.route.receives_many { splitter::split(source, bytes_max) } else { source };
    let io = BufReader::with_capacity(2, tokio::io::join(source, sink));
    let mut socket = Socket::from_raw_socket(io, Role::Server, Some(config)).await;
    let (code, last) = match run_call(&mut socket, head, call, dispatch).await {
        Ok(refusal) => (CloseCode::Normal, refusal.as_ref().map(status::line)),
        Err(Error::Capacity(_)) => (CloseCode::Size, Some(status::line(&requests::too_large(bytes_max)))),
        Err(error) => return debug!(%error, "WebSocket ended"),
    };
    match tokio::time::timeout(CLOSE_TIMEOUT, close(&mut socket, code, last)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%error, "WebSocket ended while it was being closed"),
        Err(_) => debug!("the client did not complete the closing handshake of a WebSocket"),
    }
}

/// Returns the refusal of a call for whose request there is no memory.
async fn run_call(
    socket: &mut Socket,
    head: Parts,
    call: Call,
    dispatch: impl Dispatch,
) -> Result<Option<Status>, Error> {
    // The size of a message is known only when it has been read. An idle WebSocket must not hold that much memory.
    let bytes = if is_small_message(socket.get_mut().fill_buf().await?) { 0 } else { usize::MAX };
    let connection = dispatch.connection();
    let permit = match call.reserve(bytes, &connection).await {
        Ok(permit) => permit,
        Err(error) => return Ok(Some(error.into())),
    };
    let (sender, receiver) = mpsc::channel(1);
    // A WebSocket cannot be half closed, so the first message is the whole body of a method with one request. A method
    // with many requests and one response reads up to an empty message.
    let (receives_many, sends_many) = (call.route.receives_many, call.route.sends_many);
    let is_request = move |data: &Bytes| std::future::ready(!receives_many || sends_many || !data.is_empty());
    let input = ReceiverStream::new(receiver).take(if receives_many { usize::MAX } else { 1 }).take_while(is_request);
    // The input is dropped once the request is decoded, so a call that waits, such as a lock, holds no permit.
    let input = input.map(move |data| {
        let _held = &permit;
        Ok(data)
    });
    let texts =
        stream::once(call.run(head, input.boxed(), None, dispatch)).flat_map(|reply| reply.into_texts()).boxed();
    relay(socket, sender, texts).await.map(|()| None)
}

/// Whether these bytes begin an unfragmented text or binary message below 64 KiB (RFC 6455, section 5.2).
const fn is_small_message(start: &[u8]) -> bool {
    matches!(start, [0x81 | 0x82, 0x80..=0xfe, ..])
}

/// Passes messages in both directions, until the call ends or the client closes the WebSocket.
async fn relay(
    socket: &mut Socket,
    requests: mpsc::Sender<Bytes>,
    mut texts: BoxStream<'static, (Bytes, ResponsePermit)>,
) -> Result<(), Error> {
    // A message that the call has not accepted yet. Meanwhile no other is read.
    let mut pending = None;
    loop {
        tokio::select! {
            json = texts.next() => match json {
                Some((json, permit)) => send_text(socket, json, &permit).await?,
                None => return Ok(()),
            },
            // If the call reads no more requests, the message is discarded.
            permit = requests.reserve(), if pending.is_some() => {
                if let (Some(data), Ok(permit)) = (pending.take(), permit) {
                    permit.send(data);
                }
            }
            message = socket.next(), if pending.is_none() => match message.transpose()? {
                Some(message @ (Message::Text(_) | Message::Binary(_))) => pending = Some(message.into_data()),
                // Waiting for the pong to be written bounds the buffer of a client that does not read.
                Some(Message::Ping(_)) => socket.flush().await?,
                Some(Message::Pong(_) | Message::Frame(_)) => {}
                Some(Message::Close(_)) | None => return Ok(()),
            },
        }
    }
}

/// Sends one text message, in fragments if it is large. Fails if the client has stopped reading it, and another
/// connection waits for its memory.
async fn send_text(socket: &mut Socket, json: Bytes, permit: &ResponsePermit) -> Result<(), Error> {
    let (mut kind, mut rest) = (Data::Text, Pieces::cut(json).await);
    while let Some(fragment) = rest.next(permit, 0) {
        let frame = Frame::message(fragment, OpCode::Data(kind), rest.is_empty());
        let mut sending = pin!(socket.send(Message::Frame(frame)));
        loop {
            match tokio::time::timeout(STALL_TIMEOUT, sending.as_mut()).await {
                Ok(sent) => break sent?,
                Err(_) if permit.is_needed_elsewhere() => return Err(Error::Io(ErrorKind::TimedOut.into())),
                Err(_) => {}
            }
        }
        kind = Data::Continue;
    }
    Ok(())
}

/// Sends a `last` line, and completes the closing handshake, so that the client receives everything that was sent.
async fn close(socket: &mut Socket, code: CloseCode, last: Option<Bytes>) -> Result<(), Error> {
    if let Some(line) = last {
        send_text(socket, line.slice(..line.len() - 1), &ResponsePermit::default()).await?;
    }
    match socket.close(Some(CloseFrame { code, reason: Utf8Bytes::default() })).await {
        // If the client has begun the handshake, the library refuses to begin another, and replies on the next read.
        Ok(()) | Err(Error::Protocol(_)) => {}
        Err(error) => return Err(error),
    }
    while socket.next().await.transpose()?.is_some() {}
    // The library does not flush its reply, and the connection buffers small writes.
    Ok(socket.get_mut().shutdown().await?)
}

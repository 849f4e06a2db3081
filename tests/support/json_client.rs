//! Clients of the JSON gateway for tests. The HTTP/1.1 client is written by hand, so that tests see each chunk and
//! control the connection.

use std::collections::BTreeMap;

use base64::Engine as _;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

pub(crate) fn base64(bytes: impl AsRef<[u8]>) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// A response, without its body if that is chunked.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// By name in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Reply {
    /// The body of a successful response.
    #[track_caller]
    pub(crate) fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        assert_eq!(self.headers["content-type"], "application/json");
        serde_json::from_str(&self.body).expect("JSON")
    }

    /// Asserts that the response is an error in etcd's form, whose message contains `part`.
    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, code: u64, part: &str) {
        let error: Value = serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("not JSON: {self:?}"));
        assert_eq!((self.status, error["code"].as_u64()), (status, Some(code)), "{error}");
        assert_eq!(error["error"], error["message"]);
        assert!(error["message"].as_str().is_some_and(|message| message.contains(part)), "{error}");
    }
}

/// One HTTP/1.1 connection.
pub(crate) struct Http<S = TcpStream>(BufReader<S>);

impl Http {
    pub(crate) async fn connect(endpoint: &str) -> Self {
        let stream = TcpStream::connect(endpoint).await.expect("a connection");
        stream.set_nodelay(true).expect("an open socket");
        Self::over(stream)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http<S> {
    pub(crate) fn over(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Closes the sending side, as `nc -N` does.
    pub(crate) async fn finish_sending(&mut self) {
        self.0.shutdown().await.expect("an open connection");
    }

    pub(crate) async fn write(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.expect("written");
        self.0.flush().await.expect("flushed");
    }

    /// Sends a POST without a `Content-Type`. Each of `headers` is a whole line.
    pub(crate) async fn send(&mut self, path: &str, headers: &[&str], body: impl ToString) {
        let (headers, body) = (headers.iter().map(|line| format!("{line}\r\n")).collect::<String>(), body.to_string());
        let head = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {}", body.len());
        self.write(&format!("{head}\r\n\r\n{body}")).await;
    }

    pub(crate) async fn post(&mut self, path: &str, body: impl ToString) -> Reply {
        self.post_with(path, &[], body).await
    }

    pub(crate) async fn post_with(&mut self, path: &str, headers: &[&str], body: impl ToString) -> Reply {
        self.send(path, headers, body).await;
        self.reply().await
    }

    pub(crate) async fn reply(&mut self) -> Reply {
        let status = self.line().await.split(' ').nth(1).expect("a status line").parse().expect("a status");
        let mut headers = BTreeMap::new();
        while let Some((name, value)) = self.line().await.split_once(": ") {
            headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let length = headers.get("content-length").map_or(0, |length| length.parse().expect("a length"));
        Reply { status, headers, body: self.text(length).await }
    }

    /// The next chunk of the body, which must be one line of JSON; `None` at the end of the body.
    pub(crate) async fn chunk(&mut self) -> Option<Value> {
        let length = usize::from_str_radix(&self.line().await, 16).expect("the size of a chunk");
        let text = self.text(length).await;
        assert_eq!(self.line().await, "");
        (length > 0).then(|| {
            assert_eq!(text.find('\n'), Some(length - 1), "{text}");
            serde_json::from_str(&text).expect("one JSON value")
        })
    }

    /// The `result` in the next chunk.
    pub(crate) async fn result(&mut self) -> Value {
        let mut line = self.chunk().await.expect("a chunk");
        assert!(line["result"].is_object(), "{line}");
        line["result"].take()
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.expect("a line");
        line.strip_suffix("\r\n").expect("the connection is open").to_owned()
    }

    async fn text(&mut self, length: usize) -> String {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).await.expect("a whole body");
        String::from_utf8(bytes).expect("UTF-8")
    }
}

/// One WebSocket.
pub(crate) struct WebSocket(pub(crate) WebSocketStream<TcpStream>);

impl WebSocket {
    /// Sends the token, if any, as a browser does.
    pub(crate) async fn connect(endpoint: &str, path: &str, token: Option<&str>) -> Self {
        let mut request = ClientRequestBuilder::new(format!("ws://{endpoint}{path}").parse().expect("a URL"));
        if let Some(token) = token {
            request = request.with_sub_protocol("Bearer").with_sub_protocol(token);
        }
        let stream = TcpStream::connect(endpoint).await.expect("a connection");
        Self(tokio_tungstenite::client_async(request, stream).await.expect("a handshake").0)
    }

    pub(crate) async fn send(&mut self, message: impl ToString) {
        self.0.send(Message::text(message.to_string())).await.expect("sent");
    }

    /// The next message; `None` if the server begins the closing handshake.
    pub(crate) async fn receive(&mut self) -> Option<Value> {
        match self.0.next().await.expect("an open WebSocket").expect("a message") {
            Message::Text(text) if !text.contains('\n') => Some(serde_json::from_str(&text).expect("JSON")),
            Message::Close(_) => None,
            other => panic!("unexpected {other:?}"),
        }
    }
}

//! Calls over plain HTTP/2, for clients that read their responses slowly or not at all.

use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use prost::Message;
use tokio::net::TcpSocket;

use crate::support::scenario::TIMEOUT;

/// A connection whose responses arrive only as far as their windows allow.
pub(crate) async fn connect(from_host: u8, port: u16) -> SendRequest<Bytes> {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, from_host], 0).into()).expect("a loopback address");
    let stream = socket.connect(([127, 0, 0, 1], port).into()).await.expect("a connection");
    stream.set_nodelay(true).expect("a socket option");
    // With a large window for the connection, the node begins to send every response.
    let handshake = h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(stream);
    let (sender, connection) = handshake.await.expect("HTTP/2");
    tokio::spawn(connection);
    sender
}

/// Calls a method of the KV service. Returns the headers of the response, and its body unread.
pub(crate) async fn request(sender: SendRequest<Bytes>, method: &str, range: RangeRequest) -> Response<RecvStream> {
    let (response, mut body) = open(sender, &format!("KV/{method}")).await;
    body.send_data(framed(&range), true).expect("sent");
    tokio::time::timeout(TIMEOUT, response).await.expect("a response in time").expect("a response")
}

/// A message with its gRPC prefix.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).expect("less than 4 GiB");
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat().into()
}

/// Discards the messages of a response, and returns its status.
pub(crate) async fn status(response: ResponseFuture) -> tonic::Status {
    let (head, mut body) = response.await.expect("a response").into_parts();
    read(&mut body, usize::MAX).await.expect("a body");
    tonic::Status::from_header_map(&body.trailers().await.expect("trailers").unwrap_or(head.headers)).expect("a status")
}

/// Sends the headers of a call to one of etcd's services.
pub(crate) async fn open(sender: SendRequest<Bytes>, method: &str) -> (ResponseFuture, SendStream<Bytes>) {
    let uri = format!("http://localhost/etcdserverpb.{method}");
    let request = Request::post(uri).header("content-type", "application/grpc").header("te", "trailers");
    let mut sender = sender.ready().await.expect("capacity for a stream");
    sender.send_request(request.body(()).expect("a request"), false).expect("sent")
}

/// Reads at least `bytes_min` of a body, or up to its end. Returns the number of bytes.
pub(crate) async fn read(body: &mut RecvStream, bytes_min: usize) -> Result<usize, h2::Error> {
    let mut bytes = 0;
    while bytes < bytes_min
        && let Some(data) = body.data().await.transpose()?
    {
        body.flow_control().release_capacity(data.len())?;
        bytes += data.len();
    }
    Ok(bytes)
}

/// The bytes of a response's body, or the error that ends it.
pub(crate) async fn body_bytes(response: Response<RecvStream>) -> Result<usize, h2::Error> {
    read(&mut response.into_body(), usize::MAX).await
}

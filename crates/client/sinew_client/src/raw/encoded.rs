//! Unary calls with encoded messages.
//!
//! The generated clients instantiate tonic's call path once per method in every crate that calls them, which dominated
//! the build time of the tools. Here only encoding and decoding are generic, and the rest is compiled once.

use std::pin::Pin;

use api::methods::UnaryRequest;
use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// gRPC's usual limit on the size of a response, for methods that return no stored data.
pub const RECEIVE_BYTES_DEFAULT: usize = 4 * 1024 * 1024;

/// A future that is compiled in this crate. That of an `async fn` is compiled again in every crate that awaits it.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Sends `request` once, and accepts a response of up to `receive_bytes_max` bytes.
pub async fn unary<M: UnaryRequest>(
    channel: Channel,
    request: Request<M>,
    receive_bytes_max: usize,
) -> Result<Response<M::Response>, Status> {
    let request = request.map(|message| message.encode_to_vec().into());
    let (metadata, message, extensions) = send(channel, M::PATH, request, receive_bytes_max).await?.into_parts();
    Ok(Response::from_parts(metadata, decode(message)?, extensions))
}

/// Sends an encoded request once.
pub(super) fn send(
    channel: Channel,
    path: &'static str,
    request: Request<Bytes>,
    receive_bytes_max: usize,
) -> Boxed<'static, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(receive_bytes_max);
        grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        grpc.unary(request, PathAndQuery::from_static(path), Verbatim).await
    })
}

/// Decodes a response. A malformed one is an `Internal` error, as gRPC specifies.
pub(super) fn decode<R: Message + Default>(message: Bytes) -> Result<R, Status> {
    R::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// The codec that passes bytes through unchanged.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

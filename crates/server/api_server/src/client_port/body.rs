//! The bodies of a client's request and of its response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::Status;

use crate::client_port::unary::UnaryBody;

/// The body of a request. An enum, so that the services are compiled for one type and gRPC needs no box.
pub enum RequestBody {
    /// The bytes that the client sends.
    Direct(Incoming),
    /// The messages that the gateway has converted.
    Json(tonic::body::Body),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match &mut *self {
            Self::Direct(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            Self::Json(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Direct(body) => body.is_end_stream(),
            Self::Json(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Direct(body) => body.size_hint(),
            Self::Json(body) => body.size_hint(),
        }
    }
}

/// The body of a response.
pub enum ResponseBody {
    /// The single message of a unary call.
    Unary(UnaryBody),
    /// Any other body, such as a stream.
    Other(tonic::body::Body),
}

/// An empty body: the status is in the headers.
impl Default for ResponseBody {
    fn default() -> Self {
        Self::Unary(UnaryBody::default())
    }
}

impl From<tonic::body::Body> for ResponseBody {
    fn from(body: tonic::body::Body) -> Self {
        Self::Other(body)
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Unary(body) => Pin::new(body).poll_frame(context),
            Self::Other(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Unary(body) => body.is_end_stream(),
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Unary(body) => body.size_hint(),
            Self::Other(body) => body.size_hint(),
        }
    }
}

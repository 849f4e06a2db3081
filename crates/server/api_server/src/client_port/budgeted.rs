//! Applies the [memory budget for requests](request_permit) to the calls that tonic decodes, which include all streams
//! of requests.
//!
//! Invariant: a large message is passed on only under a permit, which is released when the next one is requested. A
//! stream that is idle between messages holds none.

use bytes::Bytes;
use futures_util::stream;
use http_body::Body;
use http_body_util::{BodyExt as _, StreamBody};
use member::request::request_permit;
use member::shared::requester::Requester;
use tonic::Status;

use crate::client_port::messages::Messages;

/// Wraps the body of a request of the current task. A longer message than `bytes_max` reserves only that much, so that
/// it is refused for its size without delay.
pub fn request<B>(body: B, bytes_max: usize) -> tonic::body::Body
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let body = tonic::body::Body::new(body);
    let start = (body, Messages::default(), None, Requester::current());
    let frames = stream::try_unfold(start, move |(mut body, mut messages, mut permit, requester)| async move {
        permit.take_if(|_| messages.incomplete().is_none());
        let Some(frame) = body.frame().await.transpose()? else { return Ok(None) };
        let has_begun = frame.data_ref().is_some_and(|data| messages.find(data).begun > 0);
        if let Some(length) = messages.incomplete().filter(|_| has_begun) {
            drop(permit);
            permit = requester.clone().scope(request_permit(length.min(bytes_max))).await?;
        }
        Ok::<_, Status>(Some((frame, (body, messages, permit, requester))))
    });
    tonic::body::Body::new(StreamBody::new(frames))
}

//! Encodes the pairs of a large list while it is read, so that its rows are freed one batch after the other.
//!
//! Invariant: Protobuf messages can be concatenated. So the encoded fields and the rest of the response together have
//! the bytes of the whole response.

use api::etcdserverpb as pb;
use bytes::Bytes;
use mvcc::{KeyValue, PairSink, RangeResult};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Response;

use crate::convert;

/// The first fields of a message. In the extensions of a response, the client port sends them before the others.
#[derive(Clone, Default)]
pub struct EncodedFields(pub Vec<Bytes>);

impl EncodedFields {
    /// Their size.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    /// The response that has these pairs, followed by those of `rest`.
    pub fn into_range(mut self, header: Option<pb::ResponseHeader>, rest: RangeResult) -> Response<pb::RangeResponse> {
        if self.0.is_empty() {
            return Response::new(convert::range_response(header, rest));
        }
        self.0.insert(0, pb::RangeResponse { header, ..Default::default() }.encode_to_vec().into());
        let mut response = Response::new(convert::range_response(None, rest));
        response.extensions_mut().insert(self);
        response
    }
}

/// The sink of one read.
#[derive(Default)]
pub struct PairEncoder(Mutex<EncodedFields>);

impl PairEncoder {
    /// The pairs that it has received.
    pub fn finish(self) -> EncodedFields {
        self.0.into_inner()
    }
}

impl PairSink for PairEncoder {
    fn clear(&self) {
        self.0.lock().0.clear();
    }

    fn append(&self, kvs: Vec<KeyValue>) {
        let pairs = convert::range_response(None, RangeResult { kvs, ..RangeResult::default() });
        self.0.lock().0.push(pairs.encode_to_vec().into());
    }
}

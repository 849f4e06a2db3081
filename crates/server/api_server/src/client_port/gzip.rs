//! Messages compressed with gzip. A client that compresses its requests gets compressed responses, as from etcd.
//!
//! Invariant: a message is never decompressed beyond the size limit, whatever its compression ratio.

use std::io::{Read as _, Write as _};

use bytes::{BufMut as _, Bytes};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::client_port::unary::PREFIX_BYTES;

/// Metadata that names the compression of a call's messages, or of its response's.
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPTED: &str = "grpc-accept-encoding";
const GZIP: &str = "gzip";
/// A response up to this size is compressed on the client thread; a larger one on a blocking thread, so that it does
/// not delay other clients.
const INLINE_BYTES: usize = 64 * 1024;

/// Whether a client compresses its messages with gzip. Other encodings are refused, with grpc-go's error message.
pub fn is_used(headers: &HeaderMap) -> Result<bool, Status> {
    match headers.get(&ENCODING) {
        None => Ok(false),
        Some(encoding) if encoding == "identity" => Ok(false),
        Some(encoding) if encoding == GZIP => Ok(true),
        Some(encoding) => {
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
            let mut status = Status::unimplemented(text);
            status.metadata_mut().insert(ACCEPTED, MetadataValue::from_static(GZIP));
            Err(status)
        }
    }
}

/// Whether a client accepts gzip-compressed responses.
pub fn is_accepted(headers: &HeaderMap) -> bool {
    let accepted = headers.get(ACCEPTED).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.split(',').any(|encoding| encoding.trim() == GZIP))
}

/// Decompresses a message to at most `bytes_max` bytes.
pub(crate) fn unpack(packed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let one_more = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    GzDecoder::new(packed)
        .take(one_more)
        .read_to_end(&mut message)
        .map_err(|error| Status::internal(format!("grpc: failed to decompress the received message: {error}")))?;
    if message.len() > bytes_max {
        let text = format!("grpc: received message after decompression larger than max {bytes_max}");
        return Err(Status::resource_exhausted(text));
    }
    Ok(message.into())
}

/// Compresses a message that is ready to be sent, and marks it as compressed.
pub(crate) async fn pack(framed: Bytes) -> Bytes {
    if framed.len() <= INLINE_BYTES {
        return packed(&framed);
    }
    let large = framed.clone();
    // Fails only while the node stops. Then the message is sent uncompressed: it may report a write that was applied.
    tokio::task::spawn_blocking(move || packed(&large)).await.unwrap_or(framed)
}

pub(crate) fn packed(framed: &[u8]) -> Bytes {
    let mut prefixed = vec![0; PREFIX_BYTES];
    // The fastest level saves most of the bytes already.
    let mut encoder = GzEncoder::new(&mut prefixed, Compression::fast());
    let done = encoder.write_all(&framed[PREFIX_BYTES..]).and_then(|()| encoder.try_finish());
    done.expect("writing to a Vec cannot fail");
    drop(encoder);
    let length = u32::try_from(prefixed.len() - PREFIX_BYTES);
    // A message that was at the limit and did not shrink is sent uncompressed.
    let Ok(length) = length else { return Bytes::copy_from_slice(framed) };
    let mut prefix = &mut prefixed[..PREFIX_BYTES];
    prefix.put_u8(1);
    prefix.put_u32(length);
    prefixed.into()
}

/// Marks a request as one that neither uses nor accepts compression.
pub fn unmark(headers: &mut HeaderMap) {
    headers.remove(&ENCODING);
    headers.remove(ACCEPTED);
}

/// Marks a response as compressed.
pub(crate) fn mark(headers: &mut HeaderMap) {
    headers.insert(&ENCODING, HeaderValue::from_static(GZIP));
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn headers(name: &'static str, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))])
    }

    #[test]
    fn only_gzip_and_identity_encodings_are_accepted() {
        assert!(is_used(&HeaderMap::new()).is_ok_and(|used| !used));
        assert!(is_used(&headers("grpc-encoding", "identity")).is_ok_and(|used| !used));
        assert!(is_used(&headers("grpc-encoding", "gzip")).is_ok_and(|used| used));
        let refused = is_used(&headers("grpc-encoding", "snappy")).expect_err("not known");
        assert_eq!(refused.code(), Code::Unimplemented);
        assert_eq!(refused.message(), "grpc: Decompressor is not installed for grpc-encoding \"snappy\"");
        assert!(is_accepted(&headers(ACCEPTED, "identity, deflate, gzip")));
        assert!(!is_accepted(&headers(ACCEPTED, "identity,gzipped")) && !is_accepted(&HeaderMap::new()));
    }

    #[tokio::test]
    async fn compressed_messages_are_decompressed_up_to_the_limit() {
        for bytes in [0, 1, 100, INLINE_BYTES, 10 * INLINE_BYTES] {
            let framed = Bytes::from(vec![7; PREFIX_BYTES + bytes]);
            let packed = pack(framed.clone()).await;
            let (prefix, rest) = packed.split_at(PREFIX_BYTES);
            assert_eq!((prefix[0], &prefix[1..]), (1, &(rest.len() as u32).to_be_bytes()[..]));
            assert_eq!(unpack(rest, bytes).expect("it fits"), framed[PREFIX_BYTES..]);
            if bytes > 0 {
                assert_eq!(unpack(rest, bytes - 1).expect_err("too long").code(), Code::ResourceExhausted);
            }
            assert_eq!(unpack(&rest[..rest.len() / 2], bytes).expect_err("cut").code(), Code::Internal);
        }
    }
}

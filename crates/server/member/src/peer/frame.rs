//! Framing of peer messages: `length u32 | crc32c u32 | body`, little-endian. The checksum covers the length and the
//! body. See docs/formats/peer.md.

use base::limits;
use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

/// Bytes before the body.
pub(crate) const HEADER_BYTES: usize = 8;
/// A smaller body is copied out of the read buffer. Caches count only the length of a log entry, so a slice of a few
/// bytes in a rarely written log would keep the whole buffer alive, with the traffic of all other groups.
const SHARED_BYTES_MIN: usize = 16 * 1024;

/// A malformed frame.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum FrameError {
    #[error("frame of {0} bytes exceeds the limit of {max}", max = limits::PEER_FRAME_BYTES_MAX)]
    TooLong(usize),
    #[error("checksum mismatch in a frame of {0} bytes")]
    Checksum(usize),
}

/// Appends one frame whose body `write` appends to the buffer.
pub(crate) fn put(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    write(out);
    let length = out.len() - start - HEADER_BYTES;
    assert!(length <= limits::PEER_FRAME_BYTES_MAX, "a message of {length} bytes exceeds the frame size limit");
    let length_bytes = (length as u32).to_le_bytes();
    let crc = crc32c::crc32c_append(crc32c::crc32c(&length_bytes), &out[start + HEADER_BYTES..]);
    out[start..start + 4].copy_from_slice(&length_bytes);
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Removes the next frame from `input`. Returns `None` if it is incomplete.
pub(crate) fn take(input: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    let Some(header) = input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let length_bytes = [header[0], header[1], header[2], header[3]];
    let length = u32::from_le_bytes(length_bytes) as usize;
    let crc = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    if length > limits::PEER_FRAME_BYTES_MAX {
        return Err(FrameError::TooLong(length));
    }
    if input.len() < HEADER_BYTES + length {
        input.reserve(HEADER_BYTES + length - input.len());
        return Ok(None);
    }
    input.advance(HEADER_BYTES);
    let body = take_body(input, length);
    if crc32c::crc32c_append(crc32c::crc32c(&length_bytes), &body) != crc {
        return Err(FrameError::Checksum(length));
    }
    Ok(Some(body))
}

/// How many more bytes the incomplete frame in `input` needs, or its header if that is incomplete.
pub(crate) fn missing_bytes(input: &[u8]) -> usize {
    let length = match input.first_chunk::<HEADER_BYTES>() {
        Some(&[a, b, c, d, ..]) => u32::from_le_bytes([a, b, c, d]) as usize,
        None => 0,
    };
    (HEADER_BYTES + length).saturating_sub(input.len())
}

fn take_body(input: &mut BytesMut, length: usize) -> Bytes {
    if length >= SHARED_BYTES_MIN {
        return input.split_to(length).freeze();
    }
    let body = Bytes::copy_from_slice(&input[..length]);
    input.advance(length);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, |out| out.extend_from_slice(body));
        out
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(framed(b"hi"), [2, 0, 0, 0, 0x59, 0x72, 0x5a, 0x88, b'h', b'i']);
    }

    #[test]
    fn frames_come_out_whole_however_the_bytes_arrive() {
        let stream = [framed(b"first"), framed(b""), framed(&[7; 5000])].concat();
        let mut input = BytesMut::new();
        let mut bodies = Vec::new();
        for byte in stream {
            input.extend_from_slice(&[byte]);
            while let Some(body) = take(&mut input).unwrap() {
                bodies.push(body);
            }
        }
        assert_eq!(bodies, [&b"first"[..], b"", &[7; 5000]]);
    }

    #[test]
    fn only_a_large_body_keeps_the_read_buffer_alive() {
        for (length, is_shared) in [(1, false), (SHARED_BYTES_MIN - 1, false), (SHARED_BYTES_MIN, true)] {
            let stream = [framed(&vec![7; length]), framed(b"next")].concat();
            let mut input = BytesMut::from(&stream[..]);
            let buffer = input.as_ptr_range();
            let body = take(&mut input).unwrap().unwrap();
            assert_eq!(body, vec![7; length]);
            assert_eq!(buffer.contains(&body.as_ptr()), is_shared, "{length} bytes");
            assert_eq!(take(&mut input), Ok(Some("next".into())));
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let good = framed(b"body");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let taken = take(&mut BytesMut::from(&bad[..]));
            assert!(!matches!(taken, Ok(Some(_))), "bit {bit} went unnoticed");
        }
    }

    #[test]
    fn an_absurd_length_is_refused_before_anything_is_allocated() {
        let mut input = BytesMut::from(&[0xff; HEADER_BYTES][..]);
        assert_eq!(take(&mut input), Err(FrameError::TooLong(u32::MAX as usize)));
    }
}

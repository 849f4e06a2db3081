//! The records in the bodies of a stream: calls in one direction, and replies in the other (docs/formats/peer.md).
//!
//! Invariant: a record is used only if its checksum matches. The checksum covers the stream's ID and the position of
//! the call, so damage cannot deliver a reply to another call.

use bytes::{Bytes, BytesMut};
use procedures::remote::{CALL_BYTES_MAX, Call, HolderError, REPLY_BYTES_MAX, Reply};
use thiserror::Error;

/// The maximum number of calls on one stream.
pub(super) const CALLS_MAX: u8 = 64;

/// The length and the position.
const HEADER_BYTES: usize = 5;
const CHECKSUM_BYTES: usize = 4;
/// Marks the position of [`Recipient::From`].
const AND_LATER: u8 = 0x80;

/// The calls that a reply is for, by their position on the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recipient {
    One(u8),
    /// The holder refuses this call and all later ones.
    From(u8),
}

/// A body cannot be read any further.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("a record has a wrong length, position or checksum")]
pub(super) struct Damaged;

/// The reply to a call that never reaches a handler.
pub(super) const fn refusal(error: HolderError) -> Reply {
    Reply { leaders: Vec::new(), result: Err(error) }
}

pub(super) fn put_call(out: &mut Vec<u8>, stream: u32, position: u8, call: &Call) {
    out.reserve(call.body.len() + 32);
    put(out, stream, position, |out| call.encode(out));
}

pub(super) fn put_reply(out: &mut Vec<u8>, stream: u32, recipient: Recipient, reply: &Reply) {
    let position = match recipient {
        Recipient::One(position) => position,
        Recipient::From(position) => position | AND_LATER,
    };
    out.reserve(reply.result.as_ref().map_or(0, Bytes::len) + 32 * (1 + reply.leaders.len()));
    put(out, stream, position, |out| reply.encode(out));
}

/// Removes the encoded call at position `expected` from the received bytes. Returns `None` if it is incomplete.
pub(super) fn take_call(input: &mut BytesMut, stream: u32, expected: u8) -> Result<Option<Bytes>, Damaged> {
    let Some((position, call)) = take(input, stream, CALL_BYTES_MAX)? else { return Ok(None) };
    if position != expected || position >= CALLS_MAX {
        return Err(Damaged);
    }
    Ok(Some(call))
}

/// Removes the next encoded reply from the received bytes. Returns `None` if it is incomplete.
pub(super) fn take_reply(input: &mut BytesMut, stream: u32) -> Result<Option<(Recipient, Bytes)>, Damaged> {
    let Some((position, reply)) = take(input, stream, REPLY_BYTES_MAX)? else { return Ok(None) };
    let recipient = position.checked_sub(AND_LATER).map_or(Recipient::One(position), Recipient::From);
    Ok(Some((recipient, reply)))
}

pub(super) fn put(out: &mut Vec<u8>, stream: u32, position: u8, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, position]);
    encode(out);
    // The receiver rejects a length that does not fit, like any other above its limit.
    let length = u32::try_from(out.len() - start - HEADER_BYTES).unwrap_or(u32::MAX).to_le_bytes();
    out[start..start + length.len()].copy_from_slice(&length);
    let checksum = checksum(&out[start..], stream);
    out.extend_from_slice(&checksum);
}

pub(super) fn take(input: &mut BytesMut, stream: u32, bytes_max: usize) -> Result<Option<(u8, Bytes)>, Damaged> {
    let Some(&[length @ .., position]) = input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        return Err(Damaged);
    }
    let end = HEADER_BYTES + length;
    let Some(stored) = input.get(end..end + CHECKSUM_BYTES) else { return Ok(None) };
    if stored != checksum(&input[..end], stream) {
        return Err(Damaged);
    }
    let total = end + CHECKSUM_BYTES;
    // An empty buffer must not keep the memory of a large record.
    let record = if input.len() == total { std::mem::take(input) } else { input.split_to(total) };
    Ok(Some((position, record.freeze().slice(HEADER_BYTES..end))))
}

fn checksum(bytes: &[u8], stream: u32) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(&stream.to_le_bytes()), bytes).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use base::GroupId;
    use procedures::remote::Service;

    use super::*;

    const STREAM: u32 = 3;
    const CALL: &[u8] = b"\x05\0\0\0\x02\x01\x01\x03\x01x\x08\xf7\x4c\x5e";
    const REPLY: &[u8] = b"\x04\0\0\0\x02\0\0\x01x\x95\x64\x23\xab";
    const REFUSAL: &[u8] = b"\x03\0\0\0\x82\0\x03\0\x43\x0c\x96\x7a";

    fn call() -> Call {
        Call { service: Service::Write, partitions: vec![GroupId(3)], body: "x".into() }
    }

    #[test]
    fn golden_bytes() {
        let reply = (Recipient::One(2), Reply { leaders: Vec::new(), result: Ok("x".into()) });
        let refusal = (Recipient::From(2), refusal(HolderError::Overloaded));
        let mut out = Vec::new();
        put_call(&mut out, STREAM, 2, &call());
        put_reply(&mut out, STREAM, reply.0, &reply.1);
        put_reply(&mut out, STREAM, refusal.0, &refusal.1);
        assert_eq!(out, [CALL, REPLY, REFUSAL].concat());
        let contents = |record: &'static [u8]| Bytes::from(&record[HEADER_BYTES..record.len() - CHECKSUM_BYTES]);
        let mut input = out[..].into();
        assert_eq!(take_call(&mut input, STREAM, 2), Ok(Some(contents(CALL))));
        assert_eq!(take_reply(&mut input, STREAM), Ok(Some((reply.0, contents(REPLY)))));
        assert_eq!(take_reply(&mut input, STREAM), Ok(Some((refusal.0, contents(REFUSAL)))));
        assert!(input.is_empty());
    }

    #[test]
    fn an_incomplete_record_waits_and_no_flipped_bit_is_accepted() {
        for end in 0..REPLY.len() {
            assert_eq!(take_reply(&mut REPLY[..end].into(), STREAM), Ok(None));
        }
        for bit in 0..REPLY.len() * 8 {
            let mut damaged = BytesMut::from(REPLY);
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(take_reply(&mut damaged, STREAM), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_call_is_accepted_only_at_its_position_in_its_stream() {
        assert_eq!(take_call(&mut CALL.into(), STREAM + 2, 2), Err(Damaged));
        assert_eq!(take_call(&mut CALL.into(), STREAM, 3), Err(Damaged));
        let mut out = Vec::new();
        put_call(&mut out, STREAM, CALLS_MAX, &call());
        assert_eq!(take_call(&mut out[..].into(), STREAM, CALLS_MAX), Err(Damaged));
    }

    #[test]
    fn damaged_input_is_decoded_or_rejected() {
        fuzz::Fuzz::new("call_records", env!("CARGO_MANIFEST_DIR")).seed(CALL).seed(REPLY).run(|input| {
            // Mutation alone hardly ever yields a matching checksum.
            let covered = &input[..input.len().saturating_sub(CHECKSUM_BYTES)];
            for input in [input, &[covered, &checksum(covered, STREAM)].concat()] {
                if let Ok(Some((position, contents))) = take(&mut input.into(), STREAM, CALL_BYTES_MAX) {
                    let mut out = Vec::new();
                    put(&mut out, STREAM, position, |out| out.extend_from_slice(&contents));
                    assert!(input.starts_with(&out));
                }
            }
        });
    }
}

//! Calls and replies, and their encoding (docs/formats/peer.md). Each [`Service`] defines the encoding of its bodies.
//!
//! Invariant: decoding never panics, and allocates in proportion to its input.

use base::codec::{list_up_to, put_bytes};
use base::limits::{ENTRY_BYTES_MAX, RESPONSE_BYTES_MAX};
use base::{Code, DecodeError, GroupId, Reader, Revision, codec};
use bytes::Bytes;
use mvcc::{Outcome, OutcomeResult, Reject};

use super::locator::Leader;

/// The size limit of an encoded call: the largest log entry, and the envelope.
pub const CALL_BYTES_MAX: usize = ENTRY_BYTES_MAX + 64 * 1024;
/// The size limit of an encoded reply: the pairs of the largest response, and as much again for their metadata.
pub const REPLY_BYTES_MAX: usize = 2 * RESPONSE_BYTES_MAX;
/// The most partitions that a call or a reply names.
const PARTITIONS_MAX: usize = 4096;
/// A longer error message is truncated.
const MESSAGE_BYTES_MAX: usize = 4096;

/// What a call requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    /// A write to one partition; see [`crate::procedure::serve_write`].
    Write,
    /// A read of one or more partitions.
    Read,
    /// The changes of partitions, for watches.
    Feed,
    /// Hashes and statistics of partitions.
    Inspect,
    /// The rows of partitions, for a backup.
    Snapshot,
    /// A repeatable step of a multi-step request; see [`crate::procedure::serve_query`].
    Procedure,
    /// A step of a split for one of its targets; see [`crate::split::serve`].
    Split,
}

impl Service {
    /// All services, in the order of their declaration.
    pub const ALL: [Self; 7] =
        [Self::Write, Self::Read, Self::Feed, Self::Inspect, Self::Snapshot, Self::Procedure, Self::Split];

    /// The name in metrics and traces.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Feed => "feed",
            Self::Inspect => "inspect",
            Self::Snapshot => "snapshot",
            Self::Procedure => "procedure",
            Self::Split => "split",
        }
    }

    /// Whether a call may be executed twice.
    pub(super) const fn is_repeatable(self) -> bool {
        match self {
            Self::Write => false,
            Self::Read | Self::Feed | Self::Inspect | Self::Snapshot | Self::Procedure | Self::Split => true,
        }
    }
}

/// A request to a holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// What is requested.
    pub service: Service,
    /// The partitions that the holder must have.
    pub partitions: Vec<GroupId>,
    /// The request, in the encoding of the service.
    pub body: Bytes,
}

/// A holder's response to a [`Call`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The leaders of the call's partitions, as far as the holder knows them.
    pub leaders: Vec<(GroupId, Leader)>,
    /// The response in the encoding of the service, or the error.
    pub result: Result<Bytes, HolderError>,
}

/// Why a holder did not serve a call. The strings are messages for the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HolderError {
    /// Not executed: the member has no usable replica of one of the partitions.
    NotHere,
    /// Not executed, for a reason that another holder may not have: no leader, a timeout or a shutdown.
    Unavailable(String),
    /// Not executed: too many requests are in flight.
    Overloaded,
    /// Not executed: rejected by a rule of the state machine.
    Rejected(Reject),
    /// Not executed: the request is malformed or too large.
    Invalid(String),
    /// The request or its response exceeds a limit.
    Exhausted(String),
    /// The holder's data is damaged or cannot be read.
    Fault(String),
    /// A bug, or a failure of a system facility.
    Internal(String),
    /// The call may have been executed, or may still be.
    Unknown(String),
}

codec!(struct Call { service, partitions: list_up_to::<PARTITIONS_MAX, _>, body });
codec!(struct Leader { node, ballot });
codec!(enum Service {
    1 => Write,
    2 => Read,
    3 => Feed,
    4 => Inspect,
    5 => Snapshot,
    6 => Procedure,
    7 => Split,
});

impl Call {
    /// Appends the encoded call.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.put(out);
    }

    /// Decodes a call.
    ///
    /// # Errors
    /// If the input is not exactly one call.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of call")
    }
}

impl Reply {
    /// Appends the encoded reply.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.leaders.put(out);
        let rejection;
        let (kind, detail): (u8, &[u8]) = match &self.result {
            Ok(body) => (0, body),
            Err(HolderError::NotHere) => (1, &[]),
            Err(HolderError::Unavailable(message)) => (2, truncated(message)),
            Err(HolderError::Overloaded) => (3, &[]),
            Err(HolderError::Rejected(reject)) => {
                rejection = Outcome { revision: Revision(0), result: OutcomeResult::Rejected(*reject) }.encode();
                (4, &rejection)
            }
            Err(HolderError::Invalid(message)) => (5, truncated(message)),
            Err(HolderError::Exhausted(message)) => (6, truncated(message)),
            Err(HolderError::Fault(message)) => (7, truncated(message)),
            Err(HolderError::Internal(message)) => (8, truncated(message)),
            Err(HolderError::Unknown(message)) => (9, truncated(message)),
        };
        out.push(kind);
        put_bytes(out, detail);
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// If the input is not exactly one reply.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let leaders = list_up_to::<PARTITIONS_MAX, _>(&mut reader, "leaders")?;
        let (kind, detail) = (reader.u8("reply kind")?, reader.bytes("reply body")?);
        let message = || String::from_utf8_lossy(&detail[..detail.len().min(MESSAGE_BYTES_MAX)]).into_owned();
        let result = match kind {
            0 => Ok(detail),
            1 => Err(HolderError::NotHere),
            2 => Err(HolderError::Unavailable(message())),
            3 => Err(HolderError::Overloaded),
            4 => match Outcome::decode(detail)?.result {
                OutcomeResult::Rejected(reject) => Err(HolderError::Rejected(reject)),
                _ => return Err(reader.error("rejection")),
            },
            5 => Err(HolderError::Invalid(message())),
            6 => Err(HolderError::Exhausted(message())),
            7 => Err(HolderError::Fault(message())),
            8 => Err(HolderError::Internal(message())),
            9 => Err(HolderError::Unknown(message())),
            _ => return Err(reader.error("reply kind")),
        };
        reader.finish("end of reply")?;
        Ok(Self { leaders, result })
    }
}

fn truncated(message: &str) -> &[u8] {
    &message.as_bytes()[..message.floor_char_boundary(MESSAGE_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use base::{Ballot, NodeId};

    use super::*;

    fn calls() -> [(Call, &'static [u8]); 3] {
        let call = |service, partitions: &[u64]| Call {
            service,
            partitions: partitions.iter().copied().map(GroupId).collect(),
            body: Bytes::from_static(b"ab"),
        };
        [
            (call(Service::Write, &[3]), b"\x01\x01\x03\x02ab"),
            (call(Service::Read, &[1, 200]), b"\x02\x02\x01\xc8\x01\x02ab"),
            (call(Service::Split, &[9]), b"\x07\x01\x09\x02ab"),
        ]
    }

    fn replies() -> [(Reply, &'static [u8]); 10] {
        let error = |error| Reply { leaders: Vec::new(), result: Err(error) };
        let leaders = vec![(GroupId(3), Leader { node: NodeId(4), ballot: Ballot::new(5, NodeId(6)) })];
        [
            (Reply { leaders: Vec::new(), result: Ok(Bytes::from_static(b"ab")) }, b"\0\0\x02ab"),
            (Reply { leaders, result: Err(HolderError::NotHere) }, b"\x01\x03\x04\x05\x06\x01\0"),
            (error(HolderError::Unavailable("m".into())), b"\0\x02\x01m"),
            (error(HolderError::Overloaded), b"\0\x03\0"),
            (error(HolderError::Rejected(Reject::NoSpace)), b"\0\x04\x04\x01\0\0\x0e"),
            (error(HolderError::Invalid("m".into())), b"\0\x05\x01m"),
            (error(HolderError::Exhausted("m".into())), b"\0\x06\x01m"),
            (error(HolderError::Fault("m".into())), b"\0\x07\x01m"),
            (error(HolderError::Internal("m".into())), b"\0\x08\x01m"),
            (error(HolderError::Unknown("m".into())), b"\0\x09\x01m"),
        ]
    }

    fn check<T: PartialEq + std::fmt::Debug>(
        (value, golden): (T, &'static [u8]),
        encode: fn(&T, &mut Vec<u8>),
        decode: fn(Bytes) -> Result<T, DecodeError>,
    ) {
        let mut out = Vec::new();
        encode(&value, &mut out);
        assert_eq!(out, golden, "{value:?}");
        assert!((0..golden.len()).all(|end| decode(Bytes::from_static(&golden[..end])).is_err()), "{value:?}");
        assert!(decode([golden, &[0]].concat().into()).is_err(), "{value:?}");
        assert_eq!(decode(out.into()), Ok(value));
    }

    #[test]
    fn golden_bytes_and_nothing_shorter_or_longer_is_accepted() {
        calls().into_iter().for_each(|case| check(case, Call::encode, Call::decode));
        replies().into_iter().for_each(|case| check(case, Reply::encode, Reply::decode));
    }

    #[test]
    fn long_messages_are_truncated_and_long_lists_are_rejected() {
        let unknown = |count| Reply { leaders: Vec::new(), result: Err(HolderError::Unknown("€".repeat(count))) };
        let mut out = Vec::new();
        unknown(MESSAGE_BYTES_MAX).encode(&mut out);
        assert_eq!(Reply::decode(out.into()), Ok(unknown(MESSAGE_BYTES_MAX / 3)));
        let (partitions, mut out) = (vec![GroupId(1); PARTITIONS_MAX + 1], Vec::new());
        Call { service: Service::Read, partitions, body: Bytes::new() }.encode(&mut out);
        assert!(Call::decode(out.into()).is_err());
    }

    #[test]
    fn damaged_input_is_decoded_or_rejected() {
        let seeds = calls().map(|(_, golden)| golden).into_iter().chain(replies().map(|(_, golden)| golden));
        seeds.fold(fuzz::Fuzz::new("remote_calls", env!("CARGO_MANIFEST_DIR")), fuzz::Fuzz::seed).run(|input| {
            drop(Reply::decode(Bytes::copy_from_slice(input)));
            if let Ok(call) = Call::decode(Bytes::copy_from_slice(input)) {
                let mut out = Vec::new();
                call.encode(&mut out);
                assert_eq!(Call::decode(out.into()), Ok(call));
            }
        });
    }
}

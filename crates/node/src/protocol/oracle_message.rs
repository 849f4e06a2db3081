//! The messages of the revision oracle, and their encoding. A cluster with one partition sends none.

use base::codec::{put_varint, put_varint_signed};
use base::{Ballot, DecodeError, GroupId, Index, NodeId, Reader, Revision};

/// The end of a leader's log, which contains every write up to some revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct End {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The last index that it has appended.
    pub index: Index,
}

/// A message of the revision oracle. Any may be lost, duplicated or delayed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// Requests revisions from the leader of group 0.
    Ask {
        /// Identifies the request. The sender never reuses a number.
        number: u64,
        /// The number of revisions; 0 requests only the current revision.
        count: u64,
    },
    /// The response to the preceding kind of message.
    Time {
        /// Copied from the request.
        number: u64,
        /// The granted revisions follow this one. Every write that was complete when the request was sent is at or
        /// below it.
        before: Revision,
    },
    /// Asks a partition's leader for the end of the log that contains every write up to a revision that the sender
    /// holds.
    Settle {
        /// Identifies the revision. Two revisions never share a number.
        number: u64,
        /// The partition's group.
        group: GroupId,
    },
    /// The response to the preceding kind of message.
    Settled {
        /// Copied from the request.
        number: u64,
        /// Copied from the request.
        group: GroupId,
        /// The end of the log.
        end: End,
    },
}

const ASK: u8 = 1;
const TIME: u8 = 2;
const SETTLE: u8 = 3;
const SETTLED: u8 = 4;

impl Message {
    /// The group whose leader receives the request or sends the response.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        match self {
            Self::Ask { .. } | Self::Time { .. } => GroupId::META,
            Self::Settle { group, .. } | Self::Settled { group, .. } => *group,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ask { number, count } => {
                out.push(ASK);
                put_varint(out, *number);
                put_varint(out, *count);
            }
            Self::Time { number, before } => {
                out.push(TIME);
                put_varint(out, *number);
                put_varint_signed(out, before.0);
            }
            Self::Settle { number, group } => {
                out.push(SETTLE);
                put_varint(out, *number);
                put_varint(out, group.0);
            }
            Self::Settled { number, group, end } => {
                out.push(SETTLED);
                put_varint(out, *number);
                put_varint(out, group.0);
                put_varint(out, end.ballot.round);
                put_varint(out, end.ballot.node.0);
                put_varint(out, end.index.0);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("oracle message kind")?;
        let number = reader.varint("oracle message number")?;
        Ok(match kind {
            ASK => Self::Ask { number, count: reader.varint("number of revisions")? },
            TIME => Self::Time { number, before: Revision(reader.varint_signed("revision")?) },
            SETTLE => Self::Settle { number, group: GroupId(reader.varint("group")?) },
            SETTLED => {
                let group = GroupId(reader.varint("group")?);
                let ballot = Ballot::new(reader.varint("ballot")?, NodeId(reader.varint("ballot")?));
                Self::Settled { number, group, end: End { ballot, index: Index(reader.varint("end of the log")?) } }
            }
            _ => return Err(reader.error("oracle message kind")),
        })
    }
}

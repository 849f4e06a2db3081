//! What nodes say to each other about the clock. A cluster with one partition never sends any of it.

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

/// A word about the clock. All may be lost, repeated or late.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// To the leader of group 0: give me so many revisions. None: tell me the time.
    Ask {
        /// Names the question; the sender never uses a number twice.
        number: u64,
        /// How many.
        count: u64,
    },
    /// The answer.
    Time {
        /// Echo.
        number: u64,
        /// The revisions behind this one, as many as were asked for. All writes that were complete when the question
        /// was sent are at or below it.
        before: Revision,
    },
    /// To the leader of a partition: how far does the log go that has everything up to a revision that I know?
    Settle {
        /// Names the revision; never the same number for two.
        number: u64,
        /// The partition's group.
        group: GroupId,
    },
    /// The answer.
    Settled {
        /// Echo.
        number: u64,
        /// Echo.
        group: GroupId,
        /// So far.
        end: End,
    },
}

const ASK: u8 = 1;
const TIME: u8 = 2;
const SETTLE: u8 = 3;
const SETTLED: u8 = 4;

impl Message {
    /// The group whose leader is asked, or answers.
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
        let kind = reader.u8("clock message kind")?;
        let number = reader.varint("clock message number")?;
        Ok(match kind {
            ASK => Self::Ask { number, count: reader.varint("revisions asked for")? },
            TIME => Self::Time { number, before: Revision(reader.varint_signed("revision")?) },
            SETTLE => Self::Settle { number, group: GroupId(reader.varint("group")?) },
            SETTLED => {
                let group = GroupId(reader.varint("group")?);
                let ballot = Ballot::new(reader.varint("ballot")?, NodeId(reader.varint("ballot")?));
                Self::Settled { number, group, end: End { ballot, index: Index(reader.varint("end of the log")?) } }
            }
            _ => return Err(reader.error("clock message kind")),
        })
    }
}

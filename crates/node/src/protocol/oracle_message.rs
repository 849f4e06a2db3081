//! The messages of the revision oracle, and their encoding. A cluster with one partition sends none.

use base::codec::{put_varint, put_varint_signed};
use base::{Ballot, DecodeError, GroupId, Index, NodeId, Reader, Revision};

/// The most partitions that a message lists. It leaves room for the groups that splits have retired.
pub(crate) const LISTED_MAX: usize = 4 * placement::PARTITIONS_MAX as usize;

/// The end of a leader's log, which contains every write up to some revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct End {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The last index that it has appended.
    pub index: Index,
}

/// A message of the revision oracle. Any may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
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
    /// [`Message::Ask`] with the partitions that will use the revisions. Requires [`base::ClusterVersion::GRANTS`].
    AskFor {
        /// Identifies the request. The sender never reuses a number.
        number: u64,
        /// The number of revisions for each partition, in the order in which they are assigned.
        shares: Vec<(GroupId, u64)>,
        /// Requests [`Message::Grants`] above this revision. Otherwise, and on a standby, the response is
        /// [`Message::Time`].
        since: Option<Revision>,
    },
    /// [`Message::Time`] with the partitions that have recently been granted revisions.
    Grants {
        /// Copied from the request.
        number: u64,
        /// As in [`Message::Time`].
        before: Revision,
        /// The index of group 0 since which the oracle knows of every change to the keys of a partition.
        epoch: Index,
        /// The last revision up to `before` of each partition that has one above `since`. Group 0 stands for all.
        last: Vec<(GroupId, Revision)>,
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
const ASK_FOR: u8 = 5;
const GRANTS: u8 = 6;

impl Message {
    /// The group whose leader receives the request or sends the response.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        match self {
            Self::Ask { .. } | Self::Time { .. } | Self::AskFor { .. } | Self::Grants { .. } => GroupId::META,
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
            Self::AskFor { number, shares, since } => {
                out.push(ASK_FOR);
                put_varint(out, *number);
                put_list(out, shares, put_varint);
                out.push(u8::from(since.is_some()));
                if let Some(since) = since {
                    put_varint_signed(out, since.0);
                }
            }
            Self::Grants { number, before, epoch, last } => {
                out.push(GRANTS);
                put_varint(out, *number);
                put_varint_signed(out, before.0);
                put_varint(out, epoch.0);
                put_list(out, last, |out, revision| put_varint_signed(out, revision.0));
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
            ASK_FOR => {
                let shares = read_list(reader, |reader| reader.varint("number of revisions"))?;
                let since = match reader.u8("grants flag")? {
                    0 => None,
                    1 => Some(Revision(reader.varint_signed("revision")?)),
                    _ => return Err(reader.error("grants flag")),
                };
                Self::AskFor { number, shares, since }
            }
            GRANTS => Self::Grants {
                number,
                before: Revision(reader.varint_signed("revision")?),
                epoch: Index(reader.varint("epoch")?),
                last: read_list(reader, |reader| reader.varint_signed("revision").map(Revision))?,
            },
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

fn put_list<T: Copy>(out: &mut Vec<u8>, list: &[(GroupId, T)], put: impl Fn(&mut Vec<u8>, T)) {
    put_varint(out, list.len() as u64);
    for (group, value) in list {
        put_varint(out, group.0);
        put(out, *value);
    }
}

fn read_list<T>(
    reader: &mut Reader,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<(GroupId, T)>, DecodeError> {
    let count = reader.varint("number of partitions")?;
    if count > LISTED_MAX as u64 {
        return Err(reader.error("number of partitions"));
    }
    (0..count).map(|_| Ok((GroupId(reader.varint("group")?), read(reader)?))).collect()
}

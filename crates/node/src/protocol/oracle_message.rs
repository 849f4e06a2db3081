//! The messages of the revision oracle, and their encoding. A cluster with one partition sends none.

use base::codec::list_up_to;
use base::{Ballot, GroupId, Index, Revision, codec};

use super::Voters;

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

/// The grants that a requester lacks, as in [`Message::Grants`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NewGrants {
    pub(crate) epoch: Index,
    pub(crate) last: Vec<(GroupId, Revision)>,
}

/// The content of any response of the oracle.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Allocation {
    /// As in [`Message::Time`].
    pub before: Revision,
    pub(crate) grants: Option<NewGrants>,
}

/// A message of the revision oracle. Any may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// Requests revisions from the leader of group 0.
    Allocate {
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
    /// [`Message::Allocate`] with the partitions that will use the revisions. Requires
    /// [`base::ClusterVersion::GRANTS`].
    AllocateFor {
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
    /// [`Message::AllocateFor`] from a sender that confirms the leader itself. This and the following messages require
    /// [`base::ClusterVersion::REQUESTER_CONFIRMS`].
    AllocateAtOnce {
        /// As in [`Message::AllocateFor`].
        number: u64,
        /// As in [`Message::AllocateFor`].
        shares: Vec<(GroupId, u64)>,
        /// As in [`Message::AllocateFor`].
        since: Option<Revision>,
    },
    /// The response to the preceding kind of message. Its sender may have been replaced as the leader.
    Unconfirmed {
        /// Copied from the request.
        number: u64,
        /// The ballot in which the sender leads.
        ballot: Ballot,
        /// The voters at the end of the sender's log.
        voters: Voters,
        /// Valid once a quorum of those voters has reported that ballot for this request.
        allocation: Allocation,
    },
    /// Requests the ballot that a voter of group 0 has promised.
    Probe {
        /// The number of the request for revisions.
        number: u64,
    },
    /// The response to the preceding kind of message.
    Promise {
        /// Copied from the request.
        number: u64,
        /// The highest ballot that the sender has promised.
        ballot: Ballot,
    },
}

codec!(struct End { ballot, index });
codec!(struct NewGrants { epoch, last: list_up_to::<LISTED_MAX, _> });
codec!(struct Allocation { before, grants });
codec!(enum Message {
    1 => Allocate { number, count },
    2 => Time { number, before },
    3 => Settle { number, group },
    4 => Settled { number, group, end },
    5 => AllocateFor { number, shares: list_up_to::<LISTED_MAX, _>, since },
    6 => Grants { number, before, epoch, last: list_up_to::<LISTED_MAX, _> },
    7 => AllocateAtOnce { number, shares: list_up_to::<LISTED_MAX, _>, since },
    8 => Unconfirmed { number, ballot, voters, allocation },
    9 => Probe { number },
    10 => Promise { number, ballot },
});

impl Message {
    /// The group that the message is about.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        match self {
            Self::Allocate { .. }
            | Self::Time { .. }
            | Self::AllocateFor { .. }
            | Self::Grants { .. }
            | Self::AllocateAtOnce { .. }
            | Self::Unconfirmed { .. }
            | Self::Probe { .. }
            | Self::Promise { .. } => GroupId::META,
            Self::Settle { group, .. } | Self::Settled { group, .. } => *group,
        }
    }

    /// The number of the request, on the node that has sent it.
    pub(crate) const fn number(&self) -> u64 {
        match self {
            Self::Allocate { number, .. }
            | Self::Time { number, .. }
            | Self::AllocateFor { number, .. }
            | Self::Grants { number, .. }
            | Self::Settle { number, .. }
            | Self::Settled { number, .. }
            | Self::AllocateAtOnce { number, .. }
            | Self::Unconfirmed { number, .. }
            | Self::Probe { number }
            | Self::Promise { number, .. } => *number,
        }
    }
}

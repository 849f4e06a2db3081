//! The messages of the revision oracle, and their encoding. A cluster with one partition sends none.

use base::codec::list_up_to;
use base::{Ballot, GroupId, Index, Revision, codec};
use txn::TxnId;

use super::Voters;

/// The most partitions that a message lists. It leaves room for the groups that splits have retired.
pub(crate) const LISTED_MAX: usize = 4 * placement::PARTITIONS_MAX as usize;
/// The most prepares that a message lists.
pub(crate) const NAMES_MAX: usize = 4096;

/// Who has a quorum confirm the oracle's leader for a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Confirmer {
    /// The leader, before it responds.
    Leader,
    /// The sender of the request.
    Requester,
}

/// States that a partition's leader has the prepare of a transaction, and waits for its revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Name {
    /// The partition's group.
    pub group: GroupId,
    /// The transaction.
    pub id: TxnId,
    /// The number of partitions that must name it.
    pub participants: u64,
}

/// The revision for a [`Name`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Order {
    /// Copied from the name.
    pub group: GroupId,
    /// Copied from the name.
    pub id: TxnId,
    /// The last of as many consecutive revisions as the transaction has participants.
    pub revision: Revision,
}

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
    /// Requests revisions from the leader of group 0. They count as granted to every partition.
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
    /// [`Message::Allocate`] with the partitions that will use the revisions.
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
    /// [`Message::AllocateFor`] with a choice of the confirmer, and with transactions.
    Request {
        /// As in [`Message::AllocateFor`].
        number: u64,
        /// As in [`Message::AllocateFor`].
        shares: Vec<(GroupId, u64)>,
        /// As in [`Message::AllocateFor`].
        since: Option<Revision>,
        /// Determines whether the response is [`Message::Confirmed`] or [`Message::Unconfirmed`].
        confirmer: Confirmer,
        /// These get their revisions in [`Message::Ordered`], after the response.
        names: Vec<Name>,
    },
    /// A response to the preceding kind of message. Its sender may have been replaced as the leader.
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
    /// The response to a [`Message::Request`] that the leader has confirmed.
    Confirmed {
        /// Copied from the request.
        number: u64,
        /// The ballot in which the sender leads. Its [`Message::Unconfirmed`] for the same request is valid too.
        ballot: Ballot,
        /// The revisions.
        allocation: Allocation,
    },
    /// The revisions of transactions that all their participants have named. It is never resent.
    Ordered {
        /// In the order of their revisions.
        orders: Vec<Order>,
    },
}

codec!(enum Confirmer {
    1 => Leader,
    2 => Requester,
});
codec!(struct Name { group, id, participants });
codec!(struct Order { group, id, revision });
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
    7 => Request { number, shares: list_up_to::<LISTED_MAX, _>, since, confirmer, names: list_up_to::<NAMES_MAX, _> },
    8 => Unconfirmed { number, ballot, voters, allocation },
    9 => Probe { number },
    10 => Promise { number, ballot },
    11 => Confirmed { number, ballot, allocation },
    12 => Ordered { orders: list_up_to::<NAMES_MAX, _> },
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
            | Self::Request { .. }
            | Self::Unconfirmed { .. }
            | Self::Probe { .. }
            | Self::Promise { .. }
            | Self::Confirmed { .. }
            | Self::Ordered { .. } => GroupId::META,
            Self::Settle { group, .. } | Self::Settled { group, .. } => *group,
        }
    }

    /// The number of the request, on the node that has sent it.
    pub(crate) const fn number(&self) -> Option<u64> {
        match self {
            Self::Allocate { number, .. }
            | Self::Time { number, .. }
            | Self::AllocateFor { number, .. }
            | Self::Grants { number, .. }
            | Self::Settle { number, .. }
            | Self::Settled { number, .. }
            | Self::Request { number, .. }
            | Self::Unconfirmed { number, .. }
            | Self::Probe { number }
            | Self::Promise { number, .. }
            | Self::Confirmed { number, .. } => Some(*number),
            Self::Ordered { .. } => None,
        }
    }
}

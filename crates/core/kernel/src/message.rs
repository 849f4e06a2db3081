//! Messages between the replicas of a group. Any of them may be lost, repeated, delayed or reordered.

use base::{Ballot, GroupId, Index, ReplicaId};

use crate::config::Protocol;
use crate::entries::Entries;
use crate::entry::{Mark, Position};
use crate::ready::{ReadId, Refusal};

/// Header and body.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Message {
    /// The group; a host carries messages of many groups in one frame.
    pub group: GroupId,
    /// Sender's protocol: a message of another protocol is refused.
    pub protocol: Protocol,
    /// Sender.
    pub from: ReplicaId,
    /// Receiver.
    pub to: ReplicaId,
    /// The sender's ballot. In a pre-vote, the ballot that it would use; in a response, the ballot of the request.
    pub ballot: Ballot,
    /// The content.
    pub body: Body,
}

/// Every message is moved about a dozen times. Up to this size, a move is a few instructions and no call.
const _: () = assert!(size_of::<Message>() <= 128, "a message should stay small");

/// The sequence number of an append that only announces a commit. It needs no response: the entries have their own
/// acknowledgements, and heartbeats check liveness. A rejection is still sent.
pub const NO_REPLY: u64 = 0;

/// The entries that come with a vote.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Suffix {
    /// Where they begin; past the end of the voter's log if there are none (in Raft, always).
    pub from: Index,
    /// Up to the end of the voter's log, or as many as fit a message; the rest is asked for.
    pub entries: Entries,
}

/// The content of a message.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Body {
    /// Asks whether the receiver would grant its vote, without changing its state.
    PreVote {
        /// End of the candidate's log.
        last: Position,
        /// Candidate's accepted ballot (Paxos-Raft).
        accepted: Ballot,
        /// Candidate's commit index.
        commit: Index,
        /// Index of the candidate's membership, so that a removed replica can be notified.
        membership: Index,
    },
    /// Response to [`Body::PreVote`].
    PreVoteReply {
        /// Whether the vote would be given.
        granted: bool,
        /// The receiver's promise, so that a candidate below it can catch up.
        promised: Ballot,
    },
    /// Requests a vote.
    Elect {
        /// End of the candidate's log.
        last: Position,
        /// Candidate's accepted ballot (Paxos-Raft).
        accepted: Ballot,
        /// Candidate's commit index.
        commit: Index,
        /// Leadership was handed over: stickiness does not apply.
        forced: bool,
        /// Index of the candidate's membership, so that a removed replica can be notified.
        membership: Index,
    },
    /// Response to [`Body::Elect`]; counts only in the candidacy it names.
    ElectReply {
        /// Whether the vote is given. A grant leaves only after the promise is durable.
        granted: bool,
        /// The voter's promise.
        promised: Ballot,
        /// The voter's accepted ballot.
        accepted: Ballot,
        /// The voter's commit index.
        commit: Index,
        /// End of the voter's log.
        last: Position,
        /// The entries that the policy requires. Boxed, since votes are rare and a message is as large as its largest
        /// variant.
        suffix: Box<Suffix>,
    },
    /// A candidate requests more of a voter's log, which does not change until the candidate leads. A request past the
    /// end signals that the candidacy continues.
    FetchLog {
        /// First entry wanted.
        from: Index,
    },
    /// Response to [`Body::FetchLog`].
    FetchLogReply {
        /// First index of `entries`.
        from: Index,
        /// As many as fit.
        entries: Entries,
    },
    /// Entries, or none: a heartbeat that also carries the commit index.
    Append {
        /// The entry before `entries`.
        prev: Position,
        /// Consecutive entries after `prev`.
        entries: Entries,
        /// Leader's commit index.
        commit: Index,
        /// This many further entries are committed as soon as the receiver has them on disk.
        conditional: u32,
        /// Last index of the log the leader was elected with, epoch start included.
        sync_index: Index,
        /// Increases with every append of this leader that expects a response, and identifies read confirmations.
        /// [`NO_REPLY`] if no response is expected.
        confirm_seq: u64,
        /// Highest leader priority among the voters that the leader hears, itself included.
        preferred: u8,
    },
    /// Response to [`Body::Append`].
    AppendReply {
        /// Whether `prev` matched.
        ok: bool,
        /// ok: every entry up to here is durable here and equal to the leader's. Else: unused.
        matched: Index,
        /// Not ok: try again after this position. Ok: what is received beyond `matched` but not taken over yet ends
        /// here (Paxos-Raft; else zero).
        hint: Position,
        /// The follower's promise; above the message's ballot it deposes the leader.
        promised: Ballot,
        /// Echo of the append's.
        confirm_seq: u64,
        /// The follower's leader priority.
        priority: u8,
    },
    /// Follower asks its leader for a read index.
    ReadIndex {
        /// The follower's name for the request.
        id: ReadId,
    },
    /// Response to [`Body::ReadIndex`].
    ReadIndexReply {
        /// Echo.
        id: ReadId,
        /// Where to read.
        at: Result<Index, Refusal>,
    },
    /// Campaign at once: the leader hands over. Ignored if any field does not hold at the receiver.
    TimeoutNow {
        /// The log the receiver must hold.
        last: Position,
    },
    /// A snapshot up to this position is durably installed.
    SnapshotInstalled {
        /// Position of the snapshot.
        position: Position,
    },
    /// Notifies the receiver that it was removed from the group.
    Removed {
        /// The index of the membership that removed it.
        index: Index,
    },
    /// A replica that has lost its membership with its state requests a mark.
    FetchMark {
        /// The base of its log, which is committed. It has no use for an earlier mark.
        base: Position,
    },
    /// Response to [`Body::FetchMark`].
    FetchMarkReply {
        /// The mark after a committed entry.
        mark: Mark,
    },
    /// A leader reminds a follower of its acknowledgement, after a rejection that seems to contradict it.
    Reminder {
        /// The index up to which the receiver has acknowledged the log in this ballot.
        matched: Index,
    },
}

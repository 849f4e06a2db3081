//! Messages between nodes, and their encoding (`docs/formats/peer.md`).
//!
//! Decoding accepts any input and never panics. A message that does not decode closes its connection, so a new kind of
//! message needs a new [`ClusterVersion`]: older members would disconnect.

use base::codec::put_bytes;
use base::{Ballot, ClusterVersion, Code, DecodeError, GroupId, Index, LeaseId, NodeId, Reader, ReplicaId, codec, put};
use bytes::Bytes;
use kernel::{Mark, Message, Refusal};
use placement::Report;

use super::{HolderMessage, LeaseRequestKind, LeaseTimes, OracleMessage, SnapshotId};

/// The id of a forwarded command whose sender wants no response. No request has this id.
pub(crate) const NO_REPLY: u64 = u64::MAX;

/// A message between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerMessage {
    /// Between two replicas of a group.
    Group(Message),
    /// A client's command, forwarded to the leader's node.
    Forward {
        /// Unique for the sender's lifetime (and, being seeded at random, in practice over its restarts).
        id: u64,
        /// The group.
        group: GroupId,
        /// The encoded command.
        payload: Bytes,
    },
    /// The response to [`PeerMessage::Forward`].
    ForwardReply {
        /// The id of the request.
        id: u64,
        /// The result.
        reply: ForwardResult,
    },
    /// A piece of a snapshot for a follower that is too far behind for the log.
    SnapshotChunk {
        /// The group.
        group: GroupId,
        /// The receiving replica, unless it has the ID of its node, as all do without a managed topology.
        to: Option<ReplicaId>,
        /// The sending leader's ballot.
        ballot: Ballot,
        /// The snapshot transfer.
        id: SnapshotId,
        /// Number of the chunk, from 0.
        sequence: u64,
        /// What the snapshot contains.
        mark: Mark,
        /// Encoded rows.
        chunk: Bytes,
        /// Nothing comes after this chunk.
        last: bool,
    },
    /// The receiver of a snapshot stored everything below `next`.
    SnapshotAck {
        /// The snapshot transfer.
        id: SnapshotId,
        /// The chunk it wants now.
        next: u64,
    },
    /// The receiver does not want the snapshot (any more).
    SnapshotRefused {
        /// The snapshot transfer.
        id: SnapshotId,
    },
    /// The sender's replica has lost its state machine, and needs a snapshot from the leader.
    SnapshotRequest {
        /// The group.
        group: GroupId,
        /// The sender's replica.
        replica: ReplicaId,
    },
    /// A client's lease request, forwarded to the leader's node, below [`ClusterVersion::BATCHED_REQUESTS`].
    LeaseRequest {
        /// Unique for the sender's lifetime, like the id of a [`PeerMessage::Forward`].
        id: u64,
        /// The group.
        group: GroupId,
        /// The lease.
        lease: LeaseId,
        /// The kind of request.
        kind: LeaseRequestKind,
    },
    /// The response to [`PeerMessage::LeaseRequest`].
    LeaseReply {
        /// The id of the request.
        id: u64,
        /// The result.
        reply: LeaseReply,
    },
    /// Lease requests of clients, forwarded to the leader of group 0. It needs [`ClusterVersion::BATCHED_REQUESTS`].
    LeaseRequests {
        /// The sender's promise in group 0, with which the requests can confirm its leader.
        promised: Ballot,
        /// The id, the lease and the kind of each.
        requests: Vec<(u64, LeaseId, LeaseRequestKind)>,
    },
    /// Responses to lease requests, each with the id. It needs [`ClusterVersion::BATCHED_REQUESTS`].
    LeaseReplies(Vec<(u64, LeaseReply)>),
    /// The sender supports cluster versions up to this one. It is the first message on every connection; see
    /// `VERSIONS`.
    Understands(ClusterVersion),
    /// A 62-bit value for the other node's host. Nodes ignore it.
    Host(u64),
    /// A message of the revision oracle. A cluster with one partition sends none.
    Oracle {
        /// The sender's promise in [`OracleMessage::group`], with which a request can confirm its leader.
        promised: Ballot,
        /// A committed index of group 0. In the oracle's response, it is at or above the last change to users.
        auth_index: Index,
        /// The message.
        message: OracleMessage,
    },
    /// About a transaction over several partitions. A cluster with one partition sends none.
    Transaction(txn::Message),
    /// From a member of release 0.6 that has yet to apply cluster version 6, or the refusal of its request.
    Batch(BatchMessage),
    /// The sender leads these groups, and the receiver has their whole logs: it may stop their election timers. A
    /// cluster with one partition sends none.
    Quiesce(Vec<Idle>),
    /// The response to [`PeerMessage::Quiesce`]; also sent unsolicited, for replicas that woke or lack a leader.
    Quiesced {
        /// The offers that the sender accepts.
        accepted: Vec<Idle>,
        /// The groups in which it needs heartbeats.
        awake: Vec<GroupId>,
    },
    /// Requests a [`PeerMessage::Pong`]. It is sent only with several partitions.
    Ping,
    /// The response to [`PeerMessage::Ping`].
    Pong {
        /// The number of members that respond to the sender, itself included; 0 if it must not be given partitions.
        reach: u64,
    },
    /// The sender's broken links. It is sent only under a placement table.
    Links {
        /// The members that do not respond to the sender.
        unreached: Vec<NodeId>,
        /// Those that do, but are not in the largest connected set around the sender. Only voters of group 0 name any.
        excluded: Vec<NodeId>,
    },
    /// About a partition of which the sender or the receiver has no replica. It is sent only under a placement table.
    Holder(HolderMessage),
    /// The state of the sender, for the planner on the leader of group 0. It is sent only under a managed topology.
    Report(Box<Report>),
    /// The sender leads a group whose state machine is stuck, and looks for a successor among the voters.
    AppliedRequest {
        /// The group.
        group: GroupId,
    },
    /// The response to [`PeerMessage::AppliedRequest`].
    AppliedReply {
        /// The group.
        group: GroupId,
        /// The sender's applied index.
        applied: Index,
    },
}

/// A request to run a transaction in a batch, or a response to one. This release runs no batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchMessage {
    id: u64,
    kind: u8,
    /// The remaining fields, which are not decoded.
    rest: Bytes,
}

impl BatchMessage {
    const REQUEST: u8 = 1;
    const RETURNED: u8 = 3;

    /// If this is a request, the response that it is not applied. Its sender then runs the transaction itself. Without
    /// a response, it would report an unknown outcome.
    pub(crate) fn refusal(&self) -> Option<Self> {
        (self.kind == Self::REQUEST).then(|| Self { id: self.id, kind: Self::RETURNED, rest: Bytes::new() })
    }
}

/// The state in which a group is to quiesce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// The group.
    pub group: GroupId,
    /// The round of the leader's ballot.
    pub round: u64,
    /// The commit index, which is also the end of the log.
    pub commit: Index,
}

/// The leader's response to a lease request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseReply {
    /// The granted and the remaining time.
    Times(LeaseTimes),
    /// There is no such lease.
    NotFound,
    /// The lease is noted for the requested partition, with this number for its copy there.
    Noted(u64),
    /// This node cannot serve the request; retry here or on another node.
    Refused(Refusal),
}

/// The leader's response to a forwarded command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ForwardResult {
    /// The command has this position in the leader's log. The forwarding node learns the outcome when it applies that
    /// index: if the entry has this origin it is the command, and otherwise the command has no effect.
    Accepted {
        /// The index.
        index: Index,
        /// The leader's ballot.
        origin: Ballot,
    },
    /// Not applied.
    Refused(Refusal),
    /// Not applied: it must be authorized again. A cluster with one partition never sends this.
    UsersChanged,
}

const GROUP: u8 = 1;
const FORWARD: u8 = 2;
const FORWARD_REPLY: u8 = 3;
const SNAPSHOT_CHUNK: u8 = 4;
const SNAPSHOT_ACK: u8 = 5;
const SNAPSHOT_REFUSED: u8 = 6;
/// A snapshot refusal with an id from here on announces the sender's cluster version. No snapshot has such an id.
const VERSIONS: u64 = 1 << 63;
/// A snapshot refusal with an id from here on carries a value for the other host.
const HOSTS: u64 = VERSIONS | 1 << 62;
const LEASE_REQUEST: u8 = 7;
const LEASE_REPLY: u8 = 8;
const ORACLE: u8 = 9;
const TRANSACTION: u8 = 10;
const QUIESCE: u8 = 11;
const QUIESCED: u8 = 12;
const BATCH: u8 = 13;
const PING: u8 = 16;
const PONG: u8 = 17;
const HOLDER: u8 = 18;
const REPORT: u8 = 19;
const SNAPSHOT_CHUNK_TO: u8 = 20;
const SNAPSHOT_REQUEST: u8 = 21;
const LINKS: u8 = 22;
const APPLIED_REQUEST: u8 = 23;
const APPLIED_REPLY: u8 = 24;
const LEASE_REQUESTS: u8 = 25;
const LEASE_REPLIES: u8 = 26;

impl PeerMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.put(out);
    }

    /// Reads one message; everything in `input` must belong to it.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of peer message")
    }
}

codec!(enum PeerMessage {
    FORWARD => Forward { id, group, payload },
    FORWARD_REPLY => ForwardReply { id, reply },
    SNAPSHOT_ACK => SnapshotAck { id, next },
    LEASE_REQUEST => LeaseRequest { id, group, lease, kind },
    LEASE_REPLY => LeaseReply { id, reply },
    LEASE_REQUESTS => LeaseRequests { promised, requests },
    LEASE_REPLIES => LeaseReplies(replies),
    ORACLE => Oracle { promised, auth_index, message },
    QUIESCE => Quiesce(idle),
    QUIESCED => Quiesced { accepted, awake },
    PING => Ping,
    PONG => Pong { reach },
    LINKS => Links { unreached, excluded },
    HOLDER => Holder(message),
    REPORT => Report(report),
    SNAPSHOT_REQUEST => SnapshotRequest { group, replica },
    APPLIED_REQUEST => AppliedRequest { group },
    APPLIED_REPLY => AppliedReply { group, applied },
} put(out) {
    Self::Group(message) => {
        out.push(GROUP);
        kernel::wire::encode(message, out);
    },
    Self::Transaction(message) => {
        out.push(TRANSACTION);
        message.encode_into(out);
    },
    Self::SnapshotChunk { group, to, ballot, id, sequence, mark, chunk, last } => {
        match to {
            Some(to) => put!(out, SNAPSHOT_CHUNK_TO, to),
            None => out.push(SNAPSHOT_CHUNK),
        }
        put!(out, group, ballot, id, sequence, last);
        let mut encoded = Vec::new();
        kernel::wire::encode_mark(mark, &mut encoded);
        put_bytes(out, &encoded);
        put_bytes(out, chunk);
    },
    Self::Batch(BatchMessage { id, kind, rest }) => {
        put!(out, BATCH, id, kind);
        out.extend_from_slice(rest);
    },
    Self::SnapshotRefused { id } => put!(out, SNAPSHOT_REFUSED, id),
    Self::Understands(version) => put!(out, SNAPSHOT_REFUSED, VERSIONS | u64::from(version.0)),
    Self::Host(value) => put!(out, SNAPSHOT_REFUSED, HOSTS | value),
} read(reader) {
    GROUP => Self::Group(kernel::wire::decode(reader.take(reader.remaining(), "group message")?)?),
    TRANSACTION => Self::Transaction(txn::Message::decode(reader.take(reader.remaining(), "transaction message")?)?),
    kind @ (SNAPSHOT_CHUNK | SNAPSHOT_CHUNK_TO) => Self::SnapshotChunk {
        to: if kind == SNAPSHOT_CHUNK_TO { Some(reader.read("replica")?) } else { None },
        group: reader.read("group")?,
        ballot: reader.read("ballot")?,
        id: reader.read("snapshot id")?,
        sequence: reader.read("chunk number")?,
        last: reader.u8("last chunk flag")? != 0,
        mark: kernel::wire::decode_mark(reader.bytes("snapshot mark")?)?,
        chunk: reader.read("snapshot chunk")?,
    },
    BATCH => Self::Batch(BatchMessage {
        id: reader.read("id of a batched request")?,
        kind: reader.u8("kind of a batch message")?,
        rest: reader.take(reader.remaining(), "batch message")?,
    }),
    SNAPSHOT_REFUSED => refused_snapshot(reader.read("snapshot id")?),
});

codec!(struct SnapshotId(_));
codec!(struct Idle { group, round, commit });
codec!(struct LeaseTimes { ttl_s, remaining_s });
codec!(enum LeaseRequestKind {
    1 => KeepAlive,
    2 => TimeToLive,
    3 => EnsureCopy { partition, newer_than },
    4 => WaitUntilEnded,
    5 => SubmitCopy { partition },
    6 => WaitUntilDeleted,
});
codec!(enum ForwardResult {
    1 => Accepted { index, origin },
    3 => UsersChanged,
} put(out) {
    Self::Refused(refusal) => out.extend([2, refusal_code(*refusal)]),
} read(reader) {
    2 => Self::Refused(refusal(reader)?),
});
codec!(enum LeaseReply {
    1 => Times(times),
    2 => NotFound,
    4 => Noted(number),
} put(out) {
    Self::Refused(refusal) => out.extend([3, refusal_code(*refusal)]),
} read(reader) {
    3 => Self::Refused(refusal(reader)?),
});

fn refused_snapshot(number: u64) -> PeerMessage {
    if number >= HOSTS {
        return PeerMessage::Host(number & !HOSTS);
    }
    match number.checked_sub(VERSIONS) {
        // A number too large for a version is above any that this release supports.
        Some(version) => PeerMessage::Understands(ClusterVersion(u32::try_from(version).unwrap_or(u32::MAX))),
        None => PeerMessage::SnapshotRefused { id: SnapshotId(number) },
    }
}

/// The leader hint is not sent, because the requesting node has its own.
fn refusal_code(refusal: Refusal) -> u8 {
    match refusal {
        Refusal::NotLeader(_) => 1,
        Refusal::NotReady => 2,
        Refusal::Overloaded => 3,
        Refusal::TooLarge => 4,
        Refusal::MembershipBusy => 5,
        Refusal::BadMembership => 6,
    }
}

fn refusal(reader: &mut Reader) -> Result<Refusal, DecodeError> {
    Ok(match reader.u8("refusal")? {
        1 => Refusal::NotLeader(None),
        2 => Refusal::NotReady,
        3 => Refusal::Overloaded,
        4 => Refusal::TooLarge,
        5 => Refusal::MembershipBusy,
        6 => Refusal::BadMembership,
        _ => return Err(reader.error("refusal")),
    })
}

#[cfg(test)]
mod tests {
    use base::{NodeId, Revision};
    use placement::{LeaderReport, ReplicaReport};

    use super::*;

    fn check(message: PeerMessage, golden: &[u8]) {
        let mut out = Vec::new();
        message.encode(&mut out);
        assert_eq!(out, golden, "{message:?}");
        assert_eq!(PeerMessage::decode(out.clone().into()), Ok(message));
        for cut in 0..out.len() {
            assert!(PeerMessage::decode(Bytes::copy_from_slice(&out[..cut])).is_err(), "cut at {cut} was accepted");
        }
        out.push(0);
        assert!(PeerMessage::decode(out.into()).is_err(), "trailing byte was accepted");
    }

    #[test]
    fn golden_bytes_of_holder_messages() {
        let (group, id) = (GroupId(5), |number| txn::TxnId { node: NodeId(3), number });
        let copies = || vec![mvcc::LeaseInstance { id: LeaseId(-2), instance: 300 }];
        let messages = [
            (HolderMessage::FindLeaders, &[18, 1][..]),
            (HolderMessage::Leaders { newest: Revision(9), led: vec![(group, 2)] }, &[18, 2, 18, 1, 5, 2]),
            (HolderMessage::QueryFinished { group, txns: vec![(id(7), Revision(9))] }, &[18, 3, 5, 1, 3, 7, 18]),
            (
                HolderMessage::Finished { group, finished: vec![id(7)], unfinished: vec![id(8)] },
                &[18, 4, 5, 1, 3, 7, 1, 3, 8],
            ),
            (HolderMessage::Abandoned(id(7)), &[18, 5, 3, 7]),
            (HolderMessage::Declined(id(7)), &[18, 8, 3, 7]),
            (HolderMessage::QueryEnded { group, copies: copies() }, &[18, 6, 5, 1, 3, 0xac, 0x02]),
            (HolderMessage::Ended { group, copies: copies() }, &[18, 7, 5, 1, 3, 0xac, 0x02]),
        ];
        for (message, golden) in messages {
            check(PeerMessage::Holder(message), golden);
        }
    }

    #[test]
    fn a_snapshot_chunk_names_its_replica_only_if_that_has_an_id_of_its_own() {
        let mut mark = Vec::new();
        kernel::wire::encode_mark(&Mark::default(), &mut mark);
        let fields = [&[5, 2, 3, 7, 1, 1, mark.len() as u8][..], &mark, &[2, b'a', b'b']].concat();
        for (to, header) in [(None, &[4][..]), (Some(ReplicaId(300)), &[20, 0xac, 0x02])] {
            let (group, ballot, id) = (GroupId(5), Ballot::new(2, NodeId(3)), SnapshotId(7));
            let (mark, chunk) = (Mark::default(), Bytes::from_static(b"ab"));
            let message = PeerMessage::SnapshotChunk { group, to, ballot, id, sequence: 1, mark, chunk, last: true };
            check(message, &[header, &fields].concat());
        }
    }

    #[test]
    fn golden_bytes_of_a_report() {
        let members = vec![placement::Replica { id: ReplicaId(300), node: NodeId(3), is_voter: true }];
        let leadership = LeaderReport { membership: Some((Index(8), members)), missing: vec![NodeId(4)], requests: 6 };
        let (partition, id, last) = (GroupId(5), ReplicaId(300), (2, Index(9)));
        let report = Report {
            zone: "a".to_owned(),
            weight: 100,
            is_healthy: true,
            topology_version: 7,
            quota_bytes: 90,
            used_bytes: 40,
            measures: None,
            is_condition_unknown: false,
            free_bytes: Some(50),
            replicas: vec![ReplicaReport { partition, id, bytes: 30, last, leadership: Some(leadership) }],
        };
        let node = [19, 1, b'a', 1, 100, 7, 90, 40, 1, 50];
        let (replica, leader) = ([1, 5, 0xac, 0x02, 30, 2, 9], [1, 1, 8, 1, 0xac, 0x02, 3, 1, 1, 4, 6]);
        check(PeerMessage::Report(Box::new(report)), &[&node[..], &replica, &leader].concat());
    }

    #[test]
    fn every_message_about_a_batch_decodes_and_only_a_request_is_refused() {
        let refusal = |golden: &'static [u8]| {
            let Ok(PeerMessage::Batch(message)) = PeerMessage::decode(golden.into()) else { panic!("{golden:?}") };
            message.refusal().map(|refusal| codec::encode(&PeerMessage::Batch(refusal)))
        };
        assert_eq!(refusal(&[13, 7, 1, 2, 1, 5, 1, b'p']).unwrap(), &[13, 7, 3][..]);
        for response in [&[13, 7, 2, 6, 1, 1, b'e'][..], &[13, 7, 3], &[13, 7, 4]] {
            assert_eq!(refusal(response), None);
        }
    }

    #[test]
    fn golden_bytes() {
        check(
            PeerMessage::Forward { id: 300, group: GroupId(0), payload: Bytes::from_static(b"ab") },
            &[FORWARD, 0xac, 0x02, 0, 2, b'a', b'b'],
        );
        let responses = [
            (
                ForwardResult::Accepted { index: Index(300), origin: Ballot::new(2, NodeId(3)) },
                &[FORWARD_REPLY, 7, 1, 0xac, 0x02, 2, 3][..],
            ),
            (ForwardResult::Refused(Refusal::Overloaded), &[FORWARD_REPLY, 7, 2, 3]),
            (ForwardResult::UsersChanged, &[FORWARD_REPLY, 7, 3]),
        ];
        for (reply, golden) in responses {
            check(PeerMessage::ForwardReply { id: 7, reply }, golden);
        }
        check(PeerMessage::SnapshotAck { id: SnapshotId(1), next: 2 }, &[SNAPSHOT_ACK, 1, 2]);
        check(PeerMessage::SnapshotRefused { id: SnapshotId(1) }, &[SNAPSHOT_REFUSED, 1]);
        let version = [SNAPSHOT_REFUSED, 0x82, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 1];
        check(PeerMessage::Understands(ClusterVersion(2)), &version);
        let value = [SNAPSHOT_REFUSED, 0xac, 0x82, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0xc0, 1];
        check(PeerMessage::Host(300), &value);
        check(PeerMessage::Ping, &[PING]);
        check(PeerMessage::Links { unreached: vec![NodeId(4), NodeId(5)], excluded: vec![] }, &[22, 2, 4, 5, 0]);
        check(PeerMessage::Pong { reach: 3 }, &[PONG, 3]);
        check(PeerMessage::SnapshotRequest { group: GroupId(2), replica: ReplicaId(7) }, &[21, 2, 7]);
        check(PeerMessage::AppliedRequest { group: GroupId(2) }, &[23, 2]);
        check(PeerMessage::AppliedReply { group: GroupId(2), applied: Index(7) }, &[24, 2, 7]);
        for (kind, code) in [
            (LeaseRequestKind::KeepAlive, &[1][..]),
            (LeaseRequestKind::TimeToLive, &[2]),
            (LeaseRequestKind::SubmitCopy { partition: GroupId(9) }, &[5, 9]),
            (LeaseRequestKind::WaitUntilDeleted, &[6]),
        ] {
            let message = PeerMessage::LeaseRequest { id: 300, group: GroupId(0), lease: LeaseId(-2), kind };
            check(message, &[&[LEASE_REQUEST, 0xac, 0x02, 0, 3], code].concat());
            let requests = vec![(300, LeaseId(-2), kind)];
            let message = PeerMessage::LeaseRequests { promised: Ballot::new(4, NodeId(1)), requests };
            check(message, &[&[25, 4, 1, 1, 0xac, 0x02, 3], code].concat());
        }
        let responses = [
            (LeaseReply::Times(LeaseTimes { ttl_s: 60, remaining_s: 5 }), &[LEASE_REPLY, 7, 1, 120, 10][..]),
            (LeaseReply::NotFound, &[LEASE_REPLY, 7, 2]),
            (LeaseReply::Refused(Refusal::NotLeader(None)), &[LEASE_REPLY, 7, 3, 1]),
        ];
        for (reply, golden) in responses {
            check(PeerMessage::LeaseReply { id: 7, reply }, golden);
            check(PeerMessage::LeaseReplies(vec![(7, reply)]), &[&[26, 1], &golden[1..]].concat());
        }
    }

    #[test]
    fn messages_of_the_oracle_and_of_quiescence_match_their_golden_bytes() {
        let end = crate::protocol::End { ballot: Ballot::new(2, NodeId(3)), index: Index(300) };
        let mut voters = crate::protocol::Voters::default();
        let voter = kernel::Member { replica: ReplicaId(1), node: NodeId(6) };
        voters.follow(&kernel::Membership::initial(&[voter]));
        let grants = Some(crate::protocol::NewGrants { epoch: Index(2), last: vec![(GroupId(3), Revision(4))] });
        let allocation = crate::protocol::Allocation { before: Revision(5), grants };
        let id = txn::TxnId { node: NodeId(6), number: 8 };
        let name = crate::protocol::Name { group: GroupId(5), id, participants: 2 };
        let orders = vec![crate::protocol::Order { group: GroupId(5), id, revision: Revision(5) }];
        let request = |confirmer, names| OracleMessage::Request {
            number: 7,
            shares: vec![(GroupId(5), 3)],
            since: None,
            confirmer,
            names,
        };
        let messages = [
            (OracleMessage::Allocate { number: 7, count: 300 }, &[ORACLE, 4, 1, 9, 1, 7, 0xac, 0x02][..]),
            (OracleMessage::Time { number: 7, before: Revision(5) }, &[ORACLE, 4, 1, 9, 2, 7, 10]),
            (
                OracleMessage::AllocateFor { number: 7, shares: vec![(GroupId(5), 3)], since: None },
                &[ORACLE, 4, 1, 9, 5, 7, 1, 5, 3, 0],
            ),
            (
                OracleMessage::AllocateFor { number: 7, shares: Vec::new(), since: Some(Revision(2)) },
                &[ORACLE, 4, 1, 9, 5, 7, 0, 1, 4],
            ),
            (
                OracleMessage::Grants {
                    number: 7,
                    before: Revision(5),
                    epoch: Index(2),
                    last: vec![(GroupId(3), Revision(4))],
                },
                &[ORACLE, 4, 1, 9, 6, 7, 10, 2, 1, 3, 8],
            ),
            (OracleMessage::Settle { number: 7, group: GroupId(5) }, &[ORACLE, 4, 1, 9, 3, 7, 5]),
            (
                OracleMessage::Settled { number: 7, group: GroupId(5), end },
                &[ORACLE, 4, 1, 9, 4, 7, 5, 2, 3, 0xac, 0x02],
            ),
            (request(crate::protocol::Confirmer::Requester, Vec::new()), &[ORACLE, 4, 1, 9, 7, 7, 1, 5, 3, 0, 2, 0]),
            (
                request(crate::protocol::Confirmer::Leader, vec![name]),
                &[ORACLE, 4, 1, 9, 7, 7, 1, 5, 3, 0, 1, 1, 5, 6, 8, 2],
            ),
            (
                OracleMessage::Unconfirmed { number: 7, ballot: end.ballot, voters, allocation: allocation.clone() },
                &[ORACLE, 4, 1, 9, 8, 7, 2, 3, 1, 6, 0, 10, 1, 2, 1, 3, 8],
            ),
            (OracleMessage::Probe { number: 7 }, &[ORACLE, 4, 1, 9, 9, 7]),
            (OracleMessage::Promise { number: 7, ballot: end.ballot }, &[ORACLE, 4, 1, 9, 10, 7, 2, 3]),
            (
                OracleMessage::Confirmed { number: 7, ballot: end.ballot, allocation },
                &[ORACLE, 4, 1, 9, 11, 7, 2, 3, 10, 1, 2, 1, 3, 8],
            ),
            (OracleMessage::Ordered { orders }, &[ORACLE, 4, 1, 9, 12, 1, 5, 6, 8, 10]),
        ];
        let idle = |group, round, commit| Idle { group: GroupId(group), round, commit: Index(commit) };
        check(PeerMessage::Quiesce(vec![idle(1, 2, 7), idle(300, 4, 8)]), &[QUIESCE, 2, 1, 2, 7, 0xac, 0x02, 4, 8]);
        check(
            PeerMessage::Quiesced { accepted: vec![idle(1, 2, 7)], awake: vec![GroupId(5)] },
            &[QUIESCED, 1, 1, 2, 7, 1, 5],
        );
        for (message, golden) in messages {
            check(PeerMessage::Oracle { promised: Ballot::new(4, NodeId(1)), auth_index: Index(9), message }, golden);
        }
    }
}

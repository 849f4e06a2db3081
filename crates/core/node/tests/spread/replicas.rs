//! Replicas that appear and disappear, under topologies that the tests write. The layout is that of `absent`.

use std::assert_matches;

use base::planted::{Defect, plant};
use base::{Ballot, GroupId, Index, LeaseId, NodeId, ReplicaId, Revision};
use bytes::Bytes;
use kernel::{Mark, Position, Protocol, Refusal};
use mvcc::{Command, LeaseRevoke, OutcomeResult};
use node::moves::ReplicaChange;
use node::protocol::HolderMessage;
use node::{
    Event, LeaderPolicy, LeaseRequestKind, PeerMessage, Request, Response, SnapshotId, Ticket, TxnQuery, Uncertainty,
};
use placement::{Recovery, Replica, Row};
use txn::CommitProtocol;

use crate::absent::{EMPTY, settled};
use crate::harness::{Host, START, Setup, membership};
use crate::world::{Cluster, Completion, put};
use crate::{LEASE, partition, seconds};

const FIRST: GroupId = GroupId(1);
const NOT_HERE: Completion = Completion::Node(Response::Refused(Refusal::NotLeader(None)));

/// A row with founding voters on these nodes, and with a learner if one is given.
fn row(voters: &[u64], learner: Option<(u64, NodeId)>) -> Row {
    let voters = voters.iter().map(|id| Replica { id: ReplicaId(*id), node: NodeId(*id), is_voter: true });
    let learner = learner.map(|(id, node)| Replica { id: ReplicaId(id), node, is_voter: false });
    Row::new(Index(0), voters.chain(learner).collect())
}

impl Cluster {
    /// Gives one node a topology with this row for partition 1.
    fn show_row(&mut self, on: NodeId, row: Row) {
        let mut next = self.node(on).topology().next();
        next.rows.insert(FIRST, row);
        self.event(on, Event::TopologyChanged(next.into()));
    }

    fn write(&mut self, on: NodeId, key: &str) -> Ticket {
        self.propose(on, FIRST, &put(key, LeaseId(0)))
    }

    fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }
}

#[test]
fn a_dropped_leader_responds_to_every_request_with_what_it_knows() {
    let (mut cluster, leader) = (settled(3), NodeId(1));
    cluster.grant(EMPTY, LEASE, 600);
    cluster.commit(leader, CommitProtocol::Parallel, "before");
    cluster.run_for(seconds(1) / 10);
    cluster.deaf = Some(FIRST);
    let proposed = cluster.write(leader, "proposed");
    cluster.transact(EMPTY, CommitProtocol::Parallel, "locked", &[1, 2]);
    let copy = cluster.request_lease(leader, LEASE, LeaseRequestKind::EnsureCopy { partition: FIRST, newer_than: 0 });
    let settling = cluster.request(leader, Request::ReadPartitions { groups: vec![FIRST] });
    let read = cluster.request(leader, Request::Read { group: FIRST });
    cluster.run_for(seconds(1) / 20);
    let locked = cluster.write(leader, "locked");
    cluster.cut(EMPTY, leader);
    let unstamped = cluster.write(leader, "unstamped");
    let transfer = cluster.request(leader, Request::TransferLeadership { group: FIRST, to: None });
    let refused = [copy, settling, read, locked, unstamped, transfer];
    cluster.run_for(seconds(1) / 20);
    assert!(refused.iter().chain([&proposed]).all(|ticket| cluster.completion(*ticket).is_none()));

    cluster.show_row(leader, row(&[2, 3], None));
    assert_eq!(cluster.completion(proposed), Some(&Completion::Node(Response::Unknown(Uncertainty::LeaderFailed))));
    assert_eq!(refused.map(|ticket| cluster.completion(ticket).cloned()), [const { Some(NOT_HERE) }; 6]);
    assert!(cluster.node(leader).leaders().map(|(group, _)| group).eq([GroupId::META]));

    // The harness fails if a timeout responds again.
    cluster.deaf = None;
    cluster.heal();
    cluster.run_for(seconds(8));
    assert!(!cluster.keys(FIRST).contains(&"unstamped".to_owned()));
    cluster.commit(leader, CommitProtocol::Parallel, "after");
}

#[test]
fn a_dropped_follower_reports_a_forwarded_write_as_unknown_unless_the_leader_refuses_it() {
    let mut cluster = settled(3);
    let accepted = cluster.write(NodeId(2), "accepted");
    cluster.show_row(NodeId(2), row(&[1, 3], None));
    assert_eq!(cluster.wait_for(accepted), Completion::Node(Response::Unknown(Uncertainty::LeaderFailed)));

    let refused = cluster.write(NodeId(3), "refused");
    cluster.event(NodeId(1), Event::PeerLost(EMPTY));
    cluster.show_row(NodeId(3), row(&[1], None));
    assert_eq!(cluster.wait_for(refused), NOT_HERE);
}

#[test]
fn changes_of_one_partition_run_one_at_a_time_and_late_events_are_ignored() {
    let (mut cluster, on) = (settled(3), NodeId(3));
    cluster.event(on, Event::PeerLost(NodeId(1)));
    let parked = cluster.write(on, "parked");
    cluster.host(on).slow_change = true;
    cluster.show_row(on, row(&[1, 2], Some((70, on))));
    assert_eq!(cluster.completion(parked), Some(&NOT_HERE));
    cluster.show_row(on, row(&[1, 2], Some((71, on))));
    let (group, index, id) = (FIRST, Index(1000), SnapshotId(1));
    for late in [
        Event::Applied { group, index },
        Event::Checkpointed { group, index },
        Event::Loaded { group, to: ReplicaId(1), entries: Vec::new() },
        Event::LeasesChanged { group, changes: vec![mvcc::LeaseChange::Ended(3)] },
        Event::TransactionsLoaded { group, kept: mvcc::TxnRecords::default() },
        Event::SnapshotInstalled { id },
    ] {
        cluster.event(on, late);
    }
    assert_eq!(cluster.host(on).replica_changes, [(group, ReplicaChange::Delete)]);

    cluster.host(on).slow_change = false;
    for event in cluster.host(on).change_replica(group, ReplicaChange::Delete) {
        cluster.event(on, event);
    }
    assert_eq!(cluster.host(on).replica_changes[1..], [(group, ReplicaChange::Create(ReplicaId(71)))]);
    assert_eq!(cluster.node(on).replica(group).unwrap().replica_id(), ReplicaId(71));
}

#[test]
fn dropping_a_group_ends_its_snapshot_transfers_in_both_directions() {
    let placed = Some((3, 3));
    let setup = Setup { placed, log_retained_bytes: 0, ..Setup::new(Protocol::Raft, 1) };
    let (mut cluster, leader, behind) = (Cluster::start(setup, 3), NodeId(1), NodeId(3));
    cluster.leads_at(GroupId::META, leader);
    cluster.leads_at(FIRST, leader);
    cluster.isolate(behind);
    for key in ["a", "b", "c"] {
        let ticket = cluster.write(leader, key);
        cluster.wait_for(ticket);
    }
    cluster.event(leader, Event::Checkpointed { group: FIRST, index: Index(u64::MAX) });
    cluster.host(behind).stuck_io = true;
    cluster.heal();
    cluster.run_until("a transfer", |cluster| !cluster.hosts[&behind].snapshots_in.is_empty());
    assert_eq!(cluster.host(leader).snapshots_out.len(), 1);

    cluster.show_row(leader, row(&[2], None));
    cluster.show_row(behind, row(&[2], None));
    for host in cluster.hosts.values() {
        assert!(host.snapshots_out.is_empty() && host.snapshots_in.is_empty());
        assert_eq!(host.node.snapshot_counts(), node::SnapshotCounts::default());
    }
}

/// Replaces the replica on node 3, and delivers a snapshot for the old one. Returns the ballot of the new one.
fn ballot_after_a_snapshot_for_the_predecessor() -> Ballot {
    let (mut cluster, leader, on) = (settled(3), NodeId(1), NodeId(3));
    let ballot = cluster.node(leader).status(FIRST).unwrap().ballot;
    cluster.show_row(on, row(&[1, 2], Some((70, on))));
    let position = Position { index: Index(2), stamp: ballot };
    let mark = Mark { position, max_origin: ballot, membership: membership(1..=3).into() };
    let (group, id, chunk) = (FIRST, SnapshotId(1), Bytes::new());
    let offer = PeerMessage::SnapshotChunk { group, to: None, ballot, id, sequence: 0, mark, chunk, last: true };
    cluster.event(on, Event::Peer(leader, offer));
    let promised = cluster.node(on).status(FIRST).unwrap().ballot;
    // The leader still counts node 3 as a voter.
    assert_eq!(cluster.node(leader).replica(FIRST).unwrap().is_confirmed_by(on, promised), promised == ballot);
    promised
}

#[test]
fn a_new_replica_refuses_a_snapshot_for_its_predecessor() {
    assert_eq!(ballot_after_a_snapshot_for_the_predecessor(), Ballot::ZERO);
    plant(Some(Defect::SnapshotForNode));
    let ballot = ballot_after_a_snapshot_for_the_predecessor();
    plant(None);
    assert_ne!(ballot, Ballot::ZERO, "{} was not noticed", Defect::SnapshotForNode.id());
}

#[test]
fn a_replica_that_is_never_filled_holds_up_neither_transactions_nor_leases() {
    let mut cluster = settled(3);
    // The leader of the partition does not know this learner.
    cluster.show_row(EMPTY, row(&[1, 2, 3], Some((70, EMPTY))));
    cluster.show_row(NodeId(4), row(&[1, 2, 3], Some((71, NodeId(4)))));
    cluster.leads_at(partition(2), NodeId(4));
    cluster.grant(EMPTY, LEASE, 600);
    for partitions in [&[1][..], &[1, 2]] {
        partitions.iter().for_each(|number| cluster.put(NodeId(2), partition(*number), "k", LEASE).unwrap());
        let start = cluster.now;
        assert_eq!(cluster.revoke(EMPTY, LEASE), OutcomeResult::LeaseRevoke);
        assert!(cluster.now.since(start) < seconds(1) / 4, "{partitions:?}");
        assert_eq!(cluster.all_keys(), [] as [&str; 0]);
        cluster.grant(EMPTY, LEASE, 600);
    }
    cluster.commit(EMPTY, CommitProtocol::Parallel, "k");
    cluster.run_for(seconds(35));
    assert_eq!([1, 2].map(|number| cluster.remembered(partition(number))), [0, 0]);
    // Only the leader's report shows that the floor has risen.
    cluster.commit(EMPTY, CommitProtocol::Parallel, "later");
}

#[test]
fn a_demoted_replica_reports_no_transactions() {
    let (mut cluster, on) = (settled(3), NodeId(3));
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Transaction(txn::Message::Response(..))));
    cluster.transact(EMPTY, CommitProtocol::Parallel, "k", &[1, 2]);
    cluster.run_for(seconds(1) / 10);
    let reported = |cluster: &mut Cluster| {
        let ticket = cluster.request(on, Request::Transactions(TxnQuery::Open));
        let Completion::Node(Response::Transactions(views)) = cluster.wait_for(ticket) else { panic!("no report") };
        views[0].parts.iter().map(|part| part.group.0).collect::<Vec<_>>()
    };
    assert_eq!(reported(&mut cluster), [1, 2]);
    cluster.show_row(on, row(&[1, 2], Some((3, on))));
    assert_eq!(reported(&mut cluster), [2]);
}

#[test]
fn the_end_of_a_lease_completes_if_the_leader_of_group_0_loses_its_replica_meanwhile() {
    let (mut cluster, leader) = (settled(3), NodeId(3));
    cluster.leads_at(GroupId::META, leader);
    cluster.grant(EMPTY, LEASE, 600);
    cluster.put(NodeId(2), FIRST, "k", LEASE).unwrap();
    cluster.holds = |_| true;
    cluster.propose(leader, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id: LEASE }));
    cluster.run_for(seconds(1) / 10);
    cluster.show_row(leader, row(&[1, 2], None));
    cluster.release();
    cluster.run_for(seconds(1));
    assert_eq!((cluster.leases(GroupId::META).len(), cluster.keys(FIRST).len()), (0, 0));
    assert!(cluster.sent.iter().any(|message| matches!(message, PeerMessage::Holder(HolderMessage::Ended { .. }))));
}

#[test]
fn transactions_find_a_partition_that_was_founded_again() {
    let (mut cluster, survivor) = (settled(3), NodeId(3));
    cluster.leads_at(partition(2), NodeId(4));
    cluster.commit(EMPTY, CommitProtocol::Parallel, "before");
    cluster.run_for(seconds(1));
    cluster.crash(NodeId(1));
    cluster.crash(NodeId(2));
    cluster.run_for(seconds(3));
    let waiting = cluster.transact(survivor, CommitProtocol::Parallel, "never", &[1, 2]);
    assert_eq!(cluster.wait_for(waiting), Completion::Node(Response::TimedOut));
    assert_eq!(cluster.open_transactions(), 0, "a partition without a leader blocks the others");
    let ticket = cluster.request(EMPTY, Request::SkipRevisions);
    let Completion::Node(Response::ReadReadyAt(revision)) = cluster.wait_for(ticket) else { panic!("no revision") };
    let recovery = Recovery { survivor: Some(ReplicaId(3)), revision };
    for on in (3..=6).map(NodeId) {
        cluster.show_row(on, Row::recovered(Index(1 << 20), ReplicaId(70), survivor, recovery));
    }
    cluster.run_for(seconds(2));
    cluster.commit(EMPTY, CommitProtocol::Parallel, "after");
    cluster.run_for(seconds(1) / 10);
    assert_eq!(cluster.keys(FIRST), ["after", "before"]);
}

/// The replica that node 3 has after a recovery from its replica, which has lost its state and the start of its log.
fn replica_after_recovery_without_state() -> ReplicaId {
    let (mut cluster, survivor) = (settled(3), NodeId(3));
    cluster.commit(EMPTY, CommitProtocol::Parallel, "before");
    cluster.run_for(seconds(1));
    cluster.crash(NodeId(1));
    cluster.crash(NodeId(2));
    let now = cluster.now;
    cluster.host(survivor).lose_state(FIRST, now);
    let recovery = Recovery { survivor: Some(ReplicaId(3)), revision: Revision(1000) };
    cluster.show_row(survivor, Row::recovered(Index(1 << 20), ReplicaId(70), survivor, recovery));
    cluster.run_for(seconds(1));
    cluster.node(survivor).replica(FIRST).unwrap().replica_id()
}

#[test]
fn a_partition_is_not_founded_again_from_a_replica_without_its_state() {
    assert_eq!(replica_after_recovery_without_state(), ReplicaId(3));
}

#[test]
#[should_panic(expected = "the survivor has its state")]
fn e13_a_partition_that_is_founded_again_without_its_state_is_found() {
    plant(Some(Defect::RecoveryWithoutState));
    replica_after_recovery_without_state();
}

/// Nodes 1 to 3 vote in group 0, and node 1 leads it. Nodes 4 and 5 are its learners, and lead partitions 4 and 5.
pub(crate) fn with_learners() -> Cluster {
    let mut members = membership(1..=5);
    members.learners = members.voters.split_off(&ReplicaId(4));
    let (leaders, placed) = (LeaderPolicy::Colocated, Some((5, 3)));
    let setup = Setup { leaders, placed, log_retained_bytes: 0, ..Setup::new(Protocol::Raft, 5) };
    let mut cluster =
        Cluster::of((1..=5).map(|id| (NodeId(id), Host::start(setup, id, |_| members.clone(), START))).collect());
    cluster.leads_at(GroupId::META, NodeId(1));
    cluster.run_for(seconds(7));
    assert_eq!([4, 5].map(|number| cluster.elected(partition(number))), [4, 5].map(NodeId));
    cluster
}

#[test]
fn a_learner_of_group_0_serves_clients_but_does_not_confirm_its_leader() {
    let (mut cluster, learner) = (with_learners(), NodeId(4));
    let requests = |cluster: &mut Cluster| {
        [
            cluster.request(learner, Request::Read { group: GroupId::META }),
            cluster.request(learner, Request::ReadPartitions { groups: vec![partition(4)] }),
            cluster.request_lease(learner, LEASE, LeaseRequestKind::KeepAlive),
            cluster.propose(learner, partition(4), &put("k", LeaseId(0))),
        ]
    };
    cluster.grant(learner, LEASE, 600);
    cluster.put(learner, partition(4), "leased", LEASE).unwrap();
    cluster.commit(learner, CommitProtocol::ThreePhase, "k");
    let served = requests(&mut cluster).map(|ticket| cluster.wait_for(ticket));
    let [Completion::Node(read), Completion::Node(settled), Completion::Node(lease), Completion::Applied(_)] = &served
    else {
        panic!("{served:?}")
    };
    assert_matches!((read, settled, lease), (Response::ReadReady, Response::ReadReadyAt(_), Response::Lease(Some(_))));

    for voter in [NodeId(2), NodeId(3)] {
        cluster.cut(voter, NodeId(1));
        cluster.cut(voter, learner);
    }
    let unconfirmed = requests(&mut cluster);
    cluster.run_for(seconds(1) / 2);
    assert_eq!(unconfirmed.map(|ticket| cluster.completion(ticket)), [None; 4]);
}

#[test]
fn a_dead_learner_of_group_0_holds_back_neither_its_log_nor_quiescence() {
    let (mut cluster, leader) = (with_learners(), NodeId(1));
    cluster.crash(NodeId(5));
    cluster.grant(leader, LEASE, 600);
    cluster.run_for(seconds(8));
    cluster.sent.clear();
    cluster.run_for(seconds(1));
    let is_for_partition =
        |message: &PeerMessage| matches!(message, PeerMessage::Group(it) if it.group != GroupId::META);
    assert!(!cluster.sent.iter().any(is_for_partition));
    let index = cluster.home_applied(leader);
    cluster.event(leader, Event::Checkpointed { group: GroupId::META, index });
    assert_eq!(cluster.node(leader).status(GroupId::META).unwrap().first, index.next());
}

#[test]
fn a_voter_that_applies_nothing_lags_until_it_has_caught_up() {
    let (mut cluster, behind) = (settled(3), NodeId(3));
    let lagging_after = |cluster: &mut Cluster, time_s| {
        let checks = (0..time_s).map(|_| {
            cluster.run_for(seconds(1));
            let now = cluster.now;
            let lagging = |(id, host): (&NodeId, &mut Host)| Some((*id, *host.node.lagging_replicas(now).first()?));
            cluster.hosts.iter_mut().filter_map(lagging).collect::<Vec<_>>()
        });
        checks.reduce(|_, later| later).expect("a check")
    };
    cluster.host(behind).keeps_word = true;
    let write = cluster.write(NodeId(1), "missed");
    cluster.wait_for(write);
    assert_eq!(lagging_after(&mut cluster, 9), []);
    assert_eq!(lagging_after(&mut cluster, 3), [(behind, FIRST)]);
    cluster.host(behind).keeps_word = false;
    std::mem::take(&mut cluster.host(behind).word).into_iter().for_each(|applied| cluster.event(behind, applied));
    assert_eq!(lagging_after(&mut cluster, 2), []);
}

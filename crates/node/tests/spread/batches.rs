//! Concurrent transactions run in batches on the leader of group 0, each at most once and with its own revision.

use std::assert_matches;
use std::collections::BTreeSet;

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, NodeId};
use kernel::Protocol;
use mvcc::{AuthChange, Command, Engine as _, RangeRequest};
use node::{
    BatchMessage, BatchResult, Event, LeaderPolicy, PeerMessage, Request, Response, Ticket, TxnQuery, Uncertainty,
};
use txn::{CommitProtocol, Entry, Message};

use crate::harness::Setup;
use crate::transactions::{ALWAYS, both};
use crate::world::{Cluster, Completion};
use crate::{absent, partition, seconds};

const LEADER: NodeId = NodeId(1);
const GATEWAY: NodeId = NodeId(2);
/// The last cluster version with batches.
const FIFTH: ClusterVersion = ClusterVersion(5);

fn started(version: ClusterVersion) -> Cluster {
    let mut cluster = Cluster::start(Setup { version, ..Setup::new(Protocol::Raft, 3) }, 3);
    cluster.run_for(seconds(7));
    cluster.leads_at(GroupId::META, LEADER);
    cluster.partitions().for_each(|group| cluster.leads_at(group, NodeId(3)));
    cluster
}

/// A cluster whose gateway delegates the next transactions.
fn busy() -> Cluster {
    let mut cluster = started(FIFTH);
    assert_eq!(commit_many(&mut cluster, GATEWAY, CommitProtocol::Parallel, 5), 1);
    cluster
}

/// Commits concurrent transactions on the key `hot`, and returns how many of them ran in batches.
fn commit_many(cluster: &mut Cluster, on: NodeId, protocol: CommitProtocol, count: usize) -> u64 {
    let tickets: Vec<_> = (0..count).map(|_| cluster.transact(on, protocol, "hot", &[1, 2])).collect();
    let revisions: BTreeSet<_> = tickets.into_iter().map(|ticket| committed(cluster, ticket)).collect();
    let counts = cluster.node(on).transaction_counts().unwrap();
    assert_eq!((revisions.len(), counts.committed), (count, count as u64));
    counts.batched
}

#[track_caller]
fn committed(cluster: &mut Cluster, ticket: Ticket) -> base::Revision {
    match cluster.wait_for(ticket) {
        Completion::Node(Response::Committed { revision, .. }) => revision,
        other => panic!("{other:?}"),
    }
}

/// How often a key was written in partition 1.
fn version(cluster: &mut Cluster, key: &'static str) -> i64 {
    cluster.run_for(seconds(1));
    let view = cluster.hosts[&LEADER].stores[&partition(1)].engine.view();
    let found = mvcc::range(&*view, &RangeRequest { key: key.into(), ..RangeRequest::default() }).unwrap();
    found.result.kvs.first().map_or(0, |kv| kv.version)
}

#[test]
fn hundreds_of_transactions_on_one_key_need_a_few_records() {
    let cases = CommitProtocol::ALL.into_iter().zip([GATEWAY, LEADER, NodeId(3)]);
    for ((protocol, on), supported) in cases.flat_map(|case| [(case, ClusterVersion::THIRD), (case, FIFTH)]) {
        let mut cluster = started(supported);
        assert_eq!(commit_many(&mut cluster, on, protocol, 300), 296, "{protocol}");
        assert_eq!(version(&mut cluster, "hot"), 300);
        assert!(cluster.remembered(partition(1)) < 20, "{protocol}: {}", cluster.remembered(partition(1)));
        assert_eq!(decisions(&cluster), 0, "partitions with the same voters need no decision record");
        cluster.agree();
    }
}

/// The number of decision records in group 0.
fn decisions(cluster: &Cluster) -> usize {
    mvcc::txn_records(&*cluster.hosts[&LEADER].stores[&GroupId::META].engine.view()).unwrap().decisions.len()
}

/// Six nodes, of which the leader of group 0 holds no partition.
fn placed() -> Cluster {
    let setup = Setup { leaders: LeaderPolicy::Colocated, placed: Some((6, 3)), ..Setup::new(Protocol::Raft, 3) };
    let mut cluster = Cluster::start(Setup { version: FIFTH, ..setup }, 6);
    cluster.leads_at(GroupId::META, absent::EMPTY);
    cluster.run_for(seconds(7));
    cluster
}

/// Such a cluster whose gateway delegates the next transactions.
fn busy_with_different_voters() -> Cluster {
    let mut cluster = placed();
    // The first requests run alone, until this node and then the leader of group 0 know the leaders of the partitions.
    cluster.commit(LEADER, CommitProtocol::Parallel, "first");
    let tickets: Vec<_> = (0..5).map(|_| cluster.transact(LEADER, CommitProtocol::Parallel, "hot", &[1, 2])).collect();
    tickets.into_iter().for_each(|ticket| _ = committed(&mut cluster, ticket));
    cluster.run_for(seconds(1) / 10);
    cluster
}

#[test]
fn a_node_without_partitions_runs_batches_and_forgets_their_decisions() {
    let mut cluster = busy_with_different_voters();
    assert_eq!(commit_many(&mut cluster, GATEWAY, CommitProtocol::Parallel, 300), 296);
    assert_eq!(version(&mut cluster, "hot"), 305);
    assert!((1..10).contains(&decisions(&cluster)), "{}", decisions(&cluster));
    cluster.run_for(seconds(35));
    assert_eq!(decisions(&cluster), 0);
}

/// Partition 1 loses its majority while a batch has locked a key in the others. Returns whether that can be written
/// within three seconds: its leader steps down after one, and its last report expires after another.
fn is_free_after_the_loss_of_a_partition() -> bool {
    let mut cluster = busy_with_different_voters();
    cluster.deaf = Some(partition(1));
    let start = cluster.now;
    let requests = [("first", [2, 3]), ("lost", [1, 2]), ("free", [2, 3])];
    let [.., free] = requests.map(|(key, ids)| cluster.transact(LEADER, CommitProtocol::Parallel, key, &ids));
    cluster.run_for(seconds(1) / 2);
    assert!(cluster.open_transactions() > 0 && cluster.completion(free).is_none());
    cluster.run_until("three seconds", |cluster| cluster.now >= start + seconds(3));
    matches!(cluster.completion(free), Some(Completion::Node(Response::Committed { .. })))
}

#[test]
fn a_lost_partition_keeps_no_other_key_of_its_batch_locked_and_x28_parallel_commit_is_found() {
    assert!(is_free_after_the_loss_of_a_partition());
    plant(Some(Defect::BatchDecidedInPartitions));
    assert!(!is_free_after_the_loss_of_a_partition());
}

#[test]
fn a_batch_does_not_wait_for_a_key_that_a_lost_partition_keeps_locked() {
    let mut cluster = placed();
    cluster.commit(LEADER, CommitProtocol::Parallel, "first");
    cluster.deaf = Some(partition(1));
    cluster.transact(LEADER, CommitProtocol::Parallel, "locked", &[1, 2]);
    cluster.run_for(seconds(2));
    // The first round runs alone, until the leader of group 0 knows the leaders of the partitions.
    for _ in 0..3 {
        cluster.run_for(seconds(1) / 10);
        let start = cluster.now;
        let keys = ["a", "b", "c", "d", "e", "f", "locked", "free"];
        let [.., free] = keys.map(|key| cluster.transact(GATEWAY, CommitProtocol::Parallel, key, &[2, 3]));
        committed(&mut cluster, free);
        assert!(cluster.now.since(start) < seconds(1) / 2, "{:?}", cluster.now.since(start));
    }
}

#[test]
fn a_batch_is_resolved_through_group_0_after_its_coordinator_has_crashed() {
    for is_decided in [false, true] {
        let mut cluster = busy_with_different_voters();
        cluster.loses = Box::new(move |it| match it {
            PeerMessage::Transaction(Message::Propose(_, Entry::Finish(..))) => true,
            PeerMessage::Transaction(Message::Response(..)) => !is_decided,
            _ => false,
        });
        cluster.transact(LEADER, CommitProtocol::Parallel, "k", &[1, 2]);
        cluster.run_for(seconds(1) / 10);
        cluster.crash(absent::EMPTY);
        cluster.loses = Box::new(|_| false);
        for node in (1..=5).map(NodeId) {
            cluster.event(node, Event::PeerStopped(absent::EMPTY));
        }
        cluster.run_for(seconds(1) / 4);
        assert_eq!((cluster.open_transactions(), version(&mut cluster, "k")), (0, i64::from(is_decided)));
    }
}

#[test]
fn a_request_that_names_its_protocol_runs_alone() {
    let mut cluster = busy();
    let Request::Transact(mut transact) = both("k", ALWAYS) else { unreachable!("it is a transaction") };
    transact.may_batch = false;
    let ticket = cluster.request(GATEWAY, Request::Transact(transact));
    committed(&mut cluster, ticket);
    assert_eq!(cluster.node(GATEWAY).transaction_counts().unwrap().batched, 1);
}

#[test]
fn there_are_no_batches_at_cluster_version_2_or_at_3_with_different_voters() {
    let placed = Setup { version: ClusterVersion::THIRD, placed: Some((6, 3)), ..Setup::new(Protocol::Raft, 2) };
    for mut cluster in [started(ClusterVersion::SECOND), Cluster::start(placed, 6)] {
        cluster.run_for(seconds(7));
        assert_eq!(commit_many(&mut cluster, GATEWAY, CommitProtocol::Parallel, 10), 0);
        assert!(!cluster.sent.iter().any(|message| matches!(message, PeerMessage::Batch(_))));
    }
}

#[test]
fn with_ordered_transactions_no_node_delegates_and_a_late_request_is_returned() {
    let is_request = |message: &PeerMessage| matches!(message, PeerMessage::Batch(BatchMessage::Request { .. }));
    let mut cluster = started(ClusterVersion::ORDERED_TRANSACTIONS);
    assert_eq!(commit_many(&mut cluster, GATEWAY, CommitProtocol::Parallel, 10), 0);
    assert!(!cluster.sent.iter().any(is_request));
    let late = busy().sent.into_iter().find(is_request).unwrap();
    cluster.event(LEADER, Event::Peer(GATEWAY, late));
    assert_eq!(version(&mut cluster, "hot"), 10);
    assert!(cluster.sent.iter().any(|message| {
        matches!(message, PeerMessage::Batch(BatchMessage::Response { result: BatchResult::Returned, .. }))
    }));
}

#[test]
fn the_revision_of_any_request_finds_its_batch() {
    let mut cluster = busy();
    for ticket in ["a", "b", "c"].map(|key| cluster.request(GATEWAY, both(key, ALWAYS))) {
        let revision = committed(&mut cluster, ticket);
        let query = cluster.request(LEADER, Request::Transactions(TxnQuery::CommittedAt(revision)));
        assert_matches!(cluster.wait_for(query), Completion::Node(Response::Transactions(found)) if found.len() == 1);
    }
}

#[test]
fn a_request_with_outdated_permissions_is_refused_and_the_others_commit() {
    let mut cluster = busy();
    let before = cluster.home_applied(LEADER);
    let changed = cluster.propose(LEADER, GroupId::META, &Command::Auth(AuthChange::Disable));
    cluster.wait_for(changed);
    let [first, outdated, last] = [ALWAYS, before, ALWAYS].map(|index| cluster.request(GATEWAY, both("k", index)));
    assert_matches!(cluster.wait_for(outdated), Completion::Node(Response::Aborted { .. }));
    assert_ne!(committed(&mut cluster, first), committed(&mut cluster, last));
    assert_eq!(version(&mut cluster, "k"), 2);
}

/// How many of three requests run in batches, if a partition with a leader receives no prepare for three seconds.
fn batched_after_a_delay() -> u64 {
    let mut cluster = busy();
    cluster.loses =
        Box::new(|it| matches!(it, PeerMessage::Transaction(Message::Propose(GroupId(3), Entry::Prepare(_)))));
    let tickets = ["a", "b", "c"].map(|key| cluster.transact(GATEWAY, CommitProtocol::Parallel, key, &[1, 3]));
    cluster.run_for(seconds(3));
    cluster.loses = Box::new(|_| false);
    for ticket in tickets {
        committed(&mut cluster, ticket);
    }
    cluster.node(GATEWAY).transaction_counts().unwrap().batched - 1
}

#[test]
fn a_slow_batch_commits_and_x48_its_timeout_is_found() {
    assert_eq!(batched_after_a_delay(), 3);
    plant(Some(Defect::BatchTimesOut));
    assert_eq!(batched_after_a_delay(), 0);
}

#[test]
fn a_batch_stops_waiting_for_a_lock_once_the_partition_of_its_holder_is_lost() {
    let mut cluster = busy_with_different_voters();
    cluster.deaf = Some(partition(1));
    let start = cluster.now;
    cluster.transact(GATEWAY, CommitProtocol::Parallel, "locked", &[1, 2]);
    cluster.run_for(seconds(1) / 10);
    let keys = ["first", "locked", "free"];
    let [_, blocked, free] = keys.map(|key| cluster.transact(LEADER, CommitProtocol::Parallel, key, &[2, 3]));
    committed(&mut cluster, free);
    assert!((seconds(1)..seconds(3)).contains(&cluster.now.since(start)), "{:?}", cluster.now.since(start));
    assert_eq!(cluster.wait_for(blocked), Completion::Node(Response::TimedOut));
    assert!(cluster.ids().into_iter().any(|id| cluster.node(id).transaction_counts().unwrap().aborted_batches > 0));
}

/// How many of 300 transactions on one key run in batches, if a partition ignores them until it has lost its leader.
fn batched_after_a_pause() -> u64 {
    let mut cluster = busy();
    cluster.deaf = Some(partition(2));
    let tickets: Vec<_> =
        (0..300).map(|_| cluster.transact(GATEWAY, CommitProtocol::Parallel, "hot", &[1, 2])).collect();
    cluster.run_for(seconds(5) / 2);
    cluster.deaf = None;
    tickets.into_iter().for_each(|ticket| _ = committed(&mut cluster, ticket));
    assert_eq!(version(&mut cluster, "hot"), 305);
    cluster.node(GATEWAY).transaction_counts().unwrap().batched
}

#[test]
fn conflicting_requests_of_an_aborted_batch_run_in_the_next_one() {
    let batched = batched_after_a_pause();
    assert!(batched > 280, "{batched}");
    plant(Some(Defect::ReturnedRequestsPileUp));
    // One is from the set-up. The first batch has one request, and commits if its prepare survives the election.
    let batched = batched_after_a_pause();
    assert!(batched <= 2, "{batched}");
}

/// The response to a transaction whose result is lost, and how often it was applied.
fn with_lost_result(disconnects: bool) -> (Completion, i64) {
    let mut cluster = busy();
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Batch(BatchMessage::Response { .. })));
    let ticket = cluster.request(GATEWAY, both("k", ALWAYS));
    cluster.run_for(seconds(1) / 10);
    if disconnects {
        cluster.event(GATEWAY, Event::PeerLost(LEADER));
        cluster.event(GATEWAY, Event::PeerConnected(LEADER));
    }
    (cluster.wait_for(ticket), version(&mut cluster, "k"))
}

#[test]
fn a_lost_result_is_unknown_and_x27_a_retry_is_found() {
    assert_eq!(with_lost_result(false), (Completion::Node(Response::Unknown(Uncertainty::Timeout)), 1));
    assert_eq!(with_lost_result(true), (Completion::Node(Response::Unknown(Uncertainty::ConnectionLost)), 1));
    plant(Some(Defect::LostDelegationRetried));
    let (_, applied) = with_lost_result(true);
    plant(None);
    assert_eq!(applied, 2);
}

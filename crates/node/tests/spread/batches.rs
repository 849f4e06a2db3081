//! Concurrent transactions run in batches on the leader of group 0, each at most once and with its own revision.

use std::collections::BTreeSet;

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, NodeId};
use kernel::Protocol;
use mvcc::{AuthChange, Command, Engine as _, RangeRequest};
use node::{BatchMessage, Event, PeerMessage, Request, Response, Ticket, TxnQuery, Uncertainty};
use txn::{CommitProtocol, Entry, Message};

use crate::harness::Setup;
use crate::transactions::{ALWAYS, both};
use crate::world::{Cluster, Completion};
use crate::{absent, partition, seconds};

const LEADER: NodeId = NodeId(1);
const GATEWAY: NodeId = NodeId(2);

fn started(version: ClusterVersion) -> Cluster {
    let mut cluster = Cluster::start(Setup { version, ..Setup::new(Protocol::Raft, 3) }, 3);
    cluster.run_for(seconds(7));
    cluster.leads_at(GroupId::META, LEADER);
    cluster.partitions().for_each(|group| cluster.leads_at(group, NodeId(3)));
    cluster
}

/// A cluster whose gateway delegates the next transactions.
fn busy() -> Cluster {
    let mut cluster = started(ClusterVersion::LATEST);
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
    for (protocol, on) in CommitProtocol::ALL.into_iter().zip([GATEWAY, LEADER, NodeId(3)]) {
        let mut cluster = started(ClusterVersion::LATEST);
        assert_eq!(commit_many(&mut cluster, on, protocol, 300), 296, "{protocol}");
        assert_eq!(version(&mut cluster, "hot"), 300);
        assert!(cluster.remembered(partition(1)) < 20, "{protocol}: {}", cluster.remembered(partition(1)));
        cluster.agree();
    }
}

#[test]
fn there_are_no_batches_with_older_members_or_with_different_voters() {
    for mut cluster in [started(ClusterVersion::SECOND), absent::settled(2)] {
        assert_eq!(commit_many(&mut cluster, GATEWAY, CommitProtocol::Parallel, 10), 0);
        assert!(!cluster.sent.iter().any(|message| matches!(message, PeerMessage::Batch(_))));
    }
}

#[test]
fn the_revision_of_any_request_finds_its_batch() {
    let mut cluster = busy();
    for ticket in ["a", "b", "c"].map(|key| cluster.request(GATEWAY, both(key, ALWAYS))) {
        let revision = committed(&mut cluster, ticket);
        let query = cluster.request(LEADER, Request::Transactions(TxnQuery::CommittedAt(revision)));
        assert!(matches!(cluster.wait_for(query), Completion::Node(Response::Transactions(found)) if found.len() == 1));
    }
}

#[test]
fn a_request_with_outdated_permissions_is_refused_and_the_others_commit() {
    let mut cluster = busy();
    let before = cluster.home_applied(LEADER);
    let changed = cluster.propose(LEADER, GroupId::META, &Command::Auth(AuthChange::Disable));
    cluster.wait_for(changed);
    let [first, outdated, last] = [ALWAYS, before, ALWAYS].map(|index| cluster.request(GATEWAY, both("k", index)));
    assert!(matches!(cluster.wait_for(outdated), Completion::Node(Response::Aborted { .. })));
    assert_ne!(committed(&mut cluster, first), committed(&mut cluster, last));
    assert_eq!(version(&mut cluster, "k"), 2);
}

#[test]
fn a_blocked_request_delays_the_others_of_its_batch_for_a_second() {
    let mut cluster = busy();
    cluster.loses =
        Box::new(|it| matches!(it, PeerMessage::Transaction(Message::Propose(GroupId(3), Entry::Prepare(_)))));
    let start = cluster.now;
    let requests = [("first", [1, 2]), ("blocked", [1, 3]), ("free", [1, 2])];
    let [_, blocked, free] = requests.map(|(key, ids)| cluster.transact(GATEWAY, CommitProtocol::Parallel, key, &ids));
    committed(&mut cluster, free);
    assert_eq!(cluster.now.since(start).as_secs(), 1);
    assert_eq!(cluster.wait_for(blocked), Completion::Node(Response::TimedOut));
    assert_eq!(["blocked", "free"].map(|key| version(&mut cluster, key)), [0, 1]);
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

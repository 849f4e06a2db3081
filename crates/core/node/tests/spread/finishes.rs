//! When a leader appends the outcomes of transactions.

use base::{GroupId, NodeId};
use kernel::{Body, Protocol};
use node::{Event, PeerMessage, TxnCounts};
use txn::{CommitProtocol, Entry, Message};

use crate::harness::STEP;
use crate::partition;
use crate::transactions::{ALWAYS, both};
use crate::world::Cluster;

const LEADER: NodeId = NodeId(1);
const COORDINATOR: NodeId = NodeId(2);
const ORACLE: NodeId = NodeId(3);

pub(crate) fn is_finish(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Transaction(Message::Propose(_, Entry::Finish(..))))
}

/// A cluster with committed transactions on the keys `0..count`, whose outcomes have not reached the leader.
fn decided(count: usize) -> Cluster {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 2);
    cluster.leads_at(GroupId::META, ORACLE);
    for group in cluster.partitions() {
        cluster.leads_at(group, LEADER);
    }
    cluster.loses = Box::new(is_finish);
    for key in 0..count {
        let ticket = cluster.request(COORDINATOR, both(&key.to_string(), ALWAYS));
        cluster.wait_for(ticket);
    }
    cluster
}

fn deliver_outcomes(cluster: &mut Cluster) {
    for message in std::mem::take(&mut cluster.sent).into_iter().filter(is_finish) {
        cluster.event(LEADER, Event::Peer(COORDINATOR, message));
    }
}

fn counts(cluster: &Cluster) -> TxnCounts {
    cluster.node(LEADER).transaction_counts().unwrap()
}

/// The number of entries in each append of partition 1 since the outcomes were delivered. No time passes.
fn appends(cluster: &mut Cluster) -> Vec<usize> {
    while cluster.deliver_one() {}
    let sizes = cluster.sent.iter().filter_map(|message| match message {
        PeerMessage::Group(kernel::Message { group, body: Body::Append { entries, .. }, .. }) => {
            (*group == partition(1) && !entries.is_empty()).then_some(entries.len())
        }
        _ => None,
    });
    sizes.collect()
}

/// A leader that delays the outcomes of ten transactions.
fn busy() -> Cluster {
    let mut cluster = decided(10);
    deliver_outcomes(&mut cluster);
    assert_eq!(appends(&mut cluster), [0; 0]);
    cluster
}

#[test]
fn a_busy_leader_replicates_outcomes_with_the_next_prepare() {
    let mut cluster = busy();
    cluster.request(COORDINATOR, both("next", ALWAYS));
    assert_eq!(appends(&mut cluster), [11, 11], "one message for each follower");
}

#[test]
fn outcomes_are_replicated_alone_if_no_prepare_follows() {
    let mut cluster = busy();
    cluster.run_for(STEP);
    assert_eq!(appends(&mut cluster), [10, 10]);
    assert_eq!(counts(&cluster).open, 0);
}

#[test]
fn outcomes_are_not_delayed_for_a_waiter_or_for_few_clients() {
    let mut cluster = decided(10);
    let waiter = cluster.transact(COORDINATOR, CommitProtocol::Parallel, "0", &[1]);
    cluster.wait_for(waiter);
    assert_eq!(counts(&cluster).waiting, 1);
    deliver_outcomes(&mut cluster);
    assert!(!appends(&mut cluster).is_empty());
    assert_eq!(counts(&cluster).waiting, 0);

    let mut cluster = decided(8);
    deliver_outcomes(&mut cluster);
    assert_eq!(appends(&mut cluster).iter().sum::<usize>(), 2 * 8);
}

//! What a linearizable read of several partitions sends, and what it waits for.

use std::time::Duration;

use base::NodeId;
use kernel::Protocol;
use node::revision_oracle::Message;
use node::{PeerMessage, Request};

use crate::harness::Setup;
use crate::world::{CLOCK, Cluster, partition};

const LEADER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);

/// A cluster in which one node leads every group, and another has completed a read.
fn settled(partitions: u64) -> Cluster {
    let mut cluster = Cluster::start(Setup::new(Protocol::Raft, partitions), 3);
    cluster.groups().for_each(|group| cluster.leads_at(group, LEADER));
    cluster.run_for(Duration::from_secs(4));
    cluster.read_done(READER);
    cluster
}

/// The number of oracle messages for a read of all partitions, and their bytes.
fn cost_of_read(cluster: &mut Cluster) -> (usize, usize) {
    cluster.catch_up();
    cluster.sent.clear();
    cluster.read_done(READER);
    cluster.sent.retain(|message| matches!(message, PeerMessage::Oracle { .. }));
    let mut wire = Vec::new();
    cluster.sent.iter().for_each(|message| message.encode(&mut wire));
    (cluster.sent.len(), wire.len())
}

#[test]
fn a_read_after_a_write_takes_one_exchange_of_the_same_size_with_any_number_of_partitions() {
    let [few, many] = [2, 32].map(|partitions| {
        let mut cluster = settled(partitions);
        for group in cluster.partitions() {
            cluster.written(LEADER, group);
        }
        assert_eq!(cost_of_read(&mut cluster).0, 2);
        cluster.written(LEADER, partition(2));
        cost_of_read(&mut cluster)
    });
    assert_eq!(many, (2, few.1));
}

#[test]
fn a_new_oracle_and_skipped_revisions_settle_every_partition_once() {
    let mut cluster = settled(4);
    cluster.leads_at(CLOCK, NodeId(3));
    assert_eq!([cost_of_read(&mut cluster).0, cost_of_read(&mut cluster).0], [10, 2]);
    let skip = cluster.request(LEADER, Request::SkipRevisions);
    cluster.wait_for(skip);
    assert_eq!([cost_of_read(&mut cluster).0, cost_of_read(&mut cluster).0], [10, 2]);
}

#[test]
fn a_revision_that_is_never_logged_settles_its_partition_once() {
    let mut cluster = settled(4);
    let message = Message::AllocateFor { number: 0, shares: vec![(partition(3), 1)], since: None };
    let promised = cluster.node(LEADER).replica(CLOCK).unwrap().ballot();
    let request = PeerMessage::Oracle { promised, auth_index: base::Index(0), message };
    cluster.event(LEADER, node::Event::Peer(NodeId(3), request));
    assert_eq!([cost_of_read(&mut cluster).0, cost_of_read(&mut cluster).0], [4, 2]);
}

#[test]
fn a_read_does_not_wait_for_a_round_of_writes_to_another_partition() {
    let mut cluster = settled(2);
    cluster.deaf = Some(partition(1));
    let write = cluster.write(LEADER, partition(1));
    while cluster.deliver_one() {}
    let read = cluster.request(LEADER, Request::ReadPartitions { groups: vec![partition(2)] });
    while cluster.deliver_one() {}
    assert_eq!([write, read].map(|ticket| cluster.completion(ticket).is_some()), [false, true]);
}

#[test]
fn a_read_waits_until_a_replica_without_its_state_is_repaired() {
    let mut cluster = settled(2);
    let written = cluster.written(LEADER, partition(1));
    cluster.catch_up();
    let damaged = cluster.hosts.get_mut(&READER).unwrap();
    damaged.lose_state(partition(1), cluster.now);
    damaged.stuck_io = true;
    for other in [LEADER, NodeId(3)] {
        cluster.event(READER, node::Event::PeerConnected(other));
        cluster.event(other, node::Event::PeerConnected(READER));
    }
    let read = cluster.read(READER);
    cluster.run_for(Duration::from_secs(4));
    assert_eq!(cluster.completion(read), None);

    cluster.hosts.get_mut(&READER).unwrap().stuck_io = false;
    cluster.run_until("the repair", |cluster| cluster.hosts[&READER].snapshots_installed == [partition(1)]);
    assert!(cluster.read_done(READER) >= written);
}

//! A leader whose state machine is stuck transfers its groups, without any help from its host.

use std::assert_matches;
use std::time::Duration;

use base::{GroupId, NodeId};
use kernel::Protocol;
use node::PeerMessage;

use crate::failover::{LEADER, clusters};
use crate::world::{CLOCK, Cluster, Completion};

/// The partitions, or group 0 if there are none.
fn written_groups(cluster: &Cluster) -> Vec<GroupId> {
    let has_partitions = cluster.partitions().next().is_some();
    cluster.groups().skip(usize::from(has_partitions)).collect()
}

/// Stops the state machines of these nodes, and writes to each partition. Returns who leads group 0 ten seconds later.
fn leader_after_stall(cluster: &mut Cluster, stuck: &[u64]) -> Option<NodeId> {
    for node in stuck {
        cluster.hosts.get_mut(&NodeId(*node)).unwrap().is_apply_stuck = true;
    }
    for group in written_groups(cluster) {
        cluster.write(LEADER, group);
    }
    cluster.run_for(Duration::from_secs(10));
    cluster.leader_at(NodeId(2), CLOCK)
}

#[test]
fn a_stuck_leader_transfers_all_its_groups_and_writes_resume() {
    for protocol in Protocol::ALL {
        for mut cluster in clusters(*protocol) {
            leader_after_stall(&mut cluster, &[1]);
            for group in cluster.groups() {
                let leader = cluster.leader_at(NodeId(2), group);
                assert!(leader.is_some_and(|leader| leader != LEADER), "{protocol}: {leader:?} leads {group}");
            }
            for group in written_groups(&cluster) {
                let write = cluster.write(NodeId(2), group);
                assert_matches!(cluster.wait_for(write), Completion::Applied(_), "{protocol}: {group}");
            }
        }
    }
}

#[test]
fn the_successor_is_not_a_voter_that_is_stuck_too() {
    for (stuck, healthy) in [(2, 3), (3, 2)] {
        let mut cluster = clusters(Protocol::Raft).next().unwrap();
        assert_eq!(leader_after_stall(&mut cluster, &[1, stuck]), Some(NodeId(healthy)));
    }
}

#[test]
fn leadership_stays_while_all_voters_are_stuck() {
    let leaders =
        |cluster: &Cluster| cluster.groups().map(|group| cluster.leader_at(LEADER, group)).collect::<Vec<_>>();
    for mut cluster in clusters(Protocol::Raft) {
        let before = leaders(&cluster);
        assert_eq!(leader_after_stall(&mut cluster, &[1, 2, 3]), Some(LEADER));
        assert_eq!(leaders(&cluster), before);
        assert!(cluster.sent.iter().any(|message| matches!(message, PeerMessage::AppliedReply { .. })));
    }
}

#[test]
fn a_healthy_leader_sends_no_queries() {
    for mut cluster in clusters(Protocol::Raft) {
        assert_eq!(leader_after_stall(&mut cluster, &[]), Some(LEADER));
        assert!(!cluster.sent.iter().any(|message| matches!(message, PeerMessage::AppliedRequest { .. })));
    }
}

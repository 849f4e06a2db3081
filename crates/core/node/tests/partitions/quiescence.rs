//! Idle partitions are silent, and handle every failure as if they had sent heartbeats.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{Ballot, GroupId, NodeId};
use kernel::Protocol;
use node::PeerMessage;

use crate::world::{CLOCK, Cluster, partition};

const LEADER: NodeId = NodeId(1);

fn partitions() -> impl Iterator<Item = GroupId> {
    (1..=4).map(partition)
}

fn quiesced(protocol: Protocol, size: u64) -> Cluster {
    let mut cluster = Cluster::new(protocol, size, 4);
    partitions().chain([CLOCK]).for_each(|group| cluster.leads_at(group, LEADER));
    let all = cluster.ids();
    assert_silent(&mut cluster, &all);
    cluster
}

/// After a while the partitions of these nodes have no timer, and if that is all nodes, only group 0 sends anything.
fn assert_silent(cluster: &mut Cluster, nodes: &[NodeId]) {
    cluster.run_for(Duration::from_secs(3));
    cluster.sent.clear();
    cluster.run_for(Duration::from_secs(3));
    for (node, group) in nodes.iter().flat_map(|node| partitions().map(move |group| (*node, group))) {
        assert!(cluster.node(node).replica(group).unwrap().is_quiesced(), "{group} on {node}");
    }
    cluster.sent.retain(|message| !matches!(message, PeerMessage::Group(message) if message.group == CLOCK));
    cluster.sent.retain(|message| !matches!(message, PeerMessage::Understands(_)));
    assert!(cluster.sent.is_empty() || nodes != cluster.ids(), "{:?}", cluster.sent[0]);
}

fn ballots(cluster: &Cluster, node: NodeId) -> Vec<Ballot> {
    partitions().map(|group| cluster.node(node).replica(group).unwrap().ballot()).collect()
}

#[test]
fn partitions_wake_for_requests_and_quiesce_again_without_an_election() {
    for (protocol, size) in Protocol::ALL.iter().zip([3, 5, 1, 2]) {
        let mut cluster = quiesced(*protocol, size);
        let (before, all) = (ballots(&cluster, LEADER), cluster.ids());
        for node in cluster.ids() {
            cluster.written(node, partition(1));
            cluster.read_done(node);
            assert_silent(&mut cluster, &all);
        }
        assert_eq!(ballots(&cluster, LEADER), before, "{protocol}");
        assert_eq!(cluster.node(LEADER).missing_replicas(), []);
        cluster.judge();
    }
}

#[test]
fn a_follower_that_is_down_keeps_nobody_awake_and_catches_up_when_it_returns() {
    let mut cluster = quiesced(Protocol::Raft, 3);
    cluster.isolate(NodeId(3));
    cluster.written(LEADER, partition(1));
    assert_silent(&mut cluster, &[LEADER, NodeId(2)]);
    let missing: Vec<_> = [CLOCK].into_iter().chain(partitions()).map(|group| (group, NodeId(3))).collect();
    assert_eq!(cluster.node(LEADER).missing_replicas(), missing);
    assert_eq!(cluster.judge(), (1, 0));
    assert_silent(&mut cluster, &[LEADER, NodeId(2), NodeId(3)]);
}

/// Cuts the directed links whose bits are set, and says what is wrong some time later.
fn after_cuts(protocol: Protocol, bits: u8) -> Option<String> {
    let mut cluster = quiesced(protocol, 3);
    let before = ballots(&cluster, LEADER);
    let links = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];
    for (_, (from, to)) in links.into_iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1) {
        cluster.cut(NodeId(from), NodeId(to));
    }
    cluster.run_for(Duration::from_secs(8));
    let [with_2, with_3, between] = [0, 2, 4].map(|pair| bits >> pair & 3 == 0);
    let leads = |node, group| cluster.leader_at(node, group) == Some(node);
    if with_2 || with_3 {
        let stays = cluster.ids().into_iter().all(|node| ballots(&cluster, node) == before)
            && partitions().all(|group| leads(LEADER, group));
        return (!stays).then(|| "a leader with a quorum was replaced".into());
    }
    if partitions().any(|group| leads(LEADER, group)) {
        return Some("a leader without a quorum stays".into());
    }
    let are_led = partitions().all(|group| leads(NodeId(2), group) || leads(NodeId(3), group));
    (between && !are_led).then(|| "a quorum has no leader".into())
}

#[test]
fn under_every_set_of_cut_links_a_leader_stays_exactly_if_it_has_a_quorum() {
    for protocol in Protocol::ALL {
        for bits in 0..64 {
            assert_eq!(after_cuts(*protocol, bits), None, "{protocol}, links {bits:06b}");
        }
    }
}

#[test]
fn a_replica_that_fails_to_wake_or_to_report_it_is_noticed() {
    for (defect, expected) in [
        (Defect::QuiescedForEver, "a leader without a quorum stays"),
        (Defect::AwakeUnreported, "a leader with a quorum was replaced"),
    ] {
        plant(Some(defect));
        let is_found = (0..64).any(|bits| after_cuts(Protocol::Raft, bits).as_deref() == Some(expected));
        plant(None);
        assert!(is_found, "{}", defect.id());
    }
}

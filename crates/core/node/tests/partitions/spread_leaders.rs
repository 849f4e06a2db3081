//! Under a placement table leaders are spread over the nodes: they settle, stay quiet, and are replaced when their
//! node or its links fail.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{Ballot, ClusterVersion, GroupId, NodeId};
use kernel::{Protocol, Replica};
use node::{Condition, Event, LeaderPolicy, PeerMessage};

use crate::harness::{Host, START, Setup, membership};
use crate::world::{CLOCK, Cluster};

/// The election timeout of the harness.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for an upgrade and a transfer.
const SETTLE: Duration = Duration::from_secs(6);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A cluster without a placement table.
fn colocated(partitions: u64) -> Setup {
    let (leaders, version) = (LeaderPolicy::Colocated, ClusterVersion::LATEST);
    Setup { leaders, version, ..Setup::new(Protocol::Raft, partitions) }
}

/// The table places each partition on all three nodes.
fn setup(partitions: u64) -> Setup {
    Setup { placed: Some((3, 3)), ..colocated(partitions) }
}

/// A settled cluster of three nodes, in which node 1 leads group 0.
fn settled(setup: impl Fn(u64) -> Setup) -> Cluster {
    let start = |id| (NodeId(id), Host::start(setup(id), id, |_| membership(1..=3), START));
    let mut cluster = Cluster::of((1..=3).map(start).collect());
    cluster.leads_at(CLOCK, NodeId(1));
    cluster.run_for(SETTLE);
    cluster
}

fn replica(cluster: &Cluster, node: NodeId, group: GroupId) -> &Replica {
    cluster.node(node).replica(group).unwrap()
}

fn led_by(cluster: &Cluster, node: NodeId) -> Vec<GroupId> {
    cluster.partitions().filter(|group| replica(cluster, node, *group).is_leader()).collect()
}

/// How many partitions each node leads.
fn shares(cluster: &Cluster) -> [usize; 3] {
    NODES.map(|node| led_by(cluster, node).len())
}

fn ballots(cluster: &Cluster) -> Vec<Ballot> {
    let of = |node| cluster.partitions().map(move |group| replica(cluster, node, group).ballot());
    NODES.into_iter().flat_map(of).collect()
}

fn awake(cluster: &Cluster, node: NodeId) -> Vec<GroupId> {
    cluster.partitions().filter(|group| !replica(cluster, node, *group).is_quiesced()).collect()
}

/// Asserts that the nodes lead so many partitions, and that no leader changes any more.
#[track_caller]
fn assert_stable(cluster: &mut Cluster, expected: [usize; 3]) {
    assert_eq!(shares(cluster), expected);
    let before = ballots(cluster);
    cluster.run_for(3 * TIMEOUT);
    assert_eq!(ballots(cluster), before, "leaders still move");
}

/// The number of messages in six idle seconds: in group 0, pings, pongs and reports to the planner.
fn idle_traffic(cluster: &mut Cluster) -> BTreeMap<&'static str, usize> {
    cluster.sent.clear();
    cluster.run_for(6 * TIMEOUT);
    let mut counts = BTreeMap::new();
    for message in &cluster.sent {
        let kind = match message {
            PeerMessage::Group(message) if message.group == CLOCK => "group 0",
            PeerMessage::Ping => "ping",
            PeerMessage::Pong { .. } => "pong",
            PeerMessage::Report(_) => "report",
            other => panic!("an idle cluster sends {other:?}"),
        };
        *counts.entry(kind).or_default() += 1;
    }
    counts
}

#[test]
fn idle_traffic_does_not_grow_with_the_number_of_partitions() {
    for (partitions, expected) in [(4, [2, 1, 1]), (64, [22, 21, 21])] {
        let mut cluster = settled(|_| setup(partitions));
        assert_eq!(shares(&cluster), expected);
        // The two followers in group 0 get a heartbeat in each of 60 intervals, and ping the others in every third.
        let expected = [("group 0", 240), ("ping", 80), ("pong", 80), ("report", 12)];
        assert_eq!(idle_traffic(&mut cluster), expected.into());
    }
    assert_eq!(idle_traffic(&mut settled(|_| colocated(4))), [("group 0", 240)].into());
}

#[test]
fn a_node_that_colocates_responds_to_pings_with_a_reach_of_0() {
    let mut cluster = settled(|_| colocated(6));
    cluster.sent.clear();
    cluster.event(NodeId(2), Event::Peer(NodeId(3), PeerMessage::Ping));
    cluster.run_for(TIMEOUT / 10);
    assert!(cluster.sent.iter().any(|message| matches!(message, PeerMessage::Pong { reach: 0 })));
}

#[test]
fn the_leader_priority_applies_to_group_0_only() {
    let mut cluster = settled(|id| Setup { leader_priority: u8::from(id == 1), ..setup(6) });
    assert_stable(&mut cluster, [2, 2, 2]);
}

/// Freezes a node while all partitions are quiesced. Returns whether the others soon lead all partitions.
fn replaces(cluster: &mut Cluster, dead: NodeId) -> bool {
    assert!(NODES.iter().all(|node| awake(cluster, *node).is_empty()));
    cluster.freeze(dead);
    cluster.run_for(TIMEOUT + TIMEOUT / 4);
    NODES.iter().filter(|node| **node != dead).map(|node| led_by(cluster, *node).len()).sum::<usize>() == 6
}

#[test]
fn a_dead_leader_is_replaced_soon_after_an_election_timeout_and_gets_its_share_back() {
    for (protocol, dead) in Protocol::ALL.iter().zip([2, 1, 3, 2].map(NodeId)) {
        let mut cluster = settled(|_| Setup { protocol: *protocol, ..setup(6) });
        let share = led_by(&cluster, dead);
        assert!(replaces(&mut cluster, dead), "{protocol}: {:?}", shares(&cluster));
        cluster.run_for(5 * TIMEOUT);
        for node in NODES.into_iter().filter(|node| *node != dead) {
            assert_eq!(led_by(&cluster, node).len(), 3, "{protocol}");
            assert_eq!(awake(&cluster, node), [], "{protocol}");
            assert!(cluster.node(node).missing_replicas().contains(&(CLOCK, dead)), "{protocol}");
        }
        cluster.written(NodeId(dead.0 % 3 + 1), share[0]);
        cluster.thaw(dead);
        cluster.run_for(SETTLE);
        assert_eq!(led_by(&cluster, dead), share, "{protocol}");
        cluster.judge();
    }
}

#[test]
fn the_time_since_the_last_ping_does_not_delay_a_failover() {
    for (dead, twentieths) in NODES.into_iter().flat_map(|dead| (0..6).map(move |nth| (dead, nth))) {
        let mut cluster = settled(|_| setup(6));
        cluster.run_for(twentieths * TIMEOUT / 20);
        assert!(replaces(&mut cluster, dead), "{dead}, {twentieths}: {:?}", shares(&cluster));
    }
}

#[test]
fn a_quiesced_partition_that_misses_its_dead_leader_is_noticed() {
    let mut cluster = settled(|_| setup(6));
    plant(Some(Defect::QuiescedForEver));
    let is_replaced = replaces(&mut cluster, NodeId(2));
    plant(None);
    assert!(!is_replaced);
}

#[test]
fn under_every_set_of_cut_links_the_leaders_settle_on_nodes_that_can_write() {
    let links = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)].map(|(from, to)| (NodeId(from), NodeId(to)));
    // Nodes 2 and 3 have the same role, so half of the sets are mirror images of others.
    for bits in (1..64).filter(|bits| bits & 3 >= bits >> 2 & 3) {
        let mut cluster = settled(|_| Setup { protocol: Protocol::ALL[bits % Protocol::ALL.len()], ..setup(3) });
        cluster.cut = (0..6).filter(|bit| bits >> bit & 1 == 1).map(|bit| links[bit]).collect();
        let cut = cluster.cut.clone();
        let is_linked = |one, other| one != other && !cut.contains(&(one, other)) && !cut.contains(&(other, one));
        let peers = |node| NODES.into_iter().filter(|other| is_linked(node, *other)).count();
        let most = NODES.into_iter().map(peers).max().unwrap();
        cluster.run_for(5 * TIMEOUT);
        let found = shares(&cluster);
        assert_eq!(found.iter().sum::<usize>(), if most > 0 { 3 } else { 0 }, "links {bits:06b}: {found:?}");
        for node in NODES {
            for group in led_by(&cluster, node) {
                assert_eq!(peers(node), most, "links {bits:06b}: {node} leads {group}");
                cluster.written(node, group);
            }
        }
        if most > 0 {
            assert_stable(&mut cluster, found);
        }
    }
}

#[test]
fn only_the_partitions_that_rely_on_a_peer_wake() {
    let mut cluster = settled(|_| setup(6));
    cluster.sent.clear();
    cluster.leads_at(CLOCK, NodeId(2));
    cluster.run_for(3 * TIMEOUT);
    let wakes = |message: &PeerMessage| match message {
        PeerMessage::Group(message) => message.group != CLOCK,
        other => matches!(other, PeerMessage::Quiesce(_) | PeerMessage::Quiesced { .. }),
    };
    assert!(!cluster.sent.iter().any(wakes), "a new leader of group 0 wakes no partition");

    cluster.event(NodeId(1), Event::PeerConnected(NodeId(3)));
    let mut shared = [led_by(&cluster, NodeId(1)), led_by(&cluster, NodeId(3))].concat();
    shared.sort_unstable();
    assert_eq!(awake(&cluster, NodeId(1)), shared);
    assert_stable(&mut cluster, [2, 2, 2]);
    assert_eq!(awake(&cluster, NodeId(1)), []);
}

#[test]
fn a_node_that_is_not_healthy_leads_no_partition() {
    let mut cluster = settled(|_| setup(6));
    let steps = [
        (Condition::RefusesWrites, [3, 0, 3]),
        (Condition::Healthy, [2, 2, 2]),
        (Condition::Stopping, [3, 0, 3]),
        (Condition::Healthy, [3, 0, 3]),
    ];
    for (condition, expected) in steps {
        cluster.event(NodeId(2), Event::ConditionChanged(condition));
        cluster.run_for(3 * TIMEOUT);
        assert_stable(&mut cluster, expected);
    }
}

#[test]
fn a_node_with_a_stalled_disk_does_not_get_its_partition_back() {
    let mut cluster = settled(|_| setup(3));
    let group = led_by(&cluster, NodeId(2))[0];
    cluster.hosts.get_mut(&NodeId(2)).unwrap().stalled = true;
    cluster.write(NodeId(1), group);
    cluster.run_for(4 * TIMEOUT);
    assert_eq!(led_by(&cluster, NodeId(2)), []);
    cluster.sent.clear();
    cluster.run_for(SETTLE);
    let is_transfer = |body: &kernel::Body| matches!(body, kernel::Body::TimeoutNow { .. });
    assert!(!cluster.sent.iter().any(|sent| matches!(sent, PeerMessage::Group(message) if is_transfer(&message.body))));
    cluster.written(NodeId(1), group);
}

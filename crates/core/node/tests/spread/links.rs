//! Broken links that stay broken. There are five nodes, of which nodes 1 to 3 vote in group 0.

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, NodeId};
use kernel::{Membership, Protocol};
use node::{Event, LeaderPolicy, PeerMessage, Response};
use txn::CommitProtocol;

use crate::harness::{Host, START, Setup, membership};
use crate::seconds;
use crate::world::{Cluster, Completion};

/// Five partitions, each on three nodes.
fn settled() -> Cluster {
    start(|_| Setup { placed: Some((5, 3)), ..colocated(5) })
}

/// Every node holds all groups.
fn colocated(partitions: u64) -> Setup {
    Setup {
        leaders: LeaderPolicy::Colocated,
        version: ClusterVersion::LATEST,
        ..Setup::new(Protocol::Raft, partitions)
    }
}

fn start(setup: impl Fn(u64) -> Setup) -> Cluster {
    let members = |_| {
        let mut members: Membership = membership(1..=5);
        members.learners = members.voters.extract_if(.., |voter| voter.0 > 3).collect();
        members
    };
    let mut cluster = Cluster::of((1..=5).map(|id| (NodeId(id), Host::start(setup(id), id, members, START))).collect());
    cluster.leads_at(GroupId::META, NodeId(1));
    cluster.run_for(seconds(7));
    cluster
}

/// Cuts links in one direction. Returns the nodes on which a transaction over all partitions fails five seconds later.
fn failing_nodes(links: &[(u64, u64)]) -> Vec<u64> {
    let mut cluster = settled();
    links.iter().for_each(|(from, to)| cluster.cut(NodeId(*from), NodeId(*to)));
    cluster.run_for(seconds(5));
    let ballots = |cluster: &Cluster| -> Vec<_> {
        let highest = |group| cluster.hosts.values().filter_map(|host| Some(host.node.replica(group)?.ballot())).max();
        cluster.groups().map(highest).collect()
    };
    let before = ballots(&cluster);
    let fails = |node: &u64| {
        let (start, key) = (cluster.now, format!("k{node}"));
        let ticket = cluster.transact(NodeId(*node), CommitProtocol::Parallel, &key, &[1, 2, 3, 4, 5]);
        let is_committed = matches!(cluster.wait_for(ticket), Completion::Node(Response::Committed { .. }));
        !is_committed || cluster.now.since(start) >= seconds(1)
    };
    let failing: Vec<u64> = (1..=5).filter(fails).collect();
    cluster.run_for(seconds(12));
    assert!(failing.len() > 1 || ballots(&cluster) == before, "the leaders keep changing after {links:?}");
    failing
}

#[test]
fn a_new_connection_on_a_broken_link_does_not_make_its_peer_reachable() {
    let (mut cluster, node, peer) = (settled(), NodeId(4), NodeId(5));
    let mut unreachable_after = |change: &dyn Fn(&mut Cluster), milliseconds| {
        change(&mut cluster);
        cluster.run_for(seconds(1) * milliseconds / 1000);
        cluster.node(node).unreachable_members().collect::<Vec<_>>()
    };
    assert_eq!(unreachable_after(&|cluster| cluster.cut(peer, node), 3000), [peer]);
    assert_eq!(unreachable_after(&|cluster| cluster.event(node, Event::PeerConnected(peer)), 500), [peer]);
    assert_eq!(unreachable_after(&Cluster::heal, 500), []);
    plant(Some(Defect::ConnectionEndsSuspicion));
    assert_eq!(unreachable_after(&|cluster| cluster.cut(peer, node), 3000), [peer]);
    assert_eq!(unreachable_after(&|cluster| cluster.event(node, Event::PeerConnected(peer)), 500), []);
}

#[test]
fn one_broken_link_fails_no_transaction() {
    for link in [(4, 5), (5, 4), (1, 4), (5, 1), (1, 2), (3, 1), (2, 3), (2, 5)] {
        assert_eq!(failing_nodes(&[link]), [0; 0], "{link:?}");
    }
    plant(Some(Defect::ReachOfVotersOnly));
    assert_eq!(failing_nodes(&[(4, 5)]), [4, 5]);
}

/// Partition 4 is on the nodes 4, 5 and 1.
#[test]
fn group_0_leaves_a_leader_that_two_holders_of_a_partition_cannot_reach() {
    let links = [(1, 4), (4, 1), (1, 5), (5, 1)];
    assert_eq!(failing_nodes(&links), [1]);
    plant(Some(Defect::OracleIgnoresReach));
    assert_eq!(failing_nodes(&links), [1, 2, 3, 4, 5]);
}

/// How often the leader of group 0 changes in two minutes, with `fault` applied to each leader.
fn leader_changes(cluster: &mut Cluster, fault: impl Fn(&mut Cluster, NodeId)) -> usize {
    let changes = |_: &u32| {
        let leader = cluster.elected(GroupId::META);
        fault(cluster, leader);
        cluster.run_for(seconds(1) / 4);
        cluster.elected(GroupId::META) != leader
    };
    (0..480).filter(changes).count()
}

#[test]
fn a_preferred_leader_of_all_groups_yields_until_its_links_are_repaired() {
    for partitions in [0, 2] {
        let mut cluster = start(|id| Setup { leader_priority: u8::from(id == 1), ..colocated(partitions) });
        cluster.cut.extend([(1, 4), (5, 1), (2, 5)].map(|(from, to)| (NodeId(from), NodeId(to))));
        cluster.run_for(seconds(4));
        cluster.groups().for_each(|group| assert_eq!(cluster.elected(group), NodeId(3), "{group}"));
        assert_eq!(leader_changes(&mut cluster, |_, _| {}), 0);

        cluster.heal();
        cluster.run_for(seconds(5));
        assert_eq!(cluster.elected(GroupId::META), NodeId(1));
        cluster.sent.clear();
        cluster.run_for(seconds(5));
        assert_eq!(cluster.sent.iter().find(|message| !matches!(message, PeerMessage::Group(_))), None);
    }
}

#[test]
fn a_frozen_member_or_one_with_a_stalled_disk_moves_no_leader() {
    let changes = || {
        let mut cluster = start(|_| colocated(0));
        cluster.hosts.get_mut(&NodeId(4)).unwrap().stalled = true;
        cluster.leads_at(GroupId::META, NodeId(2));
        cluster.freeze(NodeId(5));
        leader_changes(&mut cluster, |_, _| {})
    };
    assert_eq!(changes(), 0);
    plant(Some(Defect::LeaderSendsNoPings));
    assert!(changes() > 1);
}

#[test]
fn transfers_become_rare_if_the_broken_link_moves_with_the_leadership() {
    let later_changes = || {
        let mut cluster = start(|_| colocated(0));
        let fault = |cluster: &mut Cluster, leader| cluster.cut = [(leader, NodeId(5))].into();
        leader_changes(&mut cluster, fault);
        leader_changes(&mut cluster, fault)
    };
    assert!(later_changes() <= 3);
    plant(Some(Defect::LeaderYieldsAtOnce));
    assert!(later_changes() > 20);
}

#[test]
fn a_quiesced_follower_forgets_a_leader_whose_successor_it_cannot_reach() {
    let known_leader = || {
        let (mut cluster, group) =
            (Cluster::start(Setup { leaders: LeaderPolicy::Manual, ..colocated(1) }, 3), GroupId(1));
        cluster.groups().for_each(|group| cluster.leads_at(group, NodeId(1)));
        cluster.cut(NodeId(2), NodeId(3));
        cluster.run_for(seconds(5));
        cluster.leads_at(group, NodeId(2));
        cluster.run_for(seconds(3));
        cluster.node(NodeId(3)).replica(group).unwrap().leader()
    };
    assert_eq!(known_leader(), None);
    plant(Some(Defect::SuccessionUnreported));
    assert_eq!(known_leader(), Some(NodeId(1)));
}

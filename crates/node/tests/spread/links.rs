//! Broken links that stay broken. Five nodes hold five partitions, each on three nodes; nodes 1 to 3 vote in group 0.

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, NodeId};
use kernel::{Membership, Protocol};
use node::{Event, LeaderPolicy, Response};
use txn::CommitProtocol;

use crate::harness::{Host, START, Setup, membership};
use crate::seconds;
use crate::world::{Cluster, Completion};

fn settled() -> Cluster {
    let (leaders, version, placed) = (LeaderPolicy::Colocated, ClusterVersion::LATEST, Some((5, 3)));
    let setup = Setup { leaders, version, placed, ..Setup::new(Protocol::Raft, 5) };
    let members = |_| {
        let mut members: Membership = membership(1..=5);
        members.learners = members.voters.extract_if(.., |voter| voter.0 > 3).collect();
        members
    };
    let mut cluster = Cluster::of((1..=5).map(|id| (NodeId(id), Host::start(setup, id, members, START))).collect());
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

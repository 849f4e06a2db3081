//! The cluster version, on whole nodes of two releases.

use std::assert_matches;

use node::Reconfiguration;

use super::*;

impl Cluster {
    /// Stops a node and starts it as a release that understands this much. Its disk is empty then, which these tests
    /// can do with: the others have everything.
    fn replace_by(&mut self, id: u64, version: ClusterVersion) {
        let size = self.hosts.len() as u64;
        self.hosts.insert(NodeId(id), Host::of_release(version, id, size, self.now));
        for other in self.ids().into_iter().filter(|other| *other != NodeId(id)) {
            self.event(NodeId(id), Event::PeerConnected(other));
            self.event(other, Event::PeerConnected(NodeId(id)));
        }
    }

    fn version_of(&self, id: NodeId) -> ClusterVersion {
        self.hosts[&id].stores[&GROUP].machine.cluster_version()
    }

    fn reaches(&mut self, version: ClusterVersion) {
        self.run_until("the level", |cluster| cluster.ids().iter().all(|id| cluster.version_of(*id) == version));
    }
}

#[test]
fn a_cluster_of_one_release_reaches_its_version_with_one_entry() {
    for size in [1, 3] {
        let mut cluster = Cluster::new(size);
        cluster.reaches(ClusterVersion::LATEST);
        cluster.run_for(Duration::from_secs(10));
        for host in cluster.hosts.values() {
            assert_eq!(host.applied, [Command::ClusterVersion(ClusterVersion::LATEST)]);
        }
    }
}

#[test]
fn a_member_of_an_older_release_holds_back_the_version_even_while_it_is_down() {
    let mut cluster = Cluster::new(3);
    cluster.replace_by(3, ClusterVersion::FIRST);
    cluster.leads_at(GROUP, NodeId(1));
    cluster.run_for(Duration::from_secs(10));
    // It comes back with an empty disk, so the leader of that time must never have had an acknowledgement from it.
    cluster.leads_at(GROUP, NodeId(3));
    cluster.isolate(NodeId(3));
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.ids().iter().map(|id| cluster.version_of(*id)).max(), Some(ClusterVersion::FIRST));
    cluster.heal();
    cluster.replace_by(3, ClusterVersion::LATEST);
    cluster.reaches(ClusterVersion::LATEST);
}

#[test]
fn a_downgraded_member_holds_back_the_version() {
    let mut cluster = Cluster::new(3);
    cluster.replace_by(2, ClusterVersion::FIRST);
    cluster.elect();
    // It says what it understands, and is replaced before the last one is upgraded.
    cluster.run_for(Duration::from_secs(3));
    for other in [1, 2].map(NodeId) {
        cluster.event(other, Event::PeerLost(NodeId(3)));
    }
    cluster.replace_by(3, ClusterVersion::FIRST);
    cluster.replace_by(2, ClusterVersion::LATEST);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.ids().iter().map(|id| cluster.version_of(*id)).max(), Some(ClusterVersion::FIRST));
}

#[test]
fn a_learner_of_an_older_release_holds_back_the_version() {
    let mut cluster = Cluster::new(3);
    cluster.replace_by(3, ClusterVersion::FIRST);
    cluster.elect();
    cluster.hosts.insert(NodeId(4), Host::of_release(ClusterVersion::FIRST, 4, 0, cluster.now));
    for other in [1, 2, 3].map(NodeId) {
        cluster.event(NodeId(4), Event::PeerConnected(other));
        cluster.event(other, Event::PeerConnected(NodeId(4)));
    }
    let leader = cluster.elect();
    let change = Reconfiguration::AddLearner(NodeId(4));
    let ticket = cluster.request(leader, Request::Reconfigure { group: GROUP, change });
    assert_eq!(*cluster.finished(leader, ticket), Completion::Node(Response::Done));
    cluster.replace_by(3, ClusterVersion::LATEST);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.ids().iter().map(|id| cluster.version_of(*id)).max(), Some(ClusterVersion::FIRST));
}

/// Its peers do not announce their versions again, because their own connections stay open.
#[test]
fn a_member_without_its_state_requests_a_snapshot_after_it_has_reconnected() {
    let (mut cluster, damaged) = (Cluster::new(3), NodeId(3));
    cluster.leads_at(GROUP, NodeId(1));
    // A member sets its state aside only once its data directory has a format that allows repairs.
    cluster.reaches(ClusterVersion::LATEST);
    cluster.catch_up();
    while cluster.deliver_one() {}
    cluster.hosts.get_mut(&damaged).unwrap().lose_state(GROUP, cluster.now);
    for other in [1, 2].map(NodeId) {
        cluster.event(damaged, Event::Peer(other, PeerMessage::Understands(ClusterVersion::LATEST)));
        cluster.event(damaged, Event::PeerLost(other));
        cluster.event(damaged, Event::PeerConnected(other));
    }
    cluster.run_until("the repair", |cluster| cluster.hosts[&damaged].snapshots_installed == [GROUP]);
}

fn command_of_version_3() -> Command {
    Command::ReserveRevisions(base::Revision(9))
}

#[test]
fn a_command_above_the_cluster_version_is_not_applied() {
    let mut cluster = Cluster::new(3);
    cluster.replace_by(3, ClusterVersion::SECOND);
    cluster.leads_at(GROUP, NodeId(1));
    cluster.reaches(ClusterVersion::SECOND);
    let payload = command_of_version_3().encode();
    cluster.event(NodeId(1), Event::Peer(NodeId(2), PeerMessage::Forward { id: 7, group: GROUP, payload }));
    for on in [NodeId(1), NodeId(2)] {
        let ticket = cluster.request(on, Request::Propose { group: GROUP, payload: command_of_version_3().encode() });
        assert_eq!(*cluster.finished(on, ticket), Completion::Node(Response::TimedOut));
    }
    assert!(cluster.hosts.values().all(|host| !host.applied.contains(&command_of_version_3())));
}

#[test]
fn a_command_waits_for_its_cluster_version() {
    let mut cluster = Cluster::new(3);
    let ticket =
        cluster.request(NodeId(2), Request::Propose { group: GROUP, payload: command_of_version_3().encode() });
    assert_matches!(cluster.finished(NodeId(2), ticket), Completion::Applied(_));
    let expected = [Command::ClusterVersion(ClusterVersion::LATEST), command_of_version_3()];
    assert_eq!(cluster.hosts[&NodeId(2)].applied, expected);
}

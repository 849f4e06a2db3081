//! The cluster version, on whole nodes of two releases.

use std::assert_matches;

use base::planted::{Defect, plant};
use node::Reconfiguration;

use super::*;

const OLD: ClusterVersion = ClusterVersion::PREVIOUS;
const NEW: ClusterVersion = ClusterVersion::LATEST;

impl Cluster {
    /// A new cluster whose nodes, from 1 on, support these versions.
    fn of_releases(versions: [ClusterVersion; 3]) -> Self {
        let hosts =
            (1..).zip(versions).map(|(id, version)| (NodeId(id), Host::of_release(version, id, 3, harness::START)));
        Self::of(hosts.collect())
    }

    /// A cluster that has served a write with the previous release, and whose nodes now support these versions. Node 1
    /// leads, and is the only one that has kept its disk.
    fn upgraded_to(versions: [ClusterVersion; 3]) -> Self {
        let mut cluster = Self::of_releases([versions[0], OLD, OLD]);
        cluster.leads_at(GROUP, NodeId(1));
        let ticket = cluster.put(NodeId(1), "key", "value");
        assert_matches!(cluster.finished(NodeId(1), ticket), Completion::Applied(_));
        cluster.catch_up();
        assert_eq!(cluster.highest_version(), OLD);
        for (id, version) in (1..).zip(versions).filter(|(id, version)| *id != 1 && *version != OLD) {
            cluster.replace_by(id, version);
        }
        cluster
    }

    /// Stops a node and starts it as a release that supports this version. Its disk is empty then, which these tests
    /// can do with: the others have everything.
    fn replace_by(&mut self, id: u64, version: ClusterVersion) {
        // A leader must never have had an acknowledgement from a node that comes back with an empty disk.
        let leader = self.elect();
        self.leads_at(GROUP, NodeId(id));
        self.isolate(NodeId(id));
        self.run_until("another leader", |cluster| cluster.leader().is_some_and(|leader| leader != NodeId(id)));
        self.heal();
        self.hosts.insert(NodeId(id), Host::of_release(version, id, 3, self.now));
        self.reconnect(NodeId(id));
        self.catch_up();
        self.leads_at(GROUP, leader);
    }

    fn reconnect(&mut self, id: NodeId) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.event(other, Event::PeerLost(id));
            self.event(id, Event::PeerConnected(other));
            self.event(other, Event::PeerConnected(id));
        }
    }

    fn version_of(&self, id: NodeId) -> ClusterVersion {
        self.hosts[&id].stores[&GROUP].machine.cluster_version()
    }

    fn highest_version(&self) -> ClusterVersion {
        self.ids().into_iter().map(|id| self.version_of(id)).max().unwrap()
    }

    fn reaches(&mut self, version: ClusterVersion) {
        self.run_until("the version", |cluster| cluster.ids().iter().all(|id| cluster.version_of(*id) == version));
    }
}

#[test]
fn a_cluster_of_one_release_reaches_its_version_with_one_entry() {
    for size in [1, 3] {
        let mut cluster = Cluster::new(size);
        cluster.reaches(NEW);
        cluster.run_for(Duration::from_secs(10));
        for host in cluster.hosts.values() {
            assert_eq!(host.applied, [Command::ClusterVersion(NEW)]);
        }
    }
}

#[test]
fn a_majority_of_the_founders_reaches_the_latest_version() {
    for &protocol in Protocol::ALL {
        let start = |id| Host::start(Setup { protocol, ..SETUP }, id, |_| membership(1..=3), harness::START);
        let mut cluster = Cluster::of([1, 2].map(|id| (NodeId(id), start(id))).into());
        cluster.cut(NodeId(1), NodeId(3));
        cluster.cut(NodeId(2), NodeId(3));
        cluster.reaches(NEW);
    }
}

#[test]
fn a_minority_of_the_founders_reaches_only_the_baseline() {
    let mut cluster = Cluster::of_releases([NEW, OLD, OLD]);
    cluster.freeze(NodeId(3));
    cluster.run_until("the version", |cluster| cluster.version_of(NodeId(1)) == ClusterVersion::BASELINE);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.highest_version(), ClusterVersion::BASELINE);
}

#[test]
fn nothing_is_applied_before_the_first_raise() {
    for (defect, is_raise_first) in [(None, true), (Some(Defect::ServesBelowBaseline), false)] {
        plant(defect);
        let mut cluster = Cluster::new(3);
        for on in cluster.ids() {
            cluster.put(on, "key", "value");
        }
        cluster.run_until("the writes", |cluster| cluster.hosts[&NodeId(1)].applied.len() == 4);
        plant(None);
        assert_eq!(cluster.hosts[&NodeId(1)].applied[0] == Command::ClusterVersion(NEW), is_raise_first, "{defect:?}");
    }
}

#[test]
fn a_majority_does_not_raise_a_used_cluster() {
    for (defect, expected) in [(None, OLD), (Some(Defect::UsedClusterRaised), NEW)] {
        let mut cluster = Cluster::upgraded_to([NEW, NEW, OLD]);
        // The directory of node 2 was empty, and two of three nodes have announced the new version.
        cluster.leads_at(GROUP, NodeId(2));
        plant(defect);
        cluster.run_for(Duration::from_secs(10));
        plant(None);
        assert_eq!(cluster.highest_version(), expected, "{defect:?}");
    }
}

#[test]
fn a_member_of_an_older_release_holds_back_the_version_even_while_it_is_down() {
    let mut cluster = Cluster::upgraded_to([NEW, NEW, OLD]);
    cluster.isolate(NodeId(3));
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.highest_version(), OLD);
    cluster.heal();
    cluster.catch_up();
    cluster.replace_by(3, NEW);
    cluster.reaches(NEW);
}

#[test]
fn a_downgraded_member_holds_back_the_version() {
    let mut cluster = Cluster::upgraded_to([NEW, OLD, NEW]);
    // Node 3 announces the new version, and is rolled back before the last node is upgraded.
    cluster.run_for(Duration::from_secs(3));
    cluster.replace_by(3, OLD);
    cluster.replace_by(2, NEW);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.highest_version(), OLD);
}

#[test]
fn a_learner_of_an_older_release_holds_back_the_version() {
    let mut cluster = Cluster::upgraded_to([NEW, NEW, OLD]);
    cluster.hosts.insert(NodeId(4), Host::of_release(OLD, 4, 0, cluster.now));
    cluster.reconnect(NodeId(4));
    let leader = cluster.elect();
    let change = Reconfiguration::AddLearner(NodeId(4));
    let ticket = cluster.request(leader, Request::Reconfigure { group: GROUP, change });
    assert_eq!(*cluster.finished(leader, ticket), Completion::Node(Response::Done));
    cluster.replace_by(3, NEW);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.highest_version(), OLD);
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

#[test]
fn a_command_above_the_cluster_version_is_not_applied() {
    let mut cluster = Cluster::upgraded_to([NEW, NEW, OLD]);
    let command = Command::ClusterVersion(NEW);
    let payload = command.encode();
    cluster.event(NodeId(1), Event::Peer(NodeId(2), PeerMessage::Forward { id: 7, group: GROUP, payload }));
    for on in [NodeId(1), NodeId(2)] {
        let ticket = cluster.request(on, Request::Propose { group: GROUP, payload: command.encode() });
        assert_eq!(*cluster.finished(on, ticket), Completion::Node(Response::TimedOut));
    }
    assert_eq!(cluster.highest_version(), OLD);
}

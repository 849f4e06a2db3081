//! The leaders on a node that refuses connections are replaced at once, but only if a majority has lost them.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{Ballot, ClusterVersion, NodeId};
use kernel::Protocol;
use node::{Event, LeaderPolicy, Request};

use crate::harness::Setup;
use crate::world::{CLOCK, Cluster, Completion};

pub(crate) const LEADER: NodeId = NodeId(1);
const FOLLOWERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

/// Idle clusters of three nodes, with one partition, with colocated leaders and with spread ones.
pub(crate) fn clusters(protocol: Protocol) -> impl Iterator<Item = Cluster> {
    [(0, None), (4, None), (4, Some((3, 3)))].into_iter().map(move |(partitions, placed)| {
        let (leaders, version) = (LeaderPolicy::Colocated, ClusterVersion::LATEST);
        let mut cluster = Cluster::start(Setup { leaders, version, placed, ..Setup::new(protocol, partitions) }, 3);
        cluster.leads_at(CLOCK, LEADER);
        cluster.run_for(Duration::from_secs(6));
        cluster
    })
}

fn refuse(cluster: &mut Cluster, follower: NodeId) {
    cluster.event(follower, Event::PeerLost(LEADER));
    cluster.event(follower, Event::PeerStopped(LEADER));
}

#[test]
fn writes_resume_within_three_heartbeats_whichever_follower_lags_or_notices_first() {
    for protocol in Protocol::ALL {
        for (lagging, first) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            for mut cluster in clusters(*protocol) {
                cluster.cut(LEADER, FOLLOWERS[lagging]);
                let led: Vec<_> =
                    cluster.groups().filter(|it| cluster.leader_at(LEADER, *it) == Some(LEADER)).collect();
                // With several partitions, group 0 has no keys.
                let written = &led[usize::from(cluster.partitions().count() > 0)..];
                written.iter().for_each(|group| _ = cluster.written(LEADER, *group));
                cluster.isolate(LEADER);
                let stopped_at = cluster.now;
                for follower in [first, 1 - first, first] {
                    refuse(&mut cluster, FOLLOWERS[follower]);
                    cluster.run_for(Duration::from_millis(10));
                }
                written.iter().for_each(|group| _ = cluster.written(FOLLOWERS[lagging], *group));
                let pause = cluster.now.since(stopped_at);
                assert!(pause < Duration::from_millis(300), "{protocol}, {lagging}, {first}, {led:?}: {pause:?}");
            }
        }
    }
}

/// Whether a write that waits for a leadership transfer to the first follower is applied within three heartbeats after
/// the leader has received `events`.
fn write_resumes_after<const N: usize>(mut cluster: Cluster, events: [Event; N]) -> bool {
    let group = cluster.groups().filter(|it| cluster.leader_at(LEADER, *it) == Some(LEADER)).last().unwrap();
    cluster.cut(LEADER, FOLLOWERS[0]);
    cluster.request(LEADER, Request::TransferLeadership { group, to: Some(FOLLOWERS[0]) });
    let write = cluster.write(LEADER, group);
    for event in events {
        cluster.event(LEADER, event);
    }
    cluster.run_for(Duration::from_millis(300));
    matches!(cluster.completion(write), Some(Completion::Applied(_)))
}

#[test]
fn a_leadership_transfer_is_aborted_only_if_its_target_stops() {
    let [target, other] = FOLLOWERS;
    for protocol in Protocol::ALL {
        let stop = || [Event::PeerLost(target), Event::PeerStopped(target)];
        assert!(clusters(*protocol).all(|cluster| write_resumes_after(cluster, stop())), "{protocol}");
        let restart = || [Event::PeerLost(other), Event::PeerStopped(other), Event::PeerConnected(other)];
        assert!(!clusters(*protocol).any(|cluster| write_resumes_after(cluster, restart())), "{protocol}");
    }
}

/// Whether the leader loses any group when a firewall refuses the connections between it and one follower.
fn broken_link_deposes(mut cluster: Cluster) -> bool {
    let ballots = |cluster: &Cluster| -> Vec<Ballot> {
        let all = cluster.groups().map(|group| cluster.node(FOLLOWERS[1]).replica(group).unwrap().ballot());
        all.filter(|ballot| ballot.node == LEADER).collect()
    };
    let before = ballots(&cluster);
    cluster.cut(LEADER, FOLLOWERS[0]);
    cluster.cut(FOLLOWERS[0], LEADER);
    // Later, the leader itself transfers its partitions to the node that reaches all others.
    for _ in 0..8 {
        refuse(&mut cluster, FOLLOWERS[0]);
        cluster.run_for(Duration::from_millis(100));
    }
    ballots(&cluster) != before
}

#[test]
fn one_refused_link_deposes_nobody() {
    for protocol in Protocol::ALL {
        assert!(!clusters(*protocol).any(broken_link_deposes), "{protocol}");
    }
    plant(Some(Defect::RefusalForcesElection));
    assert!(clusters(Protocol::Raft).all(broken_link_deposes));
}

#[test]
fn a_leader_that_is_reached_on_its_own_connection_stays() {
    for mut cluster in clusters(Protocol::Raft) {
        for follower in FOLLOWERS {
            cluster.event(follower, Event::PeerStopped(LEADER));
            assert_eq!(cluster.leader_at(follower, CLOCK), Some(LEADER));
        }
    }
}

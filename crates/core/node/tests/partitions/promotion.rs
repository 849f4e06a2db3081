//! A new member that is listed as a voter can replace another one.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{NodeId, ReplicaId};
use kernel::Protocol;
use node::{Event, LeaderPolicy, Reconfiguration, Request};

use crate::harness::{Host, START, STEP, Setup, membership};
use crate::world::{CLOCK, Cluster, Completion, partition};

/// Promotes the learner 3, and cuts off the leader as soon as node 2 lists that as done. Returns whether all partitions
/// then accept writes.
fn survives_the_leader() -> bool {
    let (leader, observer, new) = (NodeId(1), NodeId(2), NodeId(3));
    let members = |_| {
        let mut members = membership(1..=3);
        members.learners.extend(members.voters.take(&ReplicaId(3)));
        members
    };
    let setup = Setup { leaders: LeaderPolicy::Colocated, ..Setup::new(Protocol::Raft, 2) };
    let mut cluster = Cluster::of((1..=3).map(|id| (NodeId(id), Host::start(setup, id, members, START))).collect());
    cluster.leads_at(CLOCK, leader);
    cluster.run_for(Duration::from_secs(3));
    cluster.request(leader, Request::Reconfigure { group: CLOCK, change: Reconfiguration::Promote(new) });
    let is_listed = |cluster: &Cluster| {
        let members = cluster.node(observer).cluster_status().unwrap().membership;
        members.learners.is_empty() && !members.is_joint()
    };
    let deadline = cluster.now + Duration::from_secs(10);
    while !is_listed(&cluster) {
        if !cluster.deliver_one() {
            cluster.now = cluster.now + STEP;
            assert!(cluster.now < deadline, "the learner was not promoted");
            cluster.ids().into_iter().for_each(|id| cluster.event(id, Event::Tick));
        }
    }
    cluster.isolate(leader);
    cluster.run_for(Duration::from_secs(5));
    [1, 2].into_iter().all(|number| {
        let ticket = cluster.write(new, partition(number));
        matches!(cluster.wait_for(ticket), Completion::Applied(_))
    })
}

#[test]
fn a_member_is_listed_as_a_voter_only_when_it_can_replace_another_in_every_partition() {
    assert!(survives_the_leader());
    plant(Some(Defect::JointVoterListed));
    assert!(!survives_the_leader());
}

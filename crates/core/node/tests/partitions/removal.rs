//! A removed member does not keep the partitions that it still belongs to.

use std::time::Duration;

use base::NodeId;
use kernel::{Protocol, Role};
use node::{LeaderPolicy, Request};

use crate::harness::{Host, START, Setup, membership};
use crate::world::{CLOCK, Cluster, partition};

/// After its restart no leader of group 0 talks to it, so only its stored membership says that it was removed.
#[test]
fn a_removed_member_that_restarts_hands_its_partitions_over() {
    let (removed, group) = (NodeId(1), partition(1));
    let restart = |id| {
        let members = |group| if group == CLOCK { membership(2..=3) } else { membership(1..=3) };
        let setup = Setup { leaders: LeaderPolicy::Colocated, ..Setup::new(Protocol::Raft, 1) };
        (NodeId(id), Host::start(setup, id, members, START))
    };
    let mut cluster = Cluster::of((1..=3).map(restart).collect());
    // Without a leader of group 0, nobody removes it from the partition meanwhile.
    cluster.deaf = Some(CLOCK);
    let leads = |cluster: &Cluster| cluster.node(removed).status(group).unwrap().role == Role::Leader;
    if cluster.elected(group) != removed {
        cluster.run_for(Duration::from_millis(200));
        let leader = cluster.elected(group);
        cluster.request(leader, Request::TransferLeadership { group, to: Some(removed) });
        while !leads(&cluster) {
            assert!(cluster.deliver_one(), "the removed member never led the partition");
        }
    }
    cluster.deaf = None;
    cluster.run_until("the handover", |cluster| !leads(cluster));
    cluster.written(NodeId(2), group);
}

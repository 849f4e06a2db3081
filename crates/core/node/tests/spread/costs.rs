//! The number of appends that requests cause with spread leaders. Each costs a message and a flush at a follower.

use base::{GroupId, NodeId};
use node::Request;

use crate::replicas::with_learners;
use crate::world::Cluster;
use crate::{LEASE, partition, seconds};

#[test]
fn a_learner_of_group_0_gets_a_lease_with_the_next_heartbeat_unless_it_waits_for_it() {
    let mut cluster = with_learners();
    let lags =
        |cluster: &Cluster| [4, 5].map(|id| cluster.home_applied(NodeId(1)).0 - cluster.home_applied(NodeId(id)).0);
    let began = cluster.now;
    cluster.grant(NodeId(4), LEASE, 600);
    assert_eq!(lags(&cluster), [0, 1]);
    cluster.put(NodeId(5), partition(5), "k", LEASE).unwrap();
    assert_eq!(lags(&cluster), [1, 2]);
    let read = cluster.request(NodeId(5), Request::Read { group: GroupId::META });
    cluster.wait_for(read);
    assert_eq!(lags(&cluster), [1, 0]);
    assert_eq!(cluster.now, began, "a request has waited for a timer");
    cluster.run_for(seconds(1) / 10);
    assert_eq!(lags(&cluster), [0, 0]);
}

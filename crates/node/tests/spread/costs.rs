//! The number of appends that requests cause with spread leaders. Each costs a message and a flush at a follower.

use std::time::Duration;

use base::{ClusterVersion, GroupId, LeaseId, NodeId};
use kernel::{Body, Message};
use node::{Event, PeerMessage, Request};

use crate::replicas::{with_learners, with_learners_at};
use crate::world::{Cluster, Completion, put};
use crate::{LEASE, partition, seconds};

/// Runs two puts per millisecond at each of five leaders, over links that have become slow. Returns the appends with
/// entries in the last 200 ms.
fn appends_under_load(cpu_wait_percent: u64) -> usize {
    let (mut cluster, mut tickets) = (with_learners(), Vec::new());
    (1..=5).for_each(|id| cluster.put(NodeId(id), partition(id), "k", LeaseId(0)).unwrap());
    let (mut delivered, mut uncounted) = (cluster.sent.len(), 0);
    for ms in 0..700 {
        cluster.now = cluster.now + Duration::from_millis(1);
        for _ in std::mem::replace(&mut delivered, cluster.sent.len())..delivered {
            cluster.deliver_one();
        }
        for id in 1..=5 {
            let cpu_wait = Duration::from_micros(ms * 10 * cpu_wait_percent);
            cluster.event(NodeId(id), Event::ClocksRead { cpu_wait, wall_offset: Duration::ZERO });
            cluster.event(NodeId(id), Event::Tick);
            tickets.extend(["a", "b"].map(|key| cluster.propose(NodeId(id), partition(id), &put(key, LeaseId(0)))));
        }
        uncounted = if ms < 500 { cluster.sent.len() } else { uncounted };
    }
    let has_entries = |message: &&PeerMessage| match message {
        PeerMessage::Group(Message { body: Body::Append { entries, .. }, .. }) => !entries.is_empty(),
        _ => false,
    };
    let appends = cluster.sent[uncounted..].iter().filter(has_entries).count();
    assert!(tickets.into_iter().all(|ticket| matches!(cluster.wait_for(ticket), Completion::Applied(_))));
    appends
}

#[test]
fn leaders_start_fewer_rounds_only_while_they_wait_for_a_cpu() {
    assert_eq!(appends_under_load(40), 5 * 2 * 10, "each leader sends ten rounds to two followers");
    assert!(appends_under_load(5) >= 400);
}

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

#[test]
fn a_learner_of_release_0_4_gets_a_lease_at_once() {
    let mut cluster = with_learners_at(ClusterVersion::FOURTH);
    cluster.grant(NodeId(4), LEASE, 600);
    assert_eq!(cluster.home_applied(NodeId(5)), cluster.home_applied(NodeId(1)));
}

//! Leader zones, with two zones that are close to each other and a third that is far from both.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{GroupId, NodeId};
use placement::Factor;
use sim::{Config, Counter, Testbed, TestbedClient};

use super::sample::{Sample, Workload, bound};
use super::{HEARTBEAT, RANGES};

const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(80);

#[test]
fn no_put_or_get_in_the_near_zones_waits_for_the_far_one() {
    for (nodes, ranges) in [(3, 1), (6, RANGES), (9, RANGES)] {
        with_zones(nodes, ranges, &|testbed| {
            assert!(slowest_near_request(testbed) >= FAR, "nothing waits even without the setting");
            prefer(testbed, &["zone-1", "zone-2"]);
            let slowest = slowest_near_request(testbed);
            assert!(slowest < FAR / 2, "{slowest:?} on {nodes} nodes");
        });
    }
}

#[test]
fn an_oracle_that_stays_in_the_far_zone_is_found() {
    for defect in [None, Some(Defect::OracleIgnoresZones)] {
        plant(defect);
        with_zones(3, 2, &|testbed| {
            prefer(testbed, &["zone-1", "zone-2"]);
            let slowest = slowest_near_request(testbed);
            assert_eq!(slowest >= FAR, defect.is_some(), "{slowest:?} with {defect:?}");
        });
    }
}

#[test]
fn leaders_leave_their_zone_only_while_it_is_cut_off_from_some_node() {
    for ranges in [1, 4] {
        with_zones(3, ranges, &|testbed| {
            let [far, preferred, other] = [1, 2, 3].map(NodeId);
            prefer(testbed, &["zone-1"]);
            assert_leaders_stay(testbed, &[preferred]);
            for (unreached, leaders) in [(&[far, other][..], &[far, other][..]), (&[far], &[other])] {
                for node in unreached {
                    testbed.cut(preferred, *node);
                    testbed.cut(*node, preferred);
                }
                testbed.run(vec![Box::pin(testbed.sleep(Duration::from_secs(8)))]);
                assert_leaders_stay(testbed, leaders);
                testbed.run(vec![Box::pin(Sample::new(testbed, 0, 0).fill(1))]);
                testbed.heal();
                assert_leaders_stay(testbed, &[preferred]);
            }
            prefer(testbed, &[]);
            assert_eq!(testbed.leader(GroupId::META), far, "the leader priority counts again");
        });
    }
}

#[test]
fn an_intermittent_link_does_not_keep_group_0_in_the_leader_zone() {
    with_zones(3, 1, &|testbed| {
        let [far, preferred, other] = [1, 2, 3].map(NodeId);
        prefer(testbed, &["zone-1"]);
        for round in 0..10 {
            testbed.cut(preferred, far);
            testbed.run(vec![Box::pin(testbed.sleep(Duration::from_secs(4)))]);
            assert_eq!(testbed.leader(GroupId::META), other, "round {round}");
            testbed.heal();
        }
    });
}

/// Whether a node is in zone 0.
const fn is_far(node: NodeId) -> bool {
    node.0 % 3 == 1
}

/// A far node has the highest leader priority.
fn with_zones(nodes: u64, ranges: u64, test: &dyn Fn(&Testbed<'_>)) {
    let preferred = Some(NodeId(1));
    let config = Config { nodes, factor: Some(Factor::Three), has_zones: true, preferred, ..Config::new(1) };
    Testbed::with(config, HEARTBEAT, &|testbed| {
        let bounds: Vec<_> = (1..ranges).map(|range| bound(range).into()).collect();
        if !bounds.is_empty() {
            testbed.administer(&|cluster, map| cluster.split_at(map, &bounds, None));
        }
        testbed.set_round_trips(&|one, other| if is_far(one) == is_far(other) { NEAR } else { FAR });
        test(testbed);
    });
}

fn prefer(testbed: &Testbed<'_>, zones: &[&str]) {
    let zones: Vec<String> = zones.iter().copied().map(String::from).collect();
    testbed.administer(&|cluster, _| cluster.with_leader_zones(cluster.topology.next(), &zones));
}

/// All nodes, including the far ones, put and get in every range at the same time.
fn slowest_near_request(testbed: &Testbed<'_>) -> Duration {
    let slowest = &std::cell::Cell::new(Duration::ZERO);
    let client = |node: u64| -> TestbedClient<'_> {
        Box::pin(async move {
            for range in node..node + RANGES {
                for workload in [Workload::Get, Workload::Put, Workload::Get] {
                    let times = Sample::new(testbed, node, range).run(workload, FAR / 4).await;
                    if !is_far(NodeId(node + 1)) {
                        slowest.set(slowest.get().max(times[0]));
                    }
                }
            }
        })
    };
    testbed.run((0..testbed.topology().nodes.len() as u64).map(client).collect());
    slowest.get()
}

#[track_caller]
fn assert_leaders_stay(testbed: &Testbed<'_>, expected: &[NodeId]) {
    let elections = testbed.counters().get(Counter::Elections);
    testbed.run(vec![Box::pin(testbed.sleep(Duration::from_secs(30)))]);
    assert_eq!(testbed.counters().get(Counter::Elections), elections, "a leader has changed");
    for group in testbed.topology().live_rows().map(|(group, _)| group).chain([GroupId::META]) {
        let leader = testbed.leader(group);
        assert!(expected.contains(&leader), "{leader} leads {group}");
    }
}

//! Nodes that start, fall silent, die, return and leave, and the voters of group 0.

use std::time::Duration;

use base::{GroupId, NodeId, ReplicaId};
use placement::admin::{Waiting, is_drained};
use placement::{Factor, Intent, Replica, WEIGHT};

use crate::fake::{Fake, spread};

fn with_grace_period(zones: &[&'static str]) -> Fake {
    let mut fake = Fake::settled(zones, 32, Factor::Three);
    fake.change(|cluster| cluster.set(None, Some(Duration::from_secs(30))));
    fake
}

fn dead(fake: &Fake) -> Vec<u64> {
    fake.topology.nodes.iter().filter(|(_, record)| record.is_dead).map(|(node, _)| node.0).collect()
}

#[test]
fn a_silent_node_is_replaced_after_the_grace_period_of_the_present_planner() {
    let mut fake = with_grace_period(&[""; 5]);
    let (version, held) = (fake.topology.version, fake.counts()[2]);
    fake.node(3).is_up = false;
    fake.run(25);
    fake.elect();
    fake.run(29);
    assert_eq!((fake.topology.version, fake.cluster().waiting()), (version, Some(Waiting::Silent(NodeId(3)))));
    fake.settle();
    assert_eq!((dead(&fake), fake.counts(), fake.copies), (vec![3], vec![24, 24, 0, 24, 24], held));
    assert_eq!((fake.voters().len(), fake.voters().contains(&NodeId(3)), fake.cluster().waiting()), (3, false, None));

    fake.node(3).is_up = true;
    fake.settle();
    assert_eq!((dead(&fake), spread(&fake.counts()), spread(&fake.leader_counts())), (vec![], 1, 1));
}

#[test]
fn a_node_that_partition_leaders_reach_is_not_dead() {
    let mut fake = with_grace_period(&[""; 5]);
    fake.node(3).is_reporting = false;
    fake.run(60);
    assert_eq!((dead(&fake), fake.copies), (vec![], 0));
}

#[test]
fn the_planner_waits_for_the_operator_if_more_than_a_third_are_silent() {
    let mut fake = Fake::settled(&[""; 7], 32, Factor::Five);
    fake.change(|cluster| cluster.set(None, Some(Duration::from_secs(5))));
    (5..=7).for_each(|node| fake.node(node).is_up = false);
    fake.run(60);
    assert_eq!((dead(&fake), fake.copies), (vec![], 0));
    fake.change(|cluster| cluster.remove(NodeId(7), false));
    fake.settle();
    assert_eq!(dead(&fake), [5, 6]);
}

#[test]
fn a_lost_zone_is_rebuilt_in_the_other_two_and_refilled_when_it_returns() {
    let mut fake = with_grace_period(&["a", "b", "c", "a", "b", "c", "c"]);
    let zone = [3, 6, 7];
    zone.iter().for_each(|node| fake.node(*node).is_up = false);
    assert!(fake.groups.keys().all(|partition| !fake.cluster().health(*partition).is_unavailable));
    fake.run(30);
    fake.settle();
    assert_eq!((dead(&fake), fake.counts(), fake.crowding()), (zone.to_vec(), vec![24, 24, 0, 24, 24, 0, 0], 2));
    zone.iter().for_each(|node| fake.node(*node).is_up = true);
    fake.settle();
    assert_eq!(fake.crowding(), 1);
}

#[test]
fn a_dead_node_keeps_its_replicas_while_no_node_can_take_them() {
    let mut fake = with_grace_period(&["a", "b", "c"]);
    fake.node(3).is_up = false;
    fake.run(45);
    assert_eq!((dead(&fake), fake.counts(), fake.voters().len()), (vec![3], vec![32; 3], 3));
    assert_eq!(fake.cluster().waiting(), Some(Waiting::NoCapacity(GroupId(1))));
    fake.join("c", WEIGHT);
    fake.settle();
    assert_eq!((fake.counts(), fake.voters()), (vec![32, 32, 0, 32], [1, 2, 4].map(NodeId).to_vec()));
}

#[test]
fn a_node_that_dies_while_it_leaves_is_removed_if_no_node_can_take_its_replicas() {
    let mut fake = with_grace_period(&[""; 3]);
    fake.topology.nodes.get_mut(&NodeId(3)).unwrap().intent = Intent::Leave;
    fake.settle();
    assert_eq!(fake.counts(), [32; 3]);
    fake.node(3).is_up = false;
    fake.run(45);
    assert_eq!((fake.counts(), fake.topology.nodes.len(), fake.members.len()), (vec![32, 32, 0], 2, 2));
}

#[test]
fn a_removal_drains_first_even_the_leader_of_group_0() {
    for partitions in [1, 16] {
        let mut fake = Fake::settled(&[""; 4], partitions, Factor::Three);
        fake.change(|cluster| cluster.remove(NodeId(1), false));
        while fake.topology.nodes[&NodeId(1)].intent == Intent::Leave {
            assert!(fake.topology.rows.values().all(|row| row.voters().count() == 3) && fake.voters().len() == 3);
            fake.step();
        }
        assert!(is_drained(&fake.topology, &fake.members, NodeId(1)));
        (0..5).for_each(|_| fake.step());
        assert_eq!(fake.members.len(), 4, "the node is still serving its last requests");
        fake.settle();
        assert_eq!((fake.topology.nodes.len(), fake.voters()), (3, [2, 3, 4].map(NodeId).to_vec()));
    }
}

#[test]
fn removals_at_once_shrink_a_cluster_to_one_node() {
    let mut fake = Fake::settled(&[""; 3], 16, Factor::Three);
    fake.change(|cluster| Ok(cluster.pause(true)));
    fake.change(|cluster| cluster.remove_at_once(NodeId(1)));
    fake.change(|cluster| cluster.remove_at_once(NodeId(3)));
    fake.settle();
    assert_eq!((fake.counts(), fake.leader_counts(), fake.members.len()), (vec![0, 16, 0], vec![0, 16, 0], 1));
}

#[test]
fn a_removed_node_that_a_partition_needs_is_awaited_until_the_operator_gives_it_up() {
    for returns in [true, false] {
        let mut fake = Fake::settled(&[""; 2], 4, Factor::All);
        fake.change(|cluster| cluster.set(None, Some(Duration::from_secs(5))));
        fake.change(|cluster| cluster.remove_at_once(NodeId(2)));
        fake.step();
        fake.node(2).is_up = false;
        fake.run(30);
        assert_eq!((fake.voters().len(), fake.members.len()), (1, 2));
        assert!(fake.cluster().remove(NodeId(2), false).is_err());
        match returns {
            true => fake.node(2).is_up = true,
            false => fake.change(|cluster| cluster.remove(NodeId(2), true)),
        }
        fake.settle();
        assert_eq!((fake.topology.nodes.len(), fake.cluster().health(GroupId(1)).is_unavailable), (1, !returns));
    }
}

#[test]
fn a_draining_voter_of_group_0_stays_until_the_new_node_has_started() {
    let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
    let new = fake.join("", 100);
    fake.node(new.0).is_up = false;
    // A drain is accepted as soon as the new node has responded once.
    let mut draining = fake.topology.next();
    draining.nodes.entry(NodeId(3)).and_modify(|record| record.intent = Intent::Drain);
    fake.store(draining);
    fake.run(5);
    assert_eq!(fake.voters(), [1, 2, 3].map(NodeId));
    fake.node(new.0).is_up = true;
    fake.settle();
    assert_eq!(fake.voters(), [1, 2, 4].map(NodeId));
}

#[test]
fn a_drain_does_not_wait_for_a_destination_whose_disk_fills() {
    let mut fake = Fake::settled(&[""; 5], 16, Factor::Three);
    let held = fake.counts()[4];
    fake.change(|cluster| cluster.drain(NodeId(1)));
    fake.step();
    assert!(fake.counts()[4] > held);
    fake.node(5).is_healthy = false;
    fake.settle();
    assert_eq!((fake.counts()[0], fake.counts()[4]), (0, held));
}

#[test]
fn group_0_has_three_voters_or_five_or_all() {
    for (nodes, factor, voters) in
        [(6, Factor::Three, 3), (7, Factor::One, 5), (6, Factor::Five, 5), (6, Factor::All, 6)]
    {
        let mut fake = Fake::settled(&[""], 1, factor);
        (1..nodes).for_each(|_| _ = fake.join("", WEIGHT));
        fake.settle();
        assert_eq!((fake.members.len(), fake.voters().len(), fake.leader), (nodes, voters, NodeId(1)));
    }
}

#[test]
fn a_dead_learner_of_group_0_does_not_block_the_drain_of_a_voter() {
    let mut fake = Fake::settled(&[""; 4], 1, Factor::One);
    fake.change(|cluster| cluster.set(None, Some(Duration::from_secs(5))));
    fake.node(4).is_up = false;
    fake.settle();
    fake.change(|cluster| cluster.drain(NodeId(3)));
    fake.settle();
    assert_eq!(fake.voters(), [NodeId(1), NodeId(2)]);
}

#[test]
fn a_learner_votes_nowhere_and_has_replicas_only_under_factor_all() {
    for (factor, held) in [(Factor::All, 8), (Factor::Three, 0)] {
        let mut fake = Fake::settled(&[""; 3], 8, factor);
        let node = fake.join("", WEIGHT);
        fake.topology.nodes.get_mut(&node).unwrap().intent = Intent::Learn;
        fake.settle();
        assert_eq!((fake.counts()[3], fake.voters().len()), (held, 3));
        assert!(fake.topology.rows.values().all(|row| row.voters().count() == 3));
        fake.change(|cluster| cluster.promote(node));
        fake.settle();
        assert_eq!(fake.copies, if factor == Factor::All { 8 } else { 6 });
    }
}

#[test]
fn a_node_that_never_starts_gets_nothing_and_a_member_without_a_record_is_adopted() {
    let mut fake = Fake::settled(&[""; 3], 8, Factor::All);
    fake.change(|cluster| cluster.announce(NodeId(8), false));
    fake.members.push(Replica { id: ReplicaId(9), node: NodeId(9), is_voter: false });
    fake.settle();
    assert_eq!((fake.members.len(), fake.voters().len(), fake.copies), (5, 3, 0));
    assert_eq!(fake.topology.nodes[&NodeId(9)].intent, Intent::Learn);
    assert_eq!(fake.cluster().waiting(), Some(Waiting::NotStarted(NodeId(8))));
}

#[test]
fn a_nominee_has_an_additional_vote_until_it_leads_or_its_nomination_expires() {
    let mut fake = Fake::settled(&["a", "b", "c"], 4, Factor::Three);
    let nominee = fake.join("a", WEIGHT);
    fake.settle();
    let nominate = |fake: &mut Fake| {
        fake.nominate(nominee);
        fake.run(1);
        fake.voters()
    };
    fake.node(nominee.0).is_healthy = false;
    assert_eq!(nominate(&mut fake), [1, 2, 3].map(NodeId));
    fake.node(nominee.0).is_healthy = true;
    assert_eq!(nominate(&mut fake), [1, 2, 3, 4].map(NodeId));
    fake.settle();
    assert_eq!(fake.voters(), [1, 2, 3].map(NodeId));

    assert_eq!(nominate(&mut fake), [1, 2, 3, 4].map(NodeId));
    while fake.leader != nominee {
        fake.elect();
    }
    fake.settle();
    assert_eq!(fake.voters(), [2, 3, 4].map(NodeId));
}

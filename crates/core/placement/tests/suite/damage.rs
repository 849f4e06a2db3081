//! Decisions about groups with replicas that are damaged or lack their state.

use base::planted::{Defect, plant};
use base::{GroupId, NodeId, Revision};
use placement::admin::{Cluster, Refusal, Waiting};
use placement::{Factor, Intent, Report, Topology};

use crate::fake::Fake;

const FIRST: GroupId = GroupId(1);

fn damage(fake: &mut Fake, group: GroupId, nodes: &[u64]) {
    nodes.iter().for_each(|node| _ = fake.node(*node).damaged.insert(group));
}

fn repair(fake: &mut Fake) {
    fake.nodes.values_mut().for_each(|node| node.damaged.clear());
}

fn voters(fake: &Fake) -> Vec<u64> {
    fake.topology.rows[&FIRST].voters().map(|node| node.0).collect()
}

/// Whether the removal of node 3 is refused while these nodes have damage in `group`.
fn is_needed(group: GroupId, damaged: &[u64], is_up: bool) -> bool {
    let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
    damage(&mut fake, group, damaged);
    fake.node(3).is_up = is_up;
    let (node, managed) = (NodeId(3), fake.cluster());
    let refusal = managed.remove_at_once(node).err();
    let unmanaged = Cluster { topology: Topology::default(), ..managed };
    assert_eq!(unmanaged.check_copies(node).err(), refusal);
    refusal.inspect(|refusal| assert_eq!(*refusal, Refusal::NeededCopy { group, node })).is_some()
}

#[test]
fn a_removal_is_refused_while_a_repair_may_need_the_node() {
    for group in [GroupId::META, FIRST] {
        assert!(is_needed(group, &[1], true) && is_needed(group, &[1, 2], true));
        assert!(
            is_needed(group, &[1], false) && is_needed(group, &[1, 2], false),
            "the silent node may have the last copy"
        );
        assert!(is_needed(group, &[1, 2, 3], true), "each may have rows that the others have lost");
        assert!(!is_needed(group, &[], true) && !is_needed(group, &[], false));
        assert!(!is_needed(group, &[3], true) && !is_needed(group, &[1, 3], true), "a damaged node can be replaced");
    }
}

#[test]
fn e12_a_damaged_replica_that_counts_is_found() {
    plant(Some(Defect::DamagedReplicaCounts));
    let is_needed = is_needed(FIRST, &[1, 2], true);
    plant(None);
    assert!(!is_needed);
}

#[test]
fn a_removal_waits_for_damage_that_is_found_after_it_was_accepted() {
    for group in [GroupId::META, FIRST] {
        let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
        fake.change(|cluster| cluster.remove_at_once(NodeId(3)));
        damage(&mut fake, group, &[1, 2]);
        fake.settle();
        assert!(fake.members.iter().any(|member| member.node == NodeId(3)));
        assert_eq!(fake.cluster().waiting(), Some(Waiting::NeededCopy(group, NodeId(3))));
        assert!(if group == FIRST { voters(&fake).contains(&3) } else { fake.voters().contains(&NodeId(3)) });
        repair(&mut fake);
        fake.settle();
        assert_eq!((voters(&fake), fake.members.len()), (vec![1, 2], 2));
    }
}

#[test]
fn a_silent_node_that_may_have_the_last_copy_leaves_only_with_an_unsafe_removal() {
    for group in [GroupId::META, FIRST] {
        let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
        damage(&mut fake, group, &[1, 2]);
        fake.node(3).is_up = false;
        assert_eq!(fake.cluster().remove(NodeId(3), false), Err(Refusal::NeededCopy { group, node: NodeId(3) }));
        fake.change(|cluster| cluster.remove(NodeId(3), true));
        fake.settle();
        assert!(!fake.topology.nodes.contains_key(&NodeId(3)));
    }
}

#[test]
fn an_unsafe_removal_does_not_wait_for_a_drain_without_a_usable_replica() {
    let mut fake = Fake::settled(&[""; 5], 4, Factor::Three);
    let [one, other, lost] = voters(&fake)[..] else { panic!("not three voters") };
    damage(&mut fake, FIRST, &[one, other]);
    fake.node(lost).is_up = false;
    assert_eq!(fake.cluster().remove(NodeId(lost), true).unwrap().nodes[&NodeId(lost)].intent, Intent::Remove);
}

#[test]
fn a_node_of_unknown_condition_justifies_no_removal() {
    let mut cluster = Fake::settled(&[""; 3], 4, Factor::Three).cluster();
    cluster.reports.insert(NodeId(2), Report::default());
    assert_eq!(cluster.remove_at_once(NodeId(3)), Err(Refusal::Unconnectable(NodeId(2))));

    let mut cluster = Fake::settled(&[""; 3], 4, Factor::Three).cluster();
    cluster.reports.entry(NodeId(2)).and_modify(|report| report.is_condition_unknown = true);
    assert_eq!(cluster.remove_at_once(NodeId(3)), Err(Refusal::NeededCopy { group: GroupId::META, node: NodeId(3) }));
}

#[test]
fn a_lower_factor_keeps_the_usable_replica_until_the_remaining_one_is_repaired() {
    let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
    fake.change(|cluster| cluster.set(Some(Factor::One), None));
    damage(&mut fake, FIRST, &[1, 2, 3]);
    fake.settle();
    let remaining = fake.topology.rows[&FIRST].target[0].0;
    let other = remaining % 3 + 1;
    fake.node(other).damaged.clear();
    fake.settle();
    assert!(voters(&fake).contains(&other));
    repair(&mut fake);
    fake.settle();
    assert_eq!(voters(&fake), [remaining]);
}

/// Recovers a partition of which only nodes 1 and 2 are left. Node 2 is ahead.
fn survivor(damaged: &[u64]) -> Result<Option<NodeId>, Refusal> {
    let mut fake = Fake::settled(&[""; 5], 4, Factor::Five);
    damage(&mut fake, FIRST, damaged);
    let mut cluster = fake.cluster();
    cluster.topology.nodes.retain(|node, _| node.0 <= 2);
    cluster.reports.values_mut().flat_map(|report| &mut report.replicas).for_each(|it| it.leadership = None);
    cluster.recover_partition(FIRST, Revision(500)).map(|(_, loss)| loss.survivor)
}

#[test]
fn a_recovery_deletes_no_damaged_replica_that_is_ahead() {
    let refusal = |node| Err(Refusal::DamagedSurvivor { partition: FIRST, node: NodeId(node) });
    assert_eq!([&[1][..], &[2], &[1, 2]].map(survivor), [Ok(Some(NodeId(2))), refusal(2), refusal(1)]);
}

#[test]
fn a_partition_without_a_leader_or_a_usable_voter_is_not_said_to_have_a_majority() {
    let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
    damage(&mut fake, FIRST, &[1, 2, 3]);
    let mut cluster = fake.cluster();
    cluster.reports.values_mut().flat_map(|report| &mut report.replicas).for_each(|it| it.leadership = None);
    let refusal = Refusal::DamagedSurvivor { partition: FIRST, node: NodeId(1) };
    assert_eq!(cluster.recover_partition(FIRST, Revision(500)), Err(refusal));
}

#[test]
fn a_second_recovery_does_not_discard_the_survivor_of_an_unfinished_one() {
    let mut cluster = Fake::settled(&[""; 5], 4, Factor::Five).cluster();
    cluster.topology.nodes.retain(|node, _| node.0 <= 2);
    cluster.reports.values_mut().flat_map(|report| &mut report.replicas).for_each(|it| it.leadership = None);
    (cluster.topology, _) = cluster.recover_partition(FIRST, Revision(500)).unwrap();
    for report in cluster.reports.values_mut() {
        report.replicas.retain(|replica| replica.partition != FIRST);
        report.is_condition_unknown = true;
    }
    let refusal = Refusal::DamagedSurvivor { partition: FIRST, node: NodeId(2) };
    assert_eq!(cluster.recover_partition(FIRST, Revision(600)), Err(refusal));
}

//! Where replicas go, and in which steps.

use std::assert_matches;
use std::time::Duration;

use base::{GroupId, Index, NodeId, Prng, ReplicaId};
use placement::admin::{Refusal, Waiting};
use placement::{Factor, Intent, Measures, PartitionCount, Planner, Replica, Row, Topology, WEIGHT};

use crate::fake::{Fake, MIB, TIMING, spread};

const SIX: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

#[test]
fn founders_get_even_shares_of_replicas_and_leaders_in_any_order() {
    for founders in 1..=13 {
        for (partitions, factor) in [(4, Factor::Three), (64, Factor::One), (64, Factor::Three), (256, Factor::Five)] {
            let nodes = || (1..=founders).map(|nth| NodeId(nth * 7919));
            let count = PartitionCount::new(partitions).unwrap();
            let topology = Topology::founding(nodes(), count, factor);
            assert_eq!(topology, Topology::founding(nodes().rev(), count, factor));
            let replicas: Vec<usize> = nodes().map(|node| topology.replicas_on(node).count()).collect();
            let leaders: Vec<usize> =
                nodes().map(|it| topology.rows.values().filter(|row| row.leader == it).count()).collect();
            assert!(spread(&replicas) <= 1 && spread(&leaders) <= 1, "{replicas:?} {leaders:?}");
            assert_eq!(
                replicas.iter().sum::<usize>(),
                usize::from(partitions) * factor.count().unwrap().min(replicas.len())
            );
        }
    }
    assert!(Topology::founding([NodeId(1)], PartitionCount::ONE, Factor::Three).rows.is_empty());
}

#[test]
fn a_founded_cluster_without_zones_needs_no_change() {
    let mut fake = Fake::found(&[""; 4], 64, Factor::Three);
    fake.settle();
    assert_eq!(fake.topology.version, 1);
}

#[test]
fn a_new_cluster_settles_within_15_seconds() {
    for zones in [SIX, [""; 6]] {
        let mut fake = Fake::found(&zones[..3], 64, Factor::Three);
        zones[3..].iter().for_each(|zone| _ = fake.join(zone, WEIGHT));
        let time = fake.settle();
        assert!(time <= Duration::from_secs(12), "{time:?}");
        assert_eq!((fake.counts(), fake.copies), (vec![32; 6], 96));
        assert!(spread(&fake.leader_counts()) <= 1, "{:?}", fake.leader_counts());
        assert!(fake.crowding() <= 1);
    }
}

#[test]
fn founders_are_spread_over_their_zones() {
    let fake = Fake::settled(&["a", "a", "b", "b", "c", "c"], 64, Factor::Three);
    assert_eq!((fake.crowding(), fake.counts()), (1, vec![32; 6]));
    let zones: Vec<&str> = fake.voters().iter().map(|voter| fake.nodes[voter].zone).collect();
    assert_eq!(zones, ["a", "b", "c"]);
}

#[test]
fn a_join_and_a_drain_copy_only_the_share_of_that_node() {
    for nodes in [3, 4, 7, 12] {
        let mut fake = Fake::settled(&vec![""; nodes], 64, Factor::Three);
        let node = fake.join("", WEIGHT);
        assert_eq!(fake.cluster().forecast(&fake.topology).moves, []);
        fake.settle();
        assert_eq!((fake.copies, spread(&fake.counts()) <= 1), (192 / (nodes + 1), true));

        let (held, before) = (fake.counts()[1], fake.copies);
        fake.change(|cluster| cluster.drain(NodeId(2)));
        fake.settle();
        let mut counts = fake.counts();
        assert_eq!(counts.remove(1), 0);
        assert!(
            spread(&counts) <= 1 && fake.copies - before <= held + 1,
            "{counts:?}, {} copies",
            fake.copies - before
        );
        assert!(fake.topology.nodes[&node].has_started);
    }
}

#[test]
fn replicas_follow_weights() {
    let mut fake = Fake::settled(&[""; 6], 64, Factor::Three);
    fake.join("", 2 * WEIGHT);
    fake.settle();
    assert_eq!((fake.counts(), fake.copies), (vec![24, 24, 24, 24, 24, 24, 48], 48));
}

#[test]
fn large_copies_are_throttled_and_repairs_come_first() {
    let mut fake = Fake::settled(&[""; 6], 32, Factor::Three);
    fake.set_bytes(100 * MIB);
    fake.change(|cluster| Ok(cluster.pause(true)));
    fake.change(|cluster| cluster.remove_at_once(NodeId(6)));
    let node = fake.join("", WEIGHT);
    fake.join("", WEIGHT);
    fake.settle();
    fake.change(|cluster| Ok(cluster.pause(false)));
    fake.step();
    let first: Vec<bool> =
        fake.topology.replicas_on(node).map(|(it, _)| fake.cluster().health(it).is_under_replicated).collect();
    assert_eq!(first, [true, true]);

    let votes = |members: &[Replica]| members.iter().any(|member| member.node == node && member.is_voter);
    let is_copying = |row: &&Row| row.replica_on(node).is_some() && !votes(row.order().unwrap_or(row.members()));
    for _ in 0..100 {
        fake.step();
        assert!(fake.topology.rows.values().filter(is_copying).count() <= 2);
    }
    assert_eq!(fake.cluster().forecast(&fake.topology).bytes(), 0);
}

#[test]
fn a_demoted_replica_stays_for_a_request_timeout_and_a_trim_takes_one_step() {
    let mut fake = Fake::settled(&[""; 5], 16, Factor::Five);
    fake.change(|cluster| cluster.set(Some(Factor::Three), None));
    fake.run(1);
    assert!(fake.topology.rows.values().all(|row| row.voters().count() == 3 && row.index() == Index(1)));
    fake.run(6);
    assert_eq!(fake.counts(), [16; 5]);
    fake.run(1);
    assert_eq!((fake.counts().iter().sum::<usize>(), spread(&fake.counts()), fake.copies), (48, 1, 0));
}

#[test]
fn a_pause_starts_nothing_and_a_cancelled_drain_copies_nothing() {
    let mut fake = Fake::settled(&[""; 5], 32, Factor::Three);
    let before = fake.counts();
    fake.change(|cluster| Ok(cluster.pause(true)));
    fake.change(|cluster| cluster.drain(NodeId(2)));
    fake.settle();
    assert_eq!((fake.counts(), fake.voters().contains(&NodeId(2))), (before.clone(), true));
    fake.change(|cluster| cluster.cancel_drain(NodeId(2)));
    fake.change(|cluster| Ok(cluster.pause(false)));
    fake.settle();
    assert_eq!((fake.counts(), fake.copies), (before, 0));
}

#[test]
fn an_order_for_a_node_that_drains_is_replaced_and_its_replica_stays_listed() {
    let mut fake = Fake::settled(&[""; 3], 4, Factor::Three);
    let node = fake.join("", WEIGHT);
    while fake.topology.replicas_on(node).next().is_none() {
        fake.step();
    }
    let mut cluster = fake.cluster();
    cluster.topology = cluster.drain(node).unwrap();
    let mut planner = Planner::new(NodeId(1), TIMING, fake.now);
    cluster.reports.into_iter().for_each(|(from, report)| planner.on_report(fake.now, from, report));
    let next = planner.plan(fake.now, &cluster.topology, &cluster.members).unwrap();
    assert_eq!(next.replicas_on(node).count(), 3);
    assert!(next.replicas_on(node).all(|(id, _)| next.rows[&id].order() == Some(next.rows[&id].members())));
}

#[test]
fn a_learner_that_no_node_will_create_is_removed() {
    let fake = Fake::settled(&[""; 3], 2, Factor::All);
    let mut cluster = fake.cluster();
    let mut members = cluster.members.clone();
    members[2] = Replica { id: ReplicaId(3), node: NodeId(3), is_voter: false };
    let leadership = cluster.reports.get_mut(&NodeId(1)).unwrap().replicas[0].leadership.as_mut().unwrap();
    (leadership.membership, leadership.missing) = (Some((Index(9), members.clone())), vec![NodeId(3)]);
    let mut planner = Planner::new(NodeId(1), TIMING, fake.now);
    for second in 0..10 {
        let now = fake.now + Duration::from_secs(second);
        cluster.reports.iter().for_each(|(from, report)| planner.on_report(now, *from, report.clone()));
        cluster.topology = planner.plan(now, &cluster.topology, &cluster.members).unwrap_or(cluster.topology);
    }
    assert_eq!(cluster.topology.rows[&GroupId(1)].order(), Some(&members[..2]));
}

#[test]
fn a_node_takes_at_most_70_percent_of_its_quota_and_sheds_above_80() {
    let mut fake = Fake::settled(&[""; 3], 32, Factor::Three);
    fake.set_bytes(10 * MIB);
    let node = fake.join("", WEIGHT);
    fake.node(4).quota_bytes = 100 * MIB;
    fake.settle();
    assert_eq!(fake.used_bytes(node), 70 * MIB);

    let (grown, _) = fake.topology.replicas_on(node).next().unwrap();
    fake.groups.get_mut(&grown).unwrap().bytes = 25 * MIB;
    fake.settle();
    assert_eq!((fake.topology.rows[&grown].replica_on(node), fake.used_bytes(node)), (None, 70 * MIB));
}

#[test]
fn no_move_fills_a_disk() {
    let mut fake = Fake::settled(&[""; 3], 32, Factor::Three);
    fake.set_bytes(10 * MIB);
    let node = fake.join("", WEIGHT);
    for (disk_mib, replicas) in [(20, 0), (200, 6)] {
        fake.node(4).disk_bytes = Some(disk_mib * MIB);
        fake.settle();
        assert_eq!((fake.counts()[3], fake.copies), (replicas, replicas));
        assert_eq!(fake.cluster().waiting(), Some(Waiting::NoDiskSpace(node)));
        assert_matches!(fake.cluster().drain(NodeId(1)), Err(Refusal::QuotaExceeded { .. }));
    }
    fake.node(4).disk_bytes = Some(1000 * MIB);
    fake.settle();
    assert_eq!((fake.counts(), fake.cluster().waiting()), (vec![24; 4], None));
}

#[test]
fn a_move_needs_disk_space_for_the_compressed_size_of_its_partition() {
    let mut fake = Fake::settled(&[""; 3], 8, Factor::Three);
    fake.set_bytes(100 * MIB);
    let node = fake.join("", WEIGHT);
    fake.node(4).free_bytes = Some(200 * MIB);
    fake.settle();
    assert_eq!(fake.counts()[3], 0);
    let disk_bytes = [(GroupId(2), 10 * MIB), (GroupId(3), 90 * MIB)].into();
    fake.measures = Some(Measures { disk_bytes, ..Measures::default() });
    fake.settle();
    let held: Vec<GroupId> = fake.topology.replicas_on(node).map(|(group, _)| group).collect();
    assert_eq!(held, [GroupId(2)]);
}

#[test]
fn a_node_with_a_full_disk_gives_up_even_empty_replicas() {
    let mut fake = Fake::settled(&[""; 4], 8, Factor::Three);
    for (free_bytes, counts) in [(0, [8, 8, 8, 0]), (MIB, [8, 8, 8, 0]), (1000 * MIB, [6; 4])] {
        (fake.node(4).free_bytes, fake.node(4).is_healthy) = (Some(free_bytes), free_bytes > 0);
        fake.settle();
        assert_eq!(fake.counts(), counts);
        assert_eq!(fake.cluster().waiting(), (counts[3] == 0).then_some(Waiting::NoDiskSpace(NodeId(4))));
    }
}

#[test]
fn a_large_cluster_at_rest_gets_no_proposal() {
    let zones: Vec<&str> = (0..50).map(|nth| ["a", "b", "c", "a"][nth % 4]).collect();
    let mut fake = Fake::found(&zones, 256, Factor::Three);
    fake.tick = Duration::from_secs(1);
    fake.settle();
    assert_eq!((fake.crowding(), fake.voters().len()), (1, 5));
    let mut planner = Planner::new(NodeId(1), TIMING, fake.now);
    fake.cluster().reports.into_iter().for_each(|(from, report)| planner.on_report(fake.now, from, report));
    assert_eq!(planner.plan(fake.now, &fake.topology, &fake.members), None);
}

/// Applies one random operation or fault.
fn disturb(fake: &mut Fake, zones: &[&'static str]) {
    let nodes: Vec<NodeId> = fake.topology.nodes.keys().copied().collect();
    let node = nodes[fake.random.below(nodes.len() as u64) as usize];
    let cluster = fake.cluster();
    let change = match fake.random.below(10) {
        0..=2 => {
            let zone = zones[fake.random.below(zones.len() as u64) as usize];
            let weight = [WEIGHT, WEIGHT, 50, 300][fake.random.below(4) as usize];
            fake.join(zone, weight);
            return;
        }
        3 => cluster.drain(node),
        4 => cluster.cancel_drain(node),
        5 => cluster.remove(node, false),
        6 => cluster.remove_at_once(node),
        7 => cluster
            .set(Some([Factor::One, Factor::Three, Factor::Five, Factor::All][fake.random.below(4) as usize]), None),
        8 => return fake.elect(),
        _ if fake.voters().len() < 3 => return,
        _ => {
            fake.node(node.0).is_up = false;
            let seconds = fake.random.below(20);
            fake.run(seconds);
            fake.node(node.0).is_up = true;
            return;
        }
    };
    if let Ok(next) = change {
        fake.change(|_| Ok(next));
    }
}

#[test]
fn random_changes_end_in_a_complete_and_even_placement() {
    for seed in 0..200 {
        let zones = [&[""][..], &["a", "b", "c"]][seed as usize % 2];
        let mut fake = Fake::found(&[zones[0], zones[1 % zones.len()], zones[2 % zones.len()]], 16, Factor::Three);
        (fake.random, fake.loss_percent, fake.tick) = (Prng::new(seed), 10, Duration::from_millis(500));
        fake.change(|cluster| cluster.set(None, Some(Duration::from_secs(8))));
        for _ in 0..15 {
            disturb(&mut fake, zones);
            let seconds = fake.random.below(6);
            fake.run(seconds);
        }
        fake.settle();
        check_settled(&fake, seed);
    }
}

fn check_settled(fake: &Fake, seed: u64) {
    let Fake { topology, .. } = fake;
    let serving = || topology.nodes.iter().filter(|(_, record)| record.intent == Intent::Serve);
    let factor = topology.factor.and_then(Factor::count).unwrap_or(serving().count());
    assert!(
        topology.nodes.values().all(|it| it.has_started && !it.is_dead && it.intent != Intent::Remove),
        "seed {seed}"
    );
    assert_eq!(fake.cluster().forecast(topology).moves, [], "seed {seed}");
    for (partition, row) in &topology.rows {
        let health = fake.cluster().health(*partition);
        assert!(!health.is_moving && health.live_voters == health.voters, "seed {seed}: {row:?}");
        assert!(row.voters().any(|voter| voter == row.leader), "seed {seed}: {row:?}");
        assert!((factor.min(serving().count())..=factor).contains(&health.voters), "seed {seed}: {row:?}");
    }
    if factor > serving().count() {
        return;
    }
    assert!(
        topology.nodes.iter().all(|(node, it)| it.intent == Intent::Serve || topology.replicas_on(*node).count() == 0)
    );
    if factor == 3 && ["a", "b", "c"].iter().all(|zone| serving().any(|(_, record)| record.zone == *zone)) {
        assert_eq!(fake.crowding(), 1, "seed {seed}");
    }
    // Nodes that are alike differ by at most one replica.
    for (_, record) in serving() {
        let alike = serving().filter(|(_, other)| (&other.zone, other.weight) == (&record.zone, record.weight));
        let counts: Vec<usize> = alike.map(|(node, _)| topology.replicas_on(*node).count()).collect();
        assert!(spread(&counts) <= 1, "seed {seed}: {counts:?}");
    }
}

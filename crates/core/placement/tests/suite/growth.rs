//! Growth: the operator's requests, the planner's attempts, and what happens to nodes meanwhile.

use std::assert_matches;

use base::{GroupId, NodeId, Revision};
use placement::admin::{Obstacle, Refusal, Waiting};
use placement::{Factor, PartitionCount, PartitionId, PartitionMap, Role, Rule, Topology, WEIGHT};

use crate::fake::{Fake, MIB, spread};

pub(crate) fn map(partitions: u16, rules: &[&str]) -> PartitionMap {
    PartitionMap::new(PartitionCount::new(partitions).unwrap(), rules.iter().map(|it| rule(it)).collect()).unwrap()
}

fn rule(text: &str) -> Rule {
    text.parse().unwrap()
}

/// Runs until an attempt is in progress, and returns its number.
#[track_caller]
fn start(fake: &mut Fake) -> u64 {
    for _ in 0..100 {
        if let Some(attempt) = fake.topology.attempt() {
            return attempt.number;
        }
        fake.step();
    }
    panic!("no attempt starts: {:?}", fake.cluster().waiting());
}

/// Plays the copier, whose attempts all succeed.
#[track_caller]
pub(crate) fn finish(fake: &mut Fake) {
    while fake.topology.growth.is_some() {
        let attempt = start(fake);
        fake.run(1);
        fake.store(fake.topology.switched(attempt).unwrap());
    }
}

fn live_counts(fake: &Fake) -> Vec<usize> {
    let count = |node: &NodeId| fake.topology.live_rows().filter(|(_, row)| row.replica_on(*node).is_some()).count();
    fake.nodes.keys().map(count).collect()
}

fn groups(topology: &Topology) -> Vec<u64> {
    topology.rows.keys().map(|group| group.0).collect()
}

#[test]
fn one_partition_grows_into_targets_that_need_no_move() {
    let mut fake = Fake::settled(&["a", "a", "b", "b", "c", "c"], 1, Factor::Three);
    fake.change(|cluster| cluster.grow(&map(1, &[]), 12, &[], None));
    let attempt = start(&mut fake);
    let (topology, table) = (&fake.topology, fake.topology.table().unwrap());
    assert_eq!((table.partitions().count(), table.holders(GroupId(12)).len()), (0, 3));
    assert_eq!([0, 1].map(|group| topology.role(GroupId(group))), [Role::Live, Role::Target]);
    assert!(topology.founders(GroupId(1)).is_some_and(|founders| founders.iter().all(|it| it.id.0 != it.node.0)));
    assert!(!topology.is_over(attempt) && !topology.is_over(attempt + 1));

    finish(&mut fake);
    fake.settle();
    let (topology, table) = (&fake.topology, fake.topology.table().unwrap());
    assert!(topology.is_over(attempt) && topology.aborted(attempt, "late").is_none());
    assert!(table.is_retired(GroupId::META) && table.partitions().count() == 12);
    assert_eq!((fake.counts(), fake.crowding(), fake.copies), (vec![6; 6], 1, 0));
    assert_eq!(fake.leader_counts(), [2; 6]);
}

#[test]
fn retired_partitions_are_drained_but_not_balanced() {
    let mut fake = Fake::settled(&[""; 5], 4, Factor::Three);
    fake.change(|cluster| cluster.grow(&map(4, &[]), 12, &[rule("a/=2")], None));
    finish(&mut fake);
    let grown = map(4, &[]).with_splits(&fake.topology.splits).unwrap();
    assert_eq!((grown.partitions().len(), grown.rules().count(), fake.topology.rows.len()), (12, 1, 16));
    let node = fake.join("", WEIGHT);
    fake.settle();
    assert_eq!(live_counts(&fake), [6; 6]);
    assert_eq!(fake.topology.replicas_on(node).count(), 6, "a retired partition has moved for balance");
    fake.change(|cluster| cluster.drain(NodeId(2)));
    fake.settle();
    assert_eq!(fake.counts()[1], 0);
    assert!(fake.topology.rows.values().all(|row| row.voters().count() == 3));
}

#[test]
fn targets_follow_the_weights_and_the_factor() {
    let mut fake = Fake::settled(&[""; 3], 1, Factor::One);
    fake.node(1).weight = 2 * WEIGHT;
    fake.run(1);
    fake.change(|cluster| cluster.grow(&map(1, &[]), 8, &[], None));
    finish(&mut fake);
    assert_eq!(live_counts(&fake), [4, 2, 2]);
    fake.change(|cluster| cluster.grow(&map(1, &[]), 16, &[], Some(Factor::All)));
    finish(&mut fake);
    assert_eq!(live_counts(&fake), [16; 3]);
}

#[test]
fn a_split_needs_a_usable_source_and_a_usable_replica_of_each_target() {
    let mut fake = Fake::settled(&[""; 3], 2, Factor::Three);
    let grow = |fake: &Fake| fake.cluster().grow(&map(2, &[]), 4, &[], None);
    let damage = |fake: &mut Fake, group: Option<GroupId>| {
        for node in fake.nodes.values_mut() {
            node.damaged = group.into_iter().collect();
        }
    };
    damage(&mut fake, Some(GroupId(1)));
    assert!(grow(&fake).unwrap_err().to_string().contains("partition 1 has damaged replicas"));

    damage(&mut fake, None);
    fake.store(grow(&fake).unwrap());
    let attempt = start(&mut fake);
    damage(&mut fake, Some(GroupId(3)));
    fake.run(3);
    assert!(fake.topology.is_over(attempt) && fake.topology.switched(attempt).is_none());
}

#[test]
fn a_growth_stops_after_three_failures_until_it_is_repeated_or_cancelled() {
    let mut fake = Fake::settled(&[""; 3], 2, Factor::Three);
    let grow = |fake: &Fake, to| fake.cluster().grow(&map(2, &[]), to, &[], None);
    fake.store(grow(&fake, 4).unwrap());
    for _ in 0..3 {
        let attempt = start(&mut fake);
        fake.store(fake.topology.aborted(attempt, "stalled").unwrap());
        assert!(fake.topology.switched(attempt).is_none() && groups(&fake.topology) == [1, 2]);
    }
    fake.run(30);
    let growth = fake.topology.growth.as_ref().unwrap();
    assert!(growth.is_stopped() && growth.attempt.is_none() && growth.last_error == "stalled");
    assert_eq!(fake.topology.role(GroupId(3)), Role::Retired, "no key is ever routed to it");
    assert_eq!(grow(&fake, 8), Err(Refusal::Growing(4)));

    fake.store(grow(&fake, 4).unwrap());
    let attempt = start(&mut fake);
    fake.store(fake.topology.switched(attempt).unwrap());
    assert_eq!((attempt, groups(&fake.topology)), (4, vec![1, 2, 9, 10]));
    let attempt = start(&mut fake);
    assert_eq!(grow(&fake, 4).unwrap().growth, fake.topology.growth, "a repetition disturbs nothing");
    fake.change(|cluster| cluster.cancel_growth());
    assert!(fake.topology.is_over(attempt) && groups(&fake.topology) == [1, 2, 9, 10]);
    assert_eq!(fake.cluster().cancel_growth(), Err(Refusal::NotGrowing));
}

#[test]
fn a_growth_needs_space_for_a_copy_and_waits_for_it() {
    let mut fake = Fake::settled(&[""; 3], 2, Factor::Three);
    fake.set_bytes(100 * MIB);
    let obstacle = |fake: &Fake| match fake.cluster().grow(&map(2, &[]), 4, &[], None) {
        Err(Refusal::Split(obstacle)) => Some(obstacle),
        other => other.map(|_| None).unwrap(),
    };
    // A copy replaces its source, so it needs no quota on a holder.
    fake.node(2).quota_bytes = 200 * MIB;
    assert_eq!(obstacle(&fake), None);
    fake.node(3).free_bytes = Some(263 * MIB);
    assert_matches!(obstacle(&fake), Some(Obstacle::Disk { node: NodeId(3), .. }));
    fake.node(3).free_bytes = Some(264 * MIB);
    fake.change(|cluster| cluster.grow(&map(2, &[]), 4, &[], None));

    fake.node(3).free_bytes = Some(0);
    fake.run(10);
    assert_matches!(fake.cluster().waiting(), Some(Waiting::Split(Obstacle::Disk { .. })));
    fake.join("", WEIGHT);
    fake.node(4).quota_bytes = 100 * MIB;
    fake.run(10);
    assert_matches!(fake.cluster().waiting(), Some(Waiting::Split(_)), "the new node lacks the quota");
    fake.node(4).quota_bytes = 1000 * MIB;
    start(&mut fake);
    assert_eq!(fake.topology.rows[&GroupId(3)].replica_on(NodeId(3)), None);
}

#[test]
fn a_pause_holds_a_growth_but_a_silent_minority_does_not() {
    let mut fake = Fake::settled(&[""; 3], 2, Factor::Three);
    fake.change(|cluster| Ok(cluster.pause(true)));
    fake.change(|cluster| cluster.grow(&map(2, &[]), 4, &[], None));
    fake.node(3).is_up = false;
    fake.run(10);
    assert_eq!((fake.topology.attempts, fake.cluster().waiting()), (0, Some(Waiting::Paused)));
    fake.change(|cluster| Ok(cluster.pause(false)));
    finish(&mut fake);
    assert!(fake.topology.live_rows().all(|(_, row)| row.voters().count() == 3 && row.leader != NodeId(3)));
}

#[test]
fn a_drain_waits_for_the_attempt_and_a_removal_aborts_it() {
    let mut fake = Fake::settled(&[""; 5], 2, Factor::Three);
    fake.change(|cluster| cluster.grow(&map(2, &[]), 16, &[], None));
    let attempt = start(&mut fake);
    let targets = fake.topology.rows.clone().split_off(&GroupId(3));
    fake.change(|cluster| cluster.drain(NodeId(5)));
    fake.run(30);
    assert!(targets.iter().all(|(id, row)| fake.topology.rows[id].members() == row.members()));
    assert!(fake.topology.live_rows().all(|(_, row)| row.replica_on(NodeId(5)).is_none()));

    fake.change(|cluster| cluster.remove_at_once(NodeId(4)));
    assert!(fake.topology.is_over(attempt));
    finish(&mut fake);
    fake.settle();
    assert_eq!((spread(&live_counts(&fake)[..3]), &fake.counts()[3..]), (0, &[0, 0][..]));
}

#[test]
fn the_recovery_of_the_source_aborts_the_attempt() {
    let mut fake = Fake::settled(&[""; 5], 4, Factor::One);
    let source = map(4, &[]).partition_of(b"a/").group();
    fake.change(|cluster| cluster.split(&map(4, &[]), &rule("a/=keys"), 2, None));
    let attempt = start(&mut fake);
    let mut cluster = fake.cluster();
    let lost = cluster.topology.rows[&source].leader;
    cluster.topology.nodes.remove(&lost);
    let (next, _) = cluster.recover_partition(source, Revision(9)).unwrap();
    assert!(next.is_over(attempt) && groups(&next) == [1, 2, 3, 4]);
}

#[test]
fn a_split_replaces_the_partition_of_its_prefix() {
    let (mut fake, founded) = (Fake::settled(&[""; 3], 4, Factor::Three), map(4, &["/registry/=2"]));
    let split = |fake: &Fake| fake.cluster().split(&founded, &rule("/registry/pods/=3"), 8, None).unwrap();
    fake.store(split(&fake));
    finish(&mut fake);
    let grown = founded.with_splits(&fake.topology.splits).unwrap();
    let successors = grown.successors(&founded, founded.partition_of(b"/registry/pods/"));
    assert_eq!(successors, (5..=13).map(PartitionId).collect::<Vec<_>>());
    assert_eq!(split(&fake).growth, None, "a repetition changes nothing");
    assert_eq!(fake.cluster().grow(&founded, 12, &[rule("/registry/pods/=3")], None).unwrap().growth, None);
}

#[test]
fn a_split_at_a_key_divides_its_partition_once() {
    let (mut fake, founded) = (Fake::settled(&[""; 3], 4, Factor::Three), map(4, &[]));
    let split = |fake: &Fake| fake.cluster().split_at(&founded, &["a/m".into()], None).unwrap();
    fake.store(split(&fake));
    assert_eq!(fake.cluster().split_at(&founded, &["a/n".into()], None), Err(Refusal::Growing(5)));
    finish(&mut fake);
    let grown = founded.with_splits(&fake.topology.splits).unwrap();
    assert_eq!([b"a/l", b"a/m"].map(|key| grown.partition_of(key).0), [5, 6]);
    assert_eq!(split(&fake).growth, None, "a repetition changes nothing");
}

#[test]
fn several_keys_of_one_partition_are_the_bounds_of_one_split() {
    let (mut fake, founded) = (Fake::settled(&[""; 3], 1, Factor::Three), map(1, &[]));
    let split = |fake: &Fake, keys: &str| {
        let keys: Vec<_> = keys.split(' ').map(|key| key.to_owned().into()).collect();
        fake.cluster().split_at(&founded, &keys, None)
    };
    let numbers = |count: u32| (1..=count).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    assert_eq!(split(&fake, &numbers(255)).unwrap().growth.unwrap().goal, 256);
    assert_eq!(split(&fake, &numbers(256)), Err(Refusal::TooManyPartitions(257)));
    assert_matches!(split(&fake, &numbers(70_000)), Err(Refusal::TooManyPartitions(_)));
    assert_eq!(split(&fake, "f sinew-jobs/0/"), Err(Refusal::BoundInJobs));

    fake.store(split(&fake, "t f m f").unwrap());
    assert_eq!(split(&fake, "f m t").unwrap().growth, fake.topology.growth, "a repetition resumes it");
    assert_eq!(split(&fake, "f m"), Err(Refusal::Growing(4)));
    finish(&mut fake);
    assert_eq!(split(&fake, "f m t").unwrap().growth, None, "a repetition changes nothing");
    assert_eq!(split(&fake, "g n"), Err(Refusal::BoundsApart(PartitionId(2), PartitionId(3))));

    fake.store(split(&fake, "g h t").unwrap());
    finish(&mut fake);
    let grown = founded.with_splits(&fake.topology.splits).unwrap();
    assert_eq!([b"a", b"f", b"g", b"h", b"m", b"t"].map(|key| grown.partition_of(key).0), [1, 5, 6, 7, 3, 4]);
    assert_eq!(fake.topology.attempts, 2);
}

#[test]
fn a_refusal_says_what_to_do() {
    let (cluster, map) = (Fake::settled(&[""; 3], 4, Factor::Three).cluster(), map(4, &["a/=2", "k/=keys"]));
    let grow = |to, rules: &[&str]| cluster.grow(&map, to, &rules.iter().map(|it| rule(it)).collect::<Vec<_>>(), None);
    let split = |text, into| cluster.split(&map, &rule(text), into, None);
    let split_at = |key: &str| cluster.split_at(&map, &[key.to_owned().into()], None);
    for (result, says) in [
        (split_at(""), "no key is below"),
        (split_at("\0"), "no key is below"),
        (split_at(&"k".repeat(1025)), "at most 1024"),
        (split_at("sinew-jobs/003f/"), "under sinew-jobs/"),
        (grow(6, &[]), "use --to 8"),
        (grow(2, &[]), "only restoring a snapshot"),
        (grow(0, &[]), "only restoring a snapshot"),
        (grow(512, &[]), "at most 256"),
        (grow(4, &["b/=2"]), "choose a higher number"),
        (grow(8, &["a/=1"]), "would join keys that a/=2"),
        (grow(8, &["k/x/=2"]), "would join keys that k/=keys"),
        (grow(8, &["b/=2", "b/=3"]), "keep one of them"),
        (grow(8, &["sinew-jobs/=keys"]), "where jobs are kept"),
        (cluster.grow(&map, 8, &[], Some(Factor::Five)), "needs 5 serving nodes"),
        (split("a/=3", 4), "spread over several partitions already"),
        (split("k/=keys", 4), "spread over several partitions already"),
        (split("a/b/=2", 4), "one more part"),
        (split("=keys", 4), "grow --to N --rule =keys"),
        (split("b/=2", 1), "2 or more"),
        (split("b/=2", 253), "257 partitions"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(says), "{says}: {error}");
    }
}

#[test]
fn the_last_node_of_a_zone_is_noticed() {
    let cluster = Fake::settled(&["a", "a", "b", "c"], 4, Factor::Three).cluster();
    let emptied = |node| cluster.emptied_zone(&cluster.drain(NodeId(node)).unwrap(), NodeId(node));
    assert_eq!([1, 3].map(emptied), [None, Some("b".to_owned())]);
}

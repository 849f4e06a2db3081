//! The preferred leaders, by zone, by count and by load.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{NodeId, Prng};
use placement::{Factor, WEIGHT};

use crate::fake::{Fake, spread};

/// Six nodes under a noisy load in which the partitions differ by up to a fifth from the mean.
fn loaded(partitions: u16, seed: u64) -> Fake {
    let mut fake = Fake::settled(&["a", "b", "c", "a", "b", "c"], partitions, Factor::Three);
    (fake.tick, fake.random) = (Duration::from_secs(2), Prng::new(seed));
    fake.groups.values_mut().for_each(|group| group.rate = 90 + fake.random.below(21));
    fake
}

fn loads(fake: &Fake) -> Vec<u64> {
    let led = |node: NodeId| fake.topology.rows.iter().filter(move |(_, row)| row.leader == node);
    fake.nodes.keys().map(|node| led(*node).map(|(partition, _)| fake.groups[partition].rate).sum()).collect()
}

fn transfers_in_an_hour(partitions: u16, seed: u64) -> usize {
    let mut fake = loaded(partitions, seed);
    fake.run(3600);
    fake.transfers
}

#[test]
fn an_hour_of_steady_load_moves_no_leader() {
    for (seed, partitions) in (0..).zip([4, 16, 64]) {
        assert_eq!(transfers_in_an_hour(partitions, seed), 0, "{partitions} partitions");
    }
}

#[test]
fn e10_leaders_that_chase_load_are_found() {
    plant(Some(Defect::LeadersChaseLoad));
    let transfers = transfers_in_an_hour(64, 2);
    plant(None);
    assert!(transfers > 0);
}

#[test]
fn a_hot_node_is_relieved_once_and_the_count_returns_when_the_load_ends() {
    let mut fake = loaded(64, 1);
    for (partition, _) in fake.topology.rows.iter().filter(|(_, row)| row.leader == NodeId(2)) {
        fake.groups.get_mut(partition).unwrap().rate *= 3;
    }
    fake.run(50);
    assert_eq!(fake.transfers, 0);
    fake.run(250);
    let (relieved, transfers) = (loads(&fake), fake.transfers);
    assert!(relieved.iter().max().unwrap() * 6 * 100 <= relieved.iter().sum::<u64>() * 125, "{relieved:?}");

    fake.run(900);
    fake.elect();
    fake.run(900);
    assert_eq!(fake.transfers, transfers);

    fake.groups.values_mut().for_each(|group| group.rate = 0);
    fake.run(700);
    assert_eq!(spread(&fake.leader_counts()), 1);
}

#[test]
fn a_single_hot_partition_is_not_passed_around() {
    let mut fake = loaded(16, 1);
    fake.groups.values_mut().next().unwrap().rate = 100_000;
    fake.run(1800);
    assert_eq!(fake.transfers, 0);
}

#[test]
fn an_election_in_group_0_moves_leaders_only_under_factor_all() {
    for (factor, counts) in [(Factor::All, [0, 16, 0, 0]), (Factor::Three, [4; 4])] {
        let mut fake = Fake::settled(&[""; 4], 16, factor);
        fake.elect();
        fake.settle();
        assert_eq!(
            (fake.leader_counts(), fake.transfers),
            (counts.to_vec(), if factor == Factor::All { 16 } else { 0 })
        );
    }
}

#[test]
fn leaders_are_even_after_each_join() {
    let mut fake = Fake::settled(&[""; 3], 32, Factor::Three);
    for _ in 0..9 {
        fake.join("", WEIGHT);
        fake.settle();
        assert!(spread(&fake.leader_counts()) <= 1, "{:?}", fake.leader_counts());
    }
}

fn prefer(fake: &mut Fake, zones: &[&str]) {
    let zones: Vec<String> = zones.iter().copied().map(String::from).collect();
    fake.change(|cluster| cluster.with_leader_zones(cluster.topology.next(), &zones));
    fake.settle();
}

#[test]
fn leaders_are_balanced_within_the_leader_zones_until_those_are_cleared() {
    let mut fake = loaded(32, 1);
    prefer(&mut fake, &["a", "b"]);
    assert_eq!(fake.leader_counts(), [8, 8, 0, 8, 8, 0]);
    let transfers = fake.transfers;
    fake.run(900);
    assert_eq!((fake.transfers, fake.copies), (transfers, 0));
    prefer(&mut fake, &[]);
    let counts = fake.leader_counts();
    assert!(counts.iter().all(|count| (5..=6).contains(count)), "{counts:?}");
}

#[test]
fn the_leader_zones_get_as_many_votes_in_group_0_as_a_zone_may_have() {
    for (zones, expected) in [
        (&["c", "d", "e", "a", "b", "a"][..], &["a", "b", "c"][..]),
        (&["c", "c", "c", "a", "a", "a", "b", "b", "b"], &["a", "a", "b", "b", "c"]),
    ] {
        let mut fake = Fake::settled(zones, 16, Factor::Three);
        prefer(&mut fake, &["a", "b"]);
        let mut voting: Vec<_> = fake.voters().iter().map(|voter| fake.nodes[voter].zone).collect();
        voting.sort_unstable();
        assert_eq!(voting, expected);
        let is_preferred = |node: NodeId| fake.nodes[&node].zone < "c";
        assert!(fake.topology.rows.values().all(|row| is_preferred(row.leader) == row.voters().any(is_preferred)));
    }
}

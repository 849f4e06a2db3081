//! Damage in any number of replicas, also during a repair.

use std::time::Duration;

use base::NodeId;
use placement::Factor;
use sim::{Config, Counter, Fault, PlannedFault, Profile, Verdict};

/// Damages all nodes twice, in an order and at intervals that depend on the seed. Returns the number of repairs.
fn damage_all(config: Config, keeps_marks: bool) -> u64 {
    let mut plan = sim::plan(&config);
    let interval = [0, 30_000, 250_000, 700_000][config.seed as usize % 4];
    let damage = |step: u64| PlannedFault {
        at: 3_000_000 + step * interval,
        fault: Fault::DamageState {
            node: NodeId(1 + (config.seed + step) % config.nodes),
            keeps_marks,
            down_us: 50_000,
        },
    };
    plan.faults = (0..2 * config.nodes).map(damage).collect();
    let report = sim::run(&Config { plan: Some(plan), ..config.clone() });
    assert_eq!(report.verdict, Verdict::Passed, "seed {}", config.seed);
    report.counters.get(Counter::Repairs)
}

fn calm(seed: u64) -> Config {
    Config::in_turn(seed, Duration::from_secs(14)).with_profile(Profile::Calm)
}

#[test]
fn replicas_that_are_all_damaged_at_once_are_kept() {
    assert_eq!(damage_all(calm(0), false), 0);
}

#[test]
fn damage_during_repairs_loses_nothing_with_three_replicas() {
    let placed = |seed| damage_all(calm(seed).with_partitions(4).with_placement(), true);
    assert!((1..4).map(placed).sum::<u64>() > 3);
    assert!((1..4).map(|seed| damage_all(calm(seed), seed == 2)).sum::<u64>() > 3);
}

#[test]
fn the_only_replica_of_a_partition_is_never_given_up() {
    for seed in 1..4 {
        let config = Config { factor: Some(Factor::One), ..calm(seed).with_partitions(8).with_placement() };
        assert_eq!(damage_all(config, false), 0);
    }
}

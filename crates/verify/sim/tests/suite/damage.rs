//! Damage in any number of replicas, also during a repair, and together with losses and removals.

use std::time::Duration;

use base::NodeId;
use base::planted::Defect;
use placement::Factor;
use sim::{Config, Counter, Damage, FailureKind, Fault, PlannedFault, Profile, Report, Verdict};

const START_US: u64 = 3_000_000;

fn calm(seed: u64) -> Config {
    Config::in_turn(seed, Duration::from_secs(14)).with_profile(Profile::Calm)
}

fn with_faults(config: Config, faults: impl IntoIterator<Item = (u64, Fault)>) -> Config {
    let mut plan = sim::plan(&config);
    plan.faults = faults.into_iter().map(|(after, fault)| PlannedFault { at: START_US + after, fault }).collect();
    Config { plan: Some(plan), ..config }
}

fn damage(node: u64, damage: Damage) -> Fault {
    Fault::DamageState { node: NodeId(node), damage, down_us: 50_000 }
}

/// Damages all nodes twice, in an order and at intervals that depend on the seed.
fn damage_all(config: Config, kind: Damage) -> Config {
    let (seed, nodes) = (config.seed, config.nodes);
    let interval = [0, 30_000, 250_000, 700_000][seed as usize % 4];
    with_faults(config, (0..2 * nodes).map(|step| (step * interval, damage(1 + (seed + step) % nodes, kind))))
}

#[track_caller]
fn passes(config: &Config) -> Report {
    let report = sim::run(config);
    assert_eq!(report.verdict, Verdict::Passed, "seed {}", config.seed);
    report
}

/// Checks that one of these runs fails with the defect, and only with it.
#[track_caller]
fn finds(defect: Defect, mut configs: impl Iterator<Item = Config>, kind: FailureKind) {
    let fails = |config: &Config| {
        let verdict = sim::run(&Config { defect: Some(defect), ..config.clone() }).verdict;
        matches!(verdict, Verdict::Failed(failure) if failure.kind == kind)
    };
    passes(&configs.find(fails).expect("the defect is not found"));
}

#[test]
fn replicas_that_are_all_damaged_at_once_are_left_to_the_operator() {
    for kind in [Damage::Rows, Damage::Engine] {
        let counters = passes(&damage_all(calm(0), kind)).counters;
        assert_eq!((counters.get(Counter::Repairs), counters.get(Counter::OfflineRecoveries)), (0, calm(0).nodes));
    }
}

#[test]
fn damage_during_repairs_loses_nothing() {
    for kind in [Damage::Rows, Damage::Replicas, Damage::Engine] {
        let repairs = |config| passes(&damage_all(config, kind)).counters.get(Counter::Repairs);
        assert!(repairs(calm(2)) + repairs(calm(3).with_partitions(4).with_placement()) > 1, "{kind:?}");
    }
}

#[test]
fn the_only_replica_of_a_partition_is_kept() {
    for (seed, kind) in [(1, Damage::Rows), (3, Damage::Engine)] {
        let config = Config { factor: Some(Factor::One), ..calm(seed).with_partitions(8).with_placement() };
        assert_ne!(passes(&damage_all(config, kind)).counters.get(Counter::OfflineRecoveries), 0);
    }
}

#[test]
fn e12_the_removal_of_the_only_intact_replica_is_found() {
    let faults = [
        (0, Fault::Crash { node: NodeId(3), power: false, down_us: 9_000_000 }),
        (100_000, damage(1, Damage::Rows)),
        (100_000, damage(2, Damage::Rows)),
        (4_000_000, Fault::Leave { node: NodeId(3) }),
    ];
    let configs = (0..20).map(|seed| with_faults(Config { nodes: 3, ..calm(seed) }, faults.clone()));
    finds(Defect::DamagedReplicaCounts, configs, FailureKind::Copies);
}

#[test]
fn e14_a_replica_that_is_given_up_before_its_replacement_arrives_is_found() {
    finds(Defect::GivesUpBeforeFetching, std::iter::once(damage_all(calm(0), Damage::Rows)), FailureKind::Copies);
}

#[test]
fn e15_the_deletion_of_the_last_copy_is_found() {
    finds(Defect::SetAsideDeletedUnchecked, std::iter::once(damage_all(calm(0), Damage::Engine)), FailureKind::Copies);
}

#[test]
fn e16_a_repair_that_skips_the_entries_after_its_snapshot_is_found() {
    let configs =
        (0..8).map(|seed| with_faults(calm(seed), (0..6).map(|it| (it * 1_500_000, damage(1, Damage::Rows)))));
    finds(Defect::RepairWithoutReplay, configs, FailureKind::Agreement);
}

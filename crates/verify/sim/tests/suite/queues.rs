//! Queues on real replicas: under all tolerated faults, the task of each committed order finishes once.

use std::time::Duration;

use base::planted::Defect;
use sim::{Config, Counter, Counters, FailureKind, Profile, Verdict};

fn config(seed: u64, profile: Profile) -> Config {
    let config = Config::new(seed).with_profile(profile).with_queue();
    Config { duration: Duration::from_secs(10), operations_per_second: 10, ..config }
}

/// Checks that all runs pass, and returns their counters.
fn check(configs: impl IntoIterator<Item = Config>) -> Counters {
    let mut counters = Counters::default();
    let mut failures = Vec::new();
    for config in configs {
        let report = sim::run(&config);
        if let Verdict::Failed(failure) = &report.verdict {
            failures.push(format!("seed {} of {}: {failure}", config.seed, config.profile));
        }
        counters.merge(&report.counters);
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    counters
}

fn check_found(defect: Defect, expected: &str) {
    for seed in 0..20 {
        let sound = config(seed, Profile::Network);
        if let Verdict::Failed(failure) = sim::run(&Config { defect: Some(defect), ..sound.clone() }).verdict {
            assert_eq!(failure.kind, FailureKind::Jobs, "seed {seed}: {failure}");
            assert!(failure.to_string().contains(expected), "seed {seed}: {failure}");
            check([sound]);
            return;
        }
    }
    panic!("{defect:?} was not found");
}

#[test]
fn a_lost_task_is_found() {
    check_found(Defect::RetryNotQueued, "is lost");
}

#[test]
fn a_double_commit_is_found() {
    check_found(Defect::CommitWithoutToken, "more than once");
}

#[test]
fn each_order_finishes_once_across_partitions() {
    let reports = check([config(1, Profile::Crash).with_partitions(2)]).get(Counter::TaskReports);
    assert!(reports >= 10, "only {reports} runs were reported");
}

mod soak {
    use super::*;

    /// The seeds cover each protocol with each profile twice, on clusters that also split and move their partitions.
    #[test]
    #[ignore = "soak"]
    fn each_order_finishes_once_under_all_faults() {
        let keeps_writes = |it: &Config| !it.imports && !it.loses_partition && it.profile != Profile::OverTheLimit;
        let configs = (0..96).map(|seed| Config::in_turn(seed, Duration::from_secs(30))).filter(keeps_writes);
        let configs: Vec<_> = configs.map(Config::with_queue).collect();
        assert!(configs.iter().any(|config| config.grows), "no run splits a partition");
        let lost = check(configs).get(Counter::TasksLost);
        assert!(lost > 50, "only {lost} runs were lost");
    }
}

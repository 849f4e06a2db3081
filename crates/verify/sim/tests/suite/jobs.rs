//! Jobs on real replicas: under all tolerated faults, each task takes effect once.

use std::time::Duration;

use base::planted::Defect;
use sim::{Config, Counter, Counters, FailureKind, Fault, FaultKind, JobWork, Profile, Verdict};

fn config(seed: u64, profile: Profile, ignores_tokens: bool) -> Config {
    let job = Some(JobWork { tasks: 100, is_queue: false, ignores_tokens });
    Config { job, duration: Duration::from_secs(20), ..Config::new(seed).with_profile(profile) }
}

#[test]
fn a_result_without_a_token_is_found() {
    let found = (0..20).find_map(|seed| match sim::run(&config(seed, Profile::Network, true)).verdict {
        Verdict::Failed(failure) => Some(failure),
        Verdict::Passed => None,
    });
    let failure = found.expect("results without a token were not detected");
    assert_eq!(failure.kind, FailureKind::Jobs, "{failure}");
}

#[test]
fn a_resumed_pool_that_takes_a_run_from_another_is_found() {
    let found = (0..20).find_map(|seed| {
        let planted = Config { defect: Some(Defect::StaleAdoption), ..config(seed, Profile::Network, false) };
        match sim::run(&planted).verdict {
            Verdict::Failed(failure) => Some((seed, failure)),
            Verdict::Passed => None,
        }
    });
    let (seed, failure) = found.expect("a stale adoption was not detected");
    assert!(failure.to_string().contains("a worker that had moved"), "seed {seed}: {failure}");
    assert_eq!(sim::run(&config(seed, Profile::Network, false)).verdict, Verdict::Passed, "seed {seed}");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn each_task_counts_once_whatever_happens_to_members_and_workers() {
        let profiles = [Profile::Network, Profile::Crash, Profile::Clock, Profile::Members, Profile::Swarm];
        let mut counters = Counters::default();
        for (seed, profile) in (0..20).zip(profiles.into_iter().cycle()) {
            let report = sim::run(&config(seed, profile, false));
            assert_eq!(report.verdict, Verdict::Passed, "seed {seed} of {profile}");
            counters.merge(&report.counters);
        }
        let (lost, reported) = (counters.get(Counter::TasksLost), counters.get(Counter::TaskReports));
        assert!(lost > 20, "only {lost} runs were lost, of {reported} that were reported");
    }

    #[test]
    #[ignore = "soak"]
    fn each_task_counts_once_when_the_partition_of_a_lane_has_no_majority() {
        let spread =
            |seed| Config { distributes_keys: false, ..config(seed, Profile::Swarm, false) }.with_partitions(2);
        // The two lanes and the keys that tasks change are in groups 1 and 2.
        let is_silence =
            |fault: &Fault| matches!(fault, Fault::Silence { group, for_us } if group.0 > 0 && *for_us > 2_000_000);
        let has_silence = |config: &Config| sim::plan(config).faults.iter().any(|planned| is_silence(&planned.fault));
        let mut silenced = 0;
        for config in (0..2000).map(spread).filter(has_silence).take(4) {
            let report = sim::run(&config);
            assert_eq!(report.verdict, Verdict::Passed, "seed {}", config.seed);
            silenced += report.effects[&FaultKind::Silence].1;
        }
        assert!(silenced > 0, "no partition was silent");
    }
}

//! A small soak for every commit: all protocols, all profiles, and a planted defect that the runner must report.

use std::time::Duration;

use base::{Defect, Threshold};
use sim::{Config, Counter};

#[test]
fn a_soak_is_independent_of_threads_and_stops_on_request() {
    let configs = || (0..6).map(|seed| Config::in_turn(seed, Duration::from_secs(4)));
    let (one, two) = (sim::soak(configs(), 1, |_| true), sim::soak(configs(), 2, |_| true));
    assert_eq!((one.runs, one.simulated_us, one.counters), (two.runs, two.simulated_us, two.counters));
    assert_eq!(sim::soak(configs(), 2, |tally| tally.runs < 2).runs, 2);
}

mod slow {
    use super::*;

    /// One of a hundred runs has a planted defect. The runner must report that run and no other.
    #[test]
    #[ignore = "slow"]
    fn one_failure_among_a_hundred_runs_is_reported() {
        let configs = (0..100).map(|seed| {
            let defect = (seed == 42).then_some(Defect::EarlyAppendAck);
            // This is about the runner, for which the cheapest clusters will do.
            Config { defect, ..Config::in_turn(seed, Duration::from_secs(8)) }.with_partitions(1)
        });
        let tally = sim::soak(configs, 2, |_| true);
        let failed: Vec<u64> = tally.failed.iter().map(|(config, _)| config.seed).collect();
        assert_eq!(
            (tally.runs, failed),
            (100, vec![42]),
            "{:?}",
            tally.failed.iter().map(|(_, why)| why).collect::<Vec<_>>()
        );
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn every_protocol_survives_every_profile() {
        let configs = (0..80).map(|seed| Config::in_turn(seed, Duration::from_secs(15)));
        let tally = sim::soak(configs, 2, |_| true);
        assert_eq!(tally.runs, 80);
        if let Some((config, failure)) = tally.failed.first() {
            let (seed, profile, protocol) = (config.seed, config.profile, config.protocol);
            panic!(
                "seed {seed} of {profile}, {protocol}: {failure}\n{:#?}",
                sim::shrink(config, 60).map(|s| s.describe())
            );
        }
        let faults = [Counter::SnapshotsInstalled, Counter::Truncations, Counter::Transfers, Counter::Refusals];
        // Crashes inside an installation need more runs, and the soak checks them.
        let installs = [Counter::AppliesInInstalls, Counter::Repairs, Counter::RepairsWithReplay];
        let calls = [Counter::CallsServed, Counter::CallsNotSent, Counter::CallsLost, Counter::RemoteReads];
        let levels = [Counter::SessionReads, Counter::BoundedReads];
        let transactions = [Counter::QueuedPrepares, Counter::QueuedWrites, Counter::EarlyFailures];
        let placed = [Counter::AbsentTransactions, Counter::AbsentWatchEvents];
        let upgrades = [Counter::ClustersRaised, Counter::Rollbacks, Counter::RequestsHeld, Counter::StoredDecisions];
        let users = [
            Counter::PermissionsRevoked,
            Counter::FencesSet,
            Counter::OvertakingLogins,
            Counter::CrashesInRestrictions,
            Counter::WritesOutdated,
            Counter::WritesForbidden,
        ];
        for counter in [&faults[..], &installs, &calls, &levels, &transactions, &placed, &upgrades, &users].concat() {
            assert!(tally.counters.get(counter) > 0, "no run has {}", counter.name());
        }
        // Simulated clients stay within the limits that refuse a request. The property tests of `mvcc` exceed those.
        let refusing = [Threshold::PastPairs, Threshold::FoundBytes];
        // These need longer runs, and the soak checks them.
        let slow = [Threshold::LeasesPerTransaction, Threshold::ForgottenTransactions];
        for missed in tally.coverage.missed() {
            assert!(refusing.contains(&missed) || slow.contains(&missed), "no run reaches both sides of {missed:?}");
        }
    }
}

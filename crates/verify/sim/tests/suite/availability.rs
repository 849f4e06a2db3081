//! Bounds, in virtual time, on how long one faulty member delays the others, and on the work that delays cause.

use std::time::Duration;

use base::{Defect, NodeId};
use node::LeaderPolicy;
use placement::Factor;
use sim::{
    BrokenLinks, Config, Counter, FailureKind, Intent, Outage, Plan, PlannedOperation, Profile, Saturated, Scenario,
    Services, Shape, Verdict, Victim, Weather,
};
use txn::CommitProtocol;

fn scenario(config: Config) -> Scenario {
    let seed = config.seed;
    Scenario::new(config).unwrap_or_else(|failure| panic!("seed {seed} fails without a fault: {failure}"))
}

#[test]
fn with_spread_leaders_the_others_take_over_from_a_faulty_member() {
    let scenario = scenario(Config { factor: Some(Factor::Three), ..Config::new(1) }.with_partitions(4));
    assert!(scenario.follower_leads_partition());
    for outage in [Outage::CutToLeader, Outage::CutFromFollowers, Outage::PowerLoss, Outage::StalledDisk] {
        let recovery = scenario.recovery(outage).unwrap_or_else(|failure| panic!("{outage:?}: {failure}"));
        assert!(recovery < 3 * Scenario::ELECTION_TIMEOUT, "{outage:?}: {recovery:?}");
    }
}

/// Six nodes with three replicas of eight partitions.
fn placed() -> Config {
    Config::new(0).with_partitions(8).with_placement()
}

/// Five nodes with one partition, of which three vote.
fn unpartitioned() -> Config {
    Config { nodes: 5, factor: Some(Factor::Three), ..Config::new(0) }
}

/// Five voters whose partitions follow group 0.
fn colocated() -> Config {
    Config { nodes: 5, ..Config::new(0) }.with_partitions(2)
}

fn broken_links(config: Config) -> BrokenLinks {
    BrokenLinks::new(config).unwrap_or_else(|failure| panic!("the run without a fault fails: {failure}"))
}

fn both_ways(pairs: impl IntoIterator<Item = (u64, u64)>) -> Vec<(NodeId, NodeId)> {
    pairs.into_iter().flat_map(|(one, other)| [(NodeId(one), NodeId(other)), (NodeId(other), NodeId(one))]).collect()
}

/// One partition is on the nodes 1, 3 and 5, and moves from 3 over 5 to 1.
#[test]
fn a_node_outside_the_core_set_does_not_delay_the_transactions_of_the_others() {
    assert_eq!(broken_links(placed()).check(&both_ways([(1, 3), (4, 5)])), Ok(()));
}

fn check_up_to_three_broken_links(config: Config) {
    let pairs: Vec<_> = (1..=config.nodes).flat_map(|one| (1..one).map(move |other| (one, other))).collect();
    let scenario = broken_links(config);
    let check = |set: usize| {
        scenario.check(&both_ways((0..pairs.len()).filter(|nth| set >> nth & 1 == 1).map(|nth| pairs[nth])))
    };
    let sets = (1..1_usize << pairs.len()).filter(|set| set.count_ones() <= 3);
    let failures: Vec<_> = sets.filter_map(|set| Some(format!("{set}: {}", check(set).err()?))).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn leaders_that_stay_outside_the_core_set_are_found() {
    let scenario = broken_links(Config { defect: Some(Defect::LeadersIgnoreCore), ..placed() });
    assert_eq!(scenario.check(&scenario.draw(2)).unwrap_err().kind, FailureKind::Availability);
}

#[test]
fn a_single_leader_that_stays_at_a_broken_link_is_found() {
    let scenario = broken_links(Config { defect: Some(Defect::BrokenLinkReportIgnored), ..unpartitioned() });
    let failure = (1..5).find_map(|node| scenario.check(&both_ways([(node, 5)])).err());
    assert_eq!(failure.map(|failure| failure.kind), Some(FailureKind::Availability));
}

fn services(seed: u64, defect: Option<Defect>) -> Services {
    let services = Services::new(Config { defect, ..Config::new(seed) });
    services.unwrap_or_else(|failure| panic!("seed {seed} fails without a fault: {failure}"))
}

#[test]
fn requests_that_wait_for_a_silent_node_are_found() {
    let (services, bound) = (services(0, Some(Defect::SilentPeerTrusted)), 3 * Scenario::ELECTION_TIMEOUT);
    let pause = services.longest_pause(Victim::PartitionLeader, Outage::Paused, Duration::from_secs(60));
    assert!(pause.as_ref().is_ok_and(|pause| *pause > bound), "{pause:?}");
}

#[test]
fn lost_partitions_stop_no_service_in_the_others() {
    for seed in 0..4 {
        assert_eq!(services(seed, None).check_lost_partition(), Ok(()), "seed {seed}");
    }
}

#[test]
fn leases_that_wait_for_the_blocked_end_of_another_are_found() {
    assert_eq!(services(0, None).check_blocked_lease(), Ok(()));
    let failure = services(0, Some(Defect::EndWaitsForStalled)).check_blocked_lease().expect_err("the defect is found");
    assert!(failure.kind == FailureKind::Availability && failure.detail.contains("no timely response"), "{failure}");
}

#[test]
fn compactions_that_wait_for_a_lost_partition_are_found() {
    let failure =
        services(0, Some(Defect::CompactionNeedsAll)).check_lost_partition().expect_err("the defect is found");
    assert!(failure.kind == FailureKind::Availability && failure.detail.contains("not compacted"), "{failure}");
}

#[test]
fn a_leader_that_trusts_a_coordinator_that_receives_nothing_is_found() {
    let check = |seed, defect| {
        scenario(Config { defect, ..Config::new(seed).with_partitions(16) })
            .check_faulty_follower(Outage::ReceivesNothing)
    };
    // The outage must begin while the follower coordinates a transaction.
    let found = (1..10).find_map(|seed| Some((seed, check(seed, Some(Defect::DeafCoordinatorTrusted)).err()?)));
    let (seed, failure) = found.expect("the defect is found");
    assert_eq!(failure.kind, FailureKind::Availability, "{failure}");
    assert_eq!(check(seed, None), Ok(()));
}

#[test]
fn failover_takes_no_longer_with_many_partitions_than_with_one() {
    const SEEDS: u32 = 16;
    let mean = |partitions| {
        let gaps = (0..SEEDS).zip([Outage::Killed, Outage::Paused].into_iter().cycle()).map(|(seed, outage)| {
            let config = Config { nodes: 3, ..Config::new(seed.into()).with_partitions(partitions) };
            scenario(config).failover(outage).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
        });
        gaps.sum::<Duration>() / SEEDS
    };
    let (one, many) = (mean(1), mean(16));
    // Election timers are random, and a partition may need one more heartbeat interval. In most seeds with a paused
    // leader, its own transactions stay open for half an election timeout, so the mean needs many seeds.
    assert!(many <= one + Scenario::ELECTION_TIMEOUT / 5, "{many:?} with 16 partitions, {one:?} with one");
}

/// Whether a read at each member succeeds, if a round trip takes longer than the first timeouts of a request to the
/// revision oracle.
fn reads_succeed_on_slow_links(defect: Option<Defect>) -> bool {
    let calm = Config::new(0).with_profile(Profile::Calm).with_partitions(2);
    let config =
        Config { defect, nodes: 3, leaders: LeaderPolicy::Colocated, duration: Duration::from_secs(60), ..calm };
    let fair = Weather { delay_us: 450_000, jitter_us: 0, drop: 0, duplicate: 0, reorder: 0 };
    let shape = Shape { fair, election_timeout: Duration::from_secs(5), replies_lost: 0, ..sim::plan(&config).shape };
    let read = |client| {
        let intent = Intent::Get { key: 0, serializable: false };
        PlannedOperation { at: 40_000_000, client, node: NodeId(1 + client), timeout_us: 15_000_000, intent }
    };
    let plan = Plan { shape, faults: Vec::new(), operations: (0..3).map(read).collect() };
    let report = sim::run(&Config { plan: Some(plan), ..config });
    assert!(defect.is_some() || report.verdict == Verdict::Passed, "{:?}", report.verdict);
    report.history[..3].iter().all(sim::Operation::is_done)
}

#[test]
fn late_responses_of_the_revision_oracle_do_not_starve_reads() {
    assert!(reads_succeed_on_slow_links(None));
    assert!(!reads_succeed_on_slow_links(Some(Defect::OverdueRequestAbandoned)));
}

/// The log entries that one transaction over two partitions adds to a run.
fn entries_decided(commit: CommitProtocol, apply_us: u64) -> u64 {
    let calm = Config::new(0).with_profile(Profile::Calm).with_partitions(2);
    let config = Config {
        commit: Some(commit),
        distributes_keys: true,
        leaders: LeaderPolicy::Colocated,
        duration: Duration::from_secs(15),
        ..calm
    };
    let shape =
        Shape { apply_us: (apply_us, apply_us), window: node::revision_oracle::WINDOW, ..sim::plan(&config).shape };
    let intent = Intent::DeleteRange { from: 0, until: 9 };
    let operations =
        vec![PlannedOperation { at: 10_000_000, client: 0, node: NodeId(1), timeout_us: 5_000_000, intent }];
    let decided = |operations| {
        let plan = Plan { shape: shape.clone(), faults: Vec::new(), operations };
        let report = sim::run(&Config { plan: Some(plan), ..config.clone() });
        assert_eq!(report.verdict, Verdict::Passed);
        assert!(report.history.iter().all(sim::Operation::is_done), "{:?}", report.history);
        report.counters.get(Counter::Decided)
    };
    decided(operations) - decided(Vec::new())
}

#[test]
fn a_slow_state_machine_gets_each_step_of_a_transaction_once() {
    for commit in [CommitProtocol::Parallel, CommitProtocol::TwoPhase] {
        assert_eq!(entries_decided(commit, 400_000), entries_decided(commit, 100), "{commit:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_largest_set_of_connected_nodes_serves_under_every_set_of_up_to_three_broken_links() {
        [unpartitioned(), colocated(), placed()].into_iter().for_each(check_up_to_three_broken_links);
    }

    #[test]
    #[ignore = "soak"]
    fn a_faulty_follower_delays_the_others_by_less_than_an_election_timeout() {
        // Seed 3 has five members.
        for (seed, partitions) in [(0, 1), (1, 16), (3, 4)] {
            let scenario = scenario(Config::new(seed).with_partitions(partitions));
            for outage in Outage::ALL {
                assert_eq!(scenario.check_faulty_follower(*outage), Ok(()), "{outage:?} with {partitions} partitions");
            }
        }
    }

    #[test]
    #[ignore = "soak"]
    fn with_three_replicas_on_six_nodes_the_other_holders_take_over_from_a_faulty_member() {
        let scenario = scenario(Config::new(1).with_partitions(4).with_placement());
        assert!(scenario.follower_leads_partition());
        for outage in [Outage::Killed, Outage::Paused] {
            let recovery = scenario.recovery(outage).unwrap_or_else(|failure| panic!("{outage:?}: {failure}"));
            assert!(recovery < 2 * Scenario::ELECTION_TIMEOUT, "{outage:?}: {recovery:?}");
        }
    }

    #[test]
    #[ignore = "soak"]
    fn all_nodes_serve_within_five_seconds_after_a_link_breaks_for_good() {
        let recovery = |defect, is_from_leader| {
            let scenario = scenario(Config { defect, ..Config::new(1) }.with_partitions(4).with_placement());
            scenario.recovery_from_broken_link(is_from_leader).unwrap_or_else(|failure| panic!("{defect:?}: {failure}"))
        };
        for (defect, is_from_leader) in [(Defect::ReachOfVotersOnly, false), (Defect::OracleIgnoresReach, true)] {
            let (correct, planted) = (recovery(None, is_from_leader), recovery(Some(defect), is_from_leader));
            assert!(
                correct < Duration::from_secs(5) && planted > Duration::from_secs(5),
                "{correct:?}, {defect:?} {planted:?}"
            );
        }
    }

    #[test]
    #[ignore = "soak"]
    fn the_rate_of_contended_transactions_returns_after_an_outage() {
        let cluster = Saturated::new(Config::new(1).with_partitions(4)).unwrap();
        let (before, after) = cluster.rates(Outage::Paused, true).unwrap();
        assert!(5 * after >= 4 * before, "{before}/s before a pause of the leader, then {after}/s");
        let (before, after) = cluster.rates(Outage::Damaged, false).unwrap();
        assert!(5 * after >= 4 * before, "{before}/s before damage on a follower, then {after}/s");
    }

    #[test]
    #[ignore = "soak"]
    fn a_silent_node_delays_all_services_by_one_election() {
        for (seed, outage) in [(0, Outage::Paused), (1, Outage::Isolated), (2, Outage::PowerLoss)] {
            let services = services(seed, None);
            // Partitions elect after one election timeout, and group 0 after up to two. The rest is for the retries.
            for (victim, timeouts) in [(Victim::PartitionLeader, 1), (Victim::ClusterLeader, 2)] {
                let bound = timeouts * Scenario::ELECTION_TIMEOUT + Scenario::ELECTION_TIMEOUT / 2;
                let pause = services.longest_pause(victim, outage, bound);
                assert!(pause.as_ref().is_ok_and(|pause| *pause < bound), "{victim:?}, {outage:?}: {pause:?}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_largest_set_of_connected_nodes_serves_while_random_links_stay_broken() {
        for (config, cuts) in [(placed(), 0..3), (unpartitioned(), 3..7), (colocated(), 7..9)] {
            let scenario = broken_links(config);
            for cut in cuts {
                scenario.check(&scenario.draw(cut)).unwrap_or_else(|failure| panic!("cut {cut}: {failure}"));
            }
        }
    }
}

//! Runs of whole clusters: all profiles, many seeds, and determinism.

use std::collections::BTreeMap;
use std::time::Duration;

use base::NodeId;
use sim::{
    Config, Counter, Counters, Disruption, Fault, Goal, JobWork, MoveStep, Plan, PlannedFault, Profile, Releases,
    Report, SplitStep, Verdict,
};

fn config(seed: u64, profile: Profile, seconds: u64) -> Config {
    Config { duration: Duration::from_secs(seconds), ..Config::new(seed).with_profile(profile) }
}

fn passes(config: &Config) -> Report {
    let report = sim::run(config);
    assert_eq!(report.verdict, Verdict::Passed, "seed {} of {}", config.seed, config.profile);
    report
}

/// Runs seeds of a profile. Returns their combined counters and fault effects.
fn batch(profile: Profile, seeds: std::ops::Range<u64>, seconds: u64) -> (Counters, BTreeMap<sim::FaultKind, u64>) {
    let (mut counters, mut effects) = (Counters::default(), BTreeMap::new());
    for seed in seeds {
        let report = passes(&config(seed, profile, seconds));
        counters.merge(&report.counters);
        for (kind, (_, had)) in report.effects {
            *effects.entry(kind).or_default() += had;
        }
    }
    (counters, effects)
}

fn met(counters: &Counters, expected: &[Counter]) {
    let unmet: Vec<_> = expected.iter().filter(|counter| counters.get(**counter) == 0).collect();
    assert!(unmet.is_empty(), "these runs never reached {unmet:?}");
}

/// The counters of the lock workload.
const LOCKING: [Counter; 5] = [
    Counter::LocksGranted,
    Counter::LockWaits,
    Counter::LocksLost,
    Counter::GuardedWrites,
    Counter::GuardedWritesRefused,
];

#[test]
fn without_faults_every_request_succeeds() {
    let (counters, effects) = batch(Profile::Calm, 0..4, 10);
    assert!(effects.is_empty());
    met(&counters, &[Counter::Writes, Counter::Reads, Counter::LocalReads, Counter::Compactions, Counter::Audits]);
    met(&counters, &LOCKING);
    assert_eq!(counters.get(Counter::NotApplied), 0, "nothing is refused by a calm cluster");
    assert_eq!(counters.get(Counter::Elections), 4, "a calm cluster keeps its first leader");
}

/// Compares the messages and flushes of two numbers of nodes, and prints them.
#[expect(clippy::print_stdout, reason = "the figures are shown with --nocapture")]
fn check_linear_growth(sizes: [u64; 2], partitions: u16, clients: u64) {
    let [small, large] = sizes.map(|nodes| {
        // The difference between two runs leaves out the start and the final checks.
        let [short, long] = [3, 5].map(|seconds| {
            let placed = config(0, Profile::Calm, seconds).with_partitions(partitions).with_placement();
            let config = Config { nodes, clients, operations_per_second: 200, ..placed };
            // With its own plan, a run without operations is not refused as vacuous.
            passes(&Config { plan: Some(sim::plan(&config)), ..config }).counters
        });
        let [messages, flushes, requests] = [Counter::Delivered, Counter::Syncs, Counter::DoneDuring]
            .map(|counter| (long.get(counter) - short.get(counter)) / 2);
        println!("{nodes} nodes: {requests} requests, {messages} messages and {flushes} flushes per second");
        assert!(requests >= 5 * clients && messages > nodes);
        [messages, flushes]
    });
    assert!(small.into_iter().zip(large).all(|(small, large)| 2 * large <= 5 * small), "{small:?}, {large:?}");
}

#[test]
fn idle_messages_do_not_grow_with_the_square_of_the_nodes() {
    check_linear_growth([17, 34], 16, 0);
}

#[test]
fn the_recorded_history_exercises_every_checker() {
    let report = passes(&Config { read_levels: true, ..config(1, Profile::Calm, 20) });
    let history = report.recorded;
    history.validate().expect("well formed");
    for (property, verdict) in check::check_all(&history, &check::Options::default()) {
        let check::Verdict::Possible { judged } = verdict else { panic!("{property}: {verdict:?}") };
        assert!(judged > 10, "{property} checks only {judged} operations");
    }
    let mut file = Vec::new();
    let mut writer = check::history::Writer::new(&mut file, &history.header).expect("memory");
    history.operations.iter().for_each(|operation| writer.write(operation).expect("memory"));
    assert_eq!(check::history::read(&file[..]).expect("own file"), history);
}

#[test]
fn invariants_hold_under_network_faults() {
    let (counters, _) = batch(Profile::Network, 0..6, 20);
    let expected = [
        Counter::Duplicated,
        Counter::Reordered,
        Counter::Clogged,
        Counter::Dropped,
        Counter::Replayed,
        Counter::Truncations,
        Counter::Forwards,
    ];
    met(&counters, &expected);
}

#[test]
fn nothing_promised_is_lost_in_crashes() {
    let (counters, _) = batch(Profile::Crash, 0..6, 20);
    met(&counters, &[Counter::Recoveries, Counter::SnapshotsInstalled, Counter::Unknown, Counter::EndsConfirmed]);
    met(&counters, &LOCKING);
    met(&counters, &[Counter::WatchEvents, Counter::WatchProgress, Counter::WatchPages, Counter::WatchStreamsLost]);
}

/// The other members restart meanwhile, so the leader changes too.
#[test]
fn an_absent_member_of_a_large_store_catches_up_from_the_log() {
    let snapshots = |seed, stored_scale| {
        let mut config = Config { nodes: 3, ..config(seed, Profile::Calm, 15) };
        let mut plan = sim::plan(&config);
        (plan.shape.log_retained_bytes, plan.shape.uneven_retention) = (8 * 1024, false);
        (plan.shape.checkpoint_us, plan.shape.stored_scale) = ((50_000, 200_000), stored_scale);
        let crash = |(node, at, down_us)| PlannedFault {
            at,
            fault: Fault::Crash { node: NodeId(node), power: false, down_us },
        };
        plan.faults = [(3, 3_000_000, 11_000_000), (1, 8_000_000, 100_000), (2, 11_000_000, 100_000)].map(crash).into();
        config.plan = Some(plan);
        passes(&config).counters.get(Counter::SnapshotsSent)
    };
    for seed in 0..3 {
        assert!(snapshots(seed, 0) > 0, "seed {seed} needs no snapshot anyway");
        assert_eq!(snapshots(seed, 10_000), 0, "seed {seed}");
    }
}

#[test]
fn a_failing_disk_stops_only_its_node() {
    let (counters, _) = batch(Profile::Disk, 0..6, 20);
    met(&counters, &[Counter::Stopped, Counter::Recoveries, Counter::Refusals, Counter::WatchedSeconds]);
}

#[test]
fn clock_faults_and_pauses_affect_only_speed() {
    for profile in [Profile::Clock, Profile::WildClock] {
        let (_, effects) = batch(profile, 0..6, 20);
        for kind in [sim::FaultKind::ClockRate, sim::FaultKind::ClockJump] {
            assert!(effects.get(&kind).is_some_and(|had| *had > 0), "{profile} never had a {}", kind.name());
        }
    }
}

#[test]
fn over_the_limit_service_ends_and_no_response_is_wrong() {
    let (counters, _) = batch(Profile::OverTheLimit, 0..6, 20);
    met(&counters, &[Counter::Refusals, Counter::NotApplied]);
}

/// Runs conflicting transactions on four partitions, with further seeds until all these counters are reached.
fn check_conflicts(releases: Releases, expected: &[Counter]) {
    let mut counters = Counters::default();
    for (seed, profile) in (0..16).zip([Profile::Network, Profile::Crash].into_iter().cycle()) {
        let config = Config { releases, ..Config::new(seed) }.with_profile(profile);
        counters.merge(&passes(&config.with_partitions(4).with_conflicts()).counters);
        if expected.iter().all(|counter| counters.get(*counter) > 0) {
            break;
        }
    }
    met(&counters, expected);
}

#[test]
fn conflicting_transactions_queue_and_stay_serializable() {
    let expected = [
        Counter::QueuedPrepares,
        Counter::QueuedCommits,
        Counter::QueuedWrites,
        Counter::IncompleteVotes,
        Counter::EarlyFailures,
    ];
    check_conflicts(Releases::Current, &expected);
}

#[test]
fn wide_transactions_cause_little_work_and_x53_needless_examinations_are_found() {
    let wide = |seed| config(seed, Profile::Calm, 4).with_partitions(4).with_wide_transactions();
    let mut counters = Counters::default();
    for seed in 0..3 {
        counters.merge(&passes(&wide(seed)).counters);
    }
    met(&counters, &[Counter::QueuedPrepares, Counter::IncompleteVotes, Counter::ResponsesRead]);
    let planted = |seed| sim::run(&Config { defect: Some(base::Defect::WaitsForAnyChange), ..wide(seed) });
    let failure = (0..3).find_map(|seed| planted(seed).verdict.failure().cloned());
    assert_eq!(failure.map(|failure| failure.kind), Some(sim::FailureKind::Work));
}

#[test]
fn conflicting_transactions_stay_serializable_during_an_upgrade() {
    check_conflicts(Releases::Upgraded, &[Counter::ClustersRaised, Counter::Rollbacks, Counter::QueuedPrepares]);
}

/// The runs also check that the cluster is raised only with all members, and always once all have been upgraded.
#[test]
fn a_rolling_upgrade_survives_rollbacks_under_every_protocol() {
    let mut counters = Counters::default();
    for (seed, protocol) in (0..16).zip(kernel::Protocol::ALL.iter().cycle()) {
        let config = Config { releases: Releases::Upgraded, protocol: *protocol, ..config(seed, Profile::Calm, 6) };
        counters.merge(&passes(&config).counters);
        // Every protocol runs once. Only some seeds roll a member back.
        if seed + 1 >= kernel::Protocol::ALL.len() as u64 && counters.get(Counter::Rollbacks) > 0 {
            break;
        }
    }
    met(&counters, &[Counter::ClustersRaised, Counter::Rollbacks]);
}

#[test]
fn a_new_cluster_serves_at_the_latest_version_with_only_a_majority() {
    for (seed, protocol) in (0..).zip(kernel::Protocol::ALL) {
        for partitions in [1, 2] {
            let usual = config(seed, Profile::Calm, 2).with_partitions(partitions);
            let config = Config { releases: Releases::Current, protocol: *protocol, ..usual };
            let never_starts = |node| PlannedFault { at: 0, fault: Fault::Lose { node: NodeId(node) } };
            let faults = (1..=config.nodes / 2).map(never_starts).collect();
            let counters = passes(&Config { plan: Some(Plan { faults, ..sim::plan(&config) }), ..config }).counters;
            met(&counters, &[Counter::RequestsHeld, Counter::Writes, Counter::Reads, Counter::ClustersRaised]);
        }
    }
}

/// The runs also check that no transaction stays open, and that clients are served afterwards.
#[test]
fn transactions_with_locks_in_stored_logs_end_atomically() {
    let mut counters = Counters::default();
    let ends = [Counter::StoredDecisions, Counter::StoredCommits, Counter::StoredAborts];
    for (seed, protocol) in (0..16).zip(kernel::Protocol::ALL.iter().cycle()) {
        let profile = [Profile::Calm, Profile::Crash][seed as usize % 2];
        let config = Config { protocol: *protocol, ..config(seed, profile, 4) };
        counters.merge(&passes(&config.with_partitions(4).with_stored_logs()).counters);
        if seed + 1 >= kernel::Protocol::ALL.len() as u64 && ends.iter().all(|end| counters.get(*end) > 0) {
            break;
        }
    }
    met(&counters, &ends);
    met(&counters, &[Counter::CrossPartitionWrites, Counter::ClustersRaised]);
}

#[test]
fn sixteen_partitions_look_like_one_store() {
    for seed in 0..3 {
        passes(&config(seed, Profile::Swarm, 10).with_partitions(16));
    }
}

/// The runs also check that no client gets an error or an unknown outcome.
#[test]
fn clients_do_not_notice_that_a_cluster_grows_and_shrinks() {
    for (seed, partitions) in [(0, 1), (1, 4)] {
        let config =
            config(seed, Profile::Calm, 0).with_partitions(partitions).elastic_in_turn(Duration::from_secs(40));
        let counters = passes(&config).counters;
        assert_eq!([Counter::MembersJoined, Counter::MembersRemoved].map(|counter| counters.get(counter)), [3, 3]);
        assert_eq!(counters.get(Counter::ReplicasDeleted) > 0, partitions > 1);
    }
}

#[test]
fn a_cluster_that_grows_and_shrinks_survives_crashes_and_the_loss_of_a_zone() {
    let mut counters = Counters::default();
    for (seed, protocol) in (0..16).zip(kernel::Protocol::ALL.iter().cycle()) {
        let config = Config { protocol: *protocol, ..config(seed, Profile::Crash, 0) }.with_partitions(4);
        counters.merge(&passes(&config.elastic_in_turn(Duration::from_secs(50))).counters);
        // Every protocol runs once. Only some seeds move a partition back to a node that had it.
        if seed + 1 >= kernel::Protocol::ALL.len() as u64 && counters.get(Counter::ReplicasReturned) > 0 {
            break;
        }
    }
    met(&counters, &[Counter::ZonesLost, Counter::NodesDeclaredDead, Counter::ReplicasReturned, Counter::DoneByJoined]);
    met(&counters, &[Counter::RequestsWithoutReplicas]);
    // The soak requires all steps.
    let steps = MoveStep::ALL.iter().filter(|step| counters.get(step.counter()) > 0).count();
    assert!(steps >= MoveStep::ALL.len() / 2, "nodes crashed at only {steps} steps of a move");
}

#[test]
fn a_partition_without_a_majority_is_recovered_under_load() {
    let config = config(0, Profile::Calm, 10).with_partitions(4).with_mostly_transactions().with_lost_partition();
    met(&passes(&config).counters, &[Counter::PartitionsRecovered, Counter::ReplicasCreated]);
}

#[test]
fn each_task_counts_once_when_nodes_lack_the_partitions_of_its_job() {
    let job = Some(JobWork { tasks: 30, is_queue: false, ignores_tokens: false });
    let config = Config { job, ..config(3, Profile::Crash, 5) }.with_partitions(2).with_placement();
    met(&passes(&config).counters, &[Counter::TaskReports]);
}

#[test]
fn an_import_equals_its_source_under_faults_in_every_kind_of_cluster() {
    let mut counters = Counters::default();
    for (seed, profile) in [Profile::Network, Profile::Crash, Profile::Members].into_iter().enumerate() {
        let standby = config(seed as u64, profile, 10).with_import();
        for config in [standby.clone(), standby.clone().with_partitions(4), standby.with_placement()] {
            counters.merge(&passes(&config).counters);
        }
    }
    met(&counters, &[Counter::ImportsInterrupted, Counter::StandbyReads, Counter::LeasesExpired, Counter::CallsServed]);
}

/// In this run, a lock request waits for the copy of its lease in a partition that is then sealed.
#[test]
fn a_write_that_waits_for_the_copy_of_a_lease_survives_a_split() {
    let hunt = sim::HUNTS.iter().find(|hunt| hunt.defect == base::Defect::SealedPrepares).expect("it has a hunt");
    passes(&Config { defect: None, ..hunt.config(0) });
}

/// In this run, a read opens its partitions and then waits for group 0, while one of them is sealed.
#[test]
fn a_read_that_is_overtaken_by_a_seal_is_not_backed_up() {
    passes(&Config::in_turn(82, Duration::from_secs(20)).with_users());
}

/// The first attempt is aborted, so that the copier reaches every step.
#[test]
fn a_split_finishes_although_its_copier_crashes_at_every_step() {
    let crashes_at_every_step = |seed, partitions| {
        let config = config(seed, Profile::Crash, 20).with_partitions(partitions).with_growth();
        let disrupt = |step, disruption| Fault::DisruptSplit { step, disruption, for_us: 300_000 };
        let crashes = SplitStep::ALL.iter().map(|step| disrupt(*step, Disruption::Crash));
        let faults = [disrupt(SplitStep::Sealed, Disruption::Cancel)].into_iter().chain(crashes);
        let faults = faults.chain([Fault::Grow(Goal::Grow(2))]).map(|fault| PlannedFault { at: 3_000_000, fault });
        let plan = Plan { faults: faults.collect(), ..sim::plan(&config) };
        let counters = passes(&Config { plan: Some(plan), ..config }).counters;
        assert_eq!(counters.get(Counter::SplitsOfOne) + counters.get(Counter::SplitsOfSeveral), u64::from(partitions));
        SplitStep::ALL.iter().all(|step| counters.get(step.counter()) > 0)
    };
    // A crash follows its step after a random delay, and is dropped if the previous one has already stopped the node.
    for partitions in [1, 2] {
        assert!((0..8).any(|seed| crashes_at_every_step(seed, partitions)), "no run of {partitions} has every crash");
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in 0..4 {
        let config = config(seed, Profile::Swarm, 8);
        let (one, other) = (sim::run(&config), sim::run(&config));
        assert_eq!(one.trace_hash, other.trace_hash, "seed {seed} runs differently the second time");
        assert_eq!(one.history, other.history);
        let traced = sim::run(&Config { trace: true, ..config.clone() });
        assert_eq!(traced.trace_hash, one.trace_hash, "tracing changes seed {seed}");
        assert!(traced.lines.len() > 1000 && one.lines.is_empty());
        let next = sim::run(&Config { seed: seed + 1, ..config });
        assert_ne!(next.trace_hash, one.trace_hash, "the seed makes no difference");
    }
}

/// A member is cut off while new members join and all initial ones, including itself, are removed. It waits for members
/// that no longer exist, unless a new one has reached it. The others must not wait for it.
#[test]
fn a_member_that_missed_its_own_removal_does_not_block_the_others() {
    let (lone, config) = (NodeId(2), config(5310, Profile::Members, 20));
    let at = |seconds: u64, fault| PlannedFault { at: seconds * 1_000_000, fault };
    for (unreachable, stopped) in [(&[1, 3, 4, 5][..], 2), (&[1, 3], 3)] {
        let links = unreachable.iter().flat_map(|other| [(lone, NodeId(*other)), (NodeId(*other), lone)]).collect();
        let faults = vec![
            at(3, Fault::Cut { links, for_us: 20_000_000 }),
            at(4, Fault::Join { node: NodeId(4) }),
            at(7, Fault::Leave { node: NodeId(3) }),
            at(9, Fault::Join { node: NodeId(5) }),
            at(12, Fault::Leave { node: lone }),
            at(15, Fault::Leave { node: NodeId(1) }),
        ];
        let report = passes(&Config { nodes: 3, plan: Some(Plan { faults, ..sim::plan(&config) }), ..config.clone() });
        assert_eq!(report.counters.get(Counter::MembersRemoved), 3);
        assert_eq!(report.counters.get(Counter::RemovedNodesStopped), stopped, "cut off from {unreachable:?}");
    }
}

#[test]
fn the_page_is_self_contained_and_escaped() {
    let config = Config { duration: Duration::from_secs(6), ..Config::new(1) };
    let mut report = sim::run(&config.with_profile(Profile::Network));
    report.timeline.faults.push((1_000_000, "<script>".to_owned()));
    let page = sim::report_html(&report);
    for outside in ["http:", "https:", "src=", "<script", "@import", "url("] {
        assert!(!page.contains(outside), "the page contains {outside}");
    }
    assert!(page.contains("class=\"lead\"") && page.contains("class=\"done\"") && page.contains("&lt;script&gt;"));
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn messages_and_flushes_of_50_nodes_do_not_grow_with_their_square() {
        for clients in [0, 20] {
            check_linear_growth([25, 50], 256, clients);
        }
    }

    /// Covers every protocol, and every profile that requires progress.
    #[test]
    #[ignore = "soak"]
    fn locks_have_one_holder_whatever_happens() {
        for protocol in kernel::Protocol::ALL {
            for profile in Profile::ALL.iter().filter(|profile| **profile != Profile::OverTheLimit) {
                let mut judged = 0;
                for seed in 0..2 {
                    let report = passes(&Config { protocol: *protocol, ..config(seed, *profile, 10) });
                    judged += match check::check(&report.recorded, check::Property::Lock, &check::Options::default()) {
                        check::Verdict::Possible { judged } => judged,
                        verdict => panic!("{protocol} in {profile}: {verdict:?}"),
                    };
                }
                assert!(judged > 10, "{protocol} in {profile} checks only {judged} lock operations");
            }
        }
    }

    /// Under every protocol, and in every profile.
    #[test]
    #[ignore = "soak"]
    fn several_partitions_look_like_one_store() {
        let mut counters = Counters::default();
        for (seed, protocol) in (0..).zip(kernel::Protocol::ALL) {
            for profile in Profile::ALL {
                let config = Config { protocol: *protocol, ..config(seed, *profile, 10) };
                counters.merge(&passes(&config.with_partitions(2)).counters);
            }
        }
        met(
            &counters,
            &[
                Counter::RevisionsChecked,
                Counter::CrossPartitionReads,
                Counter::SinglePartitionReads,
                Counter::LocalReads,
            ],
        );
        met(&counters, &[Counter::ReadsPastTransactions]);
        met(&counters, &[Counter::LeasesCopied, Counter::RulesAdded, Counter::RulesRefused, Counter::WritesRerouted]);
        met(&counters, &[Counter::CrossPartitionWrites, Counter::Backups, Counter::BackupsInTransactions]);
        met(&counters, &[Counter::Compactions, Counter::Sweeps, Counter::SnapshotsInstalled, Counter::MembersJoined]);
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn membership_changes_lose_no_data() {
        let (counters, effects) = batch(Profile::Members, 0..16, 20);
        let expected = [
            Counter::JointMemberships,
            Counter::MembersJoined,
            Counter::MembersRemoved,
            Counter::RemovedNodesStopped,
            Counter::UnknownPeers,
            Counter::DoneByJoined,
            Counter::SnapshotsInstalled,
        ];
        met(&counters, &expected);
        for kind in [sim::FaultKind::Join, sim::FaultKind::Leave, sim::FaultKind::Replace] {
            assert!(effects.get(&kind).is_some_and(|had| *had > 0), "{} never had an effect", kind.name());
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_swarm_finds_nothing() {
        let (counters, effects) = batch(Profile::Swarm, 0..20, 20);
        let everywhere = [
            Counter::Elections,
            Counter::SnapshotsInstalled,
            Counter::Compactions,
            Counter::LogCompactions,
            Counter::Truncations,
            Counter::Unknown,
            Counter::Conflicts,
            Counter::Sweeps,
            Counter::Transfers,
            Counter::Loads,
            Counter::HashesCompared,
            Counter::RevisionRefused,
        ];
        met(&counters, &everywhere);
        for (kind, had) in effects {
            // Not every cluster can do without a member.
            assert!(had > 0 || kind == sim::FaultKind::Leave, "{} never had an effect", kind.name());
        }
    }

    #[test]
    #[ignore = "slow"]
    fn nodes_serve_partitions_that_they_do_not_hold() {
        let mut counters = Counters::default();
        for (seed, partitions, profile) in [(0, 4, Profile::Calm), (1, 2, Profile::Crash), (2, 4, Profile::Network)] {
            let config = Config { distributes_keys: true, ..config(seed, profile, 10) };
            counters.merge(&passes(&config.with_partitions(partitions).with_placement()).counters);
        }
        met(&counters, &[Counter::AbsentTransactions, Counter::AbsentLeaseEnds]);
        met(&counters, &[Counter::AbsentWatchEvents, Counter::AbsentLocks, Counter::AbsentBackups]);
    }

    /// The runs also check that no client gets an error or an unknown outcome.
    #[test]
    #[ignore = "slow"]
    fn clients_do_not_notice_that_partitions_are_split() {
        let mut counters = Counters::default();
        for (seed, partitions) in [(0, 1), (1, 1), (2, 2), (3, 2), (4, 1), (5, 1), (6, 1), (7, 2)] {
            let config = Config { distributes_keys: seed % 2 == 0, ..config(seed, Profile::Calm, 6) };
            counters.merge(&passes(&config.with_partitions(partitions).with_growth()).counters);
        }
        met(&counters, &[Counter::SplitsOfOne, Counter::SplitsOfSeveral, Counter::SplitsByRule, Counter::SplitsAtKeys]);
        met(&counters, &[Counter::SplitEventsCompared, Counter::GrowthsCancelled]);
    }

    /// The runs also check that no client gets an error or an unknown outcome, and that no retired group remains.
    #[test]
    #[ignore = "slow"]
    fn clients_do_not_notice_that_ranges_are_split_and_merged_by_an_operator_and_by_the_planner() {
        let run = |seed, goals: &[Goal]| {
            let config = config(seed, Profile::Calm, 12).with_growth();
            let faults = goals.iter().map(|goal| PlannedFault { at: 3_000_000, fault: Fault::Grow(*goal) });
            let plan = Plan { faults: faults.collect(), ..sim::plan(&config) };
            passes(&Config { plan: Some(plan), ..config }).counters
        };
        let manual =
            [Goal::SplitAt("k02"), Goal::SplitAt("bank/2"), Goal::SplitAt("lock/0/8"), Goal::Merge(0), Goal::Merge(1)];
        met(&run(0, &manual), &[Counter::Merges]);
        // Clients add partition rules, which abort splits, so some runs end with too few partitions for a merge.
        let expected = [Counter::AutomaticSplits, Counter::AutomaticMerges, Counter::GroupsRemoved];
        let mut runs = (3..64).step_by(4).map(|seed| run(seed, &[Goal::Auto]));
        assert!(
            runs.any(|counters| expected.iter().all(|counter| counters.get(*counter) > 0)),
            "no run has {expected:?}"
        );
    }
}

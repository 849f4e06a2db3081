//! Shows that the checks can fail: each test plants a defect in the production code and expects a check to find it.
//!
//! Most search many seeds, and run only in the soak.

use std::time::Duration;

use base::{Defect, NodeId};
use sim::{Config, FailureKind, Fault, FaultKind, Intent, Plan, PlannedFault, PlannedOperation, Profile, Verdict};

fn config(seed: u64, profile: Profile, defect: Option<Defect>) -> Config {
    Config { duration: Duration::from_secs(20), defect, ..Config::new(seed).with_profile(profile) }
}

/// The first of sixty seeds that finds the defect, which must be found by one of these checks.
fn found(defect: Defect, profile: Profile, kinds: &[FailureKind]) -> Config {
    first(defect, (0..60).map(|seed| config(seed, profile, Some(defect))), kinds)
}

/// The first run of the defect's hunt that finds it, which must be through one of these checks.
fn hunted(defect: Defect, kinds: &[FailureKind]) -> Config {
    let hunt = sim::HUNTS.iter().find(|hunt| hunt.defect == defect).expect("the defect has a hunt");
    first(defect, (0..hunt.seeds).map(|seed| hunt.config(seed)), kinds)
}

/// The first of these runs that fails. A run that the defect merely stalls is skipped, unless that is expected.
fn first(defect: Defect, configs: impl Iterator<Item = Config>, kinds: &[FailureKind]) -> Config {
    for config in configs {
        if let Verdict::Failed(failure) = sim::run(&config).verdict {
            let sound = sim::run(&Config { defect: None, ..config.clone() });
            assert_eq!(sound.verdict, Verdict::Passed, "seed {} fails without the defect", config.seed);
            if kinds.contains(&failure.kind) {
                return config;
            }
            assert_eq!(failure.kind, FailureKind::Liveness, "{defect:?} was found by another check: {failure}");
        }
    }
    panic!("{defect:?} was not found");
}

#[test]
fn an_early_acknowledgement_is_found_by_the_ledger() {
    found(Defect::EarlyAppendAck, Profile::Calm, &[FailureKind::Durability]);
}

#[test]
fn a_replica_that_applies_entries_without_its_state_is_found() {
    let defect = Defect::AppliesWithoutState;
    let config = |seed| Config { defect: Some(defect), ..Config::in_turn(seed, Duration::from_secs(15)) };
    let has_damage = |it: &Config| sim::plan(it).faults.iter().any(|it| it.fault.kind() == FaultKind::DamageState);
    let configs = (0..60).map(|seed| config(seed).with_profile(Profile::Disk)).filter(has_damage);
    first(defect, configs, &[FailureKind::Panic, FailureKind::Liveness]);
}

#[test]
fn a_full_batch_with_the_position_of_later_commands_is_found() {
    found(Defect::FullBatchHasLastMark, Profile::Crash, &[FailureKind::Agreement, FailureKind::History]);
}

#[test]
fn a_revocation_whose_revision_precedes_the_deletion_is_found() {
    let defect = Defect::DeletedTooSoon;
    let short = |seed| Config { duration: Duration::from_secs(6), ..config(seed, Profile::Calm, Some(defect)) };
    first(defect, (0..20).map(|seed| short(seed).with_partitions(2)), &[FailureKind::Agreement]);
}

#[test]
fn requests_that_overtake_the_commit_of_the_leader_find_a_stale_read_and_a_stale_renewal() {
    hunted(Defect::ReadAtLeaderCommit, &[FailureKind::History]);
    hunted(Defect::RenewalAtLeaderCommit, &[FailureKind::History]);
}

#[test]
fn a_login_that_misses_an_acknowledged_change_of_users_is_found() {
    hunted(Defect::LoginWithoutReadIndex, &[FailureKind::Login]);
}

#[test]
fn a_write_that_passes_the_fence_is_found() {
    hunted(Defect::FenceKeepsAuthIndex, &[FailureKind::Forbidden]);
}

#[test]
fn a_raise_that_locks_a_member_out_is_found() {
    hunted(Defect::SilentMembersAgree, &[FailureKind::Agreement]);
    hunted(Defect::UsedClusterRaised, &[FailureKind::Agreement]);
}

#[test]
fn a_command_below_the_baseline_version_is_found() {
    hunted(Defect::ServesBelowBaseline, &[FailureKind::Agreement]);
}

#[test]
fn a_failing_run_shrinks_and_still_fails_in_the_same_way() {
    let mut configs = (0..60).map(|seed| config(seed, Profile::Crash, Some(Defect::ApplyTwice)));
    let is_agreement = |config: &Config| {
        sim::run(config).verdict.failure().is_some_and(|failure| failure.kind == FailureKind::Agreement)
    };
    let config = configs.find(is_agreement).expect("the hashes find it");
    let before = sim::plan(&config);
    let shrunk = sim::shrink(&config, 150).expect("it fails");
    let after = shrunk.config.plan.as_ref().expect("the plan is explicit");
    assert_eq!(shrunk.report.verdict.failure().map(|failure| failure.kind), Some(FailureKind::Agreement));
    assert!(after.faults.len() <= 2 && after.faults.len() < before.faults.len(), "{} faults left", after.faults.len());
    assert!(after.operations.len() * 4 < before.operations.len(), "{} operations left", after.operations.len());
    assert_eq!(sim::run(&shrunk.config).trace_hash, shrunk.report.trace_hash, "it can be run again");
    assert!(shrunk.describe().lines().count() > after.operations.len());
    assert!(sim::shrink(&Config { defect: None, ..config }, 10).is_none(), "nothing to shrink in a sound run");
}

/// A waiting client times out at a paused member, and gets the lock at another one before the first resumes.
#[test]
fn an_abandoned_call_that_deletes_the_key_of_a_holder_is_found() {
    const SECOND: u64 = 1_000_000;
    let (defect, lock) = (Defect::AdoptedEntryDeleted, || Intent::Lock { lock: 0, ttl_s: 15 });
    let scripted = |seed| {
        let steps = [(4, 0, 2, lock()), (5, 1, 1, lock()), (10, 1, 2, lock()), (11, 0, 2, Intent::Unlock { lock: 0 })];
        let operations = steps.map(|(second, client, node, intent)| PlannedOperation {
            at: second * SECOND,
            client,
            node: NodeId(node),
            timeout_us: 3 * SECOND,
            intent,
        });
        let faults = vec![PlannedFault { at: 6 * SECOND, fault: Fault::Pause { node: NodeId(1), for_us: 8 * SECOND } }];
        let config = config(seed, Profile::Calm, Some(defect));
        Config { plan: Some(Plan { faults, operations: operations.into(), ..sim::plan(&config) }), ..config }
    };
    first(defect, (0..10).map(scripted), &[FailureKind::History]);
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn forbidden_writes_after_an_election_are_found() {
        hunted(Defect::OracleForgetsAuthIndex, &[FailureKind::Forbidden]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_state_apart_from_its_position_is_found_by_the_hashes() {
        // The history check (a command applied twice) or the recovery from a disk copy may find it first.
        let kinds = [FailureKind::Agreement, FailureKind::History, FailureKind::Recovery];
        found(Defect::MarkApart, Profile::Crash, &kinds);
        found(Defect::ApplyTwice, Profile::Crash, &kinds);
    }

    #[test]
    #[ignore = "soak"]
    fn an_unusable_snapshot_is_found_by_the_lack_of_progress() {
        let kinds = [FailureKind::Availability, FailureKind::Liveness];
        found(Defect::SnapshotWithoutMembership, Profile::Crash, &kinds);
    }

    #[test]
    #[ignore = "soak"]
    fn repeated_reads_of_a_slow_disk_are_found() {
        hunted(Defect::LoadRepeated, &[FailureKind::Transfers]);
    }

    #[test]
    #[ignore = "soak"]
    fn too_many_snapshots_at_a_time_are_found() {
        hunted(Defect::SnapshotsSentUnbounded, &[FailureKind::Transfers]);
        hunted(Defect::SnapshotsReceivedUnbounded, &[FailureKind::Transfers]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_target_that_differs_from_its_source_is_found_at_the_switch() {
        hunted(Defect::CopiedPastPrepared, &[FailureKind::Split]);
        hunted(Defect::SealedPrepares, &[FailureKind::Split]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_leader_that_waits_for_its_disk_is_found() {
        found(Defect::TicksWaitForDisk, Profile::Disk, &[FailureKind::Availability]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_node_that_believes_the_wall_clock_is_found() {
        found(
            Defect::WallClock,
            Profile::Clock,
            &[FailureKind::Availability, FailureKind::Liveness, FailureKind::Panic],
        );
    }

    #[test]
    #[ignore = "soak"]
    fn a_deposed_leader_that_expires_leases_is_found() {
        found(Defect::StaleExpiry, Profile::Network, &[FailureKind::Agreement]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_leader_that_expires_leases_without_confirmation_is_found() {
        found(Defect::UnconfirmedExpiry, Profile::Calm, &[FailureKind::Agreement]);
        hunted(Defect::OldConfirmation, &[FailureKind::Agreement]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_new_leader_that_ends_leases_too_early_is_found_by_the_histories() {
        found(Defect::LeaseTimeKept, Profile::Network, &[FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_lock_without_a_recheck_is_found_by_the_histories() {
        found(Defect::LockWithoutRecheck, Profile::Calm, &[FailureKind::History]);
        // The lock checker finds it in most runs. In the others, the lease checker finds that the lease had ended.
        let failures = (0..20).filter_map(|seed| {
            let report = sim::run(&config(seed, Profile::Calm, Some(Defect::LockWithoutRecheck)));
            report.verdict.failure().map(|failure| failure.detail.clone())
        });
        let by_locks = failures.filter(|words| words.starts_with("lock: lock ")).count();
        assert!(by_locks >= 3, "the checker of locks found it in {by_locks} runs only");
    }

    #[test]
    #[ignore = "soak"]
    fn reads_that_are_older_than_their_level_allows_are_found_by_the_histories() {
        for defect in [Defect::AgeIgnored, Defect::SessionIgnored, Defect::OneConfirmsAll] {
            hunted(defect, &[FailureKind::History]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn an_import_that_loses_changes_or_breaks_leases_is_found() {
        hunted(Defect::CursorBeforePartitions, &[FailureKind::Import]);
        hunted(Defect::ImportWithoutNotes, &[FailureKind::Import]);
        hunted(Defect::TimersWhileImporting, &[FailureKind::Import]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_lost_remote_write_that_is_reported_as_not_applied_is_found_by_the_histories() {
        hunted(Defect::LostWriteNotApplied, &[FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_partition_that_is_missing_from_a_merge_is_found_by_the_histories() {
        hunted(Defect::PartitionMissing, &[FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_snapshot_with_later_writes_is_found_when_it_is_restored() {
        hunted(Defect::SavedAfterRevision, &[FailureKind::Backup]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_lease_that_is_removed_before_its_keys_is_found() {
        hunted(Defect::RemovedTooSoon, &[FailureKind::Agreement, FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_copy_of_a_lease_that_arrives_after_its_end_is_found() {
        hunted(Defect::EndForgotten, &[FailureKind::History, FailureKind::Backup]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_lease_that_counts_as_ended_in_an_absent_partition_is_found() {
        // The key of a lock may outlive its lease, so that contenders wait forever.
        hunted(Defect::AbsentPartitionEnded, &[FailureKind::Agreement, FailureKind::History, FailureKind::Liveness]);
    }

    #[test]
    #[ignore = "soak"]
    fn replicas_that_are_deleted_too_early_or_created_twice_are_found_by_their_ledger() {
        for defect in [Defect::OldTopologyFollowed, Defect::ReplicaIdIsNodeId] {
            hunted(defect, &[FailureKind::Placement]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_replica_that_is_unlisted_too_early_is_found_by_the_invariants_of_the_topology() {
        hunted(Defect::UnlistedWhenOrdered, &[FailureKind::Panic]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_new_replica_that_serves_before_it_is_complete_is_found() {
        hunted(Defect::NewReplicaServes, &[FailureKind::Agreement, FailureKind::Backup, FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_feed_that_passes_an_open_transaction_is_found_by_the_histories() {
        hunted(Defect::FeedNewestWrite, &[FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_recovery_that_forgets_the_end_of_the_log_is_found() {
        hunted(Defect::LogEndForgotten, &[FailureKind::Recovery]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_member_that_is_trusted_with_an_old_copy_of_its_data_is_found() {
        hunted(Defect::OldCopyTrusted, &[FailureKind::Recovery]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_log_that_forgets_is_found_when_it_starts_or_before() {
        let kinds = [FailureKind::Recovery];
        found(Defect::DamageTruncated, Profile::Disk, &kinds);
        found(Defect::DirectoryUnsynced, Profile::Crash, &kinds);
        // Data lost by a sync is missing at the next start. If a later flush follows the gap, the log itself reports
        // it.
        found(Defect::SyncRetried, Profile::Disk, &[FailureKind::Recovery, FailureKind::Stopped]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_log_that_continues_after_half_a_batch_is_found() {
        found(Defect::HalfBatch, Profile::Disk, &[FailureKind::Panic, FailureKind::Recovery]);
    }

    #[test]
    #[ignore = "soak"]
    fn watches_that_lose_repeat_or_promise_too_much_are_found_by_the_histories() {
        found(Defect::WatchFloorLost, Profile::Network, &[FailureKind::History]);
        found(Defect::WatchHistoryTwice, Profile::Calm, &[FailureKind::History]);
        found(Defect::WatchEarlyProgress, Profile::Calm, &[FailureKind::History]);
        found(Defect::WatchStarved, Profile::Calm, &[FailureKind::History]);
        found(Defect::WatchStartIgnored, Profile::Calm, &[FailureKind::History]);
    }

    #[test]
    #[ignore = "soak"]
    fn revisions_that_are_given_twice_or_too_low_are_found_when_they_are_given() {
        for defect in [Defect::ClockBeforeEpochStart, Defect::ClockWithoutProof, Defect::OneRevisionPerRound] {
            hunted(defect, &[FailureKind::Agreement]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_write_below_a_revision_that_was_read_is_found_at_once() {
        for defect in [Defect::SettleAtCommit, Defect::ReadInParallel] {
            hunted(defect, &[FailureKind::Agreement]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn watches_over_partitions_with_extra_or_missing_events_are_found() {
        for defect in [Defect::WatchUnsettled, Defect::WatchRevisionSplit, Defect::WatchProgressUnsettled] {
            hunted(defect, &[FailureKind::History]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn transactions_that_see_partial_writes_of_others_are_found() {
        hunted(Defect::ReadPastPrepared, &[FailureKind::Agreement]);
        hunted(Defect::KeysCompleteAll, &[FailureKind::Agreement]);
        hunted(Defect::RangeLocksFirstKey, &[FailureKind::Liveness, FailureKind::History]);
        let kinds = [FailureKind::Agreement, FailureKind::Availability, FailureKind::Liveness, FailureKind::History];
        hunted(Defect::LoneAbort, &kinds);
    }

    #[test]
    #[ignore = "soak"]
    fn a_majority_of_the_wrong_members_is_found_when_it_decides() {
        found(Defect::NewQuorumOnly, Profile::Members, &[FailureKind::Agreement]);
        found(Defect::LearnerVotes, Profile::Members, &[FailureKind::Agreement]);
    }

    #[test]
    #[ignore = "soak"]
    fn a_count_that_ignores_writes_after_an_open_transaction_is_found() {
        let defect = Defect::CountStopsAtPrepared;
        let config = |seed| config(seed, Profile::Network, Some(defect)).with_partitions(4).with_mostly_transactions();
        // A snapshot counts its keys in the same way, and may come first.
        first(defect, (0..60).map(config), &[FailureKind::Count, FailureKind::Backup]);
    }
}

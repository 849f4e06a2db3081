//! Model checks of splits and merges: the design holds for each kind of source, and each planted defect is found.

use base::planted::{Defect, plant};
use explore::split::{Config, Situation, Source, for_defect, run, small, two_commit_requests, walk, walk_with_commits};

/// The walks of each source, unless `SINEW_SPLIT_WALKS` sets another number.
const WALKS: u64 = 1500;
/// A defect must be found within this many walks.
const DEFECT_WALKS_MAX: u64 = 20_000;
const OF_TRANSACTIONS: [Situation; 5] = [
    Situation::CommitAfterSeal,
    Situation::PrepareRefused,
    Situation::RefusedInQueue,
    Situation::ReleasedAfterSeal,
    Situation::WriteConflicted,
];
const OF_MERGES: [Situation; 2] = [Situation::CommitInBothSources, Situation::MergedUnequalFloors];

fn exhaust(source: Source) {
    exhaust_each(source, small(source));
}

#[expect(clippy::print_stdout, reason = "test output")]
fn exhaust_each(source: Source, searches: Vec<Config>) {
    for config in searches {
        let start = std::time::Instant::now();
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        println!("{source:?} {} {} {:?}", config.name, report.states, start.elapsed());
        assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
    }
}

/// Returns the situations that no walk has covered.
fn missed_by_walks(source: Source) -> Vec<Situation> {
    let count = std::env::var("SINEW_SPLIT_WALKS").map_or(WALKS, |count| count.parse().expect("a number"));
    let mut missed = Situation::ALL.to_vec();
    let with_commits = (0..count / 10).map(|seed| walk_with_commits(source, seed));
    for result in (0..count).map(|seed| walk(source, seed)).chain(with_commits) {
        let covered = result.unwrap_or_else(|counterexample| panic!("{counterexample}"));
        missed.retain(|situation| !covered.contains(situation));
    }
    missed
}

/// Asserts that the defect violates the invariant, in its search or else in a walk.
#[track_caller]
fn must_find(defect: Defect, invariant: &str) {
    plant(Some(defect));
    let found = match for_defect(defect) {
        Some(config) => run(&config).counterexample,
        None => (0..DEFECT_WALKS_MAX).find_map(|seed| walk(Source::Partition, seed).err()),
    };
    plant(None);
    let Some(found) = found else { panic!("{} is not found", defect.id()) };
    assert!(found.violation.starts_with(invariant), "{} violates another invariant:\n{found}", defect.id());
}

#[test]
fn a_partition_is_split_safely_in_every_order() {
    exhaust(Source::Partition);
}

#[test]
fn group_0_is_split_safely_in_every_order() {
    exhaust(Source::FirstGroup);
}

#[test]
fn walks_complete_a_merge() {
    assert_eq!(missed_by_walks(Source::Pair), []);
}

#[test]
fn walks_complete_the_split_of_a_partition() {
    assert_eq!(missed_by_walks(Source::Partition), OF_MERGES);
}

#[test]
fn walks_complete_the_split_of_group_0() {
    assert_eq!(missed_by_walks(Source::FirstGroup), [&OF_TRANSACTIONS[..], &OF_MERGES].concat());
}

#[test]
fn g1_opening_before_the_drain_is_found() {
    must_find(Defect::OpenedBeforeDrained, "P1:");
}

#[test]
fn g2_copy_past_an_open_transaction_is_found() {
    must_find(Defect::CopiedPastPrepared, "P4:");
}

#[test]
fn g3_read_of_a_sealed_source_is_found() {
    must_find(Defect::SealedReads, "P1:");
}

#[test]
fn g4_prepare_in_a_sealed_source_is_found() {
    must_find(Defect::SealedPrepares, "P1:");
}

#[test]
fn g5_end_of_a_lease_in_a_sealed_source_is_found() {
    must_find(Defect::SealedEndsLeases, "P1:");
}

#[test]
fn g6_copy_at_another_cursor_is_found() {
    must_find(Defect::ImportAtAnyCursor, "P5:");
}

#[test]
fn g7_reopening_before_the_abort_is_found() {
    must_find(Defect::ReopenedEarly, "P1:");
}

#[test]
fn g8_reopening_of_another_attempt_is_found() {
    must_find(Defect::ReopenOfAnyAttempt, "P1:");
}

#[test]
fn g9_lease_that_is_not_noted_for_the_targets_is_found() {
    must_find(Defect::NotesNotInherited, "P3:");
}

#[test]
fn g11_merge_that_opens_with_one_source_is_found() {
    must_find(Defect::MergedFromOneSource, "P1:");
}

#[test]
fn g12_events_of_both_sources_that_overwrite_each_other_are_found() {
    must_find(Defect::MergedEventsCollide, "P2:");
}

#[test]
fn g13_merge_at_the_lower_compaction_floor_is_found() {
    must_find(Defect::MergedAtLowerFloor, "P2:");
}

#[test]
fn g14_lease_of_the_upper_source_that_is_not_noted_for_the_target_is_found() {
    must_find(Defect::UpperNotesNotInherited, "P3:");
}

#[test]
fn g17_target_without_the_commit_records_is_found() {
    must_find(Defect::RecordsNotInherited, "P7:");
}

#[test]
fn x50_settlement_that_is_not_stored_is_found() {
    must_find(Defect::SettlementNotStored, "P7:");
}

#[test]
fn x51_expiry_that_leaves_the_floor_is_found() {
    must_find(Defect::RecordFloorNotRaised, "P7:");
}

#[test]
fn x52_settlement_that_passes_its_queued_commit_is_found() {
    must_find(Defect::SettlePassesQueue, "P7:");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn commit_records_expire_and_are_replaced_safely_during_a_split() {
        for source in [Source::Partition, Source::FirstGroup] {
            exhaust_each(source, vec![two_commit_requests(source)]);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn two_ranges_are_merged_safely_in_every_order() {
        exhaust(Source::Pair);
    }
}

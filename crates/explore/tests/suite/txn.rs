//! Model checks of cross-partition transactions: the small searches and long walks find no violation, and each planted
//! defect is found.

use base::planted::{Defect, plant};
use explore::txn::{
    CommitProtocol, Config, Situation, WalkCoverage, early_release, follow, lock_cycle, lost_end, phantom, run, small,
    stage, unrelated_writes, walk,
};

/// Fewer distinct states than this means that the searches have lost coverage.
const STATES_MIN: usize = 90_000;
/// Walks of each protocol, and the steps in each.
const WALKS: u64 = 150;
const STEPS: usize = 1000;
/// The number of walks in which a defect must appear. They are short, because longer walks resolve deadlocks by chance.
const DEFECT_WALKS: u64 = 20_000;
const DEFECT_WALK_STEPS: usize = 120;

#[track_caller]
fn must_exhaust(searches: Vec<Config>) {
    let mut states = 0;
    for config in searches {
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
        states += report.states;
    }
    assert!(states > STATES_MIN, "{states} states in all");
}

#[test]
fn small_searches_of_parallel_commit_are_exhausted_without_a_violation() {
    must_exhaust(small(CommitProtocol::Parallel));
}

#[test]
fn small_searches_of_three_phase_commit_find_a_blind_recovery() {
    plant(Some(Defect::BlindRecovery));
    let found = small(CommitProtocol::ThreePhase).iter().find_map(|config| run(config).counterexample);
    plant(None);
    assert!(found.is_some_and(|found| found.violation.starts_with("A1:")));
}

#[test]
fn g16_removal_of_a_group_with_a_record_is_found() {
    plant(Some(Defect::RemovedWithRecords));
    let found = run(&explore::txn::removal(CommitProtocol::Parallel)).counterexample;
    plant(None);
    assert!(found.is_some_and(|found| found.violation.starts_with("A1:")));
}

#[test]
fn with_log_matching_locks_are_released_when_the_end_is_appended() {
    let config = early_release(CommitProtocol::Parallel);
    let report = run(&config);
    assert!(report.counterexample.is_none() && report.is_exhausted && report.missed.is_empty(), "{report:?}");
}

#[test]
fn walks_with_all_faults_find_no_violation_and_end() {
    for protocol in CommitProtocol::ALL {
        let mut walked = WalkCoverage::default();
        for seed in 0..WALKS {
            walked = walked.and(walk(protocol, seed, STEPS, false).unwrap_or_else(|found| panic!("{found}")));
        }
        let unseen: Vec<&Situation> = Situation::ALL.iter().filter(|situation| !walked.has(**situation)).collect();
        let impossible = (protocol != CommitProtocol::ThreePhase).then_some(&Situation::AbortedAlone);
        assert_eq!(unseen, Vec::from_iter(impossible), "{protocol}: not covered");
    }
}

#[test]
fn only_three_phase_commit_ends_without_one_group() {
    // At the end of a long walk, a transaction is rarely still open.
    let walks = || (0..WALKS / 2).flat_map(|seed| [(seed, STEPS / 4), (seed, STEPS)]);
    let stays_open = |protocol| walks().find_map(|(seed, steps)| walk(protocol, seed, steps, true).err());
    if let Some(found) = stays_open(CommitProtocol::ThreePhase) {
        panic!("{found}");
    }
    for protocol in [CommitProtocol::Parallel, CommitProtocol::TwoPhase] {
        let found = stays_open(protocol).unwrap_or_else(|| panic!("{protocol} does not need the group"));
        assert!(found.violation.starts_with("L1:"), "{found}");
    }
}

/// With the defect a walk must break one of these invariants.
#[track_caller]
fn must_find(defect: Defect, protocol: CommitProtocol, invariants: &[&str]) {
    plant(Some(defect));
    let found = (0..DEFECT_WALKS).find_map(|seed| walk(protocol, seed, DEFECT_WALK_STEPS, false).err());
    plant(None);
    let Some(found) = found else { panic!("{} is not found", defect.id()) };
    let is_expected = invariants.iter().any(|invariant| found.violation.starts_with(invariant));
    assert!(is_expected, "{} violates another invariant:\n{found}", defect.id());
}

#[test]
fn x1_revision_before_locks_is_found() {
    must_find(Defect::RevisionBeforeLocks, CommitProtocol::Parallel, &["O"]);
}

#[test]
fn x2_range_without_its_absent_keys_is_found() {
    let scenario = ["request 0 begins", "n2 receives from n1: Prepare n1/1 to g1", "request 1 begins"];
    must_show(Defect::RangeLocksFirstKey, &phantom(CommitProtocol::Parallel), &scenario, "O4:");
}

#[test]
fn x3_read_locks_released_early_are_found() {
    must_find(Defect::ReadLocksUntilVote, CommitProtocol::Parallel, &["O4:"]);
}

/// Like [`must_find`], for a defect that few walks reach. The scenario is harmless without the defect.
#[track_caller]
fn must_show(defect: Defect, stage: &Config, scenario: &[&str], invariant: &str) {
    assert_eq!(follow(stage, scenario), None, "the scenario fails without the defect");
    plant(Some(defect));
    let violation = follow(stage, scenario);
    plant(None);
    assert!(
        violation.as_ref().is_some_and(|violation| violation.starts_with(invariant)),
        "{}: {violation:?}",
        defect.id()
    );
}

#[test]
fn x4_locks_released_at_an_appended_end_are_found() {
    // The third leader finds an entry of the first in place of the end, and whatever the second appended after it.
    let scenario = [
        "request 0 begins",
        "n2 receives from n1: Prepare n1/1 to g1",
        "g1 decides 1.n2:Prepare n1/1 at 2",
        "n2 applies 1.n2:Prepare n1/1 at 2 of g1",
        "n1 receives from n2: g1 responds about n1/1: Prepared",
        "n2 receives from n1: Prepare n1/1 to g2",
        "g2 decides 1.n2:Prepare n1/1 at 3",
        "n2 applies 1.n2:Prepare n1/1 at 3 of g2",
        "n1 receives from n2: g2 responds about n1/1: Prepared",
        "request 1 begins",
        "request 2 begins",
        "n1 leads g1 and finds [1.n2:Prepare n1/1 at 2]",
        "g1 decides 2.n1:EpochStart",
        "n1 applies 1.n2:Prepare n1/1 at 2 of g1",
        "n1 applies 2.n1:EpochStart of g1",
        "n1 receives from n1: Finish n1/1 commit at 3",
        "request 3 begins",
        "n2 leads g1 and finds [1.n2:Prepare n1/1 at 2, 2.n1:EpochStart, 1.n2:write 2 at 5",
    ];
    must_show(Defect::UnlockedAtAppend, &lost_end(CommitProtocol::Parallel), &scenario, "O4:");
}

#[test]
fn x5_deadlock_is_found() {
    must_find(Defect::NoWound, CommitProtocol::Parallel, &["L1:"]);
}

#[test]
fn x6_deadlock_through_a_waiting_write_is_found() {
    // The second transaction waits for the first one in g2, the first one stands behind the write in g1, and the write
    // waits there for the second one.
    let scenario = [
        "request 0 begins",
        "request 1 begins",
        "n2 receives from n2: Prepare n2/2 to g1",
        "n2 receives from n2: Prepare n2/1 to g2",
        "request 2 begins",
        "n2 receives from n2: Prepare n2/1 to g1",
        "n2 receives from n2: Prepare n2/2 to g2",
    ];
    must_show(Defect::WritesDoNotWound, &lock_cycle(CommitProtocol::Parallel), &scenario, "L1:");
}

#[test]
fn x7_vote_before_it_is_applied_is_found() {
    must_find(Defect::VoteBeforeApplied, CommitProtocol::TwoPhase, &["A1:", "O"]);
}

#[test]
fn x8_end_that_overtakes_revisions_is_found() {
    // The write of another key has got revision 3, which is on its way, and the transaction commits at 4.
    let scenario = [
        "request 0 begins",
        "n2 receives from n1: Prepare n1/1 to g1",
        "n2 requests revisions for g1",
        "n2 gets its revisions for g1",
        "g1 decides 1.n2:Prepare n1/1 at 2",
        "n2 applies 1.n2:Prepare n1/1 at 2 of g1",
        "n1 receives from n2: g1 responds about n1/1: Prepared",
        "request 1 begins",
        "request 2 begins",
        "n2 requests revisions for g1",
        "n2 receives from n1: Prepare n1/1 to g2",
        "n2 requests revisions for g2",
        "n2 gets its revisions for g2",
        "g2 decides 1.n2:Prepare n1/1 at 4",
        "n2 applies 1.n2:Prepare n1/1 at 4 of g2",
        "n1 receives from n2: g2 responds about n1/1: Prepared",
        "n2 receives from n1: Finish n1/1 commit at 4",
    ];
    must_show(Defect::EndOvertakesRevisions, &stage(CommitProtocol::Parallel), &scenario, "O1:");
}

#[test]
fn t32_end_after_the_oldest_request_is_found() {
    // Revisions 3 and 4 are on their way in two responses, and the transaction commits at 5.
    let scenario = [
        "request 0 begins",
        "n2 receives from n1: Prepare n1/1 to g1",
        "n2 requests revisions for g1",
        "n2 gets its revisions for g1",
        "g1 decides 1.n2:Prepare n1/1 at 2",
        "n2 applies 1.n2:Prepare n1/1 at 2 of g1",
        "n1 receives from n2: g1 responds about n1/1: Prepared",
        "request 1 begins",
        "n2 requests revisions for g1",
        "request 2 begins",
        "n2 requests revisions for g1",
        "n2 receives from n1: Prepare n1/1 to g2",
        "n2 requests revisions for g2",
        "n2 gets its revisions for g2",
        "g2 decides 1.n2:Prepare n1/1 at 5",
        "n2 applies 1.n2:Prepare n1/1 at 5 of g2",
        "n1 receives from n2: g2 responds about n1/1: Prepared",
        "n2 receives from n1: Finish n1/1 commit at 5",
    ];
    must_show(Defect::EndAfterOldestRequest, &unrelated_writes(CommitProtocol::Parallel), &scenario, "O1:");
}

#[test]
fn x9_blind_recovery_is_found() {
    must_find(Defect::BlindRecovery, CommitProtocol::ThreePhase, &["A1:"]);
}

#[test]
fn x10_unilateral_abort_is_found() {
    must_find(Defect::LoneAbort, CommitProtocol::TwoPhase, &["A1:"]);
}

#[test]
fn x11_veto_without_a_mark_is_found() {
    must_find(Defect::VetoWithoutMark, CommitProtocol::Parallel, &["A1:"]);
}

#[test]
fn x12_missing_response_about_a_known_transaction_is_found() {
    must_find(Defect::SilentAboutKnown, CommitProtocol::Parallel, &["L1:"]);
}

#[test]
fn x13_forgetting_too_early_is_found() {
    must_find(Defect::ForgottenEarly, CommitProtocol::Parallel, &["A1:"]);
}

#[test]
fn x14_forgetting_without_a_floor_is_found() {
    must_find(Defect::NoFloor, CommitProtocol::TwoPhase, &["A1:"]);
}

#[test]
fn x15_read_past_prepared_writes_is_found() {
    must_find(Defect::ReadPastPrepared, CommitProtocol::Parallel, &["O4:"]);
}

#[test]
fn t22_range_that_waits_only_for_its_first_key_is_found() {
    must_find(Defect::ReadChecksFirstKey, CommitProtocol::Parallel, &["O4:"]);
}

#[test]
fn x16_watch_past_prepared_writes_is_found() {
    must_find(Defect::WatchPastPrepared, CommitProtocol::Parallel, &["W1:"]);
}

#[test]
fn x20_refusal_of_a_finished_transaction_is_found() {
    must_find(Defect::FinishedVoteRefused, CommitProtocol::Parallel, &["A1:"]);
}

#[test]
fn x21_new_leader_without_locks_is_found() {
    must_find(Defect::LocksNotRebuilt, CommitProtocol::Parallel, &["O"]);
}

#[test]
fn x25_batch_without_padding_is_found() {
    must_find(Defect::BlockWithoutPadding, CommitProtocol::Parallel, &["O", "W1:"]);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn small_searches_of_two_phase_commit_are_exhausted_without_a_violation() {
        must_exhaust(small(CommitProtocol::TwoPhase));
    }

    #[test]
    #[ignore = "slow"]
    fn small_searches_of_three_phase_commit_are_exhausted_without_a_violation() {
        must_exhaust(small(CommitProtocol::ThreePhase));
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn small_searches_of_batches_are_exhausted_without_a_violation() {
        must_exhaust(explore::txn::batches());
    }
}

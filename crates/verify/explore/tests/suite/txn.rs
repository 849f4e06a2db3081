//! Model checks of cross-partition transactions: under each commit protocol they behave like one store, and each
//! planted defect is found.

use std::ops::Range;

use base::planted::{Defect, plant};
use explore::txn::{Config, Situation, Size, follow, run, searches, walk};
use txn::CommitProtocol::{self, Parallel, ThreePhase, TwoPhase};

const WALKS: u64 = 600;

#[expect(clippy::print_stdout, reason = "test output")]
fn exhaust(protocol: CommitProtocol, size: Size) {
    let searches: Vec<_> = searches(protocol).into_iter().filter(|config| config.size == size).collect();
    assert!(!searches.is_empty(), "{protocol} has no search of size {size:?}");
    let mut failures = Vec::new();
    for config in searches {
        let start = std::time::Instant::now();
        let report = run(&config);
        println!("{protocol} {} {} {:?}", config.name, report.states, start.elapsed());
        if let Some(counterexample) = &report.counterexample {
            failures.push(format!("{}:\n{counterexample}", config.name));
        } else if !report.is_exhausted || !report.missed.is_empty() {
            failures.push(format!("{}: {report:?}", config.name));
        }
    }
    assert!(failures.is_empty(), "{protocol} {}", failures.join("\n"));
}

fn check_walks(seeds: Range<u64>) {
    let mut missed = Situation::ALL.to_vec();
    for seed in seeds {
        let covered = walk(seed).unwrap_or_else(|counterexample| panic!("{counterexample}"));
        missed.retain(|situation| !covered.contains(situation));
    }
    assert_eq!(missed, []);
}

/// Each defect must violate the invariant in the search.
fn check_found(defects: &[(Defect, CommitProtocol, &str, &str)]) {
    let mut missed = Vec::new();
    for &(defect, protocol, search, invariant) in defects {
        let config = searches(protocol).into_iter().find(|config| config.name == search).expect("a search");
        plant(Some(defect));
        let violation = run(&config).counterexample.map(|found| found.violation);
        plant(None);
        if !violation.as_ref().is_some_and(|violation| violation.starts_with(invariant)) {
            missed.push(format!("{} in {protocol} {search}: {violation:?}", defect.id()));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn parallel_commit_behaves_like_one_store_in_every_order() {
    exhaust(Parallel, Size::Small);
}

#[test]
fn two_phase_commit_behaves_like_one_store_in_every_order() {
    exhaust(TwoPhase, Size::Small);
}

#[test]
fn three_phase_commit_behaves_like_one_store_in_every_order() {
    exhaust(ThreePhase, Size::Small);
}

#[test]
fn walks_behave_like_one_store_and_reach_every_situation() {
    check_walks(0..WALKS);
}

#[test]
fn only_three_phase_commit_ends_without_one_group() {
    for protocol in CommitProtocol::ALL {
        let report = run(&Config::outage(protocol));
        assert_eq!(report.missed, [], "{protocol}");
        let violation = report.counterexample.map(|found| found.violation);
        let invariant = violation.as_deref().and_then(|violation| violation.split(':').next());
        assert_eq!(invariant, (protocol != ThreePhase).then_some("Q12"), "{protocol}: {violation:?}");
    }
}

#[test]
fn defects_of_coordinators_and_recoveries_are_found() {
    check_found(&[
        (Defect::BlindRecovery, TwoPhase, "recovery", "Q1:"),
        (Defect::BlindRecovery, ThreePhase, "recovery", "Q1:"),
        (Defect::LoneAbort, Parallel, "recovery", "Q1:"),
        (Defect::LoneAbort, TwoPhase, "recovery", "Q1:"),
        (Defect::LoneAbort, ThreePhase, "recovery", "Q1:"),
        (Defect::VetoWithoutMark, Parallel, "recovery", "Q1:"),
        (Defect::SilentAboutKnown, Parallel, "lost-response", "Q9:"),
        (Defect::FinishedVoteRefused, Parallel, "recovery", "Q1:"),
        (Defect::RevisionsMayDiffer, Parallel, "lost-revision", "Q1:"),
        (Defect::VetoAfterVote, Parallel, "late-entries", "Q1:"),
        (Defect::NoReminder, Parallel, "lost-revision", "Q9:"),
    ]);
}

#[test]
fn x34_vetoed_record_that_still_votes_is_found() {
    // Everyone who waits for the vote receives the refusal, so only a second recovery can get the late vote.
    let scenario = [
        "Submit",
        "Deliver n1: Prepare n1/0 to g1",
        "Deliver n1: Prepare n1/0 to g2",
        "Grant(0)",
        "Grant(1)",
        "Submit",
        "Deliver n1: Prepare n1/100 to g1",
        "Deliver n1: Prepare n1/100 to g2",
        "Grant(0)",
        "Grant(1)",
        "Recover(n1/100)",
        "Recover(n1/100)",
        "Deliver n2: Veto n1/100 to g1",
        "Deliver n1: Finish n1/0 commit",
        "Deliver n1: Finish n1/0 commit",
        "Deliver n3: Veto n1/100 to g1",
        "Deliver n3: Veto n1/100 to g2",
    ];
    assert_eq!(follow(&Config::queued_recoveries(), &scenario), None);
    plant(Some(Defect::VetoLeavesRecord));
    let violation = follow(&Config::queued_recoveries(), &scenario);
    plant(None);
    assert!(violation.as_ref().is_some_and(|violation| violation.starts_with("Q1:")), "{violation:?}");
}

#[test]
fn defects_of_forgetting_are_found() {
    check_found(&[
        (Defect::ForgottenEarly, Parallel, "forgotten-recovery", "Q1:"),
        (Defect::ForgottenEarly, TwoPhase, "forgotten-recovery", "Q1:"),
        (Defect::NoFloor, Parallel, "forgotten-recovery", "Q1:"),
        (Defect::NoFloor, TwoPhase, "forgotten-recovery", "Q1:"),
        (Defect::NoFloor, ThreePhase, "forgotten-twice", "P5:"),
        (Defect::RemovedWithRecords, Parallel, "removed-recovery", "Q1:"),
    ]);
}

#[test]
fn defects_of_queues_are_found() {
    check_found(&[
        (Defect::RangeLocksFirstKey, Parallel, "phantom", "Q2:"),
        (Defect::VoteIgnoresQueue, Parallel, "swap", "Q2:"),
        (Defect::VoteExpectsNoAbort, Parallel, "abort", "Q2:"),
        (Defect::EarlyFailureDropsWrites, Parallel, "branches", "Q3:"),
        (Defect::FinishOutOfOrder, Parallel, "write", "P5:"),
        (Defect::WritePassesReader, Parallel, "pairs", "Q2:"),
        (Defect::PutPassesQueue, Parallel, "write", "P5:"),
        (Defect::EarlyPairsReturned, Parallel, "pairs", "Q2:"),
    ]);
}

#[test]
fn defects_of_reads_and_watches_are_found() {
    check_found(&[
        (Defect::ReadPastPrepared, Parallel, "write", "Q4:"),
        (Defect::ReadChecksFirstKey, Parallel, "phantom", "Q4:"),
        (Defect::WatchPastPrepared, Parallel, "write", "Q6:"),
        (Defect::ReadPassesUnvoted, Parallel, "abort", "Q4:"),
        (Defect::ReadPassesDecided, Parallel, "pairs", "Q4:"),
        (Defect::WatchPassesUnvoted, Parallel, "plain-end", "Q2:"),
        (Defect::RevisionCountedOnce, Parallel, "swap", "Q5:"),
    ]);
}

#[test]
fn defects_of_the_ends_of_leases_are_found() {
    check_found(&[
        (Defect::EndIgnoresLocks, Parallel, "plain-end-attach", "Q3:"),
        (Defect::EndIgnoresLocks, Parallel, "plain-end-detach", "Q3:"),
        (Defect::EndIgnoresLocks, Parallel, "plain-end-keep", "P5:"),
        (Defect::EndIgnoresLocks, Parallel, "plain-end-delete", "Q3:"),
        (Defect::EndIgnoresLocks, Parallel, "old-lease", "Q2:"),
        (Defect::ListedWithoutSeal, Parallel, "end", "P5:"),
        (Defect::EndMissesQueuedKeys, Parallel, "end", "Q4:"),
    ]);
}

#[test]
fn defects_beside_old_records_with_locks_are_found() {
    check_found(&[
        (Defect::ReadLocksUntilVote, Parallel, "old-leader", "Q2:"),
        (Defect::EndOvertakesRevisions, Parallel, "old-leader", "P5:"),
        (Defect::EndAfterOldestRequest, Parallel, "old-leader", "P5:"),
        (Defect::LocksNotRebuilt, Parallel, "old-both-0", "P5:"),
        (Defect::OrderedBesideLocks, Parallel, "old-both-0", "P5:"),
        (Defect::UnlockedAtAppend, Parallel, "old-election", "P5:"),
    ]);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn parallel_commit_behaves_like_one_store_in_medium_searches() {
        exhaust(Parallel, Size::Medium);
    }

    #[test]
    #[ignore = "slow"]
    fn two_phase_commit_behaves_like_one_store_in_medium_searches() {
        exhaust(TwoPhase, Size::Medium);
    }

    #[test]
    #[ignore = "slow"]
    fn three_phase_commit_behaves_like_one_store_in_medium_searches() {
        exhaust(ThreePhase, Size::Medium);
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn every_commit_protocol_behaves_like_one_store_in_large_searches() {
        for protocol in CommitProtocol::ALL {
            exhaust(protocol, Size::Large);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn many_walks_behave_like_one_store() {
        let count = std::env::var("SINEW_QUEUE_WALKS").map_or(20_000, |count| count.parse().expect("a number"));
        check_walks(WALKS..WALKS + count);
    }
}

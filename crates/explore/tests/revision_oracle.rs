//! The clock of several partitions: the small searches end without a violation, and each planted defect is found.

use base::planted::{Defect, plant};
use explore::revision_oracle::{follow, hunt, run, small, story};

/// Fewer distinct states than this and the set has lost something.
const STATES_MIN: usize = 100_000;

#[test]
fn small_searches_of_the_clock_are_exhausted_without_a_breach() {
    let mut states = 0;
    for config in small() {
        let start = std::time::Instant::now();
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        println!("{} {} {:?}", config.name, report.states, start.elapsed());
        assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
        states += report.states;
    }
    assert!(states > STATES_MIN, "{states} states in all");
}

/// With the defect the breach must name one of the invariants.
#[track_caller]
#[expect(clippy::print_stdout, reason = "a test's own words")]
fn must_find(defect: Defect, invariants: &[&str]) {
    let config = hunt(defect).expect("the defect is within reach");
    plant(Some(defect));
    let report = run(&config);
    plant(None);
    let Some(found) = &report.counterexample else { panic!("{} is not found: {report:?}", defect.id()) };
    println!("| {} | {} | {} | {} |", defect.id(), report.states, found.steps.len(), found.breach);
    let expected = invariants.iter().any(|invariant| found.breach.contains(invariant));
    assert!(expected, "{} breaks something else:\n{found}", defect.id());
}

/// The same for a defect that only a written order of events reaches. Without the defect that does no harm.
#[track_caller]
fn must_show(defect: Defect, invariants: &[&str]) {
    let (config, steps) = story(defect).expect("the defect has a story");
    assert_eq!(follow(&config, &steps[..steps.len() - 3]), None, "nothing is wrong before the defect shows");
    plant(Some(defect));
    let breach = follow(&config, steps);
    plant(None);
    let breach = breach.unwrap_or_else(|| panic!("{} does no harm", defect.id()));
    assert!(invariants.iter().any(|invariant| breach.contains(invariant)), "{}: {breach}", defect.id());
}

#[test]
fn t1_clock_before_its_epoch_start_is_found() {
    must_find(Defect::ClockBeforeEpochStart, &["R1:", "R2:", "R3:"]);
}

#[test]
fn t2_clock_without_proof_is_found() {
    must_find(Defect::ClockWithoutProof, &["R3:", "R4:"]);
}

#[test]
fn t3_undecided_window_is_found() {
    must_find(Defect::WindowNotDurable, &["R1:", "R3:"]);
}

#[test]
fn t4_window_of_another_leader_is_found() {
    must_find(Defect::WindowOfAnother, &["R1:"]);
}

#[test]
fn t5_revisions_kept_over_an_election_are_found() {
    must_find(Defect::RevisionsKept, &["R2:", "R3:"]);
}

#[test]
fn t6_one_revision_for_a_round_is_found() {
    must_show(Defect::OneRevisionPerRound, &["R2:", "R3:", "R4:"]);
}

#[test]
fn t7_asking_before_the_epoch_start_is_found() {
    must_find(Defect::AskBeforeEpochStart, &["R2:"]);
}

#[test]
fn t8_end_of_a_log_without_proof_is_found() {
    must_find(Defect::SettleWithoutProof, &["R4:"]);
}

#[test]
fn t9_old_proof_for_the_end_of_a_log_is_found() {
    must_show(Defect::SettleOldProof, &["R4:"]);
}

#[test]
fn t10_end_of_a_log_while_revisions_are_under_way_is_found() {
    must_find(Defect::SettleIgnoresAsks, &["R4:"]);
}

#[test]
fn t11_commit_index_for_the_end_of_a_log_is_found() {
    must_find(Defect::SettleAtCommit, &["R4:"]);
}

#[test]
fn t12_clock_and_partitions_asked_at_once_is_found() {
    must_find(Defect::ReadInParallel, &["R4:"]);
}

#[test]
fn t17_windows_beyond_the_first_reservation_are_found() {
    must_show(Defect::WindowPastReservation, &["R1:"]);
}

//! Model checks of the revision oracle: the small searches finish without a violation, and each planted defect is
//! found.

use base::planted::{Defect, plant};
use explore::revision_oracle::{
    Config, follow, for_defect, run, scenario, small, voters, with_grants, with_transactions, without_waiting,
};

/// Fewer distinct states than this means that the searches have lost coverage.
const STATES_MIN: usize = 100_000;

/// Asserts that the search finds the defect as a violation of one of the invariants.
#[track_caller]
#[expect(clippy::print_stdout, reason = "test output")]
fn must_find(defect: Defect, invariants: &[&str]) {
    let config = for_defect(defect).expect("the defect is within reach");
    plant(Some(defect));
    let report = run(&config);
    plant(None);
    let Some(found) = &report.counterexample else { panic!("{} is not found: {report:?}", defect.id()) };
    println!("| {} | {} | {} | {} |", defect.id(), report.states, found.steps.len(), found.violation);
    let expected = invariants.iter().any(|invariant| found.violation.contains(invariant));
    assert!(expected, "{} violates another invariant:\n{found}", defect.id());
}

/// Like [`must_find`], for a defect that only a scripted scenario reaches. The scenario is harmless without the defect.
#[track_caller]
fn must_show(defect: Defect, invariants: &[&str]) {
    let (config, steps) = scenario(defect).expect("the defect has a scenario");
    assert_eq!(follow(&config, &steps[..steps.len() - 3]), None, "no violation before the defect takes effect");
    plant(Some(defect));
    let violation = follow(&config, steps);
    plant(None);
    let violation = violation.unwrap_or_else(|| panic!("{} causes no violation", defect.id()));
    assert!(invariants.iter().any(|invariant| violation.contains(invariant)), "{}: {violation}", defect.id());
}

/// Asserts that a search ends without a violation, and covers its goals. Returns the number of states.
#[expect(clippy::print_stdout, reason = "test output")]
fn must_exhaust(config: &Config) -> usize {
    let start = std::time::Instant::now();
    let report = run(config);
    if let Some(counterexample) = &report.counterexample {
        panic!("{config:?}:\n{counterexample}");
    }
    println!("{} {} {:?}", config.name, report.states, start.elapsed());
    assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
    report.states
}

/// Exhausts the searches with transactions whose names have this prefix.
fn must_exhaust_transactions(prefix: &str) {
    let searches = with_transactions().into_iter().filter(|config| config.name.starts_with(prefix));
    let states: usize = searches.map(|config| must_exhaust(&config)).sum();
    assert!(states > 0, "no search is named {prefix}");
}

#[test]
fn t1_oracle_before_its_epoch_start_is_found() {
    must_find(Defect::ClockBeforeEpochStart, &["R1:", "R2:", "R3:"]);
}

#[test]
fn t2_oracle_without_proof_is_found() {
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
fn t7_request_before_the_epoch_start_is_found() {
    must_find(Defect::RequestBeforeEpochStart, &["R2:"]);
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
fn t10_end_of_a_log_with_revisions_in_flight_is_found() {
    must_find(Defect::SettleIgnoresRequests, &["R4:"]);
}

#[test]
fn t11_commit_index_for_the_end_of_a_log_is_found() {
    must_find(Defect::SettleAtCommit, &["R4:"]);
}

#[test]
fn t12_oracle_and_partitions_queried_in_parallel_is_found() {
    must_find(Defect::ReadInParallel, &["R4:"]);
}

#[test]
fn t17_windows_beyond_the_first_reservation_are_found() {
    must_show(Defect::WindowPastReservation, &["R1:"]);
}

#[test]
fn t18_trust_in_an_earlier_epoch_is_found() {
    must_find(Defect::EarlierEpochTrusted, &["R4:"]);
}

#[test]
fn t19_switch_within_an_epoch_is_found() {
    must_find(Defect::SwitchKeepsEpoch, &["R4:"]);
}

#[test]
fn t20_ignored_unnamed_grant_is_found() {
    must_find(Defect::UnnamedGrantIgnored, &["R4:"]);
}

#[test]
fn t21_grant_at_its_first_revision_is_found() {
    must_find(Defect::GrantAtFirstRevision, &["R4:"]);
}

#[test]
fn revisions_issued_by_a_standby_are_found() {
    must_find(Defect::RevisionsWhileImporting, &["R1:"]);
}

#[test]
fn a_stale_import_cursor_is_found() {
    must_find(Defect::StaleImportCursor, &["R3:"]);
}

#[test]
fn t23_idle_partition_with_a_grant_of_an_earlier_epoch_is_found() {
    must_find(Defect::IdleSinceEarlierEpoch, &["R5:"]);
}

#[test]
fn t24_idle_source_of_a_split_is_found() {
    must_find(Defect::IdleDespiteSuccessor, &["R5:"]);
}

#[test]
fn a_requester_never_confirms_a_replaced_leader() {
    for config in [voters::Config::CHANGE, voters::Config::OVERLAP] {
        let report = voters::run(&config);
        assert!(report.is_exhausted && report.missed.is_empty(), "{config:?}: {report:?}");
    }
}

#[test]
fn wrong_confirmations_by_a_requester_are_found() {
    for (defect, config) in [
        (Defect::ClockWithoutProof, voters::Config::CHANGE),
        (Defect::PromiseOfAnyBallot, voters::Config::CHANGE),
        (Defect::PromiseOfEarlierRequest, voters::Config::OVERLAP),
        (Defect::VotersOfRequester, voters::Config::CHANGE),
        (Defect::OutgoingVotersIgnored, voters::Config::CHANGE),
    ] {
        plant(Some(defect));
        let report = voters::run(&config);
        plant(None);
        assert!(report.counterexample.is_some(), "{} is not found: {report:?}", defect.id());
    }
}

#[test]
fn t30_descending_response_is_found() {
    must_find(Defect::DescendingResponseUsed, &["R2:"]);
}

#[test]
fn t31_end_of_a_log_after_the_oldest_request_is_found() {
    must_find(Defect::SettleAfterOldestRequest, &["R4:"]);
}

#[test]
fn t33_holder_with_its_own_grants_is_found() {
    must_find(Defect::HolderUsesOwnGrants, &["R4:"]);
}

#[test]
fn t34_revision_without_all_participants_is_found() {
    must_find(Defect::OrderedWithoutAll, &["R7:"]);
}

#[test]
fn t35_grant_to_one_participant_is_found() {
    must_find(Defect::GrantToLastNamer, &["R4:", "R5:"]);
}

#[test]
fn t36_revision_of_an_unconfirmed_name_is_found() {
    must_show(Defect::OrderUnconfirmed, &["R2:", "R3:"]);
}

#[test]
fn t37_name_kept_over_an_election_is_found() {
    must_show(Defect::NamesKept, &["R2:"]);
}

#[test]
fn t38_descending_revision_of_a_transaction_is_found() {
    must_find(Defect::DescendingOrderUsed, &["R2:"]);
}

#[test]
fn t39_end_of_a_log_with_named_transactions_is_found() {
    must_find(Defect::SettleIgnoresNames, &["R4:"]);
}

#[test]
fn resent_requests_cause_no_veto() {
    must_exhaust_transactions("faultless-resends");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn named_transactions_are_never_vetoed_without_faults() {
        must_exhaust_transactions("faultless");
    }

    #[test]
    #[ignore = "soak"]
    fn named_transactions_are_safe_on_any_network() {
        must_exhaust_transactions("named-network");
    }

    #[test]
    #[ignore = "soak"]
    fn named_transactions_are_safe_under_a_new_oracle() {
        must_exhaust_transactions("named-clock");
    }

    #[test]
    #[ignore = "soak"]
    fn named_transactions_are_safe_under_a_new_partition_leader() {
        must_exhaust_transactions("named-partition");
    }

    #[test]
    #[ignore = "soak"]
    fn small_searches_of_the_oracle_are_exhausted_without_a_violation() {
        let mut states = 0;
        for config in without_waiting().into_iter().chain(small()).chain(with_grants()) {
            states += must_exhaust(&config);
        }
        assert!(states > STATES_MIN, "{states} states in all");
    }
}

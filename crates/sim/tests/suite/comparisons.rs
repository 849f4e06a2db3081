//! The comparisons of consensus protocols, and of commit protocols, under one scripted fault.

use kernel::Protocol;
use sim::{CommitFault, CommitRow, Script, Verdict, play};
use txn::CommitProtocol;

#[test]
fn a_fault_hits_the_leader_of_the_fault_free_run() {
    let play = play(Script::LeaderCrash, Protocol::Raft, 1);
    assert_eq!(play.report.verdict, Verdict::Passed);
    let measurements = play.measurements.expect("a leader");
    assert_ne!(measurements.new_leader, Some(measurements.leader));
    let (elected, wrote) = (measurements.new_leader_us.expect("elected"), measurements.first_write_us.expect("wrote"));
    assert!(elected > 100_000, "an election needs a timeout: {elected} us");
    assert!(wrote < Script::DURATION_US, "the other two nodes must continue: {wrote} us");
    assert!(measurements.messages > 0 && measurements.bytes > 0);
}

#[test]
fn only_raft_stalls_when_the_best_connected_node_lags() {
    for protocol in Protocol::ALL {
        let play = play(Script::ConstrainedElection, *protocol, 1);
        assert_eq!(play.report.verdict, Verdict::Passed, "{protocol}");
        let measurements = play.measurements.expect("a leader");
        assert_eq!(measurements.new_leader_us.is_some(), *protocol != Protocol::Raft, "{protocol}: {measurements:?}");
        assert_eq!(measurements.first_write_us.is_some(), *protocol != Protocol::Raft, "{protocol}: {measurements:?}");
    }
}

fn locked_us(fault: CommitFault, protocol: CommitProtocol) -> u64 {
    let row = CommitRow::play(fault, protocol, &[7, 8, 9, 10], || {});
    assert_eq!(row.failures, [], "{protocol}, {}", fault.name());
    assert!(row.latency_us.is_some(), "{row:?}");
    row.locked_us.unwrap_or_else(|| panic!("{} hit no transaction", fault.name()))
}

#[test]
#[ignore = "a long search: `cargo xtask soak --only searches`"]
fn only_three_phase_commit_tolerates_a_fault_of_the_coordinator_partition() {
    // Takes the maximum, because in some runs the first transaction arrives halfway through the fault.
    let longest = |protocol| {
        let rows = (7..11).map(|seed| CommitRow::play(CommitFault::DecisionSilent, protocol, &[seed], || {}));
        let rows = rows.inspect(|row| assert_eq!(row.failures, [], "{protocol}"));
        rows.filter_map(|row| row.locked_us).max().expect("the fault hits a transaction")
    };
    let [parallel, two, three] = CommitProtocol::ALL.map(longest);
    assert!(three < two && three < parallel, "{parallel} us, {two} us, {three} us");
}

#[test]
#[ignore = "a long search: `cargo xtask soak --only searches`"]
fn recovery_releases_the_locks_of_a_crashed_or_paused_coordinator() {
    for protocol in CommitProtocol::ALL {
        for fault in [CommitFault::CoordinatorBefore, CommitFault::CoordinatorAfter, CommitFault::CoordinatorFrozen] {
            let us = locked_us(fault, protocol);
            // Ordinary locks are released within milliseconds.
            assert!((100_000..CommitFault::DURATION_US / 4).contains(&us), "{}, {protocol}: {us} us", fault.name());
        }
    }
}

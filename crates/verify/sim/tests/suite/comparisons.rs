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

fn row(fault: CommitFault, protocol: CommitProtocol, seeds: &[u64]) -> CommitRow {
    let row = CommitRow::play(fault, protocol, seeds, || {});
    assert_eq!(row.failures, [], "{protocol}, {}", fault.name());
    row
}

/// The protocols under which a fault blocks keys in healthy partitions until it ends.
fn blocked_by(fault: CommitFault, seeds: &[u64]) -> Vec<CommitProtocol> {
    let blocks = |protocol: &CommitProtocol| {
        let blocked_us = row(fault, *protocol, seeds).locked_us.expect("a transaction is in flight");
        blocked_us > CommitFault::DURATION_US * 3 / 4
    };
    CommitProtocol::ALL.into_iter().filter(blocks).collect()
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn only_three_phase_commit_tolerates_the_loss_of_the_deciding_partition() {
        assert_eq!(blocked_by(CommitFault::DecisionSilent, &[7]), [CommitProtocol::Parallel, CommitProtocol::TwoPhase]);
    }

    #[test]
    #[ignore = "soak"]
    fn only_parallel_commit_blocks_while_another_participant_is_lost() {
        assert_eq!(blocked_by(CommitFault::ParticipantSilent, &[7, 8, 9]), [CommitProtocol::Parallel]);
    }

    #[test]
    #[ignore = "soak"]
    fn recovery_finishes_the_transactions_of_a_crashed_or_paused_coordinator() {
        for protocol in CommitProtocol::ALL {
            for fault in [CommitFault::CoordinatorBefore, CommitFault::CoordinatorAfter, CommitFault::CoordinatorFrozen]
            {
                let row = row(fault, protocol, &[7, 8, 9, 10]);
                let (latency, locked) = row.latency_us.zip(row.locked_us).expect("the fault hits a transaction");
                // The lower bound shows that the fault has delayed the transaction.
                assert!((latency..CommitFault::DURATION_US / 4).contains(&locked), "{row:?}");
            }
        }
    }

    #[test]
    #[ignore = "soak"]
    fn only_raft_stalls_when_the_best_connected_node_lags() {
        for protocol in Protocol::ALL {
            let play = play(Script::ConstrainedElection, *protocol, 1);
            assert_eq!(play.report.verdict, Verdict::Passed, "{protocol}");
            let measurements = play.measurements.expect("a leader");
            assert_eq!(
                measurements.new_leader_us.is_some(),
                *protocol != Protocol::Raft,
                "{protocol}: {measurements:?}"
            );
            assert_eq!(
                measurements.first_write_us.is_some(),
                *protocol != Protocol::Raft,
                "{protocol}: {measurements:?}"
            );
        }
    }
}

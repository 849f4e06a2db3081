//! Model checks of moves: a partition leaves a node and returns to it, and each planted defect is found.

use base::planted::{Defect, plant};
use explore::moves::{for_defect, run, small};
use kernel::Protocol;

#[expect(clippy::print_stdout, reason = "test output")]
fn exhaust(protocol: Protocol) {
    for config in small(protocol) {
        let start = std::time::Instant::now();
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        println!("{protocol:?} {} {} {:?}", config.name, report.states, start.elapsed());
        assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
    }
}

/// Asserts that under every protocol the defect violates the invariant.
#[track_caller]
fn must_find(defect: Defect, invariant: &str) {
    for protocol in Protocol::ALL.iter().copied() {
        let config = for_defect(defect, protocol).expect("the defect is within reach");
        plant(Some(defect));
        let report = run(&config);
        plant(None);
        let Some(found) = &report.counterexample else { panic!("{} is not found: {report:?}", defect.id()) };
        assert!(found.violation.starts_with(invariant), "{} violates another invariant:\n{found}", defect.id());
    }
}

#[test]
fn a_partition_returns_safely_under_raft() {
    exhaust(Protocol::Raft);
}

#[test]
fn e1_order_without_its_base_is_found() {
    must_find(Defect::OrderWithoutBase, "M1:");
}

#[test]
fn e2_withdrawn_order_is_found() {
    must_find(Defect::OrderWithdrawn, "M1:");
}

#[test]
fn e3_replica_unlisted_with_its_replaced_order_is_found() {
    must_find(Defect::UnlistedWhenReplaced, "M1:");
}

#[test]
fn e4_replica_unlisted_before_its_removal_is_found() {
    must_find(Defect::UnlistedWhenOrdered, "M1:");
}

#[test]
fn e5_report_of_an_uncommitted_membership_is_found() {
    must_find(Defect::ReportedWhenAppended, "M1:");
}

#[test]
fn e6_replayed_topology_is_found() {
    must_find(Defect::OldTopologyFollowed, "M3:");
}

#[test]
fn e7_node_id_as_replica_id_is_found() {
    must_find(Defect::ReplicaIdIsNodeId, "M3:");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_partition_returns_safely_under_multi_paxos() {
        exhaust(Protocol::MultiPaxos);
    }

    #[test]
    #[ignore = "soak"]
    fn a_partition_returns_safely_under_zab() {
        exhaust(Protocol::Zab);
    }

    #[test]
    #[ignore = "soak"]
    fn a_partition_returns_safely_under_paxos_raft() {
        exhaust(Protocol::PaxosRaft);
    }
}

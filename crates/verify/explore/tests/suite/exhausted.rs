//! The small searches of the kernel finish, find no violation, and reach all their coverage goals.

use explore::{run, sets};
use kernel::Protocol;

/// Fewer distinct states than this means that the searches have lost coverage.
const STATES_MIN: usize = 500_000;

#[expect(clippy::print_stdout, reason = "the table in the crate's README is made from this output")]
fn exhaust(protocol: Protocol) {
    let mut states = 0;
    for config in sets::small(protocol) {
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{protocol} {}:\n{counterexample}", config.name);
        }
        assert!(report.is_proof(), "{protocol}: {report:?}");
        println!("{protocol} {} {}", config.name, report.states);
        states += report.states;
    }
    assert!(states > STATES_MIN, "{protocol}: {states} states in all");
}

#[test]
fn small_searches_of_raft_are_exhausted_without_a_violation() {
    exhaust(Protocol::Raft);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn small_searches_of_multi_paxos_are_exhausted_without_a_violation() {
        exhaust(Protocol::MultiPaxos);
    }

    #[test]
    #[ignore = "slow"]
    fn small_searches_of_zab_are_exhausted_without_a_violation() {
        exhaust(Protocol::Zab);
    }

    #[test]
    #[ignore = "slow"]
    fn small_searches_of_paxos_raft_are_exhausted_without_a_violation() {
        exhaust(Protocol::PaxosRaft);
    }
}

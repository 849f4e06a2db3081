//! Model checks of the agreement that precedes a repair.

use base::planted::{Defect, plant};
use explore::repairs::{Config, run};

const THREE_NODES: Config = Config { nodes: 3, groups: 1, damages: 3 };
const TWO_GROUPS: Config = Config { nodes: 2, groups: 2, damages: 3 };

#[track_caller]
fn check(config: &Config) {
    let report = run(config);
    if let Some(counterexample) = &report.counterexample {
        panic!("{config:?}:\n{counterexample}");
    }
    assert!(report.is_exhausted && report.missed.is_empty(), "{config:?}: {report:?}");
}

#[test]
fn replicas_are_never_all_given_up() {
    [THREE_NODES, TWO_GROUPS].iter().for_each(check);
}

#[test]
fn c41_to_c43_defects_of_the_agreement_are_found() {
    for (defect, expected) in [
        (Defect::UnverifiedReplicaVouches, "no replica was intact"),
        (Defect::DamagedReplicaVouches, "no replica was intact"),
        (Defect::StaleApproval, "all replicas"),
    ] {
        plant(Some(defect));
        let found = run(&TWO_GROUPS).counterexample;
        plant(None);
        assert!(found.as_ref().is_some_and(|found| found.violation.contains(expected)), "{defect:?}: {found:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn replicas_are_never_all_given_up_after_more_damage() {
        [Config { damages: 5, ..THREE_NODES }, Config { damages: 5, ..TWO_GROUPS }].iter().for_each(check);
    }
}

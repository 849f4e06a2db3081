//! Model checks of the end of leases without locks: it is serializable, and each planted defect is found.

use base::planted::{Defect, plant};
use explore::lease_ends::{Situation, run, sealed, small};

#[test]
fn an_end_without_locks_or_with_listed_keys_is_serializable_in_every_order() {
    let mut missed = Situation::ALL.to_vec();
    for config in small().into_iter().chain(sealed()) {
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        assert!(report.is_exhausted, "{}: {report:?}", config.name);
        missed.retain(|situation| report.missed.contains(situation));
    }
    assert_eq!(missed, []);
}

#[test]
fn k12_end_that_ignores_locks_is_found_with_every_transaction_that_uses_a_lease() {
    plant(Some(Defect::EndIgnoresLocks));
    let searches = small().into_iter().filter(|config| !config.name.contains("unrelated"));
    let missed: Vec<_> = searches.filter(|config| run(config).counterexample.is_none()).map(|it| it.name).collect();
    plant(None);
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn k13_and_k14_lists_that_miss_a_key_are_found() {
    for defect in [Defect::ListedWithoutSeal, Defect::ListIgnoresTransactions] {
        plant(Some(defect));
        let found = sealed().iter().filter(|it| it.name.contains("attach")).find_map(|it| run(it).counterexample);
        plant(None);
        assert!(found.is_some(), "{}", defect.id());
    }
}

#[test]
fn x8_outcome_that_overtakes_the_revision_of_an_end_is_found() {
    plant(Some(Defect::EndOvertakesRevisions));
    let found = small().iter().filter(|config| !config.name.contains("put")).find_map(|it| run(it).counterexample);
    plant(None);
    assert!(found.is_some_and(|found| found.violation.contains("revisions must ascend")));
}

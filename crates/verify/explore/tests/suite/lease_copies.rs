//! Model checks of a put that follows the copy of its lease: it is safe, and each planted defect is found.

use base::planted::{Defect, plant};
use explore::lease_copies::run;

#[test]
fn a_put_that_does_not_wait_for_its_copy_is_safe_in_every_order() {
    let report = run();
    if let Some(counterexample) = &report.counterexample {
        panic!("{counterexample}");
    }
    assert!(report.is_exhausted, "{report:?}");
    assert_eq!(report.missed, []);
}

#[test]
fn each_defect_violates_its_invariant() {
    for (defect, invariant) in
        [(Defect::MissingCopyEnded, "U4"), (Defect::UnconfirmedNotFound, "U5"), (Defect::EndById, "U6")]
    {
        plant(Some(defect));
        let found = run().counterexample;
        plant(None);
        assert!(found.as_ref().is_some_and(|it| it.violation.starts_with(invariant)), "{}: {found:?}", defect.id());
    }
}

//! Below ordered transactions, conflicts wait for locks. That is slow, but batches keep it from causing errors.

mod soak {
    use std::cell::Cell;

    use base::planted::{Defect, plant};
    use sim::Releases;

    use crate::contention::load::{Cluster, Figures, Load, measure_beside, nodes};
    use crate::contention::workload::Workload;
    use crate::contention::{LONG, MIXED, SIX_NODES, at_least};

    /// The figures of the first load: without the defect that aborts slow batches, and with it.
    fn compare<const N: usize>(loads: [Load; N]) -> [Figures; 2] {
        [None, Some(Defect::BatchTimesOut)].map(|defect| {
            let first = Cell::new(None);
            Cluster { releases: Releases::LOCKING, ..SIX_NODES }.run(&|testbed| {
                println!("  defect: {defect:?}");
                plant(defect);
                let figures = measure_beside(testbed, 3 * LONG, loads, async {});
                plant(None);
                if defect.is_none() {
                    assert_eq!(figures.map(|figures| figures.errors), [0; N]);
                    assert!(nodes(testbed).all(|node| testbed.transaction_counts(node).batched > 0));
                }
                first.set(Some(figures[0]));
            });
            first.get().expect("the test has run")
        })
    }

    #[test]
    #[ignore = "soak"]
    fn a_hot_key_causes_no_errors_and_x48_the_collapse_is_found() {
        let [correct, planted] = compare([(64, Workload::Hot)]);
        assert_ne!(planted.errors, 0);
        at_least(correct.rate, 2.0 * planted.rate);
    }

    #[test]
    #[ignore = "soak"]
    fn a_bank_causes_no_errors() {
        let [correct, planted] = compare([(64, Workload::Bank)]);
        at_least(correct.rate, planted.rate);
    }

    #[test]
    #[ignore = "soak"]
    fn a_small_transaction_keeps_its_place_and_x48_its_starvation_is_found() {
        let [correct, planted] = compare(MIXED);
        assert_ne!(planted.errors, 0);
        assert!(correct.commits > 2 * planted.commits, "{correct:?}, {planted:?}");
    }
}

//! A history of a hundred thousand operations is checked in seconds.

use std::time::Instant;

use check::history::Numbering;
use check::{Options, check_all, replay};

use crate::generate::{Shape, history};

#[test]
fn a_history_of_ten_thousand_operations_is_possible() {
    let shape = Shape { operations: 10_000, clients: 12, keys: 50, unknown_one_in: 200, numbering: Numbering::Dense };
    let history = history(2, shape);
    for (property, verdict) in check_all(&history, &Options::default()) {
        assert!(verdict.is_possible(), "{property}: {verdict:?}");
    }
}

mod soak {
    use super::*;

    /// It prints durations, but asserts nothing about them: they depend on the machine.
    #[test]
    #[ignore = "soak"]
    fn a_history_of_a_hundred_thousand_operations_is_never_impossible() {
        for unknown_one_in in [u64::MAX, 500] {
            let keys = 100;
            let shape = Shape { operations: 100_000, clients: 16, keys, unknown_one_in, numbering: Numbering::Dense };
            let history = history(1, shape);
            let start = Instant::now();
            let verdict = replay::check(&history, &Options::default());
            println!("replay of {} operations: {:?} {verdict:?}", history.operations.len(), start.elapsed());
            assert!(!verdict.is_impossible(), "{verdict:?}");
            for property in check::Property::ALL {
                let start = Instant::now();
                let verdict = check::check(&history, property, &Options::default());
                println!("  {property}: {:?}, possible: {}", start.elapsed(), verdict.is_possible());
                assert!(!verdict.is_impossible(), "{property}: {verdict:?}");
            }
        }
    }
}

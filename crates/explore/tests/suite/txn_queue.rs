//! Model checks of ordered transactions: they behave like one store, and each planted defect is found.

use std::ops::Range;

use base::planted::{Defect, plant};
use explore::txn_queue::{Config, Situation, large, run, small, walk};
use txn::CommitProtocol;

const WALKS: u64 = 600;

#[expect(clippy::print_stdout, reason = "test output")]
fn exhaust(searches: Vec<Config>) {
    for config in searches {
        let start = std::time::Instant::now();
        let report = run(&config);
        if let Some(counterexample) = &report.counterexample {
            panic!("{}:\n{counterexample}", config.name);
        }
        println!("{} {} {:?}", config.name, report.states, start.elapsed());
        assert!(report.is_exhausted && report.missed.is_empty(), "{}: {report:?}", config.name);
    }
}

fn check_walks(seeds: Range<u64>) {
    let mut missed = Situation::ALL.to_vec();
    for seed in seeds {
        let covered = walk(seed).unwrap_or_else(|counterexample| panic!("{counterexample}"));
        missed.retain(|situation| !covered.contains(situation));
    }
    assert_eq!(missed, []);
}

#[test]
fn queued_transactions_behave_like_one_store_in_every_order() {
    exhaust(small());
}

#[test]
fn walks_behave_like_one_store_and_reach_every_situation() {
    check_walks(0..WALKS);
}

#[test]
fn x30_to_x46_are_found() {
    let mut missed = Vec::new();
    for (defect, search, invariant) in [
        (Defect::RevisionsMayDiffer, "lost-revision", "Q1:"),
        (Defect::VoteIgnoresQueue, "swap", "Q2:"),
        (Defect::VoteExpectsNoAbort, "abort", "Q2:"),
        (Defect::VetoAfterVote, "walks", "Q1:"),
        (Defect::VetoLeavesRecord, "walks", "Q1:"),
        (Defect::EarlyFailureDropsWrites, "branches", "Q3:"),
        (Defect::FinishOutOfOrder, "write", "P5:"),
        (Defect::WritePassesReader, "pairs", "Q2:"),
        (Defect::PutPassesQueue, "write", "P5:"),
        (Defect::ReadPassesUnvoted, "abort", "Q4:"),
        (Defect::ReadPassesDecided, "pairs", "Q4:"),
        (Defect::WatchPassesUnvoted, "plain-end", "Q2:"),
        (Defect::EarlyPairsReturned, "pairs", "Q2:"),
        (Defect::EndMissesQueuedKeys, "end", "Q4:"),
        (Defect::OrderedBesideLocks, "switch", "P5:"),
        (Defect::NoReminder, "lost-revision", "Q9:"),
        (Defect::RevisionCountedOnce, "swap", "Q5:"),
    ] {
        plant(Some(defect));
        let found = match large(CommitProtocol::Parallel).iter().find(|config| config.name == search) {
            Some(config) => run(config).counterexample,
            None => (0..10 * WALKS).find_map(|seed| walk(seed).err()),
        };
        plant(None);
        let violation = found.map(|found| found.violation);
        if !violation.as_ref().is_some_and(|violation| violation.starts_with(invariant)) {
            missed.push(format!("{}: {violation:?}", defect.id()));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn every_commit_protocol_behaves_like_one_store_in_every_order() {
        exhaust(CommitProtocol::ALL.into_iter().flat_map(large).collect());
    }

    #[test]
    #[ignore = "soak"]
    fn many_walks_behave_like_one_store() {
        let count = std::env::var("SINEW_QUEUE_WALKS").map_or(20_000, |count| count.parse().expect("a number"));
        check_walks(WALKS..WALKS + count);
    }
}

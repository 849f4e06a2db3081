//! Metrics of cross-partition transactions.

use node::TxnCounts;

use super::{gauge, header, line};

pub(super) fn render(o: &mut String, counts: &TxnCounts) {
    header(o, "sinew_txn_total", "counter", "Cross-partition transactions, by outcome.");
    let outcomes = [("committed", counts.committed), ("aborted", counts.aborted), ("unknown", counts.unknown)];
    for (outcome, count) in outcomes {
        line(o, format_args!("sinew_txn_total{{outcome=\"{outcome}\"}} {count}"));
    }
    let mut counter = |name: &str, help: &str, count: u64| {
        header(o, name, "counter", help);
        line(o, format_args!("{name} {count}"));
    };
    counter("sinew_txn_batched_total", "Transactions that committed in a batch.", counts.batched);
    counter("sinew_txn_restarts_total", "Transactions restarted after yielding to older ones.", counts.restarted);
    counter("sinew_txn_recoveries_total", "Transactions resolved in place of their coordinators.", counts.recovered);
    counter("sinew_txn_rounds_total", "Rounds of messages from coordinators to partitions.", counts.rounds);
    counter("sinew_txn_waits_total", "Requests that had to wait for locks.", counts.waits);
    gauge(
        o,
        "sinew_txn_open",
        "Transactions that hold locks, summed over the partitions that this member leads.",
        counts.open,
    );
    gauge(o, "sinew_txn_waiting", "Requests currently waiting for locks.", counts.waiting);
}

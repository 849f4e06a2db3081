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
    counter("sinew_txn_restarts_total", "Transactions restarted after an aborted attempt.", counts.restarted);
    counter("sinew_txn_recoveries_total", "Transactions resolved in place of their coordinators.", counts.recovered);
    counter("sinew_txn_rounds_total", "Rounds of messages from coordinators to partitions.", counts.rounds);
    counter("sinew_txn_waits_total", "Requests that had to wait for conflicting transactions.", counts.waits);
    gauge(
        o,
        "sinew_txn_open",
        "Unfinished transactions, summed over the partitions that this member leads.",
        counts.open,
    );
    gauge(o, "sinew_txn_waiting", "Requests currently waiting for conflicting transactions.", counts.waiting);
}

/// An alert reads this, so it is also present with one partition.
pub(super) fn render_long_wait(o: &mut String, wait_ms: u64) {
    let help = "Longest recent wait for conflicting transactions in the partitions led here; 0 below a second.";
    gauge(o, "sinew_txn_long_wait_seconds", help, wait_ms as f64 / 1000.0);
}

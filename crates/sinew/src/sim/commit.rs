//! `sinew compare-protocols --commit`: tabulates how each commit protocol handles the same faults.

use std::io::{self, Write as _};

use connect::Failure;
use serde_json::{Value, json};
use sim::{CommitFault, CommitRow};
use txn::CommitProtocol;

use super::compare::{aligned, progress};

const LEGEND: &str = "\
answer: latency of a cross-partition transaction without faults
locked: longest time that a transaction blocked its keys in healthy partitions; 12 s is the full duration of the fault
done, unknown: transactions per run, during the fault, that completed or whose outcome is unknown

A transaction first gets one revision for all its partitions. Each of them queues it behind the conflicting earlier
ones, and votes as soon as its compares are certain. It writes after the decision, and blocks its keys until then.
The protocols differ only in where the decision is stored:
  parallel     in the votes of all its partitions
  two-phase    in one partition
  three-phase  in two of three partitions
A lost partition can block other partitions only through transactions that already have their revision.
";

/// Runs every fault under every protocol.
///
/// # Errors
/// A check of the simulator failed in some run.
pub(super) fn run(first: u64, count: u64, format: &str) -> Result<(), Failure> {
    let seeds: Vec<u64> = super::seeds(first, count).collect();
    let progress = progress(CommitFault::ALL.len() * CommitProtocol::ALL.len() * seeds.len());
    let mut rows = Vec::new();
    for fault in CommitFault::ALL {
        for protocol in CommitProtocol::ALL {
            rows.push(CommitRow::play(fault, protocol, &seeds, || progress.inc(1)));
        }
    }
    progress.finish_and_clear();
    let mut out = io::stdout().lock();
    match format {
        "json" => writeln!(out, "{}", Value::from(rows.iter().map(as_json).collect::<Vec<_>>()))?,
        _ => {
            CommitFault::ALL.iter().try_for_each(|fault| out.write_all(as_text(*fault, &rows).as_bytes()))?;
            out.write_all(LEGEND.as_bytes())?;
        }
    }
    let failures = rows.iter().flat_map(|row| row.failures.iter().map(move |(seed, why)| (row, seed, why)));
    let failed: Vec<String> = failures
        .map(|(row, seed, why)| format!("{} under {}, seed {seed}: {why}", row.fault.name(), row.protocol))
        .collect();
    if failed.is_empty() { Ok(()) } else { Err(Failure::Request(failed.join("\n"))) }
}

fn as_text(fault: CommitFault, rows: &[CommitRow]) -> String {
    let time = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), |us| format!("{:.1} ms", us as f64 / 1000.0));
    let mut table = vec![["protocol", "answer", "locked", "done", "unknown"].map(str::to_owned).to_vec()];
    table.extend(rows.iter().filter(|row| row.fault == fault).map(|row| {
        let counts = [format!("{:.1}", row.done), format!("{:.1}", row.unknown)];
        [row.protocol.to_string(), time(row.latency_us), time(row.locked_us)].into_iter().chain(counts).collect()
    }));
    format!("{}: {}\n{}\n", fault.name(), fault.story(), aligned(&table))
}

fn as_json(row: &CommitRow) -> Value {
    json!({
        "fault": row.fault.name(),
        "protocol": row.protocol.to_string(),
        "runs": row.runs,
        "answer_us": row.latency_us,
        "locked_us": row.locked_us,
        "done": row.done,
        "unknown": row.unknown,
        "failures": row.failures.iter().map(|(seed, why)| json!({ "seed": seed, "detail": why })).collect::<Vec<_>>(),
    })
}

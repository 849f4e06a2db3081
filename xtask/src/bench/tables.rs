//! Formats comparisons as Markdown tables.

use super::Comparison;
use super::work::{COUNTS, THREAD_KINDS};

const COLUMNS: [&str; 8] = ["server CPU us/op", "ratio", "ops/s", "ratio", "p50 ms", "p99 ms", "MiB", "failed"];

/// The tables of a run. A cell with two figures has Sinew's, and then that of the other side.
pub(super) fn markdown(comparisons: &[Comparison]) -> String {
    let mut text = String::new();
    for table in comparisons.chunk_by(|a, b| a.table == b.table) {
        text.push_str(&format!("## {}\n\n{}", table[0].table, header("compared with", &COLUMNS)));
        for Comparison { case, reference, ours, theirs, .. } in table {
            let pair = |a, b| format!("{} / {}", format_number(a), format_number(b));
            let cells = [
                pair(ours.cpu_us, theirs.cpu_us),
                format!("**{:.2}x**", ours.cpu_us / theirs.cpu_us),
                pair(ours.ops_per_second, theirs.ops_per_second),
                format!("{:.2}x", ours.ops_per_second / theirs.ops_per_second),
                pair(ours.p50_ms, theirs.p50_ms),
                pair(ours.p99_ms, theirs.p99_ms),
                pair(ours.memory_mib, theirs.memory_mib),
                format!("{} / {}", ours.failed, theirs.failed),
            ];
            text.push_str(&row(case.label, reference, &cells));
        }
        text.push_str(&work_tables(table));
    }
    text
}

/// Formats a figure with at least two significant digits, and with commas between thousands.
pub(crate) fn format_number(value: f64) -> String {
    if value > 0.0 && value < 10.0 {
        return format!("{value:.*}", if value < 1.0 { 2 } else { 1 });
    }
    let mut text = format!("{value:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

fn work_tables(table: &[Comparison]) -> String {
    let (mut counts, mut times) = (header("cluster", &COUNTS), header("measured at", &THREAD_KINDS));
    for Comparison { case, reference, ours, theirs, .. } in table {
        for (side, work) in [("Sinew", ours.work), (*reference, theirs.work)] {
            let Some(work) = work else { continue };
            counts.push_str(&row(case.label, side, &work.counts.map(|count| format!("{count:.2}"))));
            for (node, cpu_us) in [("busiest node", work.busiest), ("leader of group 0", work.leader)] {
                times.push_str(&row(case.label, &format!("{side}, {node}"), &cpu_us.map(|time| format!("{time:.1}"))));
            }
        }
    }
    format!("\nCounts of all nodes, per operation:\n\n{counts}\nCPU us per operation, by kind of thread:\n\n{times}\n")
}

fn header(subject: &str, columns: &[&str]) -> String {
    format!("| workload | {subject} | {} |\n|{}\n", columns.join(" | "), "---|".repeat(columns.len() + 2))
}

fn row(workload: &str, subject: &str, cells: &[String]) -> String {
    format!("| {workload} | {subject} | {} |\n", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let formatted = [0.0, 0.567, 3.21, 351.4, 999.6, 1_234_567.0].map(format_number);
        assert_eq!(formatted, ["0", "0.57", "3.2", "351", "1,000", "1,234,567"]);
    }
}

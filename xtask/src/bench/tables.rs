//! Formats comparisons as Markdown tables, and checks them against their targets.
//!
//! Invariant: a case with a failed operation is never reported as having met a target.

use super::Comparison;
use super::cases::Target;
use super::figures::Figures;

const HEADER: &str = "\
| workload | compared with | ops/s | ratio | server CPU us/op | ratio | p50 ms | p99 ms | MiB | target |
|---|---|---|---|---|---|---|---|---|---|
";

/// The tables of a run. A cell has Sinew's figure, and then that of the other side.
pub(super) fn markdown(comparisons: &[Comparison], has_targets: bool) -> String {
    let mut text = String::new();
    for table in comparisons.chunk_by(|a, b| a.table == b.table) {
        text.push_str(&format!("## {}\n\n{HEADER}", table[0].table));
        for Comparison { case, reference, ours, theirs, .. } in table {
            let pair = |a, b| format!("{} / {}", format_number(a), format_number(b));
            let cells = [
                pair(ours.ops_per_second, theirs.ops_per_second),
                format!("**{:.2}x**", ours.ops_per_second / theirs.ops_per_second),
                pair(ours.cpu_us, theirs.cpu_us),
                format!("{:.2}x", ours.cpu_us / theirs.cpu_us),
                pair(ours.p50_ms, theirs.p50_ms),
                pair(ours.p99_ms, theirs.p99_ms),
                pair(ours.memory_mib, theirs.memory_mib),
                verdict(if has_targets { case.targets } else { &[] }, ours, theirs),
            ];
            text.push_str(&format!("| {} | {reference} | {} |\n", case.label, cells.join(" | ")));
        }
        text.push('\n');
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

fn verdict(targets: &[Target], ours: &Figures, theirs: &Figures) -> String {
    if ours.failed + theirs.failed > 0 {
        return format!("**{} / {} operations failed**", ours.failed, theirs.failed);
    }
    let check = |target: &Target| {
        let (name, bound, is_met) = match *target {
            Target::Rate(min) => ("ops/s ≥", min, ours.ops_per_second / theirs.ops_per_second >= min),
            Target::Cpu(max) => ("CPU ≤", max, ours.cpu_us / theirs.cpu_us <= max),
            Target::P50(max) => ("p50 ≤", max, ours.p50_ms / theirs.p50_ms <= max),
            Target::Memory(max) => ("memory ≤", max, ours.memory_mib / theirs.memory_mib <= max),
        };
        format!("{name} {bound}x: {}", if is_met { "met" } else { "**missed**" })
    };
    targets.iter().map(check).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const THEIRS: Figures =
        Figures { ops_per_second: 100.0, p50_ms: 1.0, p99_ms: 2.0, cpu_us: 10.0, memory_mib: 9.0, failed: 0 };

    #[test]
    fn rates_have_lower_bounds_and_costs_have_upper_bounds() {
        let check = |ops_per_second, cpu_us| {
            verdict(&[Target::Rate(4.0), Target::Cpu(0.5)], &Figures { ops_per_second, cpu_us, ..THEIRS }, &THEIRS)
        };
        assert_eq!(check(400.0, 5.1), "ops/s ≥ 4x: met; CPU ≤ 0.5x: **missed**");
        assert_eq!(check(399.0, 5.0), "ops/s ≥ 4x: **missed**; CPU ≤ 0.5x: met");
    }

    #[test]
    fn failed_operations_replace_the_verdict() {
        let ours = Figures { failed: 3, ..THEIRS };
        assert_eq!(verdict(&[Target::Rate(1.0)], &ours, &THEIRS), "**3 / 0 operations failed**");
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let formatted = [0.0, 0.567, 3.21, 351.4, 999.6, 1_234_567.0].map(format_number);
        assert_eq!(formatted, ["0", "0.57", "3.2", "351", "1,000", "1,234,567"]);
    }
}

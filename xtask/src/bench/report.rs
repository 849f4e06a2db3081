//! Formats the comparisons as a Markdown table, with the worst ratios first.

use super::Comparison;
use super::meter::Figures;

const HEADER: &str =
    "| case | cluster | of | CPU us | reference | ratios | messages | bytes written | reference | rate |
|---|---|---|---|---|---|---|---|---|---|
";

/// A row has the ratios of both sizes, and the other figures of the last.
pub(super) fn markdown(comparisons: &[Comparison]) -> String {
    let mut sorted: Vec<_> = comparisons.iter().collect();
    sorted.sort_by_key(|it| (it.case.name, it.trial.pair.name));
    let mut rows: Vec<_> =
        sorted.chunk_by(|a, b| (a.case.name, a.trial.pair.name) == (b.case.name, b.trial.pair.name)).collect();
    let worst = |sizes: &[&Comparison]| sizes.iter().map(|it| it.ratio("cpu_us")).fold(0.0, f64::max);
    rows.sort_by(|a, b| worst(b).total_cmp(&worst(a)));
    let mut text = HEADER.to_owned();
    for sizes in rows {
        let last = sizes[sizes.len() - 1];
        let cell = |figures: &Figures, name: &str| figures.get(name).map_or_default(|value| format_number(*value));
        let cells = [
            last.case.name.to_owned(),
            last.trial.pair.name.to_owned(),
            format!("{:?}", last.case.figure).to_lowercase(),
            cell(&last.ours, "cpu_us"),
            cell(&last.theirs, "cpu_us"),
            sizes.iter().map(|it| format_number(it.ratio("cpu_us"))).collect::<Vec<_>>().join(", "),
            cell(&last.ours, "peer_messages"),
            cell(&last.ours, "written_bytes"),
            cell(&last.theirs, "written_bytes"),
            format_number(last.ratio("ops_per_second")),
        ];
        text.push_str(&format!("| {} |\n", cells.join(" | ")));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let formatted = [0.0, 0.567, 3.21, 351.4, 999.6, 1_234_567.0].map(format_number);
        assert_eq!(formatted, ["0", "0.57", "3.2", "351", "1,000", "1,234,567"]);
    }
}

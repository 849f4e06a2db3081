//! The tables of the scenario. The stores take turns in each round, so that a change in the machine's speed affects all
//! of them, and each cell is that of its median round.

use crate::bench::scenario::report;
use crate::deployment::Setup;
use crate::say;

/// The results of one cluster in one round, each with the label of its row.
pub(super) type Column = Vec<(String, Cell)>;

pub(super) struct Cell {
    /// The main figure of `text`, which orders the rounds. The others are from the same round, so that they belong
    /// together.
    figure: f64,
    text: String,
    errors: u32,
}

impl Cell {
    pub(super) const fn new(figure: f64, text: String) -> Self {
        Self { figure, text, errors: 0 }
    }

    pub(super) fn with_errors(self, errors: u32) -> Self {
        Self { errors, ..self }
    }
}

/// Measures a column for each store in each of at least one round, and prints the medians.
pub(super) fn print(
    title: &str,
    stores: &[(&str, Setup)],
    rounds: u32,
    measure: impl Fn(Setup) -> Result<Column, String>,
) -> Result<(), String> {
    report(&measure_and_format(title, stores, rounds, measure)?)
}

fn measure_and_format(
    title: &str,
    stores: &[(&str, Setup)],
    rounds: u32,
    mut measure: impl FnMut(Setup) -> Result<Column, String>,
) -> Result<String, String> {
    let mut results: Vec<Vec<Column>> = stores.iter().map(|_| Vec::new()).collect();
    for round in 1..=rounds {
        for (&(name, setup), columns) in stores.iter().zip(&mut results) {
            say(&format!("==> {name}, round {round} of {rounds}"));
            let column = measure(setup)?;
            for (label, cell) in &column {
                say(&format!("{label}: {}", cell.text));
            }
            columns.push(column);
        }
    }
    let names: Vec<&str> = stores.iter().map(|(name, _)| *name).collect();
    let mut table = format!("| {title} | {} |\n|{}\n", names.join(" | "), "---|".repeat(names.len() + 1));
    for (row, (label, _)) in results[0][0].iter().enumerate() {
        let cells: Vec<String> = results.iter().map(|columns| median(columns, row)).collect();
        table.push_str(&format!("| {label} | {} |\n", cells.join(" | ")));
    }
    Ok(table)
}

/// The text of the median round, and the errors of all rounds.
fn median(rounds: &[Column], row: usize) -> String {
    let mut cells: Vec<&Cell> = rounds.iter().map(|column| &column[row].1).collect();
    cells.sort_by(|a, b| a.figure.total_cmp(&b.figure));
    let text = &cells[cells.len() / 2].text;
    match cells.iter().map(|cell| cell.errors).sum::<u32>() {
        0 => text.clone(),
        errors => format!("{text}, {errors} failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_alternate_and_each_cell_has_its_own_median_with_all_errors() {
        let stores = [("a", Setup::plain("a")), ("b", Setup::plain("b"))];
        // The figures of both rows, and the errors of the first.
        let mut runs = [(30, 1, 2), (7, 9, 0), (10, 2, 1), (8, 9, 0), (14, 3, 0), (9, 4, 0)].into_iter();
        let mut order = String::new();
        let table = measure_and_format("title", &stores, 3, |setup| {
            order.push_str(setup.arguments);
            let (first, second, errors) = runs.next().expect("six runs");
            let cell = |figure: u32| Cell::new(figure.into(), figure.to_string());
            Ok(vec![("first".into(), cell(first).with_errors(errors)), ("second".into(), cell(second))])
        });
        assert_eq!(order, "ababab");
        let expected = "| title | a | b |\n|---|---|---|\n| first | 14, 3 failed | 8 |\n| second | 2 | 9 |\n";
        assert_eq!(table.as_deref(), Ok(expected));
    }
}

//! The Markdown of the generated pages.

use std::fmt::Display;

/// A table after an empty line, or nothing if there are no rows.
pub(super) fn table<const N: usize, T: AsRef<str>>(head: [&str; N], rows: impl IntoIterator<Item = [T; N]>) -> String {
    let line = |cells: [T; N]| format!("| {} |\n", cells.map(|cell| cell.as_ref().replace('|', "\\|")).join(" | "));
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() { rows } else { format!("\n| {} |\n{}|\n{rows}", head.join(" | "), "|---".repeat(N)) }
}

/// Code spans, separated by commas.
pub(super) fn codes(names: impl IntoIterator<Item = impl Display>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// Help text on one line. Flags, URLs and words that Markdown would interpret become code spans.
pub(super) fn prose(help: &str) -> String {
    let mut is_in_span = false;
    let words = help.split_whitespace().map(|word| {
        let bare = word.trim_start_matches('(').trim_end_matches([',', '.', ';', ':', ')']);
        let is_code = bare.starts_with("--") || bare.contains("://") || bare.contains(['<', '*', '\\', '$']);
        let needs_span = is_code && !is_in_span && !word.contains('`');
        is_in_span ^= word.matches('`').count() % 2 == 1;
        if needs_span { word.replacen(bare, &format!("`{bare}`"), 1) } else { word.to_owned() }
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn help_text_is_not_taken_for_markup() {
    let cell = prose("a|b or *\n(--all); see `get --rev 1`");
    assert_eq!(table(["x"], [[cell]]), "\n| x |\n|---|\n| a\\|b or `*` (`--all`); see `get --rev 1` |\n");
}

//! Rule: ARCHITECTURE.md has a row for each crate and for each directory of its `src`, and for no other.
//!
//! A directory that holds only tests and planted defects needs no row.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Violation;

const PAGE: &str = "ARCHITECTURE.md";

/// Every directory without a row, and every row without a directory. `texts` has the path and content of each file.
#[must_use]
pub fn check(texts: &[(PathBuf, String)]) -> Vec<Violation> {
    let directories: BTreeSet<String> = texts.iter().filter_map(|(path, _)| directory_of(path)).collect();
    let lines = texts.iter().filter(|(path, _)| path == Path::new(PAGE)).flat_map(|(_, text)| text.lines());
    let rows: BTreeSet<String> = lines.filter_map(row_of).collect();
    let missing = directories.difference(&rows).map(|name| format!("the directory `{name}` has no row: add one"));
    let stale = rows.difference(&directories).map(|name| format!("`{name}` is not a directory: remove its row"));
    missing.chain(stale).map(|message| Violation::new(PAGE, 0, message)).collect()
}

/// The directory of a production source file, written as a module path.
fn directory_of(path: &Path) -> Option<String> {
    let parts: Vec<&str> = path.iter().filter_map(|part| part.to_str()).collect();
    let ["crates", name, "src", directories @ .., file] = parts.as_slice() else { return None };
    let is_test = directories.contains(&"tests") || file.ends_with("tests.rs") || *file == "planted.rs";
    (!is_test).then(|| [&[*name], directories].concat().join("::"))
}

/// The name in a table row whose first cell holds nothing else.
fn row_of(line: &str) -> Option<String> {
    let cell = line.strip_prefix("| ")?.split(" |").next()?.trim_matches('*');
    Some(cell.strip_prefix('`')?.strip_suffix('`')?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(page: &str) -> Vec<String> {
        let files = ["crates/a/src/lib.rs", "crates/a/src/b/c.rs", "crates/a/src/d/tests.rs", "crates/a/tests/e/f.rs"];
        let texts = files.map(|path| (path, "")).into_iter().chain([(PAGE, page)]);
        let texts: Vec<_> = texts.map(|(path, text)| (path.into(), text.to_owned())).collect();
        check(&texts).into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_missing_row_and_a_stale_row_are_found() {
        assert_eq!(
            messages("| **`a`** | has `a::b` |\n| `a::gone` | text |"),
            ["the directory `a::b` has no row: add one", "`a::gone` is not a directory: remove its row"]
        );
    }

    #[test]
    fn directories_of_tests_need_no_row() {
        assert_eq!(messages("| **`a`** | text |\n| `a::b` | text |\n| add a `c` | text |"), [""; 0]);
    }
}

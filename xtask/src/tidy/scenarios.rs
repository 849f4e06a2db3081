//! Rule: black-box tests share code only through `tests/support`.
//!
//! A scenario file exports nothing, not even a method of a shared type, and no file imports one. It can therefore be
//! read, changed or deleted on its own.

use super::Violation;
use super::paths::paths;
use super::source::{SourceFile, whole_words};

/// Its indentation shows that it is in an inline module, such as that of a tier.
const IMPORT_OF_OWN_FILE: &str = "    use super::*;";

/// Every export from a scenario file, and every import of one.
#[must_use]
pub fn check(file: &SourceFile) -> Vec<Violation> {
    if !file.path.starts_with("tests") || file.path.starts_with("tests/conformance") {
        return Vec::new();
    }
    let is_support = file.path.starts_with("tests/support");
    let roots: &[&str] = if is_support { &["crate"] } else { &["crate", "super"] };
    let imports = paths(file, roots)
        .into_iter()
        .filter(|(_, path)| path.split("::").nth(1) != Some("support"))
        .filter(|(line, _)| file.code.lines().nth(line - 1) != Some(IMPORT_OF_OWN_FILE))
        .map(|(line, path)| (line, format!("`{path}` is imported from a scenario")));
    let exports = whole_words(&file.code, "pub")
        .filter(|_| !is_support)
        .map(|at| (file.line_at(at), "a scenario exports an item".to_owned()));
    imports
        .chain(exports)
        .map(|(line, problem)| Violation::new(&file.path, line, format!("{problem}: move it to tests/support")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        check(&SourceFile::new(path, text)).iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn an_export_from_a_scenario_is_found() {
        let text = "// pub\npub(crate) fn a() {}\nimpl Client {\n    pub(super) fn b() {}\n    fn c() {}\n}\n";
        assert_eq!(lines("tests/kv/a.rs", text), [2, 4]);
        for path in ["tests/support/a.rs", "tests/conformance/a/src/main.rs", "crates/a/tests/a.rs"] {
            assert!(lines(path, text).is_empty(), "{path}");
        }
    }

    #[test]
    fn an_import_of_a_scenario_is_found() {
        let text = "use crate::support::a;\nuse crate::{support::b, kv::c};\nuse super::d;\n";
        assert_eq!(lines("tests/auth/a.rs", text), [2, 3]);
        assert_eq!(lines("tests/support/a.rs", text), [2]);
        assert_eq!(lines("tests/auth/a.rs", "use super::*;\nmod slow {\n    use super::*;\n}\n"), [1]);
    }
}

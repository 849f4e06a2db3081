//! Rule: files and directories that a page names in backticks must exist.
//!
//! A path is resolved from the repository root or from any directory between the root and the page, so a crate's pages
//! may refer to its own `tests/`. A module may be named without its extension, as in `tests/crash`.

use std::path::Path;

use super::Violation;
use super::markdown::without_blocks;

/// Whatever starts like this is taken for a path of this repository.
const FOLDERS: &[&str] =
    &["crates/", "tests/", "docs/", "xtask/", "packaging/", "proto/", "deploy/", "examples/", "python/"];

/// A path that contains one of these is a pattern.
const PLACEHOLDERS: &[char] = &['<', '*', '…', '{'];

/// Every path that the page `path` names and that does not exist below `root`.
#[must_use]
pub fn check(root: &Path, path: &Path, text: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, line) in without_blocks(text).lines().enumerate() {
        for named in named_paths(line).filter(|named| !exists(root, path, named)) {
            violations.push(Violation::new(path, at + 1, format!("`{named}` does not exist")));
        }
    }
    violations
}

/// What follows a backtick and looks like a path, up to its end: `proto/a.proto:7` and `tests/run --all` name files.
fn named_paths(line: &str) -> impl Iterator<Item = &str> {
    let spans = line.split('`').skip(1);
    let paths = spans.filter_map(|span| span.split([' ', ':', '#']).next());
    paths.filter(|path| FOLDERS.iter().any(|folder| path.starts_with(folder)) && !path.contains(PLACEHOLDERS))
}

fn exists(root: &Path, page: &Path, named: &str) -> bool {
    let mut folders = page.ancestors().skip(1).map(|folder| root.join(folder));
    folders.any(|folder| folder.join(named).exists() || folder.join(format!("{named}.rs")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(text: &str) -> Vec<String> {
        let found = check(&crate::root(), Path::new("xtask/src/PAGE.md"), text);
        found.into_iter().map(|violation| format!("{}: {}", violation.line, violation.message)).collect()
    }

    #[test]
    fn a_path_that_is_gone_is_found() {
        assert_eq!(messages("see\n`xtask/src/gone.rs`\n"), ["2: `xtask/src/gone.rs` does not exist"]);
        assert_eq!(messages("`a` and `docs/gone/`, `xtask/src`"), ["1: `docs/gone/` does not exist"]);
    }

    #[test]
    fn existing_paths_placeholders_and_other_words_are_accepted() {
        let text = "`xtask/src/tidy/`, `xtask/src/main.rs:7`, `xtask/src/tidy/words`, `crates/<name>/src`,\n\
            `tests/*.rs`, `tests/…`, `target/gone`, docs/gone in words\n```\n`docs/gone`\n```\n";
        assert!(messages(text).is_empty(), "{:?}", messages(text));
    }
}

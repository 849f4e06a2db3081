//! Rule: every page of the manual must be listed in its table of contents.
//!
//! The pages of a few directories are listed in an index of their own instead, which the table of contents must list.

use std::path::{Path, PathBuf};

use super::Violation;
use super::links::linked_paths;

const CONTENTS: &str = "docs/README.md";

/// Directories that have their own index, and that index.
const INDEXES: &[(&str, &str)] = &[("docs/decisions", "docs/decisions/README.md"), ("docs/formats", "docs/formats.md")];

/// Every page in `docs` that its index does not link to. `texts` has the path and content of each file.
#[must_use]
pub fn check(texts: &[(PathBuf, String)]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (page, _) in texts.iter().filter(|(path, _)| needs_listing(path)) {
        let index = index_of(page);
        if !texts.iter().any(|(path, text)| path == index && linked_paths(index, text).contains(page)) {
            violations.push(Violation::new(page, 0, format!("the page is not listed: add it to {}", index.display())));
        }
    }
    violations
}

fn needs_listing(path: &Path) -> bool {
    let is_page = path.starts_with("docs") && path.extension().is_some_and(|extension| extension == "md");
    is_page && path != Path::new(CONTENTS)
}

fn index_of(page: &Path) -> &'static Path {
    let own = INDEXES.iter().find(|(directory, index)| page.starts_with(directory) && page != Path::new(index));
    Path::new(own.map_or(CONTENTS, |(_, index)| index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(contents: &str, decisions: &str) -> Vec<String> {
        let texts = [
            ("STYLE.md", ""),
            ("docs/README.md", contents),
            ("docs/chart.svg", ""),
            ("docs/decisions/0001.md", "[flags](../reference/flags.md)"),
            ("docs/decisions/README.md", decisions),
            ("docs/reference/flags.md", ""),
        ];
        check(&texts.map(|(path, text)| (path.into(), text.to_owned()))).iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_page_that_its_index_omits_is_found() {
        assert_eq!(
            messages("[first](decisions/0001.md) `[flags](reference/flags.md)`", ""),
            [
                "docs/decisions/0001.md:0: the page is not listed: add it to docs/decisions/README.md",
                "docs/decisions/README.md:0: the page is not listed: add it to docs/README.md",
                "docs/reference/flags.md:0: the page is not listed: add it to docs/README.md",
            ]
        );
    }

    #[test]
    fn listed_pages_and_other_files_are_accepted() {
        let found = messages("[decisions](decisions/README.md) [flags](./reference/flags.md#serve)", "[1](0001.md)");
        assert!(found.is_empty(), "{found:?}");
    }
}

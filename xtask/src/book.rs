//! `cargo xtask book`: builds the manual as a searchable site in `target/book/html`, with mdBook.
//!
//! Invariant: the site has the same files as the packages, unchanged and at the same paths, so every relative link
//! works. Its sidebar is derived from the manual's table of contents, which is the only list of pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::clear;
use crate::conformance::run_command;
use crate::dist::documentation::{Documentation, collect};
use crate::tidy::links::linked_paths;
use crate::{output_of, say, target};

const CONTENTS: &str = "docs/README.md";

const SETTINGS: &str = r#"
book.title = "The Sinew manual"

[build]
build-dir = "html"
# They would rename each README.md to index.html, but not change the links to it.
use-default-preprocessors = false

[output.html]
additional-css = ["wide.css"]
fold.enable = true
no-section-label = true
playground.runnable = false
print.enable = false
search.use-boolean-and = true
# This would turn the two hyphens of a flag into a dash.
smart-punctuation = false
"#;

/// The default width is too narrow for the tables and examples. The arrows beside the text would cover a wider one, so
/// those below it are shown instead.
const STYLE: &str = "
:root { --content-max-width: 1050px; }
table { margin-left: 0; }
.nav-wide-wrapper { display: none; }
.nav-wrapper { display: block; }
";

/// The text of each Markdown file, by its path.
type Pages = BTreeMap<PathBuf, String>;

/// Builds the site of the repository at `root` with the program `mdbook`.
///
/// # Errors
/// mdBook is missing or fails, a page links to a file that git does not track, or a file cannot be written.
pub fn run(root: &Path, mdbook: &Path) -> Result<(), String> {
    output_of(Command::new(mdbook).arg("--version"))
        .map_err(|cause| format!("{cause}\ninstall mdBook 0.5, for example with `cargo install mdbook`"))?;
    let files = collect(root)?;
    let markdown = files.iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "md"));
    let pages: Pages = markdown.map(|(path, bytes)| (path.clone(), String::from_utf8_lossy(bytes).into())).collect();
    let book = target(root).join("book");
    let source = book.join("src");
    clear(&book)?;
    write(&book.join("book.toml"), SETTINGS)?;
    write(&book.join("wide.css"), STYLE)?;
    write(&source.join("SUMMARY.md"), summary(&pages)?)?;
    for (path, bytes) in &files {
        write(&source.join(path), bytes)?;
    }
    let linked = pages.iter().flat_map(|(path, text)| linked_paths(path, text));
    for directory in linked.filter(|path| !files.contains_key(path)) {
        write(&source.join(&directory).join("index.html"), listing(&directory, &files))?;
    }
    run_command(Command::new(mdbook).arg("build").arg(&book))?;
    say(&format!("open {}", book.join("html/index.html").display()));
    Ok(())
}

/// mdBook's list of chapters. It must name every page exactly once, because mdBook omits the others.
fn summary(pages: &Pages) -> Result<String, String> {
    let contents = pages.get(Path::new(CONTENTS)).ok_or_else(|| format!("the README does not link to {CONTENTS}"))?;
    let mut listed = BTreeSet::new();
    let mut entry = |bullet: &str, path: &Path| match pages.get(path) {
        Some(text) if listed.insert(path.to_owned()) => {
            let path = path.display().to_string();
            let title = text.lines().find_map(|line| line.strip_prefix("# ")).unwrap_or(&path);
            format!("{bullet}[{title}]({path})\n")
        }
        _ => String::new(),
    };
    let mut lines = vec![entry("", Path::new("README.md")), entry("", Path::new(CONTENTS))];
    for (heading, part) in contents.split("\n## ").skip(1).filter_map(|part| part.split_once('\n')) {
        lines.push(format!("\n# {heading}\n"));
        for page in linked_paths(Path::new(CONTENTS), part) {
            lines.push(entry("- ", &page));
            // Both `formats.md` and `decisions/README.md` introduce the pages in the directory of that name.
            let directory = if page.ends_with("README.md") { page.with_file_name("") } else { page.with_extension("") };
            let children = pages.keys().filter(|child| child.parent() == Some(directory.as_path()));
            lines.extend(children.map(|child| entry("  - ", child)));
        }
    }
    lines.push("\n# Appendix\n".to_owned());
    lines.extend(pages.keys().map(|page| entry("- ", page)));
    Ok(lines.concat())
}

/// An HTML list of the files below `directory`. Most web servers do not list directories themselves.
fn listing(directory: &Path, files: &Documentation) -> String {
    let names = files.keys().filter_map(|file| file.strip_prefix(directory).ok());
    let items: Vec<String> = names.map(|name| format!("<li><a href=\"{0}\">{0}</a>", name.display())).collect();
    format!("<!DOCTYPE html><title>{}</title><ul>{}</ul>\n", directory.display(), items.concat())
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), String> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, content));
    written.map_err(|cause| format!("writing {}: {cause}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sidebar_lists_each_page_once_in_the_order_of_the_contents() {
        let pages = [
            ("README.md", "# Home"),
            (CONTENTS, "# Manual\n## One\n[b](b.md) [image](b.png)\n## Two\n[a](a/README.md) [again](b.md#b)"),
            ("docs/a/1.md", "# A1"),
            ("docs/a/README.md", "# A"),
            ("docs/b.md", "<!-- generated -->\n# B"),
            ("docs/b/1.md", "# B1"),
            ("tests/README.md", "no title"),
        ];
        let expected = [
            "[Home](README.md)\n[Manual](docs/README.md)\n",
            "# One\n- [B](docs/b.md)\n  - [B1](docs/b/1.md)\n",
            "# Two\n- [A](docs/a/README.md)\n  - [A1](docs/a/1.md)\n",
            "# Appendix\n- [tests/README.md](tests/README.md)\n",
        ];
        let pages = Pages::from(pages.map(|(path, text)| (path.into(), text.to_owned())));
        assert_eq!(summary(&pages), Ok(expected.join("\n")));
    }
}

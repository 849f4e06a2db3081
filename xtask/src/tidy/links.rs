//! Rule: links between the repository's pages must resolve.
//!
//! Checks relative links in Markdown files, including their anchors. Links to other hosts are not followed, because a
//! check that needs the network would be flaky.

use std::fs;
use std::path::{Path, PathBuf};

use super::Violation;
use super::markdown::{anchors, without_blocks, without_spans};

/// Every relative link in the page `path` that leads nowhere below `root`.
#[must_use]
pub fn check(root: &Path, path: &Path, text: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, line) in without_spans(&without_blocks(text)).lines().enumerate() {
        for target in targets(line) {
            if let Err(reason) = resolve(root, path, text, target) {
                violations.push(Violation::new(path, at + 1, format!("link to `{target}`: {reason}")));
            }
        }
    }
    violations
}

/// The files and directories that `page` links to. Like `page`, they are relative to the root.
#[must_use]
pub fn linked_paths(page: &Path, text: &str) -> Vec<PathBuf> {
    let prose = without_spans(&without_blocks(text));
    let local = prose.lines().flat_map(targets).filter(|target| !is_external(target));
    let files = local.filter_map(|target| target.split('#').next()).filter(|file| !file.is_empty());
    files.map(|file| relative_to_root(page, file)).collect()
}

fn relative_to_root(page: &Path, file: &str) -> PathBuf {
    let mut path = page.parent().unwrap_or(Path::new("")).to_path_buf();
    for segment in file.split('/') {
        match segment {
            "" | "." => {}
            ".." if path.file_name().is_some() => _ = path.pop(),
            name => path.push(name),
        }
    }
    path
}

fn is_external(target: &str) -> bool {
    target.starts_with("mailto:") || target.contains("://")
}

/// The link targets in a line: the text between `](` and `)`.
fn targets(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target)
}

fn resolve(root: &Path, page: &Path, text: &str, target: &str) -> Result<(), String> {
    if is_external(target) {
        return Ok(());
    }
    let (file, anchor) = target.split_once('#').map_or((target, None), |(file, anchor)| (file, Some(anchor)));
    let folder = page.parent().unwrap_or(Path::new(""));
    let there = root.join(folder).join(file);
    if !file.is_empty() && !there.exists() {
        return Err("no such file".to_owned());
    }
    let Some(anchor) = anchor else { return Ok(()) };
    let content = if file.is_empty() {
        text.to_owned()
    } else {
        fs::read_to_string(&there).map_err(|cause| format!("unreadable: {cause}"))?
    };
    if anchors(&content).iter().any(|known| known == anchor) { Ok(()) } else { Err(format!("no heading #{anchor}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(text: &str) -> Vec<String> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        check(root, Path::new("PAGE.md"), text).into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_link_to_a_missing_file_or_heading_is_found() {
        assert_eq!(messages("see [this](src/missing.rs)\n"), ["link to `src/missing.rs`: no such file"]);
        assert_eq!(messages("# A heading\nsee [it](#another)\n"), ["link to `#another`: no heading #another"]);
        assert_eq!(messages("```\n# Code\n```\n[it](#code)\n"), ["link to `#code`: no heading #code"]);
        assert_eq!(messages("a `span\nends` [here](gone)\n"), ["link to `gone`: no such file"]);
    }

    #[test]
    fn valid_links_are_accepted() {
        let lead = "# A heading, here\n[a](src/main.rs) [b](#a-heading-here) [c](https://example.com/x)";
        let text = &format!("{lead} `[d](gone)`\n```\n[e](gone)\n```\n");
        assert!(messages(text).is_empty(), "{:?}", messages(text));
    }
}

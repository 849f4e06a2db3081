//! Selects the documentation for the packages: the README, and every file that can be reached from it by links.
//!
//! Invariant: every relative link works in a package, because files keep their paths and are not compressed. Only files
//! that git tracks are included, so a link to a directory ships neither build output nor local settings.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::read;
use crate::tidy::links::linked_paths;

/// The content of each file, by its path relative to the README.
pub(crate) type Documentation = BTreeMap<PathBuf, Vec<u8>>;

/// Reads the documentation of the repository at `root`.
pub(crate) fn collect(root: &Path) -> Result<Documentation, String> {
    follow_links(&tracked_files(root)?, &|path| read(&root.join(path)))
}

fn follow_links(tracked: &[PathBuf], read: &dyn Fn(&Path) -> Result<Vec<u8>, String>) -> Result<Documentation, String> {
    let mut files = Documentation::new();
    let mut pending = vec![PathBuf::from("README.md")];
    while let Some(path) = pending.pop() {
        if files.contains_key(&path) {
            continue;
        }
        let bytes = read(&path)?;
        if path.extension().is_some_and(|extension| extension == "md") {
            for target in linked_paths(&path, &String::from_utf8_lossy(&bytes)) {
                let linked: Vec<PathBuf> = tracked.iter().filter(|file| file.starts_with(&target)).cloned().collect();
                if linked.is_empty() {
                    let (path, target) = (path.display(), target.display());
                    return Err(format!("{path} links to {target}, which git does not track: add it, or fix the link"));
                }
                pending.extend(linked);
            }
        }
        files.insert(path, bytes);
    }
    Ok(files)
}

fn tracked_files(root: &Path) -> Result<Vec<PathBuf>, String> {
    let output = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output();
    let output = output.map_err(|cause| format!("git could not be started: {cause}"))?;
    if !output.status.success() {
        return Err(format!("git ls-files: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(PathBuf::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(readme: &str) -> Result<Vec<PathBuf>, String> {
        let files = [
            ("README.md", readme),
            ("docs/a.md", "[back](../README.md) ![image](images/a.png) [API](../proto) [top](#a)"),
            ("docs/images/a.png", "[not a page](gone)"),
            ("proto/a.proto", ""),
            ("prototype.md", ""),
        ];
        let texts = BTreeMap::from(files.map(|(path, text)| (PathBuf::from(path), text)));
        let tracked: Vec<PathBuf> = texts.keys().cloned().collect();
        Ok(follow_links(&tracked, &|path| Ok(texts[path].as_bytes().to_vec()))?.into_keys().collect())
    }

    #[test]
    fn linked_pages_images_and_directories_are_included() {
        let expected = ["README.md", "docs/a.md", "docs/images/a.png", "proto/a.proto"].map(PathBuf::from);
        assert_eq!(selected("[a](docs/a.md#a) [web](https://example.com/b.md)"), Ok(expected.to_vec()));
    }

    #[test]
    fn a_link_to_an_untracked_file_is_an_error() {
        let message = "README.md links to docs/b.md, which git does not track: add it, or fix the link";
        assert_eq!(selected("[b](docs/b.md)"), Err(message.to_owned()));
    }

    #[test]
    fn the_packages_have_the_whole_manual_and_the_licence() {
        let root = crate::root();
        let documentation = collect(&root).expect("working links");
        let mut pages = tracked_files(&root).expect("a repository");
        pages.retain(|path| path.starts_with("docs") && path.extension().is_some_and(|extension| extension == "md"));
        for path in pages.into_iter().chain(["LICENSE", "CHANGELOG.md", "docs/images/console.png"].map(PathBuf::from)) {
            assert!(documentation.contains_key(&path), "{} cannot be reached from the README", path.display());
        }
    }
}

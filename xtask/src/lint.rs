//! `cargo xtask lint`: runs every formatter's check, linter and type checker, and installs those that Rust lacks.
//!
//! Invariant: a linter gets all files of its language that git knows or would add, so a new file needs no entry in a
//! list. Each first runs on a repository with planted defects, through the same code and with the same settings.
//! Otherwise a mistake in those could disable a check unnoticed.

mod dependencies;
mod go;
mod javascript;
mod python;
mod rust;
mod scripts;
mod tree;

use std::path::Path;
use std::time::Instant;

use crate::{say, target};
pub use dependencies::check_advisories;
use tree::Tree;

/// A tool, or several that form one check.
struct Linter {
    /// Its name on the command line.
    name: &'static str,
    /// Records its findings in the tree. It fails only if the check cannot be run.
    run: fn(&mut Tree) -> Result<(), String>,
    /// The path and text of each file of the repository with the planted defects.
    planted: &'static [(&'static str, &'static str)],
    /// The texts that the findings in that repository must contain.
    findings: &'static [&'static str],
}

/// The quick ones come first.
const LINTERS: &[Linter] = &[
    scripts::SHELLCHECK,
    scripts::ACTIONLINT,
    scripts::HELM,
    python::RUFF,
    python::MYPY,
    javascript::PRETTIER,
    javascript::ESLINT,
    javascript::TSC,
    go::GOFMT,
    go::VET,
    dependencies::MACHETE,
    dependencies::DENY,
    rust::RUSTFMT,
    rust::CLIPPY,
    rust::RUSTDOC,
];

/// Runs the linters that `arguments` name, or all. One that fails does not prevent the others.
///
/// # Errors
/// A name is unknown; or a linter cannot be installed, misses a planted defect, or has findings.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let names: Vec<&str> = LINTERS.iter().map(|linter| linter.name).collect();
    if let Some(unknown) = arguments.iter().find(|name| !names.contains(name)) {
        return Err(format!("unknown linter {unknown}: choose from {}", names.join(", ")));
    }
    let work = root.join(target(root)).join("conformance");
    let mut failures = Vec::new();
    for linter in LINTERS.iter().filter(|linter| arguments.is_empty() || arguments.contains(&linter.name)) {
        let started = Instant::now();
        say(&format!("==> {}", linter.name));
        let outcome = linter.check(root, &work);
        say(&format!("    {} in {} s", if outcome.is_ok() { "passed" } else { "FAILED" }, started.elapsed().as_secs()));
        failures.extend(outcome.err().map(|failure| format!("==> {} failed:\n{failure}", linter.name)));
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

impl Linter {
    fn check(&self, root: &Path, work: &Path) -> Result<(), String> {
        let planted = work.join("planted").join(self.name);
        tree::plant(&planted, self.planted)?;
        let found = self.findings_in(Tree::new(&planted, root, work)?)?;
        if let Some(missed) = self.findings.iter().find(|finding| !found.contains(**finding)) {
            return Err(format!("it must report `{missed}` in {}, but its findings are:\n{found}", planted.display()));
        }
        let found = self.findings_in(Tree::new(root, root, work)?)?;
        if found.is_empty() { Ok(()) } else { Err(found) }
    }

    fn findings_in(&self, mut tree: Tree) -> Result<String, String> {
        (self.run)(&mut tree)?;
        Ok(tree.into_findings())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a linter on a repository with one file.
    fn check(name: &'static str, run: fn(&mut Tree) -> Result<(), String>, text: &str) -> Result<(), String> {
        let directory = std::env::temp_dir().join(format!("sinew-lint-{name}-{}", std::process::id()));
        let root = directory.join("repository");
        tree::plant(&root, &[("new/a.txt", text)]).expect("a repository");
        let linter = Linter { name, run, planted: &[("b.txt", "planted defect")], findings: &["planted defect"] };
        let outcome = linter.check(&root, &directory.join("work"));
        std::fs::remove_dir_all(directory).expect("the directory");
        outcome
    }

    fn search(tree: &mut Tree, script: &str) -> Result<(), String> {
        tree.run(Command::new("sh").args(["-c", script, "sh"]).args(tree.with_extension(&["txt"])))
    }

    #[test]
    fn a_linter_sees_a_new_file() {
        let run = |tree: &mut Tree| search(tree, "! grep defect \"$@\"");
        assert_eq!(check("working", run, "text"), Ok(()));
        assert!(check("working", run, "real defect").is_err_and(|error| error.contains("real defect")));
    }

    #[test]
    fn a_linter_that_only_warns_or_fails_for_another_reason_is_rejected() {
        let warns = check("warns", |tree| search(tree, "grep defect \"$@\"; true"), "text");
        let is_broken = check("broken", |tree| search(tree, "false"), "text");
        for outcome in [warns, is_broken] {
            assert!(outcome.is_err_and(|error| error.contains("it must report `planted defect`")));
        }
    }

    #[test]
    fn every_linter_has_a_planted_defect() {
        for linter in LINTERS {
            assert!(!linter.findings.is_empty(), "{}", linter.name);
        }
    }
}

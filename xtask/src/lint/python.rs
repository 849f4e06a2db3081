//! The linters of Python.
//!
//! The package, its tests and its examples have the settings of `python/pyproject.toml`. All other files are scripts,
//! and have those of `tests/conformance/pyproject.toml`.

use std::path::PathBuf;
use std::process::Command;

use super::tree::by_directory;
use super::{Linter, Tree};
use crate::conformance::tools::{PYTEST, PYTHON};

/// The directories of the settings.
const PACKAGE: &str = "python";
const SCRIPTS: &str = "tests/conformance";
const EXAMPLES: &str = "examples/python";

pub(super) const RUFF: Linter = Linter {
    name: "ruff",
    run: ruff,
    planted: &[("python/tests/planted.py", "import os\nfirst=1\n"), ("new/planted.py", "import sys\nsecond=2\n")],
    findings: &["`os` imported but unused", "+first = 1", "`sys` imported but unused", "+second = 2"],
};

/// Only its strict mode finds these defects.
pub(super) const MYPY: Linter = Linter {
    name: "mypy",
    run: mypy,
    planted: &[("examples/python/planted.py", "def untyped(): ...\n"), ("new/planted.py", "items: list = []\n")],
    findings: &["[no-untyped-def]", "[type-arg]"],
};

fn ruff(tree: &mut Tree) -> Result<(), String> {
    let (package, scripts) = split_files(tree);
    for (settings, files) in [(PACKAGE, package), (SCRIPTS, scripts)] {
        for subcommand in [&["check"][..], &["format", "--diff"]] {
            let mut ruff = tool(tree, "ruff", settings)?;
            tree.run(ruff.args(subcommand).args(["--no-cache", "--config=pyproject.toml"]).args(&files))?;
        }
    }
    Ok(())
}

fn mypy(tree: &mut Tree) -> Result<(), String> {
    let (package, scripts) = split_files(tree);
    let caches = PYTHON.install(tree.work)?.join("mypy");
    let mut mypy = tool(tree, "mypy", PACKAGE)?;
    mypy.arg("--python-executable").arg(PYTEST.install(tree.work)?.join("bin/python"));
    tree.run(mypy.arg("--cache-dir").arg(caches.join("package")).args(package))?;
    // Scripts in different directories may have the same name, which one run would reject.
    for files in by_directory(scripts) {
        tree.run(tool(tree, "mypy", SCRIPTS)?.arg("--cache-dir").arg(caches.join("scripts")).args(files))?;
    }
    Ok(())
}

/// Returns the files of the package, and the scripts.
fn split_files(tree: &Tree) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let is_of_package = |file: &PathBuf| [PACKAGE, EXAMPLES].iter().any(|part| file.starts_with(tree.root.join(part)));
    tree.with_extension(&["py", "pyi"]).into_iter().partition(is_of_package)
}

fn tool(tree: &Tree, name: &str, settings: &str) -> Result<Command, String> {
    let mut command = Command::new(PYTHON.install(tree.work)?.join("bin").join(name));
    command.current_dir(tree.settings.join(settings));
    Ok(command)
}

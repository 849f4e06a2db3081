//! Runs the tests in `tests/console`, which drive the web console in Chromium against real clusters.
//!
//! Node.js looks for packages in the directories above a script. So the sources are copied below the packages in
//! `target/conformance/console`, and nothing is installed in the repository.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::run_command;
use super::tools::{Packages, Tool};
use crate::cluster::clear;
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "console";

pub(crate) const PACKAGES: Tool = Tool::new(NAME, &[Packages::NpmProject(TESTS)]);
pub(crate) const PAGES: &str = "crates/server/api_server/console";
pub(crate) const TESTS: &str = "tests/console";

/// Runs the script `test` of `tests/console/package.json`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let binary = fs::canonicalize(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let folder = install(root, work)?;
    say("==> console: browser tests");
    let mut npm = Command::new("npm");
    run_command(npm.args(["run", "--silent", "test"]).env("SINEW_TEST_BINARY", binary).current_dir(folder))
}

/// Installs the packages below `work`, and returns a directory there with a copy of the sources.
fn install(root: &Path, work: &Path) -> Result<PathBuf, String> {
    let folder = PACKAGES.install(work)?.join("sources");
    clear(&folder)?;
    let sources = [root.join(TESTS).join("."), root.join(PAGES)];
    run_command(Command::new("cp").arg("-R").args(sources).arg(&folder))?;
    Ok(folder)
}

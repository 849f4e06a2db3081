//! Lints the web console, and runs the tests in `tests/console`, which drive it in Chromium against real clusters.
//!
//! Node.js looks for packages in the directories above a script. So the sources are copied next to the packages in
//! `target/conformance/console`, and nothing is installed in the repository.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::run_command;
use crate::cluster::clear;
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "console";

const PAGES: &str = "crates/api_server/console";
const TESTS: &str = "tests/console";
/// The script of `cargo xtask bench console`, which uses the support code of the tests.
const BENCHMARK: &str = "xtask/src/bench/console_cost.js";

/// Runs the scripts `lint` and `test` of `tests/console/package.json`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let binary = fs::canonicalize(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let folder = install(root, work)?;
    let npm = |script: &str| {
        let arguments = ["run", "--silent", script];
        run_command(Command::new("npm").args(arguments).env("SINEW_TEST_BINARY", &binary).current_dir(&folder))
    };
    say("==> console: prettier, eslint and tsc");
    npm("lint")?;
    say("==> console: browser tests");
    npm("test")
}

/// Copies the sources to a directory below `work`, installs the packages there, and returns it.
pub(crate) fn install(root: &Path, work: &Path) -> Result<PathBuf, String> {
    let folder = work.join(NAME);
    clear(&folder)?;
    let sources = [root.join(TESTS).join("."), root.join(PAGES), root.join(BENCHMARK)];
    run_command(Command::new("cp").arg("-R").args(sources).arg(&folder))?;
    let arguments = ["ci", "--loglevel=error", "--prefer-offline", "--no-fund", "--no-audit", "--ignore-scripts"];
    run_command(Command::new("npm").args(arguments).current_dir(&folder))?;
    Ok(folder)
}

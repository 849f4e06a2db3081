//! Lints the web console, and runs the tests in `tests/console`, which drive it in Chromium against real clusters.
//!
//! Node.js looks for packages in the directories above a script. So the sources are copied next to the packages in
//! `target/conformance/console`, and nothing is installed in the repository.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::run_command;
use crate::cluster::clear;
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "console";

const PAGES: &str = "crates/api_server/console";
const TESTS: &str = "tests/console";

/// Runs the scripts `lint` and `test` of `tests/console/package.json`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let binary = fs::canonicalize(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let folder = work.join(NAME);
    clear(&folder)?;
    run_command(Command::new("cp").arg("-R").arg(root.join(TESTS).join(".")).arg(root.join(PAGES)).arg(&folder))?;
    let npm = |arguments: &[&str]| {
        run_command(Command::new("npm").args(arguments).env("SINEW_TEST_BINARY", &binary).current_dir(&folder))
    };
    say("==> console: prettier, eslint and tsc");
    npm(&["ci", "--loglevel=error", "--prefer-offline", "--no-fund", "--no-audit", "--ignore-scripts"])?;
    npm(&["run", "--silent", "lint"])?;
    say("==> console: browser tests");
    npm(&["run", "--silent", "test"])
}

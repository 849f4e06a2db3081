//! Lints and tests the Python package and its examples. The settings are in `python/pyproject.toml`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tools::{AETCD, ETCD3, PYTHON, Packages, Tool, etcd_program};
use super::{run_command, scratch};
use crate::{cargo, release, say, target};

/// Its name on the command line.
pub(super) const NAME: &str = "python";

const PYTEST: Tool = Tool::new("pytest", &[Packages::Requirements("python/tests/requirements.txt")]);
const PARTICIPANT: &str = "SINEW_TEST_RUST_PARTICIPANT";
const SOURCES: [&str; 3] = ["src", "tests", "../examples/python"];

/// Runs ruff, mypy and pytest. The tests start their own clusters. Those with the marker `soak` run only in the soak.
pub(super) fn run(root: &Path, work: &Path, binary: &Path, is_soak: bool) -> Result<(), String> {
    let tests = PYTEST.install(work)?;
    let linters = PYTHON.install(work)?;
    let cache = tests.join("cache");
    let tool = |folder: &Path, name: &str| {
        let mut command = Command::new(folder.join("bin").join(name));
        command.current_dir(root.join("python")).env("PYTHONPYCACHEPREFIX", &cache);
        command
    };
    say("==> ruff, mypy and pytest");
    let ruff = ["--quiet", "--no-cache", "--config=pyproject.toml"];
    run_command(tool(&linters, "ruff").arg("check").args(ruff).args(SOURCES))?;
    run_command(tool(&linters, "ruff").args(["format", "--diff"]).args(ruff).args(SOURCES))?;
    let mut mypy = tool(&linters, "mypy");
    mypy.arg("--cache-dir").arg(cache.join("mypy")).arg("--python-executable").arg(tests.join("bin/python"));
    run_command(mypy.arg("--no-error-summary").args(SOURCES))?;
    let binary = std::path::absolute(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let mut pytest = tool(&tests, "pytest");
    pytest.env("SINEW_TEST_BINARY", binary).env("SINEW_TEST_ETCD", etcd_program(work, "etcd")?);
    pytest.env("SINEW_TEST_ETCD3_PYTHON", ETCD3.install(work)?.join("bin/python"));
    pytest.env("SINEW_TEST_AETCD_PYTHON", AETCD.install(work)?.join("bin/python"));
    pytest.env("SINEW_TEST_PREVIOUS", root.join(release::build(root, release::PREVIOUS)?));
    pytest.env(PARTICIPANT, rust_participant(root)?);
    if !is_soak {
        pytest.args(["-m", "not soak"]);
    }
    run_command(pytest.arg("--basetemp").arg(scratch(work).join("pytest")))
}

/// The Rust program that shares the bank of the tests: the one that the variable names, or a fresh debug build.
fn rust_participant(root: &Path) -> Result<PathBuf, String> {
    if let Some(program) = std::env::var_os(PARTICIPANT) {
        return Ok(root.join(program));
    }
    cargo(root, &["build", "--example", "participant"], &[])?;
    Ok(root.join(target(root)).join("debug/examples/participant"))
}

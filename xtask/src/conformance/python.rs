//! Lints and tests the Python package and its examples. The settings are in `python/pyproject.toml`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{
    PYTHON, REFERENCE, etcd_program, install, install_aetcd, install_etcd, install_etcd3, install_python,
    install_requirements, run_command, scratch,
};
use crate::{cargo, say, target};

/// Its name on the command line.
pub(super) const NAME: &str = "python";

/// The folder of the packages in `python/tests/requirements.txt`.
const FOLDER: &str = "pytest";
const PARTICIPANT: &str = "SINEW_TEST_RUST_PARTICIPANT";
const SOURCES: [&str; 3] = ["src", "tests", "../examples/python"];

/// Runs ruff, mypy and pytest. The tests start their own clusters.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let requirements = root.join("python/tests/requirements.txt");
    install(FOLDER, work, |folder| install_python(folder, &["--no-deps", "-r", &requirements.to_string_lossy()]))?;
    install(PYTHON, work, install_requirements)?;
    install(REFERENCE, work, install_etcd)?;
    install("etcd3", work, install_etcd3)?;
    install("aetcd", work, install_aetcd)?;
    let (cache, python) = (work.join(FOLDER).join("cache"), |folder: &str| work.join(folder).join("bin/python"));
    let tool = |folder: &str, name: &str| {
        let mut command = Command::new(work.join(folder).join("bin").join(name));
        command.current_dir(root.join("python")).env("PYTHONPYCACHEPREFIX", &cache);
        command
    };
    say("==> ruff, mypy and pytest");
    let ruff = ["--quiet", "--no-cache", "--config=pyproject.toml"];
    run_command(tool(PYTHON, "ruff").arg("check").args(ruff).args(SOURCES))?;
    run_command(tool(PYTHON, "ruff").args(["format", "--diff"]).args(ruff).args(SOURCES))?;
    let mut mypy = tool(PYTHON, "mypy");
    mypy.arg("--cache-dir").arg(cache.join("mypy")).arg("--python-executable").arg(python(FOLDER));
    run_command(mypy.arg("--no-error-summary").args(SOURCES))?;
    let binary = std::path::absolute(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let mut pytest = tool(FOLDER, "pytest");
    pytest.env("SINEW_TEST_BINARY", binary).env("SINEW_TEST_ETCD", etcd_program(&work.join(REFERENCE), "etcd")?);
    pytest.env("SINEW_TEST_ETCD3_PYTHON", python("etcd3")).env("SINEW_TEST_AETCD_PYTHON", python("aetcd"));
    pytest.env(PARTICIPANT, rust_participant(root)?);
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

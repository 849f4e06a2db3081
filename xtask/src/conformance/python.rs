//! Tests the Python package and its examples. The settings are in `python/pyproject.toml`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tools::{AETCD, ETCD3, PYTEST, etcd_program};
use super::{run_command, scratch};
use crate::cluster::clear;
use crate::{cargo, say, target};

/// Its name on the command line.
pub(super) const NAME: &str = "python";

const PARTICIPANT: &str = "SINEW_TEST_RUST_PARTICIPANT";

/// Runs pytest. The tests start their own clusters. Those with the marker `soak` run only in the soak.
pub(super) fn run(root: &Path, work: &Path, binary: &Path, is_soak: bool) -> Result<(), String> {
    let tests = PYTEST.install(work)?;
    let package = build_package(root, work, "dev")?;
    say("==> pytest");
    let binary = std::path::absolute(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let mut pytest = Command::new(tests.join("bin/pytest"));
    pytest.current_dir(root.join("python")).env("PYTHONPYCACHEPREFIX", tests.join("cache"));
    pytest.env("PYTHONPATH", package);
    pytest.env("SINEW_TEST_BINARY", binary).env("SINEW_TEST_ETCD", etcd_program(work, "etcd")?);
    pytest.env("SINEW_TEST_ETCD3_PYTHON", ETCD3.install(work)?.join("bin/python"));
    pytest.env("SINEW_TEST_AETCD_PYTHON", AETCD.install(work)?.join("bin/python"));
    pytest.env(PARTICIPANT, rust_participant(root)?);
    if !is_soak {
        pytest.args(["-m", "not soak"]);
    }
    run_command(pytest.arg("--basetemp").arg(scratch(work).join("pytest")))
}

/// Builds the wheel with a profile of Cargo, and returns the directory in which it is installed.
pub(crate) fn build_package(root: &Path, work: &Path, profile: &str) -> Result<PathBuf, String> {
    let programs = PYTEST.install(work)?.join("bin");
    say("==> building the Python package");
    let directory = work.join("python-package");
    clear(&directory)?;
    let wheels = directory.join("wheels");
    let mut maturin = Command::new(programs.join("maturin"));
    maturin.args(["build", "--quiet", "--compatibility", "linux", "--profile", profile]);
    maturin.arg("--manifest-path").arg(root.join("python/Cargo.toml"));
    run_command(maturin.arg("--out").arg(&wheels).current_dir(root))?;

    let installed = directory.join("installed");
    let mut pip = Command::new(programs.join("pip"));
    pip.args(["--quiet", "install", "--no-index", "sinew-client", "--find-links"]).arg(&wheels);
    run_command(pip.arg("--target").arg(&installed))?;
    Ok(installed)
}

/// The Rust program that shares the bank of the tests: the one that the variable names, or a fresh debug build.
fn rust_participant(root: &Path) -> Result<PathBuf, String> {
    if let Some(program) = std::env::var_os(PARTICIPANT) {
        return Ok(root.join(program));
    }
    cargo(root, &["build", "--example", "participant"], &[])?;
    Ok(root.join(target(root)).join("debug/examples/participant"))
}
